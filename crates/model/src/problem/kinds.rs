//! The table of all problems. `primacy explain` and the reference are derived from it. Ids are an interface: alerts match them.

use super::Severity;

macro_rules! kinds {
    ($($name:ident $id:literal $severity:ident: $meaning:literal => $remedy:literal;)+) => {
        /// A kind of problem.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProblemKind {
            $(#[doc = $meaning] $name,)+
        }

        impl ProblemKind {
            pub const ALL: &[ProblemKind] = &[$(ProblemKind::$name),+];

            pub fn id(self) -> &'static str {
                match self { $(ProblemKind::$name => $id,)+ }
            }

            pub fn severity(self) -> Severity {
                match self { $(ProblemKind::$name => Severity::$severity,)+ }
            }

            /// Returns when the problem is reported, and its consequence.
            pub fn meaning(self) -> &'static str {
                match self { $(ProblemKind::$name => $meaning,)+ }
            }

            pub fn remedy(self) -> &'static str {
                match self { $(ProblemKind::$name => $remedy,)+ }
            }
        }
    };
}

impl ProblemKind {
    /// Returns the kind under which an earlier release has reported this condition. Alerts may still match its id.
    pub fn predecessor(self) -> Option<Self> {
        match self {
            Self::Stopped => Some(Self::Unreachable),
            Self::NewerCopy | Self::OtherSystem | Self::NeedsCopy => Some(Self::Diverged),
            _ => None,
        }
    }

    /// Returns whether the problem can end after a time limit, although nobody has fixed its cause.
    pub fn expires(self) -> bool {
        matches!(
            self,
            Self::ArchiveGap
                | Self::Crashes
                | Self::FalseAlarm
                | Self::LostCommits
                | Self::RouterLoginRefused
                | Self::RouterLost
                | Self::RouterNoWrites
                | Self::SlotDiverged
                | Self::SlotExpired
                | Self::StoppedExternally
        )
    }

    /// Returns the remedy that ends a one-line message. The full remedy is too long for that, and may refer to the message itself.
    pub fn short_remedy(self) -> &'static str {
        match self {
            Self::StoreRefusesWrites => {
                "If etcd is full, run `etcdctl compact`, `etcdctl defrag`, and `etcdctl alarm disarm`, and set `--auto-compaction-retention`. Otherwise check the store's quota and the agent's permissions."
            }
            Self::Hang => {
                "Check the disk with `dmesg`. A primary is replaced after `primary_hang_timeout`."
            }
            Self::BackupMissing | Self::BackupGap => {
                "Run `primacy backup run` on the leader's host, or wait for the timer."
            }
            Self::BackupOld => {
                "On the leader's host, check `systemctl status primacy-backup.timer primacy-backup`."
            }
            Self::BackupDamaged => {
                "`pgbackrest info --set` names the files. Switch over to a member that can read them, and run `primacy backup run --full`. If that backup is sound, reinitialize the former leader."
            }
            Self::BackupBroken => {
                "Run `primacy backup run --full` on the leader's host, or wait for the timer."
            }
            Self::BackupFailed => {
                "Correct the cause, and run `primacy backup run` on the leader's host."
            }
            Self::BackupTestFailed => {
                "Correct the cause, and run `primacy backup verify` on a standby's host."
            }
            Self::BackupUntested => {
                "Run `primacy backup verify` on a standby's host, and check `systemctl status primacy-backup.timer` on all members."
            }
            Self::BackupUnusedCopy => "Repeat the restore, or delete the directory.",
            Self::BackupUnreachable => {
                "Compare its `pgbackrest.conf` and its mounts with those of the other members."
            }
            Self::NotifyFails => {
                "To see the command's error, run it as `postgres` on that host. After the fix, run `primacy test-notification`."
            }
            Self::NotifyUnset => {
                "Add the section `notify` to that member's local configuration file, and run `primacy reload`."
            }
            _ => self.remedy(),
        }
    }

    pub fn find(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.id() == id)
    }
}

kinds! {
    NoLeader "cluster.no-leader" Critical:
        "No member holds the leader lock, so applications cannot write. Usually the primary has failed, and no standby was promoted automatically because it may be missing commits."
        => "Run `primacy why`, which prints why each member was not promoted. Start all members that are down, above all the former primary. If that is not possible, `primacy list` names the member with the most WAL, and says which commits a forced failover to that member would lose.";
    UnmanagedPrimary "cluster.unmanaged-primary" Critical:
        "No member holds the leader lock, but the last primary still runs, usually because its agent was stopped in maintenance mode. No standby is promoted, because that would cause a split brain. The server still accepts writes, but load balancers that ask its agent no longer send clients to it."
        => "Start the agent on the primary's host, so that it takes the leader lock again. To fail over instead, stop PostgreSQL on that host, and a standby is then promoted automatically.";
    CommitsWait "cluster.commits-wait" Critical:
        "Commits are blocked because no synchronous standby confirms them. Either a synchronous standby is connected and confirms nothing, or none is connected. The primary cannot continue without one while `synchronous_mode_strict` is on or the DCS is unreachable."
        => "If a synchronous standby is connected, check its disk and its network connection to the primary. If none is connected, start a standby, and repair the DCS if it is down. To leave strict mode and accept unreplicated commits, run `primacy edit-config -s synchronous_mode_strict=false`.";
    NoCandidate "cluster.no-candidate" Critical:
        "No member is eligible for promotion. If the leader failed now, there would be no automatic failover, and applications could not write."
        => "Run `primacy check`, which says for each member why it cannot be promoted. Fix that cause for at least one member, or add a member.";
    NotPromoted "cluster.not-promoted" Critical:
        "A member holds the leader lock, but its PostgreSQL server is still read-only, so applications cannot write. The server is still replaying WAL, the `pre_promote` script is still running, or a step of the promotion fails."
        => "Run `primacy check`, which shows what the promotion is waiting for. On the leader's host, check whether `restore_command` or the `pre_promote` script hangs. The agent automatically ends queries that block replay.";
    FalseAlarm "cluster.false-alarm" Warning:
        "Within the last hour, the cluster failed over from a primary that had only stalled for a short time. To avoid another needless failover, the standbys temporarily wait longer for an unresponsive primary."
        => "Remove the cause of the stalls on the former primary's host or network. To keep the longer wait permanently, set `primary_silence_timeout` with the `primacy edit-config` command that `primacy list` prints.";
    Untested "cluster.untested" Warning:
        "The leader has not changed for 180 days, so no recent failover or switchover proves that a promotion still works. `primacy check` finds this problem."
        => "Run `primacy drill`, which changes the leader, measures the downtime, and switches back. The drill interrupts writes, so choose a quiet time.";
    Versions "cluster.versions" Warning:
        "The members run different releases of PostgreSQL, usually because a minor update is unfinished. A failover could therefore move applications to another release. `primacy check` finds this problem."
        => "Install the same release of PostgreSQL on all members. Then run `primacy restart --rolling --pending`, which restarts the outdated members one at a time.";

    SiteNotSurvived "site.not-survived" Warning:
        "If the availability zone that the message names failed, no member would accept writes. Either some commits exist only in that zone, or no member in another zone is eligible for promotion, or the embedded store would lose its quorum."
        => "Run `primacy check`, which names the cause. If commits exist only in that zone, run `primacy edit-config -s synchronous_cross_site=prefer_remote`. If no member in another zone can be promoted, start or add one. If the embedded store would lose its quorum, start any voting member that is down, or replace a voting member with a witness in a third zone.";
    BothSitesWritable "site.both-writable" Critical:
        "Split brain: a primary cluster and the cluster that was its standby cluster both accept writes, so their data diverges. This is expected while you have promoted the standby cluster for a disaster recovery test. After a failover, it lasts only while the replaced cluster is in maintenance mode."
        => "Choose the cluster whose commits you give up, and run `primacy demote-cluster` on one of its members. Its agents save those commits to files, but only if `pg_wal` still has their WAL. After a long split brain, take a dump of that cluster first.";
    NoSiteWritable "site.none-writable" Critical:
        "This cluster is a standby cluster, and the cluster from which it replicates accepts no writes either. Applications can therefore write to neither cluster."
        => "Run `primacy check`. If both clusters are standby clusters, it names the one with the most WAL: run `primacy promote-cluster` there, unless `primacy switchover-site` is still running. Otherwise run `primacy check` on a member of the other cluster to find out why that cluster accepts no writes.";
    SiteSuperseded "site.superseded" Critical:
        "The standby cluster was promoted in place of this cluster. This cluster stays read-only to prevent split brain."
        => "If the applications now use the other cluster, run `primacy demote-cluster` here, which gives up the commits that only this cluster has. If the promotion was a mistake, or the other cluster has failed permanently, run `primacy promote-cluster` here to accept writes again. The other cluster then becomes read-only.";
    SiteDisconnected "site.disconnected" Warning:
        "Replication between a primary cluster and its standby cluster is interrupted, so the data for disaster recovery is getting out of date. The other cluster does not respond, does not stream from this cluster, or has returned after a failure and has not been demoted to a standby cluster yet."
        => "Run `primacy check` in both clusters: it prints the next command to run. Also check that the firewalls allow connections to PostgreSQL's port between the two clusters, in both directions.";

    StoreUnreachable "store.unreachable" Critical:
        "A member cannot reach the DCS, so it cannot take part in a failover. If it is the leader, its primary stops accepting writes, by default after 90 s at the latest. The primary continues in maintenance mode, and also with `failsafe_mode: true` while all other members respond."
        => "Run `primacy store status` on that member, which shows the members of the DCS that do not respond. Start them, or repair the network connection to them.";
    StoreRefusesWrites "store.refuses-writes" Critical:
        "The DCS responds, but refuses writes, for example because it is full. The leader keeps its lock, so the primary keeps running. However, no failover is possible, and `primacy list` shows outdated values."
        => "If etcd is full, run `etcdctl compact`, `etcdctl defrag`, and `etcdctl alarm disarm`, and set etcd's option `--auto-compaction-retention` so that it does not fill up again. Otherwise check the quota of the DCS, and the agent's permissions in the DCS.";
    StoreNoMajority "store.no-majority" Critical:
        "The DCS has lost its quorum, or would lose it if the leader's host failed. Without a quorum, no failover is possible, and by default the primary stops accepting writes after 90 s at the latest."
        => "Run `primacy store status`, and start the members of the DCS that are down. Check that the firewalls allow connections between all of them. Use `primacy store recover` only for the embedded store, and only if a majority of its voting members can never return.";
    StoreMemberSilent "store.member-silent" Warning:
        "A member of the DCS is unresponsive, is still catching up, or cannot reach another member of the DCS. The DCS therefore tolerates fewer additional failures. The agents monitor only the embedded store for this problem; for an external DCS, `primacy check` finds it."
        => "Run `primacy store status` to see which member is affected, and start that member. If it already runs, check its disk space, its certificates, and the firewall. Replace the member only if it has failed permanently.";
    StoreSplit "store.split" Warning:
        "The hosts of a cluster belong to different embedded stores, each of which can run its own primary (split brain). This happens in a manually configured cluster if reinstalled hosts create an empty store while they cannot reach the other hosts."
        => "Find out which hosts have the data that you want to keep, and do not replace those hosts. On the other hosts, stop the agent, move the files that end in `.raft` and `.contacts` out of `raft.data_dir`, and start the agent again. Then run `primacy check`, which reports whether the remaining store has a quorum.";
    StoreSize "store.size" Warning:
        "The DCS has an even number of members, which adds no fault tolerance. For example, four members survive one failure, and so do three."
        => "Add a member to the DCS. For the embedded store, it is enough to add a witness, which is a voting member without PostgreSQL.";
    StoreVoters "store.voters" Warning:
        "The embedded store would survive more failures if other hosts were its voting members. This applies only to clusters created with `primacy init`. `primacy check` finds this problem."
        => "The agents usually change the voting members automatically within seconds. If the problem remains, run the `primacy store members` commands that `primacy check` prints.";
    Indispensable "member.indispensable" Warning:
        "The failure of a single host would stop writes. Either the embedded store needs that host for its quorum, or `synchronous_mode_strict` is on and that host has the only standby that can confirm commits. `primacy check` finds this problem."
        => "Start the hosts that are down, or add a member. For the quorum of the embedded store, it is enough to add a witness, which is a voting member without PostgreSQL.";
    StoreRelease "store.release" Warning:
        "While its disk hangs, this release of etcd can tell a leader that the leader lock was renewed, although the lock has already expired. Two members could then accept writes. Primacy protects itself by verifying each renewal. The problem is reported only while a member runs Patroni, or an early release of Primacy without that protection."
        => "Update etcd to 3.4.31, 3.5.13, or a later release.";
    StoreSlow "store.slow" Warning:
        "A read from the DCS took more than a quarter of `retry_timeout`. If the DCS gets slower, the leader may fail to renew its lock in time, and writes may stop. `primacy check` finds this problem."
        => "Check the disks and the network of the DCS. If you cannot make the DCS faster, raise `retry_timeout` and `ttl` with `primacy edit-config`.";
    StoreAddress "store.address" Warning:
        "A member of the DCS advertises a local address, such as 127.0.0.1, at which agents on other hosts cannot reach it. `primacy check` finds this problem."
        => "Configure that member of the DCS to advertise an address that all hosts can reach. For etcd, the setting is `advertise-client-urls`.";

    Unreachable "member.unreachable" Warning:
        "The agent of a member does not respond to `primacy check`, or refuses its request, so that member could not be tested. If the agent is down, the member cannot be promoted."
        => "If the agent is down, run `systemctl start primacy` on its host. If it runs, check the firewall, and check the credentials and certificates in the section `ctl` of the configuration file that your command uses.";
    Stopped "member.stopped" Warning:
        "PostgreSQL is not running on a member, or the member has disappeared from the DCS while the leader still retains WAL for it in a replication slot. The member serves no reads, and cannot be promoted. `primacy check` finds this problem."
        => "If `primacy list` shows that the member is being cloned or restarted, wait. Otherwise start its host and its agent, and check that the agent can reach the DCS. If you have removed the member permanently, run `primacy forget MEMBER` to drop its slot.";
    Address "member.address" Critical:
        "The address that a member publishes does not lead to that member. Two members publish the same address, another server or agent responds there, or it is a loopback address. After a failover, standbys and clients could connect to the wrong server."
        => "Fix `postgresql.connect_address` or `restapi.connect_address` in that member's local configuration file. Then run `primacy reload`.";
    Isolated "member.isolated" Warning:
        "One agent cannot reach the REST API of another agent, or its requests are refused there. Agents need these requests to choose the best standby for promotion, for fast failovers, and for failsafe mode. `primacy check` finds this problem."
        => "Run `primacy check`, which names both members. Check the firewall between them, the section `ctl` in the local configuration file of the calling member, and `restapi.allowlist` on the other member.";
    Differs "member.differs" Warning:
        "A standby that may be promoted differs from the leader in a way that applications would notice after a failover. The difference is in parameters, access rules, extensions, libraries, collations, certificates, or scripts. `primacy check` finds this problem."
        => "Run `primacy check`, which lists the differences, and remove them. Change parameters and access rules with `primacy edit-config`, so that they apply to all members. If the difference is intended, give the standby the tag `nofailover`.";
    PrePromote "member.pre-promote" Critical:
        "The script in `postgresql.pre_promote` is missing or not executable on a member. In a failover, that member would cancel its promotion. `primacy check` finds this problem."
        => "Install the script on that member's host and make it executable, or fix the path in `postgresql.pre_promote`.";
    MissingFile "member.missing-file" Warning:
        "A member cannot run a PostgreSQL binary or a callback script, can run none of its methods for creating a replica, or is missing a preloaded library. The next operation that needs the file will fail. A missing `pg_ctl` is critical unless the member has the tag `nofailover`, because a promotion needs `pg_ctl`. `primacy check` finds this problem."
        => "Run `primacy check`, which names the file. Install the file on that member's host, or fix the setting that refers to it.";
    CannotTakeOver "member.cannot-take-over" Warning:
        "A member is not eligible for promotion, although you have not configured it that way. For example, its replication lag is too high, or it has diverged from the leader. A failover must use another member. `primacy check` finds this problem."
        => "Run `primacy check`, and fix the cause that it names. The message ends with the id of a rule, which `primacy explain ID` describes.";
    Clock "member.clock" Warning:
        "The clock of a member differs from the leader's clock by 5 s or more. The leader lock does not depend on the clocks, but scheduled switchovers and restarts do, and so do the times in the logs."
        => "Synchronize the clocks of all hosts with NTP.";
    Overloaded "member.overloaded" Warning:
        "Within the last minute, a member's CPU was so overloaded that a query of its agent timed out, or that the leader renewed its lock late. If the lock expires, the cluster fails over. After a late renewal, the agent skips the tests of `primacy check` to save CPU time."
        => "Limit the number of concurrent queries. If the leader renews its lock late, either raise `ttl`, or set `LimitNICE=-15` in the agent's systemd unit, which allows the agent to raise its own CPU priority.";
    Promised "member.promised" Warning:
        "The leader has reported that it cannot reach the DCS, and this member has promised not to become the leader for one `ttl`. Such promises let the primary keep accepting writes without the DCS, but they delay a failover until they expire."
        => "Repair the leader's connection to the DCS. If that connection has not failed, another client may have requested the promise: protect the REST API, for example with `restapi.authentication`.";
    LostWal "member.lost-wal" Warning:
        "A member has less WAL than it had before, for example because its disk was reverted to a snapshot, or the wrong volume is mounted. It may be missing commits, so it is not promoted automatically until it has caught up with a leader. The problem is also reported if the agent does not start PostgreSQL because `pg_resetwal` was run on the data, or the server ran with `wal_level = minimal`."
        => "If the wrong volume is mounted, mount the right one. If the cluster has no leader, start all other members. `primacy list` then names the member with the most WAL, and says which commits a failover to that member would lose. After `pg_resetwal`, run `primacy reinit MEMBER` if another member is the leader.";
    Restored "member.restored" Warning:
        "A point-in-time recovery (PITR) on this member has reached its target, and the cluster has no leader. The member is not promoted automatically, because the DCS shows that the cluster has later commits."
        => "To discard all commits after the target, run `primacy failover --candidate MEMBER` with this member before you start the other members. To keep those commits, start the other members instead, which undoes the recovery.";
    LostCommits "member.lost-commits" Warning:
        "A member had commits that the current leader is missing, and applications may have seen those commits succeed. The agent saved them to a directory before it rewound or reinitialized the member. The problem is reported until you remove that directory, or until the agent removes it after `postgresql.salvage.keep` (30 days by default)."
        => "Run `primacy check`, which names the directory and a command that loads the saved rows into a new schema. On that member's host, run the command as `postgres` in that directory. Copy the rows that you need from the schema that the command has created into your tables, and then remove the directory.";
    StepFails "member.step-fails" Warning:
        "An action of the agent, such as a promotion or a change of PostgreSQL's configuration, keeps failing. On the leader this is critical, unless the action only concerns replication slots, the failover history, or the repair of a configuration file that someone has changed."
        => "Run `primacy check`, which shows the error. Fix its cause, and the agent retries automatically.";
    Unfenced "member.unfenced" Warning:
        "A member's protection against split brain does not work. Either the fence is not running, which is the process that kills PostgreSQL if the agent dies or hangs, or a required watchdog device cannot be used. Without the fence, a former primary could keep accepting writes after a failover. Without a required watchdog, the member does not become the leader."
        => "Run `journalctl -u primacy` on that member's host, and fix the cause that the agent has logged. For a watchdog, check the setting `watchdog.device` and the permissions of that device.";

    LoginRefused "postgres.login-refused" Critical:
        "PostgreSQL refuses new logins of the superuser or of the replication role that the agent uses. Sessions that are already open keep working, so the cluster can look healthy until the next restart or failover, which may then fail."
        => "Run `primacy check`, which shows PostgreSQL's error and the fix for it. Usually you must fix `postgresql.authentication` or `postgresql.pg_hba` on every member, and then run `primacy reload`.";
    InvalidFile "postgres.invalid-file" Critical:
        "One of PostgreSQL's configuration files has an error. The server keeps running, but configuration changes may have no effect, and PostgreSQL would not start again after a stop."
        => "Run `primacy check`, which names the file, the line, and the error. Fix that line before the next restart or switchover.";
    ChangedFile "postgres.changed-file" Warning:
        "Someone has edited a PostgreSQL configuration file that the agent manages. The agent has left the edit in place, because it changes access rules or because maintenance mode is on. The edit will be lost when the agent next writes the file, for example in a failover."
        => "To keep the change, make it in the dynamic configuration with `primacy edit-config`. To undo an edit of the access rules, run `primacy reload`. The agent undoes other edits when maintenance mode ends, at the latest.";
    UnusableFile "postgres.unusable-file" Warning:
        "PostgreSQL cannot use a file or directory that it needs for its next start, or that a base backup or `pg_rewind` must read. The running server may be unaffected until then. `primacy check` finds this problem."
        => "Run `primacy check`, which names the file or directory, and fix its owner or permissions. Move it out of the data directory only if it is not one of PostgreSQL's own files.";
    StartFailed "postgres.start-failed" Critical:
        "PostgreSQL failed to start on a member, has crashed twice within a minute, or was not started because its data directory is unusable. Applications cannot rely on that member until you fix the cause."
        => "Run `primacy check`, which shows the error, and read PostgreSQL's log on that member. Fix the cause, and the agent tries again automatically. If the data directory is unusable, check its volume and its permissions first. If its data is lost and another member is the leader, `primacy check` says how to clone the data again.";
    StoppedExternally "postgres.stopped-externally" Warning:
        "Another program, such as `pg_ctl` or a systemd service, has stopped PostgreSQL outside maintenance mode. The agent treats such a stop as a failure, and starts PostgreSQL again. The problem is reported for one minute."
        => "To restart PostgreSQL, use `primacy restart`. To keep it stopped, first enter maintenance mode with `primacy pause`. Disable your distribution's own service for PostgreSQL.";
    OtherService "postgres.other-service" Warning:
        "At the next boot, another systemd service would start PostgreSQL on this member's data directory, without the agent. That server could become a second primary (split brain), or commit without a synchronous standby."
        => "Run `primacy check`, which names the service and says how to disable it on that host. If the host was added with `primacy join`, running that command again also disables the service.";
    OtherFiles "postgres.other-files" Warning:
        "Another program has started PostgreSQL with other configuration files than those that the agent writes. The dynamic configuration therefore has no effect on this server, not even its settings for synchronous replication."
        => "Run `primacy restart MEMBER`, so that the agent starts PostgreSQL with its own files. If the agent writes to the wrong directory, fix `postgresql.config_dir` instead.";
    SettingsRefused "postgres.settings-refused" Warning:
        "PostgreSQL is running, but a trial start with its configured settings has failed. The server would not start with these settings at its next restart."
        => "Run `primacy check`, which shows PostgreSQL's error. If a changed parameter is the cause, set its previous value with `primacy edit-config`. If the error names a file, fix that file.";
    Hang "postgres.hang" Critical:
        "PostgreSQL is running, but it does not respond, or it refuses every new session with a system error. The usual cause is a disk that hangs. If this is the primary, applications may be unable to write."
        => "On that member's host, check for disk errors with `dmesg`, and read PostgreSQL's log. If a primary stays unresponsive for `primary_hang_timeout` (10 to 60 s by default) and another member can be promoted, the agent kills the primary, and the cluster fails over.";
    Outdated "postgres.outdated" Warning:
        "A newer release of PostgreSQL is installed on a member, but the server still runs the previous release. The update takes effect only after a restart."
        => "Run `primacy restart --rolling --pending`. It restarts the affected members one at a time, and switches over instead of restarting the leader.";
    Crashes "postgres.crashes" Warning:
        "PostgreSQL has crashed at least twice within the last hour on a member. Each crash closes all sessions, even if PostgreSQL recovers automatically. The problem is reported for one hour."
        => "Search PostgreSQL's log for `terminated by signal` and `PANIC`, and the output of `dmesg` for the kernel's out-of-memory killer.";
    DiskFills "postgres.disk-fills" Warning:
        "More than 85 % of the disk that holds a member's data directory or WAL is in use. Above 95 %, `postgres.disk-space` is reported instead."
        => "Enlarge the disk, or remove data. If `pg_wal` is growing, run `primacy check` to see whether a replication slot or a failing archive retains the WAL. Never delete files in `pg_wal`.";
    TransactionAge "postgres.transaction-age" Warning:
        "The oldest unfrozen transaction ID or multixact ID of a database is more than a billion IDs old. The problem becomes critical at 1.8 billion, because PostgreSQL refuses all writes at about 2.1 billion."
        => "End old transactions, including prepared ones, and drop unused replication slots, because they keep `VACUUM` from freezing rows. Then run `VACUUM` in the database that `primacy check` names.";
    DiskSpace "postgres.disk-space" Warning:
        "Less than 5 % of the disk that holds a member's data directory or WAL is free. When the disk is full, writes fail, and PostgreSQL may stop."
        => "Enlarge the disk. If `pg_wal` is growing, run `primacy check` to see whether a replication slot or a failing archive retains the WAL. Never delete files in `pg_wal`.";
    OldWal "postgres.old-wal" Warning:
        "The member was cloned while its `waldir` still contained the WAL of an earlier data directory. The agent has renamed that directory to `WALDIR.failed`, where it takes disk space."
        => "Delete the directory that `primacy check` names. Keep a copy if you need its WAL, for example because the member failed before it had archived all of it.";
    CannotWrite "postgres.cannot-write" Critical:
        "A member cannot write, because the disk of its data directory, its WAL, or a tablespace is full, has no free inodes, or is read-only. The problem is also reported if the primary refuses all writing transactions, because of `default_transaction_read_only` or to prevent transaction ID wraparound. On a standby with the tag `nofailover`, it is only a warning."
        => "Run `primacy check`, which names the cause and its fix. If the leader's disk is affected and a standby is healthy, run `primacy switchover`. A switchover does not help against a wraparound: end old transactions, and run `VACUUM` in each database. Never delete files in `pg_wal`.";
    CheckpointFails "postgres.checkpoint-fails" Warning:
        "Checkpoints on the primary fail, or none has completed for much longer than `checkpoint_timeout`. WAL accumulates in `pg_wal`. A former primary cannot rejoin either, because `pg_rewind` needs a checkpoint on the new primary."
        => "Run `primacy check`, or read PostgreSQL's log on the primary, to see why the checkpoints fail. Fix that cause, and the next checkpoint ends the problem.";

    Expiring "credentials.expiring" Warning:
        "A certificate in use, one of its CA certificates, or the password of one of the agent's roles expires soon, usually within 14 days. New connections will fail after that. Short-lived certificates are reported closer to their expiry. Certificates from `primacy init` are reported half a year ahead if they have the default lifetime of ten years."
        => "Run `primacy check`, which names the certificate or the role. In a cluster created with `primacy init`, renew each host's certificate with `primacy invite` and `primacy join --renew`. Otherwise replace the certificate files, and run `primacy reload`. For a password, run `ALTER ROLE name VALID UNTIL` with a later date on the primary.";
    Expired "credentials.expired" Warning:
        "A certificate in use, one of its CA certificates, or the password of one of the agent's roles has expired, so new connections that need it fail. Connections that are already open keep working, so the cluster can look healthy until the next restart or failover."
        => "In a cluster created with `primacy init`, renew each host's certificate with `primacy invite` and `primacy join --renew`. Otherwise replace the certificate files, and run `systemctl reload primacy` on that host, which sends SIGHUP to the agent. For a password, run `ALTER ROLE name VALID UNTIL` with a later date on the primary.";

    NeedsCopy "replica.needs-copy" Warning:
        "A member of a standby cluster has WAL that the primary cluster is missing, and `pg_rewind` cannot repair it. The member cannot replicate until you reinitialize it."
        => "First dump the rows that you need from this member, because the agent can save its commits to files only if `pg_wal` still has their WAL. Then run `primacy reinit MEMBER`, even if this member is the standby leader.";
    NotStreaming "replica.not-streaming" Warning:
        "A standby is not streaming WAL from its upstream, the server from which it should replicate. Reads on the standby may return outdated data, and a failover to it could lose commits."
        => "Run `primacy check`, which shows the upstream's error and the fix for it. If it shows no error, read PostgreSQL's log on the standby.";
    NotOpen "replica.not-open" Warning:
        "A standby is running, but accepts no connections yet, because it has not replayed enough WAL."
        => "Run `primacy check`, which says what the standby is waiting for. If its WAL position does not advance, read PostgreSQL's log on the standby. If the log says that a WAL segment has been removed, and no archive has that segment, run `primacy reinit MEMBER`.";
    CannotFollow "replica.cannot-follow" Critical:
        "A member cannot open a replication connection to another member that may become the leader. After a failover to that other member, it would stop replicating. `primacy check` finds this problem."
        => "Run `primacy check`, which names both members and the error. Allow the connection in `postgresql.pg_hba` of the other member and in the firewall, and check the password of the replication role.";
    Diverged "replica.diverged" Warning:
        "A standby may have rows that the leader does not have, usually because it was the primary before a failover. The problem is also reported if an interrupted `pg_rewind` has left the data unusable. Until it is repaired, the standby serves no reads, and is not eligible for promotion."
        => "Run `primacy check`. If it says that a rewind is pending, wait for the agent to run `pg_rewind`. Otherwise run `primacy reinit MEMBER`, which replaces the standby's data. The agent first saves the standby's own commits to files, if `pg_wal` still has their WAL.";
    NewerCopy "replica.newer-copy" Critical:
        "The leader has lost commits that this standby still has, for example because the leader's disk was reverted to a snapshot. The standby keeps its data, but does not replicate or serve reads."
        => "To keep the leader's data, export the rows that you need from the standby, and then run `primacy reinit STANDBY`. To keep the standby's data, stop the leader's agent, and run `primacy failover --candidate STANDBY`. That failover discards the leader's later commits.";
    OtherHistory "replica.other-history" Critical:
        "A standby that runs Patroni has diverged without noticing it: it has replayed WAL that the primary never wrote, on a timeline with the same ID. It is missing the primary's later commits, but it still serves reads and can be promoted, which would lose those commits. `primacy check` finds this problem."
        => "Export the rows that you need from this standby. Then run `primacy reinit MEMBER`, which replaces its data.";
    OtherSystem "replica.other-system" Critical:
        "The server from which this member should replicate has a different system identifier, for example after a major upgrade or a new `initdb` there. The member keeps its data and can be promoted, but it receives no WAL."
        => "If `standby_cluster.host` names the wrong server, fix it with `primacy edit-config`. If that server was upgraded or replaced on purpose, create this standby cluster again from it.";
    ReplayDelayed "replica.replay-delayed" Warning:
        "WAL replay on a standby is blocked by a query, or has been paused. Reads on the standby return outdated data, and its promotion would take longer."
        => "If a query blocks replay, end it with the `pg_terminate_backend()` call that `primacy check` prints, or lower `max_standby_streaming_delay`. If replay is paused, run `SELECT pg_wal_replay_resume()` on the standby.";
    ReplayLag "replica.replay-lag" Warning:
        "A standby needs several seconds to replay the WAL that it has received. Until replay finishes, it can neither accept writes after a promotion nor confirm commits for a new primary."
        => "Check the standby's disk and CPU, or throttle bulk writes on the primary. `primacy check` shows how much the lag would delay a failover.";
    CopyFailed "replica.copy-failed" Warning:
        "A member could not clone the database, because the base backup or one of the checks before it failed. The problem is reported until a clone succeeds, or until you reload the agent."
        => "Run `primacy check`, which shows the error, and fix its cause. If the member's data directory is empty, the agent tries again automatically. Otherwise run `primacy reinit MEMBER` again.";
    CopyStalled "replica.copy-stalled" Warning:
        "A clone or a `pg_rewind` receives no data from its source server, so the member stays unavailable. The agent starts again if another member replaces the source, or after ten minutes at the latest. However, it never interrupts a custom clone method while the source responds."
        => "Check the host, disk, and network of the source server. To cancel the attempt and start a new clone immediately, run `primacy reinit MEMBER --force`.";
    NoRewind "replica.no-rewind" Warning:
        "`use_pg_rewind` is on, but `pg_rewind` would fail. After a failover, the former primary could not be rewound, and would have to be reinitialized before it can rejoin the cluster."
        => "Run `primacy check`, which names the setting, privilege, or binary that `pg_rewind` is missing, and provide it.";

    SlotRetainsWal "slot.retains-wal" Warning:
        "A replication slot retains so much WAL that `pg_wal` may fill the disk. A slot without a connected consumer is reported above 256 MB. A slot with a consumer is reported if it also exceeds four times `max_wal_size`."
        => "Start or repair the slot's consumer. Drop the slot only if the consumer is gone permanently, or if the disk would otherwise fill up, because you may then have to reinitialize the consumer. Limiting the WAL with `max_slot_wal_keep_size` has the same risk. For a member that is gone permanently, run `primacy forget MEMBER`.";
    SlotExpired "slot.expired" Warning:
        "The leader has dropped the replication slot of a member that was absent for `member_slots_ttl`. The WAL that this member needs to catch up may therefore be gone. The problem is reported for one hour."
        => "If the member returns and does not start streaming, run `primacy reinit MEMBER`. If you have removed the member permanently, you need not do anything.";
    SlotIncomplete "slot.incomplete" Warning:
        "A member is missing WAL that a logical replication slot needs, or a standby is missing one of the primary's failover slots. The slot's consumer could not continue on this member after a failover."
        => "On a standby, let the consumer catch up before you switch over to that member. If a failover slot that is not declared in `slots` is missing, turn on `sync_replication_slots` and `hot_standby_feedback`. If the leader itself is missing the WAL, drop the slot, and copy the consumer's data again.";
    SlotDiverged "slot.diverged" Warning:
        "The consumer of a logical replication slot may have received changes from the former primary that a failover has removed. It may also miss the first changes of the new primary. The problem is reported for one day, or until the agent restarts."
        => "Compare the consumer's data with the data on the primary, or copy the data again. From PostgreSQL 17 on, you can prevent this problem by using synchronous mode and declaring the slot in the setting `slots`.";
    SlotUnknown "slot.unknown" Warning:
        "A failover would lose a replication slot, because Primacy does not manage it. The slot belongs to no member, and is listed in neither `slots` nor `ignore_slots`. It is either on the leader, or it existed before its server joined the cluster."
        => "To keep the slot across failovers, add it to `slots` with the `primacy edit-config` command that `primacy check` prints. If you manage the slot yourself, add it to `ignore_slots`. Drop the slot only if its consumer is gone permanently.";
    SubscriptionAsynchronous "subscription.asynchronous" Warning:
        "The cluster uses synchronous mode, but a logical replication subscription confirms rows to its publisher before a standby has them. A failover can lose those rows. It also takes longer, because it must wait until the leader lock expires. The leader changes a subscription's `synchronous_commit` from `off` to `on` automatically, except in maintenance mode. So the problem usually means that somebody has chosen `local`, or that the subscription belongs to pglogical."
        => "Run `ALTER SUBSCRIPTION name SET (synchronous_commit = on)` in the subscription's database. If the value is still `off`, the leader's log says why the agent cannot change it. For pglogical, set the parameter `pglogical.synchronous_commit` to `on`.";
    SubscriptionCannotConnect "subscription.cannot-connect" Warning:
        "A standby that may be promoted cannot log in to the publisher of a subscription, although the leader can. The subscription would stop after a failover to that standby. The problem is also reported if the subscription has already stopped, and the leader cannot log in. This problem is found only when you run `primacy check`."
        => "Allow connections from all members in the publisher's `pg_hba.conf` and firewall. Give each member the password file or the certificate that the subscription's connection needs.";

    ArchiveUnset "archive.unset" Warning:
        "`archive_mode` is on, but neither `archive_command` nor `archive_library` is set. PostgreSQL keeps all WAL until it can be archived, so `pg_wal` will eventually fill the disk."
        => "Set `archive_command` with `primacy edit-config`. If you do not need a WAL archive, turn `archive_mode` off, which needs a restart.";
    ArchiveFails "archive.fails" Warning:
        "The last attempt to archive WAL has failed, a WAL file has waited for more than a minute, or WAL of a former primary is still waiting to be archived. The waiting WAL fills the disk, and is not available for point-in-time recovery (PITR)."
        => "Read PostgreSQL's log on that member, which contains the output of `archive_command`, and fix the cause. For WAL of a former primary, read the agent's log instead, and keep that agent running until it has archived the files.";
    RestoreFails "archive.restore-fails" Warning:
        "`restore_command` hangs on a standby, or fails in a way that would stop PostgreSQL. The agent therefore runs the standby without that command, so the standby can stream WAL but cannot fetch it from the archive."
        => "Repair the WAL archive, or fix `restore_command`. The agent tests the command every five seconds, and enables it again automatically when it works.";
    ArchiveUnreadable "archive.unreadable" Warning:
        "`restore_command` returns the last archived WAL file on the leader, but not on a standby that may be promoted. After a failover, that standby probably could not archive WAL either. This problem is found only when you run `primacy check`."
        => "Read the error in the log of that standby's agent. Compare the standby's mounts, credentials, and archive configuration with those of the leader.";
    ArchiveNotShared "archive.not-shared" Warning:
        "`archive_command` copies WAL to a directory, but a standby that may be promoted does not find the leader's last file there. After a failover, the archive would be split between two hosts, or archiving would fail. This problem is found only when you run `primacy check`. It affects the command's exit status only if the directory does not exist on the standby."
        => "Mount the same storage on all members, or archive with pgBackRest by running `primacy backup enable`. If another program collects the files from each host, add `archive.not-shared` to the setting `acknowledged_problems`.";
    ArchiveGap "archive.gap" Critical:
        "Some WAL of a former primary was never archived, so point-in-time recovery (PITR) from an earlier backup cannot go beyond that gap. The problem is reported for one day. It ends earlier if `restore_command` returns the missing WAL, if a backup of `backup.daily` completes, or if the agent restarts."
        => "Take a new base backup, for example with `primacy backup run` on the leader's host. If the former primary returns, its agent archives the missing files that it still has.";
    ForeignTimeline "archive.foreign-timeline" Warning:
        "The WAL archive contains a later timeline than the cluster's own, for example because a test restore archived its WAL there. The standbys avoid that timeline, but must restart after each failover to do so. A restore onto new hosts may need the option `--timeline`."
        => "First find the server that wrote that timeline, because the archived files may be the only copy of its commits. If it was a test, move the files out of the archive and out of each member's `pg_wal`, and then restart the standbys. In future test restores, turn `archive_mode` off.";

    BackupMissing "backup.missing" Warning:
        "`backup.daily` is set, but no backup has been taken since the cluster was created, restored, or upgraded to a new major version. You need a new backup to be able to restore the current data."
        => "Run `primacy backup run` on the leader's host, or wait until `primacy-backup.timer` starts the backup.";
    BackupOld "backup.old" Warning:
        "The last backup completed more than 36 hours ago, although `backup.daily` asks for one every day. A restore would take longer, because it must replay more WAL."
        => "On the leader's host, run `systemctl status primacy-backup.timer primacy-backup` to see why the scheduled backup has not run. To take a backup now, run `primacy backup run` there.";
    BackupGap "backup.gap" Critical:
        "The backup repository is missing WAL from after the last backup, although it has later WAL or a later timeline. The gap has lasted for at least 30 s. Commits after the gap cannot be restored until you take a new backup."
        => "Run `primacy backup run` on the leader's host, or wait until `primacy-backup.timer` starts the backup.";
    BackupDamaged "backup.damaged" Critical:
        "pgBackRest has found pages with a wrong checksum in the last backup, so the data on the server that it copied is corrupt too. Primacy deletes no old backups until a new backup is free of errors."
        => "Run `pgbackrest --stanza=STANZA --set=LABEL info` to list the corrupt files. Switch over to a member that can read those files, and run `primacy backup run --full` on its host. If that backup has no errors, reinitialize the former leader with `primacy reinit`.";
    BackupBroken "backup.broken" Critical:
        "The last backup cannot be restored. Either its manifest is missing, or the manifest of the full backup on which it depends is missing, or a restore or a restore test has found corrupt files."
        => "Run `primacy backup run --full` on the leader's host, or wait until `primacy-backup.timer` starts a full backup.";
    BackupNoArchive "backup.no-archive" Critical:
        "`backup.daily` is set, but the primary does not archive its WAL with pgBackRest. No backups are taken, and new commits cannot be restored."
        => "Run `primacy backup enable --daily HH:MM` on the leader's host. If you do not want Primacy to take backups, remove `backup.daily` with `primacy edit-config`.";
    BackupFailed "backup.failed" Warning:
        "The last `primacy backup run` has failed, so a restore would have to start from an older backup, if there is one."
        => "Run `primacy check`, which shows the error. Fix its cause, and run `primacy backup run` on the leader's host.";
    BackupTestFailed "backup.test-failed" Warning:
        "The last restore test with `primacy backup verify` has failed, so a real restore may fail too."
        => "Run `primacy check`, which shows the error. Fix its cause, and run `primacy backup verify` on a standby's host.";
    BackupUntested "backup.untested" Warning:
        "`backup.verify` asks for a weekly restore test, but no test has passed for nine days. Nothing proves that the recent backups can be restored."
        => "Run `primacy backup verify` on a standby's host. To see why the scheduled test has not run, check `systemctl status primacy-backup.timer` on all members.";
    BackupUnusedCopy "backup.unused-copy" Warning:
        "A restore failed more than an hour ago, and the data that it restored still uses disk space beside the data directory."
        => "Repeat the restore, which can continue with that data. If you no longer need the restore, delete the directory that `primacy check` names.";
    BackupUnreachable "backup.unreachable" Warning:
        "A member cannot use the pgBackRest repository. It does not find the cluster's stanza, or it cannot write to the stanza's directory or to pgBackRest's `lock-path`. As the leader, this member can neither archive WAL nor take backups."
        => "Run `primacy check`, which shows the error. Compare that member's `pgbackrest.conf` and its mounts with those of the other members.";
    UpgradeKept "upgrade.kept" Warning:
        "A member stays stopped with the data from before a major upgrade, as `primacy upgrade --keep` requested, so that you can roll back. It is not eligible for promotion, and its replication slot retains WAL."
        => "When the applications work with the new version, run `primacy upgrade --finish`, after which you can no longer roll back. To roll back to this member's data instead, run `primacy upgrade --revert`, which loses every write since the upgrade.";
    UpgradeArchive "upgrade.archive" Warning:
        "After a major upgrade, the `after_upgrade` script fails, or WAL archiving does not work with the new version. Until that is fixed, the standbys do not read the archive, and the files of the old version stay on disk."
        => "Run `primacy check`, which shows the error, and fix its cause. The new version needs a WAL archive location of its own, and a new base backup.";
    UpgradeLeftBehind "upgrade.left-behind" Warning:
        "A member's data has another major version of PostgreSQL than the cluster, because the member missed an upgrade, or the upgrade was reverted. The agent keeps PostgreSQL stopped on that member."
        => "If the upgrade was reverted and you need the writes that were made on the new version, first copy the member's data directory. Then run `primacy reinit MEMBER`, which replaces its data.";
    UpgradeBlocked "upgrade.blocked" Critical:
        "A member cannot continue a major upgrade. Either a step of the upgrade keeps failing, or the agent cannot determine the state of the upgrade from the DCS and the marker file on its disk."
        => "Run `primacy check`, which shows the error, and fix its cause. If a later release of Primacy started the upgrade, install that release on this member.";

    Overridden "config.overridden" Warning:
        "A parameter that you have configured in Primacy has no effect on a member, because `ALTER SYSTEM` has set another value there, which takes precedence."
        => "Run `primacy check`, which names the parameter. Run `ALTER SYSTEM RESET` for that parameter on that member, and then run `primacy reload`.";
    ConfigUnusable "config.unusable" Warning:
        "The agent cannot use its local configuration file, or a certificate that the file names. The agent keeps running with its previous settings, but it would fail to start again, for example after a reboot."
        => "Run `primacy check`, which shows the error. Fix the configuration file or the certificate, and then run `systemctl reload primacy` on that host.";
    NoEffect "config.no-effect" Warning:
        "A setting has no effect. For example, the dynamic configuration has an unknown key, a key in the wrong place, or an invalid value. The problem is also reported if the configuration or `ALTER SYSTEM` sets a parameter that the agent manages itself."
        => "Run `primacy check`, which names the setting. Fix or remove it with `primacy edit-config`, or with the other command that the message gives. To keep keys of your own in the dynamic configuration, begin their names with `x-`.";
    LeaderTtl "config.leader-ttl" Warning:
        "`leader_ttl` is set, but does not make failovers faster. Either a member does not support the shorter lease, or the DCS does not grant a lease that short."
        => "Run `primacy check`, which names the member or the setting of the DCS. If the member runs Patroni or an earlier release of Primacy, update it, and otherwise check its watchdog settings. If the DCS is the cause, raise `leader_ttl`, or lower the minimum lease of the DCS.";
    Leftover "config.leftover" Warning:
        "A `primacy` command changed the dynamic configuration temporarily, and was interrupted before it could undo the change. `primacy check` finds this problem."
        => "Run the `primacy edit-config` command that `primacy check` prints, which restores the previous setting.";
    NoReplicationRule "config.no-replication-rule" Warning:
        "No line in `postgresql.pg_hba` allows replication connections. Standbys that are connected keep streaming, but they cannot connect again after a restart or a failover."
        => "Add a line such as `host replication replicator 10.0.0.0/24 scram-sha-256` to `postgresql.pg_hba`. A line for the database `all` does not cover replication.";

    NotifyFails "notify.fails" Warning:
        "The last run of `notify.command` on this member has failed, so you may miss notifications. The problem is reported until a run succeeds."
        => "To see the error, run the command from `notify.command` as `postgres` on that member's host. After you have fixed the cause, run `primacy test-notification`.";
    NotifyUnset "notify.unset" Warning:
        "Other members have the setting `notify.command`, but this member does not. If the other members fail, you get no notification."
        => "Copy the section `notify` from another member into this member's local configuration file, and run `primacy reload`.";

    RouterCannotUse "router.cannot-use" Warning:
        "A router cannot use a member, although PostgreSQL is running there. New clients of that router cannot log in to this member, even after a failover to it. If the member is the leader, the problem is critical."
        => "Run `primacy check`, which shows the router's error. Check the router's role in `postgresql.authentication.router`, and the `pg_hba` rules of that member.";
    RouterLoginRefused "router.login-refused" Warning:
        "PostgreSQL has refused a client that connected through a router, because `pg_hba.conf` allows the client's address but not the router's address. The problem is reported for five minutes, or until the rules change."
        => "Run `primacy check`, which prints the missing line. Add that line to `postgresql.pg_hba`, before any line that rejects the router.";
    RouterNoWrites "router.no-writes" Critical:
        "The cluster has a primary, but the clients of a router cannot write. Either the router cannot connect to the primary, or the clients' writing transactions keep failing."
        => "Run `primacy check`, which shows the router's error. If the router cannot connect, check the firewall between the router and the primary, the `pg_hba` rules, and `max_connections`.";
    RouterLost "router.lost" Critical:
        "A router is connected to a member's PostgreSQL server, but cannot reach that member's agent, so the router's clients cannot follow a failover. The problem is also reported for five minutes after a router has disappeared without a clean shutdown."
        => "If the router is down, run `systemctl start primacy-router` on its host. Otherwise read its log, and check the section `ctl` in its configuration file, `restapi.allowlist` on the members, and the firewall. After a fix, run `systemctl reload primacy-router`.";
    OpenApi "api.open" Warning:
        "Other hosts can use the REST API without a password, a client certificate, or an allowlist. Anyone who reaches the API can change the configuration, and thereby run commands as PostgreSQL's operating system user. The agent's log, `primacy check`, and the console report this problem, but it affects no exit status."
        => "Set `restapi.authentication` in the local configuration files of all members and routers.";
    WideRoles "access.wide-roles" Warning:
        "`postgresql.pg_hba` still has the lines that `primacy init` wrote in an earlier release. They allow the replication role and the routers' role to connect to every database, and later lines may allow the superuser to log in without a certificate. `primacy check` and the console report this problem, but it affects no exit status."
        => "Run `primacy edit-config --restrict-roles`, and repeat that in the standby cluster if you have one. If a client logs in as one of these roles with a password, its `pg_hba` line must then come before the new `reject` lines.";
    ProxyRouting "haproxy.routing" Critical:
        "After a failover, HAProxy would not send clients to the new primary. Only `primacy check --haproxy FILE` finds this problem."
        => "Fix the section of HAProxy's configuration that the command names. The section needs a `bind` line, `mode tcp`, `option httpchk OPTIONS /primary`, and a `server` line with `check port` for each member that may become the leader.";
    ProxySessions "haproxy.sessions" Warning:
        "After a failover, HAProxy would keep sessions with the failed primary open, so their clients could hang. The problem is also reported if clients could use up HAProxy's global `maxconn`, because HAProxy would then not notice a failover. Only `primacy check --haproxy FILE` finds this problem."
        => "Add `on-marked-down shutdown-sessions` to the `server` lines of the section that the command names. If the message is about `maxconn`, raise the global `maxconn` above the sum of the sections' `maxconn` values.";
    ProxySlow "haproxy.slow" Warning:
        "HAProxy's health checks would add more than 3 s of downtime to a failover. Only `primacy check --haproxy FILE` finds this problem, and it does not affect the command's exit status."
        => "Run `primacy haproxy-config`, and replace HAProxy's section for the primary with the sections that the command prints.";
}
