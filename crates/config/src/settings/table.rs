//! The rows, in the order of the reference. Within a section, `--validate-config` reports problems in the same order.

use super::Default::{Is, Like, OneOf, Required, Unset};
use super::Kind::{
    self, AllReachable, AnyCase, Bool, Bytes, Command, Duration, Either, Flag, Integer, IntegerIn,
    IpAddress, List, Listen, ListenList, LogFormat, Map, MemberName, Number, OldName, Options,
    Path, Ports, Positive, PositiveOrZero, PublicAddress, Reachable, ReachableList, Seconds, Size,
    StackSize, SynchronousMode, Text, Unchecked, WatchdogMode, Word,
};
use super::Layer::{Both, Cluster, Member};
use super::Origin::{Patroni, Primacy};
use super::TakesEffect::{
    AgentRestart, ConsoleRestart, Live, Never, PostgresqlRestart, RouterRestart,
};
use super::Variable::{self, Env, EnvAsText, EnvBesideOthers};
use super::{Group, Setting};

/// One row: name, type, default, when it takes effect, whether there is an environment variable, and the description.
macro_rules! settings {
    ($($name:literal $kind:expr, $default:expr, $takes_effect:expr $(, $variable:expr)? => $description:literal;)*) => {
        &[$(Setting {
            name: $name,
            kind: $kind,
            default: $default,
            takes_effect: $takes_effect,
            variable: settings!(@variable $($variable)?),
            description: $description,
        }),*]
    };
    (@variable) => { Variable::None };
    (@variable $variable:expr) => { $variable };
}

const TEXTS: Kind = List(&Text);
const PORT: Kind = IntegerIn(0, 65_535);

pub(super) static GROUPS: &[Group] = &[
    Group {
        title: "Cluster and member",
        layer: Member,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "name" MemberName, Required, AgentRestart, Env =>
                "Name of the member, unique in the cluster. It is also the `application_name` of its replication connections.";
            "scope" Text, Required, AgentRestart, Env =>
                "Name of the cluster, the same on all members. It is also PostgreSQL's `cluster_name`.";
            "site" Unchecked(&Text), Unset, Live, Env =>
                "The zone or data center of the host. A witness has one too.";
            "thread_pool_size" IntegerIn(5, i64::MAX), Unset, Never("Primacy does not use a thread pool"), EnvAsText =>
                "Accepted for compatibility.";
            "thread_stack_size" StackSize, Unset, Never("Primacy does not use a thread pool"), EnvAsText =>
                "Accepted for compatibility.";
            "namespace" Unchecked(&Text), Is("service"), AgentRestart, Env =>
                "First part of the cluster's keys in the store: `/NAMESPACE/SCOPE/`. If set, it also replaces `kubernetes.namespace`.";
        },
    },
    Group {
        title: "Leader lease and failover",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "ttl" Seconds(20), Is("30"), Live =>
                "Lifetime of the leader key. If the host of the primary is lost, and no fast failover is possible, the leader race begins when the key expires. The embedded store allows 4 s and more.";
            "loop_wait" Seconds(1), Is("10"), Live =>
                "Time between two passes of the HA loop, and between two renewals of the leader key. `loop_wait + 2 * retry_timeout` must not exceed `ttl`: larger values are lowered.";
            "retry_timeout" Seconds(3), Is("10"), Live =>
                "Maximum time for the attempts of one operation on the store or on PostgreSQL. A primary that cannot reach the store for longer is demoted, unless the other members let it continue: see `failsafe_mode`. The embedded store allows 1 s and more.";
            "maximum_lag_on_failover" Bytes(0), Is("1048576"), Live =>
                "A replica that is further behind the last known WAL position of the leader does not take over.";
            "check_timeline" Unchecked(&Bool), Is("false"), Live =>
                "Replicas on an older timeline than the cluster's do not take over.";
            "failsafe_mode" Unchecked(&Bool), Unset, Live =>
                "If the store fails, the primary continues as long as all other members respond to it. If the key is absent, it does so for about a minute; an explicit `false` turns that off too.";
            "manage_synchronized_standby_slots" Unchecked(&Bool), Unset, Never("the leader always sets a default for that parameter") =>
                "Accepted for compatibility.";
            "pause" Unchecked(&Bool), Is("false"), Live =>
                "Maintenance mode: the agents observe PostgreSQL, but do not start, stop, or promote it. Set it with `pause` and `resume`.";
            "primary_start_timeout" Seconds(0), Is("300"), Live =>
                "Maximum time for a failed primary to start again before another member takes over. With 0, a failover starts at once if it is possible. If the key is absent, a synchronous standby also takes over if crash recovery would take longer.";
            "master_start_timeout" OldName("primary_start_timeout"), Unset, Live => "";
            "primary_stop_timeout" Seconds(0), Is("0"), Live =>
                "Maximum time for a primary to stop in synchronous mode before it is killed. With 0, there is no limit.";
            "master_stop_timeout" OldName("primary_stop_timeout"), Unset, Live => "";
            "primary_race_backoff" Unchecked(&Seconds(0)), Is("0"), Live =>
                "Maximum time for which a replica that still receives WAL waits before it tries to take over.";
            "max_timelines_history" Unchecked(&Number(0)), Is("0"), Live =>
                "Number of timelines that the store keeps in the cluster's history. With 0, it keeps all.";
        },
    },
    Group {
        title: "Servers that do not respond",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "primary_hang_timeout" Seconds(0), Is("60"), Live =>
                "Maximum time for which a running primary may leave probes unanswered before another member takes over. The default is twice the time that Linux gives a disk for one command. With 0, there is no limit.";
            "leader_ttl" Seconds(4), Unset, Live =>
                "A shorter lifetime than `ttl` for the leader key alone, on any store that grants it. It speeds up the failovers that wait for the lease, as in asynchronous mode. It applies while every member supports it, and not in the first `ttl` of a leader. A primary that stands still for more than half of this time may be stopped.";
            "primary_silence_timeout" Unchecked(&Positive), Is("1"), Live =>
                "Maximum time for which the host of the primary may be silent before its synchronous standbys replace it, without a wait for its lease. At least 0.5. If it is not set, a primary that has neither `use_pg_rewind` nor `remove_data_directory_on_diverged_timelines` gets 5 s. Raise it and `ttl` above the longest pause of your hosts, for example during a live migration or a snapshot. With 0, a failover waits until the lease has expired.";
            "standby_silence_timeout" Unchecked(&Positive), Is("2.5"), Live =>
                "Maximum time for which commits wait for a synchronous standby that has gone silent. Raise it if your hosts stand still for longer, for example during a live migration. With 0, commits wait until the member key expires or PostgreSQL's `wal_sender_timeout` is over.";
        },
    },
    Group {
        title: "Certificates of `primacy init`",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "client_names" Unchecked(&TEXTS), Unset, Live =>
                "The names under which applications reach the cluster. `--client-name` adds one. A host's certificate gets them with its next `join` or `rekey`.";
        },
    },
    Group {
        title: "Problems",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "acknowledged_problems" Unchecked(&TEXTS), Unset, Live =>
                "Ids of warnings that the operator accepts. They stay visible, but count neither for the exit status of `check` nor for alerts. Critical problems cannot be acknowledged.";
        },
    },
    Group {
        title: "Synchronous replication",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "synchronous_mode" SynchronousMode, Is("false"), Live =>
                "Commits wait for synchronous standbys, and only these take over. With `quorum`, commits wait for any of them. A standby cluster ignores this setting.";
            "synchronous_mode_strict" Bool, Is("false"), Live =>
                "If no synchronous standby is left, writes wait for one instead of continuing without it.";
            "synchronous_node_count" Number(1), Is("1"), Live =>
                "Number of synchronous standbys.";
            "synchronous_cross_site" Unchecked(&Word(&["any", "prefer_remote", "remote_only", "prefer_local", "local_only", "balanced"])), Is("any"), Live =>
                "The sites from which the synchronous standbys come, seen from the leader's `site`. With `prefer_remote`, the cluster survives the loss of that site.";
            "maximum_lag_on_syncnode" Bytes(-1), Is("-1"), Live =>
                "A synchronous standby that is further behind is replaced by another. With 0 or less, it is not.";
        },
    },
    Group {
        title: "Replication slots",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "postgresql.use_slots" Bool, Is("true"), Live =>
                "Members stream through replication slots.";
            "member_slots_ttl" Duration, Is("30min"), Live =>
                "Time for which the slot of a lost member is kept, from PostgreSQL 11 on. With 0, it is dropped at once.";
            "forgotten_member" Unchecked(&Text), Unset, Live =>
                "`primacy forget` sets it while it runs. The slot of this absent member is not kept.";
            "slots" Unchecked(&Map), Unset, Live =>
                "Permanent slots, which exist on every member that can take over. Each name has `type: physical`, or `type: logical` with `database` and `plugin`. `cluster_type` limits a slot to a `primary` or a `standby` cluster.";
            "permanent_slots" OldName("slots"), Unset, Live => "";
            "permanent_replication_slots" OldName("slots"), Unset, Live => "";
            "ignore_slots" Unchecked(&List(&Map)), Unset, Live =>
                "Slots that the agents never drop: a list of `name`, `type`, `database`, and `plugin`. A slot is kept if everything that one entry names is equal.";
        },
    },
    Group {
        title: "Standby cluster",
        layer: Cluster,
        origin: Patroni,
        sections: &[("standby_cluster", "")],
        settings: settings! {
            "host" Text, OneOf, Live =>
                "Address of the primary in the other cluster, or several with commas. The section is active if `host`, `port`, or `restore_command` is set.";
            "port" PORT, OneOf, Live =>
                "Port of the remote primary, or one for each host, separated by commas. It is 5432 if only `host` is set.";
            "restore_command" Text, OneOf, Live =>
                "Command that fetches WAL from the archive, on all members.";
            "primary_slot_name" Text, Unset, Live =>
                "Replication slot on the remote primary. Without a slot, the remote primary may remove WAL that this cluster still needs.";
            "create_replica_methods" TEXTS, Like("`[basebackup]`"), Live =>
                "Methods to create members of the standby cluster, in place of `postgresql.create_replica_methods`.";
            "archive_cleanup_command" Text, Unset, Live =>
                "Command that removes WAL from the archive, on all members.";
            "recovery_min_apply_delay" Text, Unset, Live =>
                "Delay with which the standby leader replays WAL.";
        },
    },
    Group {
        title: "Tags",
        layer: Member,
        origin: Patroni,
        sections: &[("tags", "")],
        settings: settings! {
            "nofailover" Flag, Is("false"), Live =>
                "This member never takes over. Excludes `failover_priority`.";
            "failover_priority" IntegerIn(0, i64::MAX), Is("1"), Live =>
                "Of members with the same WAL position, the one with the highest priority takes over. With 0, it never does.";
            "clonefrom" Flag, Is("false"), Live =>
                "New replicas prefer to copy their data from this member.";
            "noloadbalance" Flag, Is("false"), Live =>
                "`GET /replica` returns 503, so load balancers send no queries.";
            "replicatefrom" Text, Unset, Live =>
                "Name of the member from which this one streams, instead of the leader. It streams from the leader while that member is stopped, has diverged, or has not yet caught up.";
            "nosync" Flag, Is("false"), Live =>
                "This member is never a synchronous standby. Excludes `sync_priority`.";
            "sync_priority" IntegerIn(0, i64::MAX), Is("1"), Live =>
                "Members with a higher priority become synchronous standbys first. With 0, the member never does.";
            "nostream" Bool, Is("false"), Live =>
                "This member reads WAL from the archive only.";
        },
    },
    Group {
        title: "PostgreSQL: addresses and directories",
        layer: Member,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "listen" ListenList, Required, PostgresqlRestart, Env =>
                "Addresses and port on which PostgreSQL listens, such as `10.0.0.11,127.0.0.1:5432`.";
            "connect_address" PublicAddress, Required, Live, Env =>
                "Address at which members and clients reach PostgreSQL.";
            "proxy_address" PublicAddress, Unset, Live, Env =>
                "Address of a connection pooler in front of PostgreSQL, which is published for clients.";
            "data_dir" Unchecked(&Path), Required, AgentRestart, Env =>
                "Data directory. The agent creates it if necessary.";
            "config_dir" Unchecked(&Path), Like("`postgresql.data_dir`"), AgentRestart, Env =>
                "Directory of PostgreSQL's configuration files.";
            "pgpass" Unchecked(&Path), Like("`~/pgpass`"), AgentRestart, Env =>
                "Password file that the agent writes for PostgreSQL and its programs.";
        },
    },
    Group {
        title: "PostgreSQL: roles",
        layer: Member,
        origin: Patroni,
        sections: &[
            ("postgresql.authentication.superuser", "SUPERUSER_"),
            ("postgresql.authentication.replication", "REPLICATION_"),
            ("postgresql.authentication.rewind", "REWIND_"),
            ("postgresql.authentication.router", "ROUTER_"),
        ],
        settings: settings! {
            "username" Text, Required, Live, Env =>
                "Name of the role. `superuser` manages the server, and `replication` streams WAL. `rewind` runs pg_rewind from PostgreSQL 11 on; without it, `superuser` does. `router`, which Patroni ignores, is the role of `primacy router`; without it, routers use `superuser`.";
            "password" Text, Unset, Live, Env =>
                "Password of the role. The agent sets it when it creates the cluster, and does not change it later.";
            "sslmode" Unchecked(&Text), Is("prefer"), Live, Env =>
                "Whether connections use TLS, and what they check, as in libpq. If neither this setting nor `PGSSLMODE` is set, they use TLS if the server offers it.";
            "sslcert" Unchecked(&Path), Unset, Live, Env => "Client certificate.";
            "sslkey" Unchecked(&Path), Unset, Live, Env => "Key of the client certificate.";
            "sslpassword" Unchecked(&Text), Unset, Live, Env => "Passphrase of the key, from PostgreSQL 13 on.";
            "sslrootcert" Unchecked(&Path), Unset, Live, Env => "Authority of the servers' certificates.";
            "sslcrl" Unchecked(&Path), Unset, Live, Env => "Revoked certificates. The agent's own sessions ignore them.";
            "sslcrldir" Unchecked(&Path), Unset, Live, Env => "Directory of revoked certificates, from PostgreSQL 14 on. The agent's own sessions ignore it.";
            "gssencmode" Unchecked(&Text), Unset, Live, Env => "GSSAPI encryption, from PostgreSQL 12 on. The agent's own sessions do not support it.";
            "channel_binding" Unchecked(&Text), Unset, Live, Env => "Channel binding, from PostgreSQL 13 on. The agent's own sessions ignore it.";
            "sslnegotiation" Unchecked(&Text), Unset, Live, Env => "`postgres` or `direct`, from PostgreSQL 17 on.";
        },
    },
    Group {
        title: "PostgreSQL: configuration files",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "parameters" Unchecked(&Map), Unset, Live =>
                "Parameters of `postgresql.conf`. Values that this version of PostgreSQL does not accept are corrected or left out, with a warning. Parameters that PostgreSQL reads only at its start wait for a `restart`.";
            "pg_hba" TEXTS, Unset, Live =>
                "Lines of `pg_hba.conf`. Without this setting, the agent does not change the file.";
            "pg_ident" TEXTS, Unset, Live =>
                "Lines of `pg_ident.conf`. Without this setting, the agent does not change the file.";
            "pg_hosts" Unchecked(&TEXTS), Unset, Live =>
                "Lines of `pg_hosts.conf`, from PostgreSQL 19 on. Without this setting, the agent does not change the file.";
            "pg_ctl_timeout" Seconds(0), Is("60"), Live =>
                "Maximum time for a start of PostgreSQL, unless the command or `primary_start_timeout` sets another.";
            "parameters_primary" Unchecked(&Map), Unset, Live =>
                "Parameters that replace single `parameters` while the server is the primary.";
            "parameters_replica" Unchecked(&Map), Unset, Live =>
                "Parameters that replace single `parameters` while the server is a replica.";
            "parameters_standby_leader" Unchecked(&Map), Unset, Live =>
                "Parameters that replace single `parameters` while the server leads a standby cluster.";
            "pg_hba_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the server is the primary.";
            "pg_hba_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the server is a replica.";
            "pg_hba_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the server leads a standby cluster.";
            "pg_ident_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the server is the primary.";
            "pg_ident_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the server is a replica.";
            "pg_ident_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the server leads a standby cluster.";
            "pg_hosts_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the server is the primary.";
            "pg_hosts_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the server is a replica.";
            "pg_hosts_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the server leads a standby cluster.";
            "recovery_conf" Unchecked(&Map), Unset, Live =>
                "Recovery settings of standbys, such as `restore_command`. Ignored if `parameters` contains a recovery setting.";
            "custom_conf" Unchecked(&Path), Unset, Live =>
                "File that `postgresql.conf` includes in place of `postgresql.base.conf`.";
            "config_base_name" Unchecked(&Text), Is("postgresql"), AgentRestart =>
                "Name of `postgresql.conf` without `.conf`.";
        },
    },
    Group {
        title: "PostgreSQL: parameters that all members share",
        layer: Cluster,
        origin: Patroni,
        sections: &[("postgresql.parameters", "")],
        settings: settings! {
            "wal_level" Unchecked(&AnyCase(&["replica", "logical", "hot_standby"])), Is("hot_standby"), PostgresqlRestart =>
                "Amount of information in the WAL: logical replication needs `logical`. `hot_standby` is the old name of `replica`.";
            "hot_standby" Unchecked(&Word(&["on"])), Is("'on'"), PostgresqlRestart => "Standbys accept connections.";
            "max_connections" Unchecked(&Number(25)), Is("100"), PostgresqlRestart =>
                "Maximum number of connections. Raise this and the following limits on standbys first, and lower them on the primary first.";
            "max_wal_senders" Unchecked(&Number(3)), Is("10"), PostgresqlRestart => "Maximum number of replication connections.";
            "wal_keep_segments" Unchecked(&Number(1)), Is("8"), Live => "Segments of WAL that are kept for standbys, before PostgreSQL 13.";
            "wal_keep_size" Unchecked(&Size("16MB")), Is("128MB"), Live => "WAL that is kept for standbys, from PostgreSQL 13 on.";
            "max_prepared_transactions" Unchecked(&Number(0)), Is("0"), PostgresqlRestart => "Maximum number of prepared transactions.";
            "max_locks_per_transaction" Unchecked(&Number(32)), Is("64"), PostgresqlRestart => "Size of the lock table. From PostgreSQL 19 on, the default is 128.";
            "track_commit_timestamp" Unchecked(&Bool), Is("'off'"), PostgresqlRestart => "Records the times of commits.";
            "max_replication_slots" Unchecked(&Number(4)), Is("10"), PostgresqlRestart => "Maximum number of replication slots.";
            "max_worker_processes" Unchecked(&Number(2)), Is("8"), PostgresqlRestart => "Maximum number of background processes.";
            "wal_log_hints" Unchecked(&Bool), Is("'on'"), PostgresqlRestart =>
                "pg_rewind needs this or data checksums.";
        },
    },
    Group {
        title: "PostgreSQL: programs, sockets, and hooks",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "bin_dir" Unchecked(&Path), Like("`$PATH`"), AgentRestart, Env =>
                "Directory of PostgreSQL's programs. Without it and without `postgres` in `$PATH`, the agent uses `/usr/lib/postgresql/N/bin` or `/usr/pgsql-N/bin`: the version of the data, or the newest for a new cluster.";
            "database" Unchecked(&Text), Is("postgres"), AgentRestart => "Database to which the agent connects.";
            "use_unix_socket" Unchecked(&Flag), Is("false"), Live => "The agent connects through the Unix socket.";
            "use_unix_socket_repl" Unchecked(&Flag), Is("false"), Live => "Local replication connections use the Unix socket.";
            "krbsrvname" Unchecked(&Text), Unset, Live => "Kerberos service name of the servers.";
            "callbacks.on_start" Unchecked(&Command), Unset, Live =>
                "Command that runs after PostgreSQL has started, with the arguments `ACTION ROLE SCOPE`. The agent does not wait for it.";
            "callbacks.on_stop" Unchecked(&Command), Unset, Live => "Command that runs after a stop, like `on_start`.";
            "callbacks.on_restart" Unchecked(&Command), Unset, Live => "Command that runs after a restart, like `on_start`.";
            "callbacks.on_reload" Unchecked(&Command), Unset, Live => "Command that runs after a reload, like `on_start`.";
            "callbacks.on_role_change" Unchecked(&Command), Unset, Live => "Command that runs after a promotion or demotion, like `on_start`.";
            "pre_promote" Unchecked(&Command), Unset, Live =>
                "Command that runs before a promotion. If it fails, the member is not promoted and releases the leader key.";
            "before_stop" Unchecked(&Command), Unset, Live =>
                "Command that runs before each stop of PostgreSQL, which waits for it.";
        },
    },
    Group {
        title: "PostgreSQL: major upgrades",
        layer: Member,
        origin: Primacy,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "bin_dirs" Unchecked(&Map), Like("`bin_dir` with the other major version in it"), Live =>
                "Directory of PostgreSQL's programs for each major version, such as `{18: /usr/pgsql-18/bin}`. The agent uses it for `primacy upgrade`, and if `bin_dir` does not match the data.";
            "after_upgrade" Unchecked(&Command), Like("with `backup.daily`, pgBackRest's `stanza-upgrade`"), Live =>
                "Command that runs on the leader after `primacy upgrade`, with the arguments `OLD NEW SCOPE`, for example to prepare the archive. It is repeated until it succeeds.";
        },
    },
    Group {
        title: "PostgreSQL: other names of its programs",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql.bin_name", "POSTGRESQL_BIN_")],
        settings: settings! {
            "pg_ctl" Unchecked(&Text), Is("pg_ctl"), Live, Env => "File name of pg_ctl.";
            "initdb" Unchecked(&Text), Is("initdb"), Live, Env => "File name of initdb.";
            "pg_controldata" Unchecked(&Text), Is("pg_controldata"), Live, Env => "File name of pg_controldata.";
            "pg_basebackup" Unchecked(&Text), Is("pg_basebackup"), Live, Env => "File name of pg_basebackup.";
            "postgres" Unchecked(&Text), Is("postgres"), Live, Env => "File name of postgres.";
            "pg_isready" Unchecked(&Text), Is("pg_isready"), Live, Env => "File name of pg_isready.";
            "pg_rewind" Unchecked(&Text), Is("pg_rewind"), Live, Env => "File name of pg_rewind.";
        },
    },
    Group {
        title: "PostgreSQL: new copies and repair",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "create_replica_methods" Unchecked(&TEXTS), Like("`[basebackup]`"), Live =>
                "Methods to create a replica. They are tried in this order until one succeeds.";
            "create_replica_method" OldName("postgresql.create_replica_methods"), Unset, Live => "";
            "basebackup" Unchecked(&Options), Unset, Live =>
                "Options of pg_basebackup, such as `[{max-rate: 100M}, {checkpoint: fast}]`.";
            "METHOD.command" Unchecked(&Command), Like("the name of the method"), Live =>
                "Command of another method. All further keys of the method are passed to it as `--KEY=VALUE`.";
            "METHOD.no_params" Unchecked(&Flag), Is("false"), Live =>
                "The command does not get the options `--scope`, `--role`, `--datadir`, and `--connstring`.";
            "METHOD.no_leader" Unchecked(&Flag), Is("false"), Live => "The method also works if no member runs.";
            "METHOD.keep_data" Unchecked(&Flag), Is("false"), Live => "The agent does not empty the data directory before.";
            "use_pg_rewind" Flag, Is("false"), Live =>
                "A former primary whose WAL has diverged is repaired with pg_rewind.";
            "rewind" Unchecked(&Options), Unset, Live => "Options of pg_rewind.";
            "remove_data_directory_on_rewind_failure" Unchecked(&Flag), Is("false"), Live =>
                "If pg_rewind fails, the agent deletes the data and creates a new copy. Otherwise the member waits for `reinit`.";
            "remove_data_directory_on_diverged_timelines" Unchecked(&Flag), Is("false"), Live =>
                "If the WAL has diverged and pg_rewind cannot be used, the agent deletes the data and creates a new copy. Otherwise the member waits for `reinit`.";
        },
    },
    Group {
        title: "PostgreSQL: lost commits",
        layer: Both,
        origin: Primacy,
        sections: &[("postgresql.salvage", "")],
        settings: settings! {
            "keep" Unchecked(&Duration), Is("30d"), Live =>
                "Time after which the agent removes the WAL and the rows that it saved before a repair. With 0, it never removes them.";
            "max_size" Unchecked(&Size("0")), Is("1GB"), Live =>
                "Maximum size of the WAL and the rows of one divergence. They never take more than half of the free space. With 0, the commits are only counted.";
            "timeout" Unchecked(&Duration), Is("60s"), Live =>
                "Maximum time for counting and saving, from 1 s to a day. The repair begins then, and the report names what is missing.";
        },
    },
    Group {
        title: "Creating a cluster",
        layer: Member,
        origin: Patroni,
        sections: &[("bootstrap", "")],
        settings: settings! {
            "dcs" Unchecked(&Map), Required, Live =>
                "The first cluster-wide configuration. After the cluster has been created, only `edit-config` and the REST API change it. A member without the section `bootstrap` does not create clusters.";
            "initdb" Options, Unset, Live => "Options of initdb, such as `[data-checksums, {encoding: UTF8}]`.";
            "method" Text, Is("initdb"), Live => "Name of the method that creates the data, in place of initdb.";
            "METHOD.command" Unchecked(&Command), Unset, Live =>
                "Command of the method. Further keys of the method are passed to it as `--KEY=VALUE`.";
            "METHOD.no_params" Unchecked(&Flag), Is("false"), Live =>
                "The command does not get the options `--scope` and `--datadir`.";
            "METHOD.keep_existing_recovery_conf" Unchecked(&Flag), Is("false"), Live =>
                "The recovery settings that the command writes are kept.";
            "METHOD.recovery_conf" Unchecked(&Map), Unset, Live => "Recovery settings for the first start.";
            "post_bootstrap" Unchecked(&Command), Unset, Live =>
                "Command that runs on the new primary, with a connection string as argument. If it fails, so does the creation.";
            "post_init" OldName("bootstrap.post_bootstrap"), Unset, Live => "";
            "pg_hba" Unchecked(&TEXTS), Unset, Live =>
                "Lines that are added to `pg_hba.conf` if `postgresql.pg_hba` is not set.";
        },
    },
    Group {
        title: "REST API",
        layer: Member,
        origin: Patroni,
        sections: &[("restapi", "RESTAPI_")],
        settings: settings! {
            "thread_pool_size" IntegerIn(5, i64::MAX), Unset, Never("a slow client does not delay others") =>
                "Accepted for compatibility.";
            "listen" Listen, Required, Live, Env =>
                "Address and port of the REST API, such as `0.0.0.0:8008`.";
            "connect_address" PublicAddress, Required, Live, Env =>
                "Address at which members and operators reach the REST API.";
            "authentication.username" Text, Unset, Live, Env =>
                "User name that requests with side effects need. Set it together with the password.";
            "authentication.password" Text, Unset, Live, Env => "Password of this user.";
            "certfile" Path, Unset, Live, Env => "Certificate. If it is set, the REST API uses HTTPS.";
            "keyfile" Path, Unset, Live, Env => "Key of the certificate, if `certfile` does not contain it.";
            "keyfile_password" Text, Unset, Live, Env => "Passphrase of the key.";
            "cafile" Path, Unset, Live, Env => "Authority of client certificates.";
            "ciphers" Text, Unset, Live, Env => "Permitted ciphers, as a list for OpenSSL.";
            "verify_client" Word(&["none", "optional", "required"]), Is("none"), Live, Env =>
                "Which requests need a client certificate: none, those with side effects (`optional`), or all (`required`).";
            "allowlist" TEXTS, Like("all addresses"), Live, Env =>
                "Hosts, addresses, and networks that may send requests with side effects.";
            "allowlist_include_members" Bool, Is("false"), Live, Env =>
                "The members of the cluster may send such requests, too.";
            "http_extra_headers" Map, Unset, Live, Env => "Additional headers of all responses.";
            "https_extra_headers" Map, Unset, Live, Env => "Additional headers of responses over HTTPS.";
            "handshake_timeout" Unchecked(&Seconds(1)), Unset, Never("a slow client does not delay others") =>
                "Accepted for compatibility.";
            "request_timeout" Unchecked(&Seconds(1)), Unset, Never("a slow client does not delay others") =>
                "Accepted for compatibility.";
            "request_queue_size" IntegerIn(0, 4096), Is("128"), AgentRestart, Env =>
                "Number of connections that may wait to be accepted. Bursts of health checks from load balancers need more than Patroni's 5.";
            "server_tokens" AnyCase(&["minimal", "productonly", "original"]), Is("original"), Live, Env =>
                "Content of the header `Server`: name and version, the name only, or the default of the HTTP server.";
        },
    },
    Group {
        title: "REST API: routers",
        layer: Member,
        origin: Primacy,
        sections: &[("restapi", "RESTAPI_")],
        settings: settings! {
            "router_cafile" Path, Unset, Live, Env =>
                "Authority of the routers' certificates, which permit only reading and `POST /routing`. It needs `cafile` and `verify_client`, and `cafile` must not have signed it.";
            "router_password" Text, Unset, Live, Env =>
                "Password of the user `router`, which permits only reading and `POST /routing`.";
        },
    },
    Group {
        title: "Requests to the REST API",
        layer: Member,
        origin: Patroni,
        sections: &[("ctl", "CTL_")],
        settings: settings! {
            "insecure" Bool, Is("false"), Live, Env => "Commands do not check the members' certificates.";
            "cacert" Path, Like("`restapi.cafile`"), Live, Env => "Authority of the members' certificates.";
            "certfile" Path, Unset, Live, Env => "Client certificate of commands and agents.";
            "keyfile" Path, Unset, Live, Env => "Key of the certificate, if `certfile` does not contain it.";
            "keyfile_password" Text, Unset, Live, Env => "Passphrase of the key.";
            "authentication.username" Unchecked(&Text), Like("`restapi.authentication`"), Live, Env =>
                "User name for requests with side effects.";
            "authentication.password" Unchecked(&Text), Like("`restapi.authentication`"), Live, Env => "Password of this user.";
        },
    },
    Group {
        title: "Exit codes",
        layer: Member,
        origin: Primacy,
        sections: &[("ctl", "CTL_")],
        settings: settings! {
            "strict_exit_codes" Bool, Is("false"), Live, Env =>
                "A command of `primacy` exits with 0 only if the requested state holds, as with `--strict-exit-codes`. `patronictl` ignores this setting.";
        },
    },
    Group {
        title: "Log",
        layer: Member,
        origin: Patroni,
        sections: &[("log", "LOG_")],
        settings: settings! {
            "type" Word(&["plain", "json"]), Is("plain"), Live, Env => "Text, or one JSON object per line.";
            "level" Word(&["DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL"]), Is("INFO"), Live, Env =>
                "Least important messages that are logged.";
            "traceback_level" AnyCase(&["DEBUG", "ERROR"]), Is("ERROR"), Live, Env =>
                "Accepted for compatibility: an error is one line with all its causes at either level.";
            "format" LogFormat, Is("'%(asctime)s %(levelname)s: %(message)s'"), Live, Env =>
                "Format of a line, with the names of Python's log attributes. For `type: json`, a list such as `[asctime, {levelname: level}, message]`.";
            "dateformat" Text, Unset, Live, Env => "Format of the time, as for `strftime`.";
            "static_fields" Map, Unset, Live, Env => "Additional fields of each JSON line.";
            "max_queue_size" Integer, Is("1000"), Live, Env =>
                "Maximum number of lines that wait for the disk. Further lines are lost and counted.";
            "dir" Path, Like("standard error"), Live, Env => "Existing directory of `patroni.log`.";
            "file_num" Integer, Is("4"), Live, Env => "Number of old log files that are kept.";
            "file_size" Integer, Is("25000000"), Live, Env => "Size in bytes at which a new log file begins.";
            "mode" IntegerIn(0, 511), Like("`0666` less the umask"), Live, Env => "Permissions of the log file, such as `0640`.";
            "loggers" Map, Unset, Live, Env => "Levels of single loggers, such as `{patroni.postgresql: WARNING}`.";
            "deduplicate_heartbeat_logs" Bool, Is("false"), Live, Env =>
                "Repeated lines of passes without an action are left out.";
        },
    },
    Group {
        title: "Watchdog device",
        layer: Member,
        origin: Patroni,
        sections: &[("watchdog", "")],
        settings: settings! {
            "mode" WatchdogMode, Is("automatic"), Live =>
                "`automatic` uses the device if it works. With `required`, a member without a working device does not lead.";
            "device" Path, Is("/dev/watchdog"), Live => "Device file. The agent's user must be able to write to it.";
            "safety_margin" IntegerIn(-1, i64::MAX), Is("5"), Live =>
                "The device resets the host this many seconds before the leader key expires. With -1, it does so after half of `ttl`.";
            "driver" Unchecked(&Word(&["default", "testing"])), Is("default"), Live => "`testing` is for test programs.";
        },
    },
    Group {
        title: "Fence",
        layer: Member,
        origin: Primacy,
        sections: &[("fencing", "")],
        settings: settings! {
            "mode" Unchecked(&AnyCase(&["automatic", "required", "off"])), Is("automatic"), AgentRestart =>
                "The fence is a process that kills PostgreSQL if the agent cannot do so before the leader key expires. With `required`, a member without a fence does not lead.";
            "safety_margin" Unchecked(&Positive), Is("0.25"), AgentRestart =>
                "Time before the leader key expires at which the fence acts. The agent itself acts 0.5 s before. More than `ttl - loop_wait - retry_timeout` is lowered to that.";
        },
    },
    Group {
        title: "Journal",
        layer: Member,
        origin: Primacy,
        sections: &[("journal", "")],
        settings: settings! {
            "directory" Unchecked(&Path), Like("the directory that contains `postgresql.data_dir`"), AgentRestart =>
                "Directory of the journal, which `primacy why` reads.";
            "size" Unchecked(&Size("64kB")), Is("8MB"), AgentRestart => "Maximum size of the journal.";
        },
    },
    Group {
        title: "Notifications",
        layer: Member,
        origin: Primacy,
        sections: &[("notify", "")],
        settings: settings! {
            "command" Unchecked(&Text), Unset, Live =>
                "Shell command that sends a notification about a change of leader or a problem. It gets the message on its standard input, and must exit with 0 within 20 s. Set it on every member. It may contain a secret, because the agent never logs or publishes it.";
            "format" Unchecked(&Word(&["text", "json"])), Is("text"), Live =>
                "Form of the message: lines of text, or a JSON object that has these lines in its field `text`.";
        },
    },
    Group {
        title: "Router",
        layer: Member,
        origin: Primacy,
        sections: &[("router", "ROUTER_")],
        settings: settings! {
            "members" Unchecked(&TEXTS), Like("`restapi.connect_address`"), RouterRestart, Env =>
                "REST addresses of some members, as `host:port` or as URLs. The router learns the other members from them. An address uses HTTPS if `restapi.certfile`, `restapi.cafile`, or `ctl.cacert` is set.";
            "listen" Unchecked(&Listen), Is("'*:5000'"), RouterRestart, Env => "Address for sessions on the primary.";
            "read_listen" Unchecked(&Listen), Is("'*:5001'"), RouterRestart, Env => "Address for sessions on the replicas.";
            "http_listen" Unchecked(&Listen), Is("'*:8009'"), RouterRestart, Env => "Address of `/health`, `/readiness`, and `/metrics`.";
            "certfile" Unchecked(&Path), Like("a self-signed certificate"), RouterRestart, Env =>
                "Certificate for clients. The router offers TLS if PostgreSQL does, and reads the file again on SIGHUP.";
            "keyfile" Unchecked(&Path), Unset, RouterRestart, Env => "Key of the certificate, if it is not in `certfile`.";
            "max_lag" Unchecked(&Positive), Is("5"), RouterRestart, Env =>
                "A replica that is further behind leaves the read port. It returns when its lag is below half of this time.";
            "hold_timeout" Unchecked(&Positive), Is("60"), RouterRestart, Env =>
                "Maximum time for which a client waits for a server before it gets an error.";
            "members_file" Unchecked(&Path), Like("`members.json` in systemd's `StateDirectory`"), RouterRestart, Env =>
                "File in which the router remembers the members, so that it can start after those in `members` were replaced.";
            "confirm_commits" Unchecked(&Bool), Is("true"), RouterRestart, Env =>
                "A commit succeeds only when a synchronous standby has it, even if the client cancels it.";
            "lost_transaction" Unchecked(&AnyCase(&["close", "error"])), Is("close"), RouterRestart, Env =>
                "What happens to a transaction whose server is lost. `close` ends its session with `57P01`. `error` answers `40001`, and keeps the session.";
            "commit_outcome" Unchecked(&Bool), Is("false"), RouterRestart, Env =>
                "After a failover in synchronous mode, a client learns whether its `COMMIT` has happened. It costs one more round trip per transaction, and implies `lost_transaction: error`.";
            "proxy_from" Unchecked(&TEXTS), Unset, RouterRestart, Env =>
                "Addresses and networks of load balancers. Their connections must begin with the PROXY protocol, version 2.";
        },
    },
    Group {
        title: "Backups",
        layer: Cluster,
        origin: Primacy,
        sections: &[("backup", "")],
        settings: settings! {
            "daily" Unchecked(&Text), Unset, Live =>
                "Time of the daily backup in UTC, such as `'03:00'`. `primacy backup enable` sets it. While it is set, the agents watch the repository.";
            "verify" Unchecked(&Text), Unset, Live =>
                "Day of the weekly restore test, such as `sunday`. It follows that day's backup. `primacy backup enable --verify` sets it.";
            "results" Unchecked(&Map), Unset, Live =>
                "The last restore test, the last failures, and the known damage in the repository. `primacy backup` and `primacy restore` write it.";
            "restored_at" Unchecked(&Integer), Unset, Live =>
                "Unix time of the last `primacy restore --replace`, which sets it. Routers close the sessions from before.";
            "discarded_timeline" Unchecked(&Integer), Unset, Live =>
                "`primacy restore --replace` sets it while it runs. In the pause, standbys on this timeline or an earlier one serve no reads.";
        },
    },
    Group {
        title: "Draining of routers",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "drain_timeout" Unchecked(&PositiveOrZero), Is("10"), Live =>
                "Maximum time for which a planned stop of PostgreSQL waits for long transactions of routers. With 0, routers are not drained.";
        },
    },
    Group {
        title: "Console",
        layer: Member,
        origin: Primacy,
        sections: &[("console", "CONSOLE_")],
        settings: settings! {
            "listen" Unchecked(&Listen), Is("127.0.0.1:8010"), ConsoleRestart, Env =>
                "Address of `primacy console`. One that other hosts can reach needs `authentication`, and `certfile` or `proxy_tls`.";
            "url" Unchecked(&Text), Unset, ConsoleRestart, Env =>
                "Address that browsers use, such as `https://db.example.com/console/`. Without it, the console accepts only `localhost` and IP addresses as its name.";
            "authentication.username" Unchecked(&Text), Unset, ConsoleRestart, Env =>
                "User name that every request needs. The login replaces the token that the console prints at its start.";
            "authentication.password" Unchecked(&Text), Unset, ConsoleRestart, Env => "Password of this user.";
            "certfile" Unchecked(&Path), Unset, ConsoleRestart, Env => "Certificate. If it is set, the console uses HTTPS.";
            "keyfile" Unchecked(&Path), Unset, ConsoleRestart, Env => "Key of the certificate, if it is not in `certfile`.";
            "proxy_tls" Unchecked(&Bool), Is("false"), ConsoleRestart, Env =>
                "Whether a proxy in front of the console provides HTTPS.";
        },
    },
    Group {
        title: "Store: etcd",
        layer: Member,
        origin: Patroni,
        sections: &[("etcd3", "ETCD3_"), ("etcd", "ETCD_")],
        settings: settings! {
            "host" Reachable, OneOf, AgentRestart, Env =>
                "Address of one etcd server. The agent asks it for the others. `etcd3` uses the current API of etcd, and `etcd` uses version 2.";
            "hosts" ReachableList, OneOf, AgentRestart, Env => "Addresses of several etcd servers. A reload already adds new servers of the same etcd cluster, except with `use_proxies`.";
            "srv" Text, OneOf, AgentRestart, Env => "Domain whose SRV records name the servers.";
            "discovery_srv" OldName("etcd3.srv"), Unset, AgentRestart => "";
            "srv_domain" OldName("etcd3.srv"), Unset, AgentRestart => "";
            "srv_suffix" Text, OneOf, AgentRestart, Env => "Suffix of the names of the SRV records.";
            "url" Text, OneOf, AgentRestart, Env => "URL of one server, which may contain user name and password.";
            "proxy" Text, OneOf, AgentRestart, Env => "URL of a proxy. The agent does not look for other servers.";
            "protocol" Text, Is("http"), AgentRestart, Env => "`http` or `https`.";
            "username" Text, Unset, Live, EnvBesideOthers => "User of etcd.";
            "password" Text, Unset, Live, EnvBesideOthers => "Password of this user.";
            "cacert" Path, Unset, AgentRestart, Env => "Authority of the servers' certificates.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Key of the certificate.";
            "port" Unchecked(&PORT), Is("2379"), AgentRestart, Env => "Port of `host` and `hosts` without a port.";
            "use_proxies" Unchecked(&Bool), Is("false"), AgentRestart, Env =>
                "`hosts` are proxies. The agent does not look for other servers.";
        },
    },
    Group {
        title: "Store: embedded",
        layer: Member,
        origin: Patroni,
        sections: &[("raft", "RAFT_")],
        settings: settings! {
            "self_addr" PublicAddress, Required, AgentRestart, Env =>
                "Address and port of this member of the store. The configuration of commands does not need it.";
            "bind_addr" Listen, Like("`raft.self_addr`"), AgentRestart, Env => "Address and port on which the member listens.";
            "partner_addrs" AllReachable, Required, AgentRestart, Env => "Addresses of the other members.";
            "data_dir" Path, Is("."), AgentRestart, Env => "Directory of the store's file.";
            "password" Text, Unset, AgentRestart, Env => "Secret with which the members authenticate each other, the same on all.";
            "append_entries_period" Positive, Is("0.1"), AgentRestart, Env =>
                "Time between two messages of the store's leader, at least 0.001 s. Use the same times on all members.";
            "min_timeout" Positive, Is("0.5"), AgentRestart, Env =>
                "Shortest silence of the store's leader before an election, more than three times `append_entries_period`. If only `max_timeout` is set, it is at most 4/5 of that.";
            "max_timeout" Positive, Is("1.0"), AgentRestart, Env =>
                "Longest silence of the store's leader before an election. On fast disks, an election takes up to twice this time, which must be well below `retry_timeout`. On slow disks it takes longer, and this time must be at least twice that of a write. If only `min_timeout` is set, it is at least twice that.";
            "connection_timeout" Positive, Is("3.5"), AgentRestart, Env =>
                "Maximum time to open a connection, at least `max_timeout`.";
            "connection_retry_time" PositiveOrZero, Unset, Never("a lost connection is opened again as soon as it is needed"), Env =>
                "Accepted for compatibility.";
            "leader_fallback_timeout" Positive, Unset, Never("a leader of the embedded store without a majority does not respond"), Env =>
                "Accepted for compatibility.";
        },
    },
    Group {
        title: "Store: embedded, creation and TLS",
        layer: Member,
        origin: Primacy,
        sections: &[("raft", "RAFT_")],
        settings: settings! {
            "create" Bool, Is("true"), AgentRestart, Env =>
                "Members without files create a store. With `false`, only `primacy init` and `primacy store recover` do, so a host that has lost its disk cannot begin a second cluster.";
            "cacert" Path, Unset, AgentRestart, Env => "Authority of all members' certificates.";
            "cert" Path, Unset, AgentRestart, Env => "Certificate for the host in `self_addr`.";
            "key" Path, Unset, AgentRestart, Env => "Key of the certificate, if `cert` does not contain it.";
            "allow_unencrypted" Bool, Is("false"), AgentRestart, Env =>
                "Members that do not use TLS yet may connect. Only for the time in which TLS is introduced.";
        },
    },
    Group {
        title: "Store: Consul",
        layer: Member,
        origin: Patroni,
        sections: &[("consul", "CONSUL_")],
        settings: settings! {
            "host" Reachable, OneOf, AgentRestart, Env => "Address of the Consul agent, which should run on the same host.";
            "url" Text, OneOf, AgentRestart, Env => "URL of the Consul agent, in place of `host`, `port`, and `scheme`.";
            "port" PORT, Is("8500"), AgentRestart, Env => "Port of the Consul agent.";
            "scheme" Text, Is("http"), AgentRestart, Env => "`http` or `https`.";
            "token" Text, Unset, Live, Env => "ACL token.";
            "verify" Bool, Is("true"), AgentRestart, Env => "The certificate of Consul is checked. With a `cacert`, it always is.";
            "cacert" Path, Unset, AgentRestart, Env => "Authority of Consul's certificate.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Key of the certificate.";
            "dc" Text, Like("that of the Consul agent"), AgentRestart, Env => "Datacenter.";
            "checks" TEXTS, Unset, AgentRestart, Env => "Health checks of Consul that the leader must pass.";
            "register_service" Bool, Is("false"), Live, Env =>
                "Each member is a service named after the scope and tagged with its role. Clients connect to `primary.SCOPE.service.consul`.";
            "service_tags" TEXTS, Unset, Live, Env => "Additional tags of the service.";
            "service_check_interval" Text, Is("5s"), Live, Env =>
                "Time between two health checks of the service. Clients may use the old primary's address for that long.";
            "service_check_tls_server_name" Text, Unset, Live, Env => "Host name in the certificate of the REST API.";
            "consistency" Word(&["default", "consistent", "stale"]), Unset, Never("every read of Consul is consistent"), Env =>
                "Accepted for compatibility.";
        },
    },
    Group {
        title: "Store: ZooKeeper",
        layer: Member,
        origin: Patroni,
        sections: &[("zookeeper", "ZOOKEEPER_")],
        settings: settings! {
            "hosts" ReachableList, Required, AgentRestart, Env =>
                "Addresses of the servers. A path at the end, as in `zk1:2181,zk2:2181/databases`, is the existing node that contains all clusters.";
            "use_ssl" Flag, Is("false"), AgentRestart, EnvAsText => "Connections use TLS. They need the servers' `secureClientPort`.";
            "cacert" Path, Unset, AgentRestart, Env => "Authority of the servers' certificates.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Key of the certificate.";
            "key_password" Text, Unset, AgentRestart, Env => "Passphrase of the key.";
            "verify" Flag, Is("true"), AgentRestart, Env => "The chain of the servers' certificates is checked. Their names are not.";
            "set_acls" Map, Unset, AgentRestart, Env =>
                "Permissions of nodes that are created from then on, the same on all members: `CN=client: [ALL]`, or `digest:USER:HASH: [ALL]`.";
            "auth_data" Map, Unset, AgentRestart, Env => "Credentials, such as `digest: USER:PASSWORD`.";
        },
    },
    Group {
        title: "Store: ZooKeeper found through Exhibitor",
        layer: Member,
        origin: Patroni,
        sections: &[("exhibitor", "EXHIBITOR_")],
        settings: settings! {
            "hosts" TEXTS, Required, AgentRestart, Env => "Hosts that run Exhibitor, without ports.";
            "port" PORT, Required, AgentRestart, Env => "Port of Exhibitor.";
            "poll_interval" IntegerIn(1, i64::MAX), Is("300"), AgentRestart => "Maximum age of the list of servers in seconds.";
            "use_ssl" Unchecked(&Flag), Is("false"), AgentRestart, EnvAsText => "Connections to ZooKeeper use TLS.";
            "cacert" Unchecked(&Path), Unset, AgentRestart, Env => "Authority of the ZooKeeper servers' certificates.";
            "cert" Unchecked(&Path), Unset, AgentRestart, Env => "Client certificate for ZooKeeper.";
            "key" Unchecked(&Path), Unset, AgentRestart, Env => "Key of the certificate.";
            "key_password" Unchecked(&Text), Unset, AgentRestart, Env => "Passphrase of the key.";
            "verify" Unchecked(&Flag), Is("true"), AgentRestart, Env => "The chain of the servers' certificates is checked.";
            "set_acls" Unchecked(&Map), Unset, AgentRestart, Env => "Permissions of new nodes, as `zookeeper.set_acls`.";
            "auth_data" Unchecked(&Map), Unset, AgentRestart, Env => "Credentials for ZooKeeper, as `zookeeper.auth_data`.";
        },
    },
    Group {
        title: "Store: Kubernetes (experimental)",
        layer: Member,
        origin: Patroni,
        sections: &[("kubernetes", "KUBERNETES_")],
        settings: settings! {
            "labels" Map, Required, AgentRestart, Env => "Labels of all pods and objects of the cluster.";
            "bypass_api_service" Flag, Is("false"), AgentRestart, Env =>
                "The agent connects to the API servers instead of their service. It needs the permission to read the endpoints `kubernetes`.";
            "namespace" Text, Is("default"), AgentRestart, Env => "Namespace of the objects, unless the top of the configuration has a `namespace`.";
            "scope_label" Text, Is("cluster-name"), AgentRestart, Env => "Label that contains the name of the cluster.";
            "role_label" Text, Is("role"), AgentRestart, Env => "Label that contains the role of the pod.";
            "leader_label_value" Text, Is("primary"), AgentRestart, Env => "Value of `role_label` for the leader.";
            "follower_label_value" Text, Is("replica"), AgentRestart, Env => "Value of `role_label` for replicas.";
            "standby_leader_label_value" Text, Is("primary"), AgentRestart, Env => "Value of `role_label` for the leader of a standby cluster.";
            "tmp_role_label" Text, Unset, AgentRestart, Env => "Another label for the role, with fixed values.";
            "use_endpoints" Flag, Is("false"), AgentRestart, Env =>
                "The leader key is an Endpoints object, so clients of the service find the primary at once. Otherwise it is a ConfigMap.";
            "pod_ip" IpAddress, Like("that of the pod"), AgentRestart, Env => "Address of the pod in the Endpoints object.";
            "ports" Ports, Like("5432"), AgentRestart, Env => "Ports in the Endpoints object: `name`, `port`, and `protocol`.";
            "cacert" Path, Like("that of the service account"), AgentRestart, Env => "Authority of the API server's certificate.";
            "retriable_http_codes" Either(&[Integer, List(&Integer)]), Unset, AgentRestart, Env =>
                "Responses after which a request is repeated, in addition to 500, 503, and 504.";
            "bootstrap_labels" Map, Unset, AgentRestart, Env => "Labels of pods while their data is created.";
            "context" Unchecked(&Text), Is("kind-kind"), AgentRestart, Env =>
                "Context of the kubeconfig file, outside of a pod. The default is not the file's current context, which may be that of a production cluster. To use the current one, leave the value empty.";
        },
    },
    Group {
        title: "Citus (experimental)",
        layer: Member,
        origin: Patroni,
        sections: &[("citus", "CITUS_")],
        settings: settings! {
            "database" Text, Required, AgentRestart, Env => "Distributed database.";
            "group" IntegerIn(0, i64::MAX), Required, AgentRestart, Env =>
                "Number of the member's group, without quotes. The coordinators have 0.";
        },
    },
];
