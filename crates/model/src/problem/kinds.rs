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

    pub fn find(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.id() == id)
    }
}

kinds! {
    NoLeader "cluster.no-leader" Critical: "No member holds the leader lock."
        => "`primacy why` prints the reason of each member. The text names the member with the most WAL, and what a failover to it loses.";
    CommitsWait "cluster.commits-wait" Critical: "No synchronous standby is connected, and `synchronous_mode_strict` is on or the store does not respond. Or one is connected, and confirms nothing."
        => "Start a standby, or accept commits without one: `primacy edit-config -s synchronous_mode_strict=false`. If it is connected, check its disk and its network.";
    NoCandidate "cluster.no-candidate" Critical: "No member would win the leader race if the leader were lost now."
        => "Remove the obstacle that the text names for one of the members, or add a member.";
    NotPromoted "cluster.not-promoted" Critical: "The leader is still read-only, because replay has not ended, `pre_promote` still runs, or a step fails."
        => "The agent ends queries that block replay. Check whether `restore_command` or a script hangs.";
    FalseAlarm "cluster.false-alarm" Warning: "Within the last hour, the standbys replaced a primary that was only silent for a short time. They wait longer for now."
        => "Set `primary_silence_timeout` to the value in the text, or remove the cause of the pauses.";
    Untested "cluster.untested" Warning: "The leader has not changed for 180 days. A check finds it."
        => "Run `primacy drill`.";
    Versions "cluster.versions" Warning: "The members run different releases of PostgreSQL. A check finds it."
        => "Complete the update.";

    SiteNotSurvived "site.not-survived" Warning: "No member would accept writes after the loss of this site: only the site has each commit, no member outside may lead, or it has half of the embedded store's votes."
        => "Set `synchronous_cross_site: prefer_remote`, add a member in another site, or move a vote to a witness in a third one. The text names the cause.";
    BothSitesWritable "site.both-writable" Critical: "Split brain: this cluster and a linked site both accept writes."
        => "Run `primacy demote-cluster` in the site whose commits you give up. They are saved as files if `pg_wal` still has their WAL.";
    NoSiteWritable "site.none-writable" Critical: "This is a standby cluster, and the linked site that it follows accepts no writes either."
        => "If both are standby clusters, run `primacy promote-cluster` in the site that the text names. Otherwise run `primacy check` in the other site.";
    SiteSuperseded "site.superseded" Critical: "A linked site was promoted in the absence of this one, which stays read-only."
        => "If that promotion was a test, run `primacy promote-cluster` here. If the applications now use the other site, run `primacy demote-cluster`.";
    SiteDisconnected "site.disconnected" Warning: "A linked site does not respond, does not stream from this one, or has returned and is no standby cluster yet."
        => "Check that site, and PostgreSQL's port between the sites in both directions. The text names the next command.";

    StoreUnreachable "store.unreachable" Critical: "A member cannot use the store. A primary stops accepting writes, unless failsafe mode or a pause is on."
        => "Check the store and the network with `primacy store status`.";
    StoreRefusesWrites "store.refuses-writes" Critical: "The store responds, and refuses writes. The leader keeps its lock, but no failover is possible, and `list` shows old values."
        => "If etcd is full, run `etcdctl compact`, `etcdctl defrag`, and `etcdctl alarm disarm`, and set `--auto-compaction-retention`. Otherwise check the store's quota and the agent's permissions.";
    StoreNoMajority "store.no-majority" Critical: "Too few members of the store respond, or would respond after the loss of the leader's host."
        => "Start the missing members, and open the port between all of them. `primacy store recover` is only for an embedded store whose majority is lost permanently.";
    StoreMemberSilent "store.member-silent" Warning: "A member of the store does not respond. For other stores than the embedded one, a check finds it."
        => "Start it. Replace it only if it is lost permanently.";
    StoreSize "store.size" Warning: "The store has an even number of members. It survives no more losses than with one member fewer."
        => "Add a member. For the embedded store, a witness is enough.";
    StoreVoters "store.voters" Warning: "In a cluster of `primacy init`, other voters would survive more failures. A check finds it."
        => "The agents usually move the votes within seconds. Otherwise run the commands in the message.";
    Indispensable "member.indispensable" Warning: "The loss of one host would stop writes: the embedded store needs its vote, or strict synchronous mode needs its standby. A check finds it."
        => "Start the missing hosts, or add a member. For the store, a witness is enough.";
    StoreRelease "store.release" Warning: "This release of etcd can confirm an expired lease while its disk hangs. It is reported while a member runs Patroni or Primacy 0.1.0; later releases verify each renewal."
        => "Update etcd to 3.4.31, 3.5.13, or later.";
    StoreSlow "store.slow" Warning: "A read took more than a quarter of `retry_timeout`. A check finds it."
        => "Check the disks and the network of the store, or raise `retry_timeout` and `ttl`.";
    StoreAddress "store.address" Warning: "A member of the store advertises an address that only its own host can reach. A check finds it."
        => "Correct the advertised address: for etcd, `advertise-client-urls`.";

    Unreachable "member.unreachable" Warning: "The agent does not respond to `check`, or refuses its request."
        => "Start the agent, or correct the section `ctl` of the configuration.";
    Stopped "member.stopped" Warning: "PostgreSQL does not run on a member, or the member is gone and the leader still retains its slot. A check finds it."
        => "Start the member, or wait for its copy or restart. If you have removed it, run `primacy forget`.";
    Address "member.address" Critical: "Two members publish one address, or another server or agent responds at a member's address."
        => "Correct `postgresql.connect_address` or `restapi.connect_address` in the member's file, then run `primacy reload`.";
    Isolated "member.isolated" Warning: "An agent cannot reach the REST API of another one, or is refused there. The leader race, the fast failover, and failsafe mode need these requests. A check finds it."
        => "Check the firewall, the section `ctl` of the caller, and `restapi.allowlist` of the other member.";
    Differs "member.differs" Warning: "Clients would notice a difference between the leader and a member that may take over: in settings, access rules, extensions, libraries, collations, certificates, or scripts. A check finds it."
        => "Make the members equal, preferably with `primacy edit-config`, or tag the member `nofailover`.";
    PrePromote "member.pre-promote" Critical: "The program of `pre_promote` is missing or not executable, so the member would give up its promotion. A check finds it."
        => "Install the program, or correct `postgresql.pre_promote`.";
    MissingFile "member.missing-file" Warning: "A program of PostgreSQL, of a callback, or of all replica methods cannot be run, or a preloaded library is missing. Without `pg_ctl`, this is critical. A check finds it."
        => "Install the file, or correct the setting.";
    CannotTakeOver "member.cannot-take-over" Warning: "A rule excludes the member from the leader race, and the configuration does not ask for that. A check finds it."
        => "Remove the obstacle that the text names.";
    Clock "member.clock" Warning: "The clocks of the member and of the leader differ by 5 s or more. Leases do not depend on them; schedules and logs do."
        => "Run NTP on all hosts.";
    Overloaded "member.overloaded" Warning: "Within the last minute, a lack of CPU time made PostgreSQL miss a query of its agent, or made the leader renew its lease late. After a late renewal, the agent skips the tests of `check`."
        => "Limit concurrent queries, set `LimitNICE=-15` in the agent's unit, or raise `ttl`.";
    Promised "member.promised" Warning: "The member has given a failsafe promise, and does not take over before it ends."
        => "Restore the leader's connection to the store. If it has not failed, protect the REST API.";
    LostWal "member.lost-wal" Warning: "A member has less WAL than it had before, for example after the return of a snapshot, or with a wrong volume. It does not lead until it has caught up."
        => "Attach the right volume. If no member leads, start all others. The text then names the one with the most WAL, and what a failover to it loses.";
    Restored "member.restored" Warning: "A point-in-time restore has reached its target, and does not lead by itself, because the store describes later data."
        => "To discard all commits after the target, run `primacy failover --candidate` with this member before you start the others. To keep them, start the others.";
    LostCommits "member.lost-commits" Warning: "A member had commits that the leader lacks, and saved them before the repair of its data. Clients may have seen them succeed. It is reported until the directory is removed, or for `postgresql.salvage.keep`."
        => "On that member's host, run the command in the text as `postgres`, in the directory that the text names. Take the rows that you need from the new schema, then remove the directory.";
    StepFails "member.step-fails" Warning: "A step of the agent, such as a change of PostgreSQL's configuration or a promotion, keeps failing. On the leader, this is critical, except for slots, the history, and the repair of a changed file."
        => "Correct what the error in the text names. The agent keeps trying.";
    Unfenced "member.unfenced" Warning: "The fence does not run, or a required watchdog device cannot be used."
        => "The log of the agent contains the reason.";

    LoginRefused "postgres.login-refused" Critical: "PostgreSQL refuses new logins of the superuser or of the replication role. Open sessions hide that until the next restart or failover."
        => "The text names the remedy for PostgreSQL's error. Usually, correct `postgresql.authentication` or `pg_hba` on every member, then run `primacy reload`.";
    InvalidFile "postgres.invalid-file" Critical: "A configuration file of PostgreSQL has an error. Changes have no effect, and PostgreSQL would not start again."
        => "Correct the line that the text names.";
    ChangedFile "postgres.changed-file" Warning: "Someone has changed a file that the agent writes, and the agent has left the change in place. It does so for edited access rules, and in maintenance mode. The change is lost when the agent writes the file again."
        => "To keep the change, make it with `primacy edit-config`. To undo it, run `primacy reload`, or end maintenance mode.";
    UnusableFile "postgres.unusable-file" Warning: "PostgreSQL cannot use a file or a directory that the next start, copy, or rewind needs. A check finds it."
        => "Correct the owner or the mode of what the text names. Move it out of the data directory only if it is not one of PostgreSQL's files.";
    StartFailed "postgres.start-failed" Critical: "PostgreSQL did not start, or has crashed twice within a minute."
        => "Correct what PostgreSQL's error names. The agent keeps trying.";
    StoppedExternally "postgres.stopped-externally" Warning: "Another program has shut PostgreSQL down, outside a pause. The agent treats that as a failure. It is reported for a minute."
        => "Use `primacy restart` or `primacy pause`. Disable the distribution's service for PostgreSQL.";
    OtherService "postgres.other-service" Warning: "Another service would start the member's data at the next boot. That server could be a second primary, or commit without a synchronous standby."
        => "Disable the service as the text says. On a host of `primacy join`, running that command again also does so.";
    OtherFiles "postgres.other-files" Warning: "Another program has started PostgreSQL with other configuration files, so the cluster's settings, including synchronous replication, have no effect."
        => "Run `primacy restart` for the member, or correct `postgresql.config_dir`.";
    SettingsRefused "postgres.settings-refused" Warning: "PostgreSQL runs, and cannot start with its configured settings."
        => "Correct the file that the text names, or set the previous value with `primacy edit-config`.";
    Hang "postgres.hang" Critical: "PostgreSQL runs and does not respond, or refuses every new session with a system error."
        => "Check the disk with `dmesg`. A primary is replaced after `primary_hang_timeout`.";
    Outdated "postgres.outdated" Warning: "A newer release of PostgreSQL is installed than the one that runs."
        => "Run `primacy restart CLUSTER --rolling --pending`.";
    DiskSpace "postgres.disk-space" Warning: "Less than 5 % of the disk of the data or of the WAL is free."
        => "Enlarge the disk, or look for slots and an archive that retain WAL. Never delete files in `pg_wal`.";
    OldWal "postgres.old-wal" Warning: "The member was cloned while its `waldir` still contained the WAL of an earlier data directory. The agent renamed that directory to `WALDIR.failed`, where it takes disk space."
        => "Delete the directory. Keep it only if you need its WAL, for example because the member failed before it had archived all of it.";
    CannotWrite "postgres.cannot-write" Critical: "A disk of the data, of the WAL, or of a tablespace is full, has no inodes left, or is read-only. Or the primary refuses all writing transactions."
        => "Correct what the text names. If it concerns the leader, and a standby is healthy, run `primacy switchover`. Never delete files in `pg_wal`.";
    CheckpointFails "postgres.checkpoint-fails" Warning: "The checkpoints of the primary fail. WAL accumulates, and a former primary cannot be rewound."
        => "Correct what the error in the text names.";

    Expiring "credentials.expiring" Warning: "A certificate in use, one of its authorities, or the password of one of the agent's roles expires within 14 days. Certificates with a short lifetime are reported later, and those of `primacy init` half a year ahead."
        => "Renew the certificate and run `primacy reload`; in a cluster of `primacy init`, run `primacy invite` and `primacy join --renew`. Or give the role a later `VALID UNTIL`.";
    Expired "credentials.expired" Warning: "A certificate in use, one of its authorities, or the password of one of the agent's roles has expired. Open connections hide that until the next restart or failover."
        => "Renew the certificate and send SIGHUP to the agent; in a cluster of `primacy init`, run `primacy invite` and `primacy join --renew`. Or give the role a later `VALID UNTIL`.";

    NeedsCopy "replica.needs-copy" Warning: "A member of a linked standby cluster has WAL that the primary site lacks, and cannot be rewound."
        => "First dump the rows that you need: commits are saved as files only if `pg_wal` still has their WAL. Then run `primacy reinit` for the member, even if it leads.";
    NotStreaming "replica.not-streaming" Warning: "A standby receives no WAL from its upstream."
        => "The text contains the upstream's error and the remedy.";
    NotOpen "replica.not-open" Warning: "A standby runs and accepts no connections, because it has not replayed enough WAL."
        => "The text names what it waits for. If its WAL position does not advance, read PostgreSQL's log.";
    CannotFollow "replica.cannot-follow" Critical: "A member cannot connect for replication to another one that may become the leader. A check finds it."
        => "Permit the connection in `postgresql.pg_hba` of the other member, and in the firewall.";
    Diverged "replica.diverged" Warning: "A standby may have rows that the leader does not have. It serves no reads and cannot take over."
        => "Wait while a rewind is pending. Otherwise run `primacy reinit` for it, which saves its commits as files if `pg_wal` still has their WAL.";
    NewerCopy "replica.newer-copy" Critical: "The leader has lost commits that this member has, for example because its disk has returned to an earlier state. The member keeps its data, serves no reads, and does not follow."
        => "Save the rows that you need from this member, then run `primacy reinit` for it. Or give up the leader's later commits: stop its agent, and run `primacy failover --candidate` with this member.";
    OtherHistory "replica.other-history" Critical: "A Patroni member has replayed WAL that the primary never wrote, on a timeline of the same number. It lacks the primary's later commits, but serves reads and can take over. A check finds it."
        => "Save the rows that you need from this member, then run `primacy reinit` for it.";
    OtherSystem "replica.other-system" Critical: "The upstream has another system identifier, as after its major upgrade or a new `initdb`. The member keeps its data and can be promoted, but receives no WAL."
        => "Correct `standby_cluster.host`. If the upstream was replaced on purpose, create this cluster again from it.";
    ReplayDelayed "replica.replay-delayed" Warning: "Replay waits for a query, or is paused. A promotion takes longer."
        => "End the query, or lower `max_standby_streaming_delay`. Resume paused replay.";
    ReplayLag "replica.replay-lag" Warning: "A standby needs several seconds to replay the WAL that it has received. Until then, it could accept no writes as the primary, and confirm no commits of a new one."
        => "Check its disk and its CPU, or slow down bulk writes. `primacy check` shows the effect on a failover.";
    CopyFailed "replica.copy-failed" Warning: "A new copy of the data failed, or its checks did. It is reported until a copy succeeds, or until a reload."
        => "Correct what the text names. An empty member tries again; otherwise, repeat `primacy reinit`.";
    CopyStalled "replica.copy-stalled" Warning: "A copy or a rewind gets no data from its source. The agent begins again if the source is replaced, or after ten minutes at the latest."
        => "Check the source's host, disk, and network. `primacy reinit --force` begins a new copy at once.";
    NoRewind "replica.no-rewind" Warning: "`use_pg_rewind` is on, and pg_rewind would fail. A former leader would need a new copy."
        => "The text names the missing setting, privilege, or program.";

    SlotRetainsWal "slot.retains-wal" Warning: "A slot retains more than 256 MB of WAL without a consumer, or more than four times `max_wal_size` with one."
        => "Start or repair the consumer. Drop the slot only if the consumer is gone permanently, or if the disk would fill: the consumer may then need a new copy. `max_slot_wal_keep_size` has the same cost.";
    SlotExpired "slot.expired" Warning: "A member was absent for `member_slots_ttl`, so its slot was dropped. It is reported for an hour."
        => "If the member returns and does not stream, run `primacy reinit` for it.";
    SlotIncomplete "slot.incomplete" Warning: "A logical slot needs WAL that the member lacks, or a standby lacks a failover slot of the primary. The consumer cannot continue on this member."
        => "Let the consumer catch up before a switchover. For failover slots, set `sync_replication_slots` and `hot_standby_feedback`.";
    SlotDiverged "slot.diverged" Warning: "A logical consumer may have read WAL of a former primary that the new one lacks. It may then also miss changes of the new primary. It is reported for a day, or until the agent restarts."
        => "Compare the consumer's data with the primary's, or copy it again. From PostgreSQL 17 on, synchronous mode protects slots with the option `failover`.";
    SlotUnknown "slot.unknown" Warning: "A slot on the leader belongs to no member and is not in `slots` or `ignore_slots`, or a slot existed before its server joined the cluster. A failover loses it."
        => "Add it to `slots` or `ignore_slots`. Drop it only if its consumer is gone permanently.";
    SubscriptionAsynchronous "subscription.asynchronous" Warning: "In synchronous mode, a subscription confirms rows to its publisher before a standby has them. A failover can lose those rows, and waits for the leader's lease."
        => "Run `ALTER SUBSCRIPTION name SET (synchronous_commit = on)` in its database. For pglogical, set `pglogical.synchronous_commit = on`.";
    SubscriptionCannotConnect "subscription.cannot-connect" Warning: "The leader can log in to the publisher of a subscription, and a member that may take over cannot. Or the subscription has stopped, and the leader cannot. Only `primacy check` finds it."
        => "Admit all members in the publisher's `pg_hba.conf` and firewall, and give each the password file or certificate that the connection needs.";

    ArchiveUnset "archive.unset" Warning: "`archive_mode` is on without a command or library, so WAL accumulates."
        => "Set `archive_command`.";
    ArchiveFails "archive.fails" Warning: "The last attempt to archive WAL failed, or a file has waited for more than a minute. WAL accumulates."
        => "PostgreSQL's log contains the output of the command.";
    RestoreFails "archive.restore-fails" Warning: "`restore_command` hangs, or fails in a way that would end PostgreSQL. The standby runs without it, and can only stream."
        => "Repair the archive or the command. The agent tries it every five seconds, and adds it again when it works.";
    ArchiveUnreadable "archive.unreadable" Warning: "`restore_command` returns the last archived file on the leader, but not on a member that may take over. That member probably could not archive either. Only `primacy check` finds it."
        => "Compare the member's mounts, keys, and configuration of the archive with the leader's.";
    ArchiveNotShared "archive.not-shared" Warning: "`archive_command` copies WAL to a directory in which a member that may take over does not find the leader's last file. Only `primacy check` finds it. It changes the exit status only if that member lacks the directory."
        => "Mount the same storage on all members, or use `primacy backup enable`. If another program collects the files from each host, acknowledge the problem.";
    ArchiveGap "archive.gap" Critical: "WAL of a former primary is in no archive, so earlier backups cannot be restored to a later time. It is reported for a day, or until `restore_command` returns the WAL, a backup of `backup.daily` ends, or the agent restarts."
        => "Take a new base backup. If the former primary returns, its agent archives the files that it has.";
    ForeignTimeline "archive.foreign-timeline" Warning: "The archive has a later timeline than the cluster, such as that of a test restore. Standbys avoid it, but restart after each failover, and a restore onto new hosts may need `--timeline`."
        => "Find the server that wrote that timeline: the files may be the only copy of its commits. If it was a test, move them out of the archive and out of each `pg_wal`, then restart the standbys. Turn `archive_mode` off for test restores.";

    BackupMissing "backup.missing" Warning:
        "`backup.daily` is set, but no backup has been taken since the cluster was created, restored, or upgraded to a new major version."
        => "Run `primacy backup run` on the leader's host, or wait for the timer.";
    BackupOld "backup.old" Warning:
        "The last backup ended more than 36 hours ago."
        => "On the leader's host, check `systemctl status primacy-backup.timer primacy-backup`.";
    BackupGap "backup.gap" Critical:
        "The repository has lacked WAL after the last backup for 30 s, although it has later WAL or a later timeline. Commits after the gap cannot be restored."
        => "Run `primacy backup run` on the leader's host, or wait for the timer.";
    BackupDamaged "backup.damaged" Critical:
        "pgBackRest has found pages with a wrong checksum in the last backup, so the server that it copied is damaged too. No backup expires meanwhile."
        => "`pgbackrest info --set` names the files. Switch over to a member that can read them, and run `primacy backup run --full`. If that backup is sound, reinitialize the former leader.";
    BackupBroken "backup.broken" Critical:
        "The last backup cannot be restored: its manifest or that of its full backup is gone, or a restore or a test has met damaged files."
        => "Run `primacy backup run --full` on the leader's host, or wait for the timer.";
    BackupNoArchive "backup.no-archive" Critical:
        "`backup.daily` is set, but the primary does not archive its WAL with pgBackRest. New commits cannot be restored, and no backup is taken."
        => "Run `primacy backup enable --daily HH:MM` on the leader's host. To do without these backups, remove `backup.daily`.";
    BackupFailed "backup.failed" Warning:
        "The last `primacy backup run` has failed."
        => "Correct the cause, and run `primacy backup run` on the leader's host.";
    BackupTestFailed "backup.test-failed" Warning:
        "The last `primacy backup verify` has failed."
        => "Correct the cause, and run `primacy backup verify` on a standby's host.";
    BackupUntested "backup.untested" Warning:
        "`backup.verify` is set, and no restore test has passed for nine days."
        => "Run `primacy backup verify` on a standby's host, and check `systemctl status primacy-backup.timer` on all members.";
    BackupUnusedCopy "backup.unused-copy" Warning:
        "A restore has failed more than an hour ago, and its copy still takes room beside the data directory."
        => "Repeat the restore, or delete the directory.";
    BackupUnreachable "backup.unreachable" Warning:
        "A member does not find the cluster's stanza in pgBackRest's repository, or cannot write to its directory or to `lock-path`. As the leader, it could neither archive nor take backups."
        => "Compare its `pgbackrest.conf` and its mounts with those of the other members.";
    UpgradeKept "upgrade.kept" Warning: "A member stays stopped with the data from before a major upgrade. It cannot lead, and its slot retains WAL."
        => "When the applications work with the new version, run `primacy upgrade --finish`, which ends the way back. `primacy upgrade --revert` returns to its data, and loses every write since the upgrade.";
    UpgradeArchive "upgrade.archive" Warning: "After a major upgrade, `after_upgrade` fails, or the archive does not work with the new version. Standbys do not read the archive, and the old files stay."
        => "Correct what the text names. The new version needs an archive location of its own, and a new base backup.";
    UpgradeLeftBehind "upgrade.left-behind" Warning: "A member has another major version than the cluster, because it missed an upgrade or the upgrade was reverted. Its server stays stopped."
        => "After a revert, first copy its data directory if you need the writes since the upgrade. Then run `primacy reinit` for it.";
    UpgradeBlocked "upgrade.blocked" Critical: "A member cannot read the record or the marker of a major upgrade, or repeats a step of the upgrade that fails."
        => "Correct what the text names. If a later release of Primacy began the upgrade, install that release.";

    Overridden "config.overridden" Warning: "`ALTER SYSTEM` takes precedence over a configured parameter."
        => "Run `ALTER SYSTEM RESET` on that member, then `primacy reload`.";
    ConfigUnusable "config.unusable" Warning: "The agent's own file, or a certificate that it names, cannot be used. The agent keeps its old settings, and would not start again."
        => "Correct what the text names, then run `systemctl reload primacy`.";
    NoEffect "config.no-effect" Warning: "The cluster's configuration has an unknown key, a key in the wrong place, or a value that the agents cannot read. Or the configuration or `ALTER SYSTEM` sets a parameter that the agent manages."
        => "Correct or remove the setting that the text names, with `primacy edit-config`. Keys of your own may begin with `x-`.";
    LeaderTtl "config.leader-ttl" Warning: "`leader_ttl` does not shorten a failover, because a member does not support it or the store grants no such lease."
        => "The text names the member, or the setting of the store.";
    Leftover "config.leftover" Warning: "A command has changed a setting for the time of its work, and ended before it restored the setting. A check finds it."
        => "Run the command in the text.";
    NoReplicationRule "config.no-replication-rule" Warning: "No line of `postgresql.pg_hba` permits replication, so a replica that restarts cannot connect."
        => "Add a line such as `host replication replicator 10.0.0.0/24 scram-sha-256`.";

    NotifyFails "notify.fails" Warning: "The last run of `notify.command` on this member has failed, so you may miss notifications. It is reported until a run succeeds."
        => "To see the command's error, run it as `postgres` on that host. After the fix, run `primacy test-notification`.";
    NotifyUnset "notify.unset" Warning: "Other members have `notify.command`, and this member does not. If the other members fail, no notification is sent."
        => "Add the section `notify` to that member's local configuration file, and run `primacy reload`.";

    RouterCannotUse "router.cannot-use" Warning: "A router cannot use a member whose PostgreSQL runs. New clients of that router cannot log in there, also after a failover. On the leader, this is critical."
        => "The text contains the router's reason. Check `postgresql.authentication.router` and `pg_hba` of that member.";
    RouterLoginRefused "router.login-refused" Warning: "`pg_hba.conf` admits a client, and PostgreSQL has refused its login through a router because of the router's address. It is reported for five minutes, or until the rules change."
        => "Add the line in the text to `postgresql.pg_hba`, before any line that rejects the router.";
    RouterNoWrites "router.no-writes" Critical: "A member is the primary, but the clients of a router cannot write: the router cannot open a connection to it, or their transactions fail."
        => "The text contains the router's error. Check the firewall between the two hosts, `pg_hba`, and `max_connections`.";
    RouterLost "router.lost" Critical:
        "A router uses PostgreSQL but does not reach the member's agent, so its clients cannot follow a failover. Or a router has vanished without a clean stop, which is reported for five minutes."
        => "Start the router, or read its log. Check its section `ctl`, `restapi.allowlist`, and the firewall, then reload it.";
    OpenApi "api.open" Warning:
        "Other hosts can use the REST API without a password, a certificate, or an allowlist. The log, `check`, and the console report it. It changes no exit status."
        => "Set `restapi.authentication` on all members and routers.";
    WideRoles "access.wide-roles" Warning:
        "`pg_hba` has the lines that `primacy init` wrote up to release 0.4.0. They admit the cluster's own roles more widely than needed. `check` and the console report it. It changes no exit status."
        => "Run `primacy edit-config --restrict-roles` on each site. A client that uses one of these roles with a password then needs its line above the rejections.";
    ProxyRouting "haproxy.routing" Critical: "HAProxy would not send clients to a new primary. Only `check --haproxy` reports it."
        => "Correct the section that the text names. It needs a `bind`, `mode tcp`, `option httpchk OPTIONS /primary`, and a `server` with `check port` for each member that may lead.";
    ProxySessions "haproxy.sessions" Warning: "HAProxy would keep sessions with a lost primary open. Only `check --haproxy` reports it."
        => "Add `on-marked-down shutdown-sessions`.";
    ProxySlow "haproxy.slow" Warning: "HAProxy's health checks add more than 3 s to a failover. Only `check --haproxy` reports it. It changes no exit status."
        => "Replace the section for the primary with those of `primacy haproxy-config`.";
}
