//! The rows, in the order of the reference. Within a section, `--validate-config` reports problems in the same order.

use super::Default::{Is, Like, OneOf, Required, Unset};
use super::Kind::{
    self, AllReachable, AnyCase, Bool, Bytes, Command, Duration, Either, Flag, Integer, IntegerIn,
    IpAddress, List, Listen, ListenList, LogFormat, Map, MemberName, Name, Number, NumberIn,
    OldName, Options, Path, PortList, Ports, Positive, PositiveOrZero, PublicAddress, Reachable,
    ReachableList, Seconds, Size, StackSize, SynchronousMode, Text, Unchecked, WatchdogMode, Word,
};
use super::Layer::{Both, Cluster, Member};
use super::Origin::{Patroni, Primacy};
use super::TakesEffect::{
    AgentRestart, ConsoleRestart, Live, Never, PostgresqlRestart, RouterRestart,
};
use super::Variable::{self, Env, EnvAsText};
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
/// PostgreSQL's limit for numbers of processes, connections, and slots.
const MAX_BACKENDS: i64 = 262_143;
const PORT: Kind = IntegerIn(1, 65_535);

pub(super) static GROUPS: &[Group] = &[
    Group {
        title: "Cluster and member",
        layer: Member,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "name" MemberName, Required, AgentRestart, Env =>
                "Name of the member, which must be unique in the cluster. It is also the `application_name` of the member's replication connections.";
            "scope" Text, Required, AgentRestart, Env =>
                "Name of the cluster, which must be the same on all members. It is also PostgreSQL's `cluster_name`.";
            "site" Name, Unset, Live, Env =>
                "Availability zone or data center of this host. Set it on a witness too, which is a member of the embedded store that runs no PostgreSQL server.";
            "thread_pool_size" IntegerIn(5, i64::MAX), Unset, Never("Primacy does not use a thread pool"), EnvAsText =>
                "Accepted for compatibility with Patroni.";
            "thread_stack_size" StackSize, Unset, Never("Primacy does not use a thread pool"), EnvAsText =>
                "Accepted for compatibility with Patroni.";
            "namespace" Unchecked(&Text), Is("service"), AgentRestart, Env =>
                "Prefix of the cluster's keys in the DCS, which are stored under `/NAMESPACE/SCOPE/`. If you set it, it also overrides `kubernetes.namespace`. If only the section of another DCS has a `namespace`, agents and commands refuse to start until you set this one.";
        },
    },
    Group {
        title: "Leader lease and failover",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "ttl" Seconds(20), Is("30"), Live =>
                "Lifetime of the leader key. The leader must renew this lease in the DCS before it expires. If the primary's host fails, the failover begins when the lease expires, unless synchronous mode allows a fast failover (see `primary_silence_timeout`). With the embedded store, the minimum is 4 s.";
            "loop_wait" Seconds(1), Is("10"), Live =>
                "Time between two runs of the HA loop, in which the agent checks the cluster. The leader renews the leader key at the same interval. `loop_wait + 2 * retry_timeout` must not exceed `ttl`, so the agents lower values that are too large.";
            "retry_timeout" Seconds(3), Is("10"), Live =>
                "Maximum time for which the agent retries an operation on the DCS or on PostgreSQL. A primary that cannot reach the DCS for longer is demoted, unless the other members allow it to continue (see `failsafe_mode`). With the embedded store, the minimum is 1 s.";
            "maximum_lag_on_failover" Bytes(0), Is("1048576"), Live =>
                "Maximum replication lag with which a replica is eligible for promotion. The lag is measured from the leader's last known WAL position. A fast failover in synchronous mode ignores this limit, and so does a failover to a candidate that you name.";
            "check_timeline" Unchecked(&Bool), Is("false"), Live =>
                "Whether a replica must be on the cluster's newest timeline to be eligible for promotion.";
            "failsafe_mode" Unchecked(&Bool), Unset, Live =>
                "Whether the primary keeps running while it cannot reach the DCS. With `true`, it continues for as long as all other members respond to it. If the setting is absent, it continues under the same condition for 90 s minus `retry_timeout`, provided that no member runs Patroni. With `false`, it is demoted before its lease expires.";
            "pause" Unchecked(&Bool), Is("false"), Live =>
                "Whether the cluster is in maintenance mode. In this mode, the agents monitor PostgreSQL, but do not start, stop, or promote it automatically. Change the setting with `primacy pause` and `primacy resume`.";
            "primary_start_timeout" Seconds(0), Is("300"), Live =>
                "Maximum time that a crashed primary gets to start again before the cluster fails over. With 0, the cluster fails over at once if a replica is eligible for promotion. If the setting is absent, the cluster can also fail over to a synchronous standby at once, when that is faster than crash recovery.";
            "master_start_timeout" OldName("primary_start_timeout"), Unset, Live => "";
            "primary_stop_timeout" Seconds(0), Is("0"), Live =>
                "Maximum time that a primary gets to shut down in synchronous mode. After this time, the agent kills it. With 0, there is no limit.";
            "master_stop_timeout" OldName("primary_stop_timeout"), Unset, Live => "";
            "primary_race_backoff" Unchecked(&Seconds(0)), Is("0"), Live =>
                "Maximum time for which a replica postpones its own promotion because it is still receiving WAL. With 0, the replica does not wait.";
            "max_timelines_history" Unchecked(&Number(0)), Is("0"), Live =>
                "Number of timelines that the cluster's history in the DCS keeps. With 0, the history keeps all timelines.";
        },
    },
    Group {
        title: "Servers that do not respond",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "primary_hang_timeout" Seconds(0), Is("60"), Live =>
                "Maximum time for which a running primary may fail to answer its agent's probes. After this time, the cluster fails over if another member is eligible for promotion. If the setting is absent, a primary whose clients certainly wait is replaced earlier: after 10 s in synchronous mode, and otherwise after `ttl` minus `loop_wait`, but at least 10 s. With 0, there is no limit.";
            "leader_ttl" Seconds(4), Unset, Live =>
                "Lifetime of the leader key, if it should be shorter than `ttl`. It speeds up the failovers that wait for the leader's lease to expire, as they do in asynchronous mode. It works with any DCS that grants such a short lease, but only while every member supports the setting. A new leader still uses `ttl` during its first `ttl` seconds. The risk is that a primary may be stopped if it stalls for more than half of `leader_ttl`.";
            "primary_silence_timeout" Unchecked(&Positive), Is("1"), Live =>
                "Time after which a synchronous standby replaces a primary whose host is unresponsive. This is called a fast failover, because it does not wait for the leader's lease to expire. The minimum is 0.5 s, and 0 turns fast failovers off. If the setting is absent, and the primary has neither `use_pg_rewind` nor `remove_data_directory_on_diverged_timelines`, the standbys wait 5 s. Raise this setting and `ttl` above the longest stall of your hosts, for example during a live migration or a snapshot.";
            "standby_silence_timeout" Unchecked(&Positive), Is("2.5"), Live =>
                "Maximum time for which commits wait for an unresponsive synchronous standby. Raise it if your hosts stall for longer, for example during a live migration. With 0, commits wait until the standby's member key expires in the DCS, or until PostgreSQL's `wal_sender_timeout` ends the connection.";
        },
    },
    Group {
        title: "Certificates of a cluster created with `primacy init`",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "client_names" Unchecked(&TEXTS), Unset, Live =>
                "Names that applications use to connect to the cluster, and that the TLS certificates must therefore contain. The option `--client-name` adds a name. A host's certificate gets the names with the next `primacy join` or `primacy rekey`.";
        },
    },
    Group {
        title: "Problems",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "acknowledged_members" Unchecked(&Map), Unset, Live =>
                "The members on which you are working, each with the time at which that work ends, such as `{pg2: 2027-03-14 06:00+01}`. Until then, the warnings of such a member and its absence send no notification, unless a second member is missing too.";
            "acknowledged_problems" Unchecked(&TEXTS), Unset, Live =>
                "Ids of the warnings that you have decided to accept. These warnings stay visible, but they neither affect the exit status of `primacy check` nor trigger alerts. You cannot acknowledge a critical problem.";
        },
    },
    Group {
        title: "Synchronous replication",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "synchronous_mode" SynchronousMode, Is("false"), Live =>
                "Whether commits wait for synchronous standbys. In synchronous mode, only these standbys are eligible for promotion. With `quorum`, a commit waits for any `synchronous_node_count` of them, instead of specific ones. A standby cluster ignores this setting.";
            "synchronous_mode_strict" Bool, Is("false"), Live =>
                "Whether commits wait for a synchronous standby even if none is left. With `false`, the primary then continues without synchronous replication.";
            "synchronous_node_count" Number(1), Is("1"), Live =>
                "Number of synchronous standbys that must confirm each commit.";
            "synchronous_cross_site" AnyCase(&["any", "prefer_remote", "remote_only", "prefer_local", "local_only", "balanced"]), Is("any"), Live =>
                "Availability zones from which the leader chooses its synchronous standbys. `local` means the leader's own `site`, and `remote` means any other. With `prefer_remote`, the leader chooses standbys in other zones first, so that the cluster survives the failure of the leader's zone.";
            "maximum_lag_on_syncnode" Bytes(-1), Is("-1"), Live =>
                "Replication lag above which the leader replaces a synchronous standby with another standby. With 0 or less, this limit is off.";
        },
    },
    Group {
        title: "Replication slots",
        layer: Cluster,
        origin: Patroni,
        sections: &[("", "")],
        settings: settings! {
            "postgresql.use_slots" Bool, Is("true"), Live =>
                "Whether standbys use replication slots to stream WAL.";
            "manage_synchronized_standby_slots" Bool, Unset, Live =>
                "Whether the leader lists the slots of the synchronous standbys in `synchronized_standby_slots`, so that consumers of failover slots get only changes that survive a failover. This needs PostgreSQL 17 or later, synchronous mode, and `use_slots`. With `true`, the leader's list overrides your own value of the parameter, and stays in maintenance mode. In strict mode, consumers then also wait while there is no synchronous standby. If the setting is absent, the leader sets the list only while a failover slot exists and maintenance mode is off, and your own value overrides it. With `false`, the leader sets nothing.";
            "member_slots_ttl" Duration, Is("30min"), Live =>
                "Time for which the replication slot of a member that is down is kept. This needs PostgreSQL 11 or later. With 0, the slot is dropped as soon as the member disappears from the DCS.";
            "forgotten_member" Unchecked(&Text), Unset, Live =>
                "Member that `primacy forget` is removing. The command sets this value while it runs, so that the agents drop the absent member's replication slot.";
            "slots" Unchecked(&Map), Unset, Live =>
                "Permanent replication slots, which the agents keep on every member that is eligible for promotion. Give each slot name either `type: physical`, or `type: logical` together with `database` and `plugin`. To limit a slot to one kind of cluster, set its `cluster_type` to `primary` or `standby`. In synchronous mode on PostgreSQL 17 or later, a logical slot is a failover slot, whose consumer waits for the synchronous standbys. Give the slot `failover: false` if its consumer must not wait.";
            "permanent_slots" OldName("slots"), Unset, Live => "";
            "permanent_replication_slots" OldName("slots"), Unset, Live => "";
            "ignore_slots" Unchecked(&List(&Map)), Unset, Live =>
                "Replication slots that the agents never drop. Each entry of the list can have `name`, `type`, `database`, and `plugin`. A slot is kept if it matches all fields of one entry.";
        },
    },
    Group {
        title: "Standby cluster",
        layer: Cluster,
        origin: Patroni,
        sections: &[("standby_cluster", "")],
        settings: settings! {
            "host" Text, OneOf, Live =>
                "Address of the remote primary from which this standby cluster replicates. Separate several addresses with commas. A cluster is a standby cluster if `host`, `port`, or `restore_command` is set in this section.";
            "port" PortList, OneOf, Live =>
                "Port of the remote primary. With several hosts, you can give one port for each host, separated by commas. If only `host` is set, the port is 5432.";
            "restore_command" Text, OneOf, Live =>
                "Command with which all members fetch WAL from the archive.";
            "primary_slot_name" Text, Unset, Live =>
                "Replication slot on the remote primary. Without a slot, the remote primary may remove WAL that this cluster still needs.";
            "application_name" Text, Like("the member's name"), Live =>
                "Value of `application_name` with which a member streams from the remote primary. The remote primary can list it in `synchronous_standby_names`, whichever member is the standby leader.";
            "create_replica_methods" TEXTS, Like("`[basebackup]`"), Live =>
                "Methods for cloning a member of the standby cluster. They are used instead of `postgresql.create_replica_methods`.";
            "archive_cleanup_command" Text, Unset, Live =>
                "Command with which all members remove old WAL from the archive.";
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
                "With `true`, this member is not eligible for promotion. Set either this tag or `failover_priority`, but not both.";
            "failover_priority" IntegerIn(0, i64::MAX), Is("1"), Live =>
                "Priority of this member in a failover. Among candidates with the same WAL position, the one with the highest priority is promoted. With 0, the member is not eligible for promotion.";
            "clonefrom" Flag, Is("false"), Live =>
                "With `true`, new replicas prefer to clone this member instead of the leader.";
            "noloadbalance" Flag, Is("false"), Live =>
                "With `true`, the health check `GET /replica` returns 503, so that load balancers send no queries to this member.";
            "replicatefrom" Text, Unset, Live =>
                "Name of the member from which this member streams WAL (cascading replication). While the named member is stopped, has diverged, or has not yet caught up, this member streams from the leader.";
            "nosync" Flag, Is("false"), Live =>
                "With `true`, this member never becomes a synchronous standby. Set either this tag or `sync_priority`, but not both.";
            "sync_priority" IntegerIn(0, i64::MAX), Is("1"), Live =>
                "Priority of this member when the leader chooses synchronous standbys. Members with a higher priority are chosen first. With 0, the member never becomes a synchronous standby.";
            "nostream" Bool, Is("false"), Live =>
                "With `true`, this member does not stream WAL, and reads it only from the archive.";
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
                "Address at which other members and clients reach this PostgreSQL server.";
            "proxy_address" PublicAddress, Unset, Live, Env =>
                "Address of a connection pooler in front of this PostgreSQL server. The agent publishes the address so that clients can find the pooler.";
            "data_dir" Unchecked(&Path), Required, AgentRestart, Env =>
                "PostgreSQL's data directory. The agent creates it if necessary.";
            "config_dir" Unchecked(&Path), Like("`postgresql.data_dir`"), AgentRestart, Env =>
                "Directory of PostgreSQL's configuration files.";
            "pgpass" Unchecked(&Path), Like("`~/pgpass`"), AgentRestart, Env =>
                "Password file that the agent writes for PostgreSQL and its tools, such as pg_basebackup.";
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
                "Name of the database role. The agent manages the server as the role in `superuser`, and standbys stream WAL as the role in `replication`. On PostgreSQL 11 or later, pg_rewind connects as the role in `rewind`. `primacy router` connects as the role in `router`, a section that Patroni ignores. If `rewind` or `router` is absent, the role in `superuser` is used instead.";
            "password" Text, Unset, Live, Env =>
                "Password of the role. The agent sets it when it creates the cluster, and does not change it later.";
            "sslmode" Unchecked(&Text), Is("prefer"), Live, Env =>
                "Whether connections use TLS, and how they verify the server, as in libpq. If neither this setting nor `PGSSLMODE` is set, connections use TLS if the server offers it.";
            "sslcert" Unchecked(&Path), Unset, Live, Env => "Client certificate.";
            "sslkey" Unchecked(&Path), Unset, Live, Env => "Private key of the client certificate.";
            "sslpassword" Unchecked(&Text), Unset, Live, Env => "Passphrase of the private key, on PostgreSQL 13 or later.";
            "sslrootcert" Unchecked(&Path), Unset, Live, Env => "CA certificate for verifying the servers' certificates.";
            "sslcrl" Unchecked(&Path), Unset, Live, Env => "Certificate revocation list. The agent's own database sessions ignore it.";
            "sslcrldir" Unchecked(&Path), Unset, Live, Env => "Directory of certificate revocation lists, on PostgreSQL 14 or later. The agent's own database sessions ignore it.";
            "gssencmode" Unchecked(&Text), Unset, Live, Env => "Whether connections use GSSAPI encryption, on PostgreSQL 12 or later. The agent's own database sessions do not support GSSAPI.";
            "channel_binding" Unchecked(&Text), Unset, Live, Env => "Whether connections use channel binding, on PostgreSQL 13 or later. The agent's own database sessions ignore it.";
            "sslnegotiation" Unchecked(&Text), Unset, Live, Env => "How connections negotiate TLS, on PostgreSQL 17 or later: `postgres` or `direct`.";
        },
    },
    Group {
        title: "PostgreSQL: configuration files",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "parameters" Unchecked(&Map), Unset, Live =>
                "Parameters that the agent writes to `postgresql.conf`. If this version of PostgreSQL does not accept a value, the agent adjusts or omits the value, and logs a warning. A parameter that PostgreSQL reads only at its start takes effect after `primacy restart`.";
            "pg_hba" TEXTS, Unset, Live =>
                "Lines of `pg_hba.conf`. Without this setting, the agent does not change the file.";
            "pg_ident" TEXTS, Unset, Live =>
                "Lines of `pg_ident.conf`. Without this setting, the agent does not change the file.";
            "pg_hosts" Unchecked(&TEXTS), Unset, Live =>
                "Lines of `pg_hosts.conf`, on PostgreSQL 19 or later. Without this setting, the agent does not change the file.";
            "pg_ctl_timeout" Seconds(0), Is("60"), Live =>
                "Maximum time for which the agent waits for PostgreSQL to start. It applies unless a command or `primary_start_timeout` sets another limit. After this time, the agent reports that the server is still starting.";
            "parameters_primary" Unchecked(&Map), Unset, Live =>
                "Parameters that override the same entries of `parameters` while the server is the primary.";
            "parameters_replica" Unchecked(&Map), Unset, Live =>
                "Parameters that override the same entries of `parameters` while the server is a replica.";
            "parameters_standby_leader" Unchecked(&Map), Unset, Live =>
                "Parameters that override the same entries of `parameters` while the member is the leader of a standby cluster.";
            "pg_hba_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the server is the primary.";
            "pg_hba_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the server is a replica.";
            "pg_hba_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hba` while the member is the leader of a standby cluster.";
            "pg_ident_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the server is the primary.";
            "pg_ident_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the server is a replica.";
            "pg_ident_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_ident` while the member is the leader of a standby cluster.";
            "pg_hosts_primary" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the server is the primary.";
            "pg_hosts_replica" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the server is a replica.";
            "pg_hosts_standby_leader" Unchecked(&TEXTS), Unset, Live => "Replaces `pg_hosts` while the member is the leader of a standby cluster.";
            "recovery_conf" Unchecked(&Map), Unset, Live =>
                "Recovery settings of standbys, such as `restore_command`. The agent ignores this whole section if `parameters` contains any recovery setting.";
            "custom_conf" Unchecked(&Path), Unset, Live =>
                "File that `postgresql.conf` includes instead of `postgresql.base.conf`.";
            "config_base_name" Unchecked(&Text), Is("postgresql"), AgentRestart =>
                "Name of PostgreSQL's main configuration file, without the ending `.conf`.";
        },
    },
    Group {
        title: "PostgreSQL: parameters that all members share",
        layer: Cluster,
        origin: Patroni,
        sections: &[("postgresql.parameters", "")],
        settings: settings! {
            "wal_level" Unchecked(&AnyCase(&["replica", "logical", "hot_standby"])), Is("hot_standby"), PostgresqlRestart =>
                "Amount of information that PostgreSQL writes to the WAL. Logical replication needs `logical`. `hot_standby` is the old name of `replica`.";
            "hot_standby" Unchecked(&Word(&["on"])), Is("'on'"), PostgresqlRestart => "Whether standbys accept connections. This parameter is always on.";
            "max_connections" Unchecked(&NumberIn(25, MAX_BACKENDS)), Is("100"), PostgresqlRestart =>
                "Maximum number of connections. A standby needs at least the primary's value, so restart the standbys first when you raise it, and the primary first when you lower it. The same applies to `max_wal_senders`, `max_prepared_transactions`, `max_locks_per_transaction`, and `max_worker_processes`.";
            "max_wal_senders" Unchecked(&NumberIn(3, MAX_BACKENDS)), Is("10"), PostgresqlRestart => "Maximum number of replication connections.";
            "wal_keep_segments" Unchecked(&Number(1)), Is("8"), Live => "Number of WAL segments that are kept for standbys, before PostgreSQL 13.";
            "wal_keep_size" Unchecked(&Size("16MB")), Is("128MB"), Live => "Amount of WAL that is kept for standbys, on PostgreSQL 13 or later.";
            "max_prepared_transactions" Unchecked(&NumberIn(0, MAX_BACKENDS)), Is("0"), PostgresqlRestart => "Maximum number of prepared transactions.";
            "max_locks_per_transaction" Unchecked(&Number(32)), Is("64"), PostgresqlRestart => "Size of the lock table, as the average number of locks per transaction. On PostgreSQL 19 or later, the default is 128.";
            "track_commit_timestamp" Unchecked(&Bool), Is("'off'"), PostgresqlRestart => "Whether PostgreSQL records the time of each commit.";
            "max_replication_slots" Unchecked(&NumberIn(4, MAX_BACKENDS)), Is("10"), PostgresqlRestart => "Maximum number of replication slots.";
            "max_worker_processes" Unchecked(&NumberIn(2, MAX_BACKENDS)), Is("8"), PostgresqlRestart => "Maximum number of background worker processes.";
            "wal_log_hints" Unchecked(&Bool), Is("'on'"), PostgresqlRestart =>
                "Whether PostgreSQL writes changes of hint bits to the WAL. pg_rewind needs either this parameter or data checksums.";
        },
    },
    Group {
        title: "PostgreSQL: programs, sockets, and hooks",
        layer: Both,
        origin: Patroni,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "bin_dir" Unchecked(&Path), Like("`$PATH`"), AgentRestart, Env =>
                "Directory of PostgreSQL's binaries. If it is not set, and `postgres` is not in `$PATH`, the agent uses `/usr/lib/postgresql/N/bin` or `/usr/pgsql-N/bin`. N is the major version of the data directory, or the newest installed version for a new cluster.";
            "database" Unchecked(&Text), Is("postgres"), AgentRestart => "Database to which the agent connects.";
            "use_unix_socket" Unchecked(&Flag), Is("false"), Live => "Whether the agent connects to its own PostgreSQL server through the Unix socket.";
            "use_unix_socket_repl" Unchecked(&Flag), Is("false"), Live => "Whether the agent's replication connections to its own server use the Unix socket.";
            "krbsrvname" Unchecked(&Text), Unset, Live => "Kerberos service name of the PostgreSQL servers.";
            "callbacks.on_start" Unchecked(&Command), Unset, Live =>
                "Command that the agent runs after PostgreSQL has started. It gets the arguments `ACTION ROLE SCOPE`, and the agent does not wait for it to finish.";
            "callbacks.on_stop" Unchecked(&Command), Unset, Live => "Command that the agent runs after PostgreSQL has stopped, in the same way as `on_start`.";
            "callbacks.on_restart" Unchecked(&Command), Unset, Live => "Command that the agent runs after PostgreSQL has restarted, in the same way as `on_start`.";
            "callbacks.on_reload" Unchecked(&Command), Unset, Live => "Command that the agent runs after a reload, in the same way as `on_start`.";
            "callbacks.on_role_change" Unchecked(&Command), Unset, Live => "Command that the agent runs after a promotion or demotion, in the same way as `on_start`.";
            "pre_promote" Unchecked(&Command), Unset, Live =>
                "Command that the agent runs before it promotes PostgreSQL. If the command fails, the member is not promoted, and releases the leader lock.";
            "before_stop" Unchecked(&Command), Unset, Live =>
                "Command that the agent runs before it stops PostgreSQL. The shutdown waits until the command has finished.";
        },
    },
    Group {
        title: "PostgreSQL: major upgrades",
        layer: Member,
        origin: Primacy,
        sections: &[("postgresql", "POSTGRESQL_")],
        settings: settings! {
            "bin_dirs" Unchecked(&Map), Like("`bin_dir` with the other major version in it"), Live =>
                "Directory of PostgreSQL's binaries for each major version, such as `{18: /usr/pgsql-18/bin}`. The agent uses it for `primacy upgrade`, and whenever the version in `bin_dir` does not match the data directory.";
            "after_upgrade" Unchecked(&Command), Like("with `backup.daily`, pgBackRest's `stanza-upgrade`"), Live =>
                "Command that the leader's agent runs after `primacy upgrade`, for example to prepare the WAL archive. It gets the arguments `OLD NEW SCOPE`, which are the two major versions and the cluster's name. The agent repeats the command until it succeeds.";
        },
    },
    Group {
        title: "PostgreSQL: custom names of binaries",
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
                "Methods for cloning a replica. The agent tries them in this order until one succeeds.";
            "create_replica_method" OldName("postgresql.create_replica_methods"), Unset, Live => "";
            "basebackup" Unchecked(&Options), Unset, Live =>
                "Options of pg_basebackup, such as `[{max-rate: 100M}, {checkpoint: fast}]`.";
            "METHOD.command" Unchecked(&Command), Like("the name of the method"), Live =>
                "Command of a custom clone method, whose name you put in place of `METHOD`. The agent passes all further keys of the method to the command as `--KEY=VALUE`.";
            "METHOD.no_params" Unchecked(&Flag), Is("false"), Live =>
                "With `true`, the agent does not pass the options `--scope`, `--role`, `--datadir`, and `--connstring` to the command.";
            "METHOD.no_leader" Unchecked(&Flag), Is("false"), Live => "With `true`, the agent also uses this method when there is no running member to clone, for example because the method restores a backup.";
            "METHOD.keep_data" Unchecked(&Flag), Is("false"), Live => "With `true`, the agent does not empty the data directory before it runs the command.";
            "use_pg_rewind" Flag, Is("false"), Live =>
                "Whether the agent uses pg_rewind to let a member rejoin the cluster after its WAL has diverged from the leader's. This usually concerns a former primary.";
            "rewind" Unchecked(&Options), Unset, Live => "Options of pg_rewind.";
            "remove_data_directory_on_rewind_failure" Unchecked(&Flag), Is("false"), Live =>
                "Whether the agent deletes the data directory and clones the member again if pg_rewind fails. `remove_data_directory_on_diverged_timelines` has this effect too. If both are off, the member waits until you run `primacy reinit`.";
            "remove_data_directory_on_diverged_timelines" Unchecked(&Flag), Is("false"), Live =>
                "Whether the agent deletes the data directory and clones the member again if its WAL has diverged and pg_rewind cannot be used or fails. With `false`, a member that cannot use pg_rewind waits until you run `primacy reinit`.";
        },
    },
    Group {
        title: "PostgreSQL: lost commits",
        layer: Both,
        origin: Primacy,
        sections: &[("postgresql.salvage", "")],
        settings: settings! {
            "keep" Unchecked(&Duration), Is("30d"), Live =>
                "Time for which the agent keeps the saved WAL and rows of lost commits. The agent saves them before it rewinds or reinitializes a member that has diverged from the leader. With 0, the agent never removes them.";
            "max_size" Unchecked(&Size("0")), Is("1GB"), Live =>
                "Maximum size of the WAL and rows that the agent saves for one divergence. They never take more than half of the free disk space. With 0, the agent only counts the lost commits.";
            "timeout" Unchecked(&Duration), Is("60s"), Live =>
                "Maximum time that the agent spends on counting and saving lost commits, from 1 s to one day. After this time, the rewind or reinitialization begins, and the report names what was not saved.";
        },
    },
    Group {
        title: "Creating a cluster",
        layer: Member,
        origin: Patroni,
        sections: &[("bootstrap", "")],
        settings: settings! {
            "dcs" Unchecked(&Map), Required, Live =>
                "Initial dynamic configuration of the cluster. It is used only when the cluster is created, so make later changes with `primacy edit-config` or the REST API. A member without the section `bootstrap` never creates a cluster.";
            "initdb" Options, Unset, Live => "Options of initdb, such as `[data-checksums, {encoding: UTF8}]`.";
            "method" Text, Is("initdb"), Live => "Method that creates the cluster's first data directory. To use your own command instead of initdb, give the name of a custom method.";
            "METHOD.command" Unchecked(&Command), Unset, Live =>
                "Command of the custom method, whose name you put in place of `METHOD`. The agent passes all further keys of the method to the command as `--KEY=VALUE`.";
            "METHOD.no_params" Unchecked(&Flag), Is("false"), Live =>
                "With `true`, the agent does not pass the options `--scope` and `--datadir` to the command.";
            "METHOD.keep_existing_recovery_conf" Unchecked(&Flag), Is("false"), Live =>
                "With `true`, the agent keeps the recovery settings that the command has written.";
            "METHOD.recovery_conf" Unchecked(&Map), Unset, Live => "Recovery settings for the first start of PostgreSQL after the command has finished.";
            "post_bootstrap" Unchecked(&Command), Unset, Live =>
                "Command that the agent runs on the primary of a new cluster, with a connection string as its argument. If the command fails, the creation of the cluster fails too.";
            "post_init" OldName("bootstrap.post_bootstrap"), Unset, Live => "";
            "pg_hba" Unchecked(&TEXTS), Unset, Live =>
                "Lines that the agent adds to the new cluster's `pg_hba.conf` if `postgresql.pg_hba` is not set.";
        },
    },
    Group {
        title: "REST API",
        layer: Member,
        origin: Patroni,
        sections: &[("restapi", "RESTAPI_")],
        settings: settings! {
            "thread_pool_size" IntegerIn(5, i64::MAX), Unset, Never("a slow client does not delay others"), Env =>
                "Accepted for compatibility with Patroni.";
            "listen" Listen, Required, Live, Env =>
                "Address and port on which the REST API listens, such as `0.0.0.0:8008`.";
            "connect_address" PublicAddress, Required, Live, Env =>
                "Address at which other members and operators reach this member's REST API.";
            "authentication.username" Text, Unset, Live, Env =>
                "User name that a client must send with requests that change something, such as a switchover. Set it together with the password.";
            "authentication.password" Text, Unset, Live, Env => "Password of this user.";
            "certfile" Path, Unset, Live, Env => "Server certificate of the REST API. If it is set, the REST API uses HTTPS.";
            "keyfile" Path, Unset, Live, Env => "Private key of the certificate, if `certfile` does not contain it.";
            "keyfile_password" Text, Unset, Live, Env => "Passphrase of the private key.";
            "cafile" Path, Unset, Live, Env => "CA certificate for verifying client certificates.";
            "ciphers" Text, Unset, Live, Env => "Allowed cipher suites, as a list in OpenSSL's format.";
            "verify_client" Word(&["none", "optional", "required"]), Is("none"), Live, Env =>
                "Which requests need a client certificate (mutual TLS). With `required`, all requests need one. With `optional`, only requests that change something need one. With `none`, no request does.";
            "allowlist" TEXTS, Like("all addresses"), Live, Env =>
                "Hosts, addresses, and networks that may send requests that change something.";
            "allowlist_include_members" Bool, Is("false"), Live, Env =>
                "Whether the members of the cluster may send requests that change something, in addition to the hosts in `allowlist`.";
            "http_extra_headers" Map, Unset, Live, Env => "HTTP headers that the agent adds to all responses.";
            "https_extra_headers" Map, Unset, Live, Env => "HTTP headers that the agent adds to responses over HTTPS.";
            "handshake_timeout" Unchecked(&Seconds(1)), Unset, Never("a slow client does not delay others"), Env =>
                "Accepted for compatibility with Patroni.";
            "request_timeout" Unchecked(&Seconds(1)), Unset, Never("a slow client does not delay others"), Env =>
                "Accepted for compatibility with Patroni.";
            "request_queue_size" IntegerIn(0, 4096), Is("128"), AgentRestart, Env =>
                "Number of connections that may wait to be accepted. The default is higher than Patroni's 5, because load balancers send their health checks in bursts.";
            "max_request_body_size" IntegerIn(1024, i64::MAX), Is("1048576"), Live, Env =>
                "Maximum size in bytes of the body of a request. The agent responds to a larger request with status 413. The limit also applies to the requests of other members and of routers, so a very low value can make a failover slower.";
            "server_tokens" AnyCase(&["minimal", "productonly", "original"]), Is("original"), Live, Env =>
                "Content of the HTTP header `Server`. `original` sends `Primacy/VERSION`, `minimal` sends `Patroni/VERSION`, and `productonly` sends `Patroni`.";
        },
    },
    Group {
        title: "REST API: routers",
        layer: Member,
        origin: Primacy,
        sections: &[("restapi", "RESTAPI_")],
        settings: settings! {
            "router_cafile" Path, Unset, Live, Env =>
                "CA certificate for verifying the client certificates of routers. Such a client certificate allows only read requests and `POST /routing`. This setting needs `cafile` and `verify_client`, and the routers' CA certificate must not be signed by the CA in `cafile`.";
            "router_password" Text, Unset, Live, Env =>
                "Password of the REST API's user `router`. This user may send only read requests and `POST /routing`.";
        },
    },
    Group {
        title: "Requests to the REST API",
        layer: Member,
        origin: Patroni,
        sections: &[("ctl", "CTL_")],
        settings: settings! {
            "insecure" Bool, Is("false"), Live, Env => "With `true`, commands do not verify the certificates of the members' REST APIs.";
            "cacert" Path, Like("`restapi.cafile`"), Live, Env => "CA certificate for verifying the certificates of the members' REST APIs.";
            "certfile" Path, Unset, Live, Env => "Client certificate that commands and agents present to a REST API.";
            "keyfile" Path, Unset, Live, Env => "Private key of the certificate, if `certfile` does not contain it.";
            "keyfile_password" Text, Unset, Live, Env => "Passphrase of the private key.";
            "authentication.username" Unchecked(&Text), Like("`restapi.authentication`"), Live, Env =>
                "User name that is sent with requests that change something.";
            "authentication.password" Unchecked(&Text), Like("`restapi.authentication`"), Live, Env => "Password of this user.";
        },
    },
    Group {
        title: "Exit codes",
        layer: Member,
        origin: Primacy,
        sections: &[("ctl", "CTL_")],
        settings: settings! {
            "strict_exit_codes" Bool, Is("true"), Live, Env =>
                "With `true`, a `primacy` command exits with 0 only if the requested state has been reached. With `false`, it has Patroni's exit codes unless it gets the option `--strict-exit-codes`. `patronictl` always has Patroni's exit codes.";
        },
    },
    Group {
        title: "Log",
        layer: Member,
        origin: Patroni,
        sections: &[("log", "LOG_")],
        settings: settings! {
            "type" Word(&["plain", "json"]), Is("plain"), Live, Env => "Whether the agent logs plain text, or one JSON object per line.";
            "level" Word(&["DEBUG", "INFO", "WARN", "WARNING", "ERROR", "FATAL", "CRITICAL"]), Is("INFO"), Live, Env =>
                "Lowest severity that the agent logs.";
            "traceback_level" AnyCase(&["DEBUG", "ERROR"]), Is("ERROR"), Live, Env =>
                "Accepted for compatibility with Patroni. With either value, the agent logs an error as one line that contains all its causes.";
            "format" LogFormat, Is("'%(asctime)s %(levelname)s: %(message)s'"), Live, Env =>
                "Format of a log line, written with the names of Python's log attributes. With `type: json`, give a list such as `[asctime, {levelname: level}, message]`.";
            "dateformat" Text, Unset, Live, Env => "Format of the timestamp, as for `strftime`.";
            "static_fields" Map, Unset, Live, Env => "Fields that the agent adds to each JSON line.";
            "max_queue_size" Integer, Is("1000"), Live, Env =>
                "Maximum number of log lines that may wait to be written. The agent drops further lines, and counts them.";
            "dir" Path, Like("standard error"), Live, Env => "Directory in which the agent writes `patroni.log`. The directory must already exist.";
            "file_num" Integer, Is("4"), Live, Env => "Number of rotated log files that the agent keeps.";
            "file_size" Integer, Is("25000000"), Live, Env => "Size in bytes at which the agent rotates the log file.";
            "mode" IntegerIn(0, 511), Like("`0666` less the umask"), Live, Env => "Permissions of the log file, such as `0640`.";
            "loggers" Map, Unset, Live, Env => "Log levels of individual loggers, such as `{patroni.postgresql: WARNING}`.";
            "deduplicate_heartbeat_logs" Bool, Is("false"), Live, Env =>
                "With `true`, the agent omits repetitions of the line that the HA loop logs when it takes no action.";
        },
    },
    Group {
        title: "Watchdog device",
        layer: Member,
        origin: Patroni,
        sections: &[("watchdog", "")],
        settings: settings! {
            "mode" WatchdogMode, Is("automatic"), Live =>
                "Whether the agent uses a watchdog device, which resets the host if the leader's agent hangs. With `automatic`, the agent uses the device if it works. With `required`, a member without a working device cannot be the leader.";
            "device" Path, Is("/dev/watchdog"), Live => "Device file of the watchdog. The agent's user must be able to write to it.";
            "safety_margin" IntegerIn(-1, i64::MAX), Is("5"), Live =>
                "Number of seconds before the leader key expires at which the device resets the host. With -1, the device resets the host after half of `ttl`.";
            "driver" Unchecked(&Word(&["default", "testing"])), Is("default"), Live => "Driver of the watchdog device. `testing` is only for automated tests.";
        },
    },
    Group {
        title: "Fence",
        layer: Member,
        origin: Primacy,
        sections: &[("fencing", "")],
        settings: settings! {
            "mode" Unchecked(&AnyCase(&["automatic", "required", "off"])), Is("automatic"), AgentRestart =>
                "Whether the agent uses the fence, a separate process that prevents split brain. The fence kills PostgreSQL before the leader key expires if the agent cannot do so, for example because the agent hangs. With `required`, a member without a working fence cannot be the leader.";
            "safety_margin" Unchecked(&Positive), Is("0.25"), AgentRestart =>
                "Time before the leader key expires at which the fence kills PostgreSQL. A working agent kills PostgreSQL itself 0.5 s before the key expires. The agent lowers this setting to at most `ttl - loop_wait - retry_timeout`, and to at most a quarter of `leader_ttl` if that is set.";
        },
    },
    Group {
        title: "Decision journal",
        layer: Member,
        origin: Primacy,
        sections: &[("journal", "")],
        settings: settings! {
            "directory" Unchecked(&Path), Like("the directory that contains `postgresql.data_dir`"), AgentRestart =>
                "Directory of the decision journal, the record of the agent's decisions that `primacy why` shows.";
            "size" Unchecked(&Size("64kB")), Is("8MB"), AgentRestart => "Maximum size of the decision journal.";
        },
    },
    Group {
        title: "Notifications",
        layer: Member,
        origin: Primacy,
        sections: &[("notify", "")],
        settings: settings! {
            "command" Unchecked(&Text), Unset, Live =>
                "Shell command that sends a notification about a change of leader or a problem. The command gets the message on its standard input, and must exit with 0 within 20 s. Set it on every member. The command may contain a secret, because the agent never logs or publishes it.";
            "format" Unchecked(&Word(&["text", "json"])), Is("text"), Live =>
                "Format of the message: lines of text, or a JSON object that has these lines in its field `text`.";
        },
    },
    Group {
        title: "Router",
        layer: Member,
        origin: Primacy,
        sections: &[("router", "ROUTER_")],
        settings: settings! {
            "members" Unchecked(&TEXTS), Like("`restapi.connect_address`"), RouterRestart, Env =>
                "Addresses of the REST APIs of some members, as `host:port` or as URLs. The router discovers the other members through them. It uses HTTPS for a `host:port` address if `restapi.certfile`, `restapi.cafile`, or `ctl.cacert` is set.";
            "listen" Unchecked(&Listen), Is("'*:5000'"), RouterRestart, Env => "Address and port on which the router accepts sessions for the primary.";
            "read_listen" Unchecked(&Listen), Is("'*:5001'"), RouterRestart, Env => "Address and port on which the router accepts sessions for the replicas.";
            "http_listen" Unchecked(&Listen), Is("'*:8009'"), RouterRestart, Env => "Address and port on which the router serves `/health`, `/readiness`, and `/metrics`.";
            "certfile" Unchecked(&Path), Like("a self-signed certificate"), RouterRestart, Env =>
                "Certificate that the router presents to clients. The router offers TLS if PostgreSQL does, and reads the file again on SIGHUP.";
            "keyfile" Unchecked(&Path), Unset, RouterRestart, Env => "Private key of the certificate, if `certfile` does not contain it.";
            "max_lag" Unchecked(&Positive), Is("5"), RouterRestart, Env =>
                "Replication lag above which the router stops using a replica for `read_listen`. The router uses the replica again when its lag is below half of this time.";
            "hold_timeout" Unchecked(&Positive), Is("60"), RouterRestart, Env =>
                "Maximum time for which the router lets a client wait for a server, for example during a failover. After this time, the client gets an error.";
            "members_file" Unchecked(&Path), Like("`members.json` in systemd's `StateDirectory`"), RouterRestart, Env =>
                "File in which the router saves the members that it has discovered. With this file, the router can start even after all hosts in `members` have been replaced.";
            "confirm_commits" Unchecked(&Bool), Is("true"), RouterRestart, Env =>
                "Whether the router reports a commit as successful only after a synchronous standby has it, even if the client cancels the commit. PostgreSQL alone would report success for a commit that is cancelled while it waits for a standby.";
            "lost_transaction" Unchecked(&AnyCase(&["close", "error"])), Is("close"), RouterRestart, Env =>
                "What the router does with an open transaction when its server fails. With `close`, the router ends the session with SQLSTATE `57P01`. With `error`, the transaction fails with SQLSTATE `40001`, and the session stays open.";
            "commit_outcome" Unchecked(&Bool), Is("false"), RouterRestart, Env =>
                "Whether the router finds out if a `COMMIT` that a failover interrupted has succeeded, and tells the client. This needs synchronous mode, costs one more round trip per transaction, and implies `lost_transaction: error`.";
            "proxy_from" Unchecked(&TEXTS), Unset, RouterRestart, Env =>
                "Addresses and networks of the load balancers in front of the router. Connections from these addresses must begin with a header of the PROXY protocol, version 2.";
        },
    },
    Group {
        title: "Backups",
        layer: Cluster,
        origin: Primacy,
        sections: &[("backup", "")],
        settings: settings! {
            "daily" Unchecked(&Text), Unset, Live =>
                "Time of the daily backup in UTC, such as `'03:00'`. `primacy backup enable` sets it. While it is set, the agents monitor the backup repository.";
            "verify" Unchecked(&Text), Unset, Live =>
                "Day of the weekly restore test, such as `sunday`. The test runs after that day's backup. `primacy backup enable --verify` sets this value.";
            "results" Unchecked(&Map), Unset, Live =>
                "Record of the last restore test, the last failures, and any known corruption in the backup repository. `primacy backup` and `primacy restore` write this value.";
            "restored_at" Unchecked(&Integer), Unset, Live =>
                "Unix time of the last `primacy restore --replace`. That command sets this value, so that routers close the sessions that began before the restore.";
            "discarded_timeline" Unchecked(&Integer), Unset, Live =>
                "Timeline that a running `primacy restore --replace` is discarding. That command sets this value. While the cluster is in maintenance mode, standbys on this timeline or an earlier one serve no reads.";
        },
    },
    Group {
        title: "Draining routers",
        layer: Cluster,
        origin: Primacy,
        sections: &[("", "")],
        settings: settings! {
            "drain_timeout" Unchecked(&PositiveOrZero), Is("10"), Live =>
                "Maximum time for which a planned stop of PostgreSQL waits for open transactions that run through routers. This wait is called draining. With 0, the agent stops PostgreSQL without draining the routers.";
        },
    },
    Group {
        title: "Console",
        layer: Member,
        origin: Primacy,
        sections: &[("console", "CONSOLE_")],
        settings: settings! {
            "listen" Unchecked(&Listen), Is("127.0.0.1:8010"), ConsoleRestart, Env =>
                "Address and port on which `primacy console` listens. If other hosts can reach this address, you must also set `authentication`, and either `certfile` or `proxy_tls`.";
            "url" Unchecked(&Text), Unset, ConsoleRestart, Env =>
                "URL at which browsers open the console, such as `https://db.example.com/console/`. Without it, the console accepts only requests that are addressed to `localhost` or to an IP address.";
            "authentication.username" Unchecked(&Text), Unset, ConsoleRestart, Env =>
                "User name that every request to the console needs. If you set it, this login replaces the token that the console prints at its start.";
            "authentication.password" Unchecked(&Text), Unset, ConsoleRestart, Env => "Password of this user.";
            "certfile" Unchecked(&Path), Unset, ConsoleRestart, Env => "Server certificate of the console. If it is set, the console uses HTTPS.";
            "keyfile" Unchecked(&Path), Unset, ConsoleRestart, Env => "Private key of the certificate, if `certfile` does not contain it.";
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
                "Address of one etcd server, through which the agent discovers the other servers. The section `etcd3` uses etcd's current API, and the section `etcd` uses version 2.";
            "hosts" ReachableList, OneOf, AgentRestart, Env => "Addresses of several etcd servers. To add servers of the same etcd cluster, a reload is enough, unless `use_proxies` is set.";
            "srv" Text, OneOf, AgentRestart, Env => "Domain whose DNS SRV records name the etcd servers.";
            "discovery_srv" OldName("etcd3.srv"), Unset, AgentRestart => "";
            "srv_domain" OldName("etcd3.srv"), Unset, AgentRestart => "";
            "srv_suffix" Text, OneOf, AgentRestart, Env => "Suffix that is added to the names of the SRV records.";
            "url" Text, OneOf, AgentRestart, Env => "URL of one etcd server. It may contain a user name and a password.";
            "proxy" Text, OneOf, AgentRestart, Env => "URL of an etcd proxy. The agent then does not discover other servers.";
            "protocol" Text, Is("http"), AgentRestart, Env => "`http` or `https`.";
            "username" Text, Unset, Live, Env => "User name with which the agent logs in to etcd.";
            "password" Text, Unset, Live, Env => "Password of this user.";
            "cacert" Path, Unset, AgentRestart, Env => "CA certificate for verifying the servers' certificates.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Private key of the certificate.";
            "verify" Bool, Is("true"), AgentRestart, Env =>
                "Whether the servers' certificates are verified. With `false`, any certificate is accepted, even if `cacert` is set.";
            "verify_hostname" Bool, Is("true"), AgentRestart, Env =>
                "Whether a server's certificate must contain the host name or address that Primacy connects to. With `false`, only the certificate chain is verified.";
            "hostname_checks_common_name" Bool, Is("false"), AgentRestart, Env =>
                "Whether the Common Name counts as the host name in a server's certificate that has no DNS name or IP address as a `subjectAltName`.";
            "port" Unchecked(&PORT), Is("2379"), AgentRestart, Env => "Port for the addresses in `host` and `hosts` that do not include one.";
            "use_proxies" Unchecked(&Bool), Is("false"), AgentRestart, Env =>
                "Whether the addresses in `hosts` are proxies. If they are, the agent does not discover other servers.";
        },
    },
    Group {
        title: "Store: embedded",
        layer: Member,
        origin: Patroni,
        sections: &[("raft", "RAFT_")],
        settings: settings! {
            "self_addr" PublicAddress, Required, AgentRestart, Env =>
                "Address and port at which the other members of the embedded Raft store reach this member. A configuration file that is used only for commands does not need it.";
            "bind_addr" Listen, Like("`raft.self_addr`"), AgentRestart, Env => "Address and port on which this member of the embedded store listens.";
            "partner_addrs" AllReachable, Required, AgentRestart, Env => "Addresses of the other members of the embedded store.";
            "data_dir" Path, Is("."), AgentRestart, Env => "Directory in which the embedded store keeps its data file.";
            "password" Text, Unset, AgentRestart, Env => "Secret with which the members of the embedded store authenticate each other. It must be the same on all members.";
            "append_entries_period" Positive, Is("0.1"), AgentRestart, Env =>
                "Time between two heartbeats of the Raft leader, at least 0.001 s. The Raft leader is the member that coordinates the embedded store, and need not be the cluster's leader. Use the same values for this setting and the Raft timeouts on all members.";
            "min_timeout" Positive, Is("0.5"), AgentRestart, Env =>
                "Minimum time without a message from the Raft leader before a member starts an election. It must be more than three times `append_entries_period`. If you set only `max_timeout`, the default is lowered to at most 4/5 of that value.";
            "max_timeout" Positive, Is("1.0"), AgentRestart, Env =>
                "Maximum time without a message from the Raft leader before a member starts an election. On fast disks, an election takes up to twice this time, and that total must be well below `retry_timeout`. On slow disks, an election takes longer, and this setting must be at least twice the duration of one disk write. If you set only `min_timeout`, the default is raised to at least twice that value.";
            "connection_timeout" Positive, Is("3.5"), AgentRestart, Env =>
                "Maximum time for opening a connection to another member of the embedded store. It must be at least `max_timeout`.";
            "connection_retry_time" PositiveOrZero, Unset, Never("a lost connection is opened again as soon as it is needed"), Env =>
                "Accepted for compatibility with Patroni.";
            "leader_fallback_timeout" Positive, Unset, Never("a leader of the embedded store without a majority does not respond"), Env =>
                "Accepted for compatibility with Patroni.";
        },
    },
    Group {
        title: "Store: embedded, creation and TLS",
        layer: Member,
        origin: Primacy,
        sections: &[("raft", "RAFT_")],
        settings: settings! {
            "create" Bool, Is("true"), AgentRestart, Env =>
                "Whether members that have no Raft data may create a new embedded store. With `false`, only `primacy init` and `primacy store recover` create one, so that a host that has lost its disk cannot start a second cluster.";
            "cacert" Path, Unset, AgentRestart, Env => "CA certificate for verifying the certificates of all members of the embedded store.";
            "cert" Path, Unset, AgentRestart, Env => "Certificate of this member, issued for the host in `self_addr`.";
            "key" Path, Unset, AgentRestart, Env => "Private key of the certificate, if `cert` does not contain it.";
            "allow_unencrypted" Bool, Is("false"), AgentRestart, Env =>
                "Whether members that do not use TLS yet may connect. Turn it on only while you introduce TLS in a running cluster.";
        },
    },
    Group {
        title: "Store: Consul",
        layer: Member,
        origin: Patroni,
        sections: &[("consul", "CONSUL_")],
        settings: settings! {
            "host" Text, OneOf, AgentRestart, Env => "Address of the Consul agent, which should run on the same host. It may include a port, which `port` overrides.";
            "url" Text, OneOf, AgentRestart, Env => "URL of the Consul agent. It can be used instead of `host`, `port`, and `scheme`.";
            "port" PORT, Is("8500"), AgentRestart, Env => "Port of the Consul agent.";
            "scheme" Text, Is("http"), AgentRestart, Env => "`http` or `https`.";
            "token" Text, Unset, Live, Env => "ACL token.";
            "verify" Bool, Is("true"), AgentRestart, Env => "Whether Consul's certificate is verified. If `cacert` is set, the certificate is always verified.";
            "cacert" Path, Unset, AgentRestart, Env => "CA certificate for verifying Consul's certificate.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Private key of the certificate.";
            "dc" Text, Like("that of the Consul agent"), AgentRestart, Env => "Consul datacenter to use.";
            "checks" TEXTS, Unset, AgentRestart, Env => "Consul health checks that are attached to the member's session. The leader must pass them to keep the leader lock.";
            "register_service" Bool, Is("false"), Live, Env =>
                "Whether each member registers as a Consul service, which is named after `scope` and tagged with the member's role. Clients can then connect to `primary.SCOPE.service.consul`.";
            "service_tags" TEXTS, Unset, Live, Env => "Additional tags of the Consul service.";
            "service_check_interval" Text, Is("5s"), Live, Env =>
                "Time between two of Consul's health checks of the service. After a change of leader, clients may get the old primary's address for that long.";
            "service_check_tls_server_name" Text, Unset, Live, Env => "Host name that Consul's health check expects in the certificate of the REST API.";
            "consistency" Word(&["default", "consistent", "stale"]), Unset, Never("every read of Consul is consistent"), Env =>
                "Accepted for compatibility with Patroni.";
        },
    },
    Group {
        title: "Store: ZooKeeper",
        layer: Member,
        origin: Patroni,
        sections: &[("zookeeper", "ZOOKEEPER_")],
        settings: settings! {
            "hosts" ReachableList, Required, AgentRestart, Env =>
                "Addresses of the ZooKeeper servers. You can add a path at the end, as in `zk1:2181,zk2:2181/databases`. The path must name an existing node, under which all clusters are then stored.";
            "use_ssl" Flag, Is("false"), AgentRestart, Env => "Whether connections to ZooKeeper use TLS. If they do, `hosts` must name the servers' `secureClientPort`.";
            "cacert" Path, Unset, AgentRestart, Env => "CA certificate for verifying the servers' certificates.";
            "cert" Path, Unset, AgentRestart, Env => "Client certificate.";
            "key" Path, Unset, AgentRestart, Env => "Private key of the certificate.";
            "key_password" Text, Unset, AgentRestart, Env => "Passphrase of the private key.";
            "verify" Flag, Is("true"), AgentRestart, Env => "Whether the certificate chain of each server is verified. The host name in the certificate is never verified.";
            "set_acls" Map, Unset, AgentRestart, Env =>
                "ACLs for the nodes that the agent creates, such as `CN=client: [ALL]` or `digest:USER:HASH: [ALL]`. Existing nodes keep their ACLs. Use the same value on all members.";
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
            "poll_interval" IntegerIn(1, i64::MAX), Is("300"), AgentRestart => "Maximum age in seconds of the list of ZooKeeper servers that the agent has fetched from Exhibitor.";
            "use_ssl" Unchecked(&Flag), Is("false"), AgentRestart, Env => "Whether connections to ZooKeeper use TLS.";
            "cacert" Unchecked(&Path), Unset, AgentRestart, Env => "CA certificate for verifying the ZooKeeper servers' certificates.";
            "cert" Unchecked(&Path), Unset, AgentRestart, Env => "Client certificate for ZooKeeper.";
            "key" Unchecked(&Path), Unset, AgentRestart, Env => "Private key of the certificate.";
            "key_password" Unchecked(&Text), Unset, AgentRestart, Env => "Passphrase of the private key.";
            "verify" Unchecked(&Flag), Is("true"), AgentRestart, Env => "Whether the certificate chain of each ZooKeeper server is verified.";
            "set_acls" Unchecked(&Map), Unset, AgentRestart, Env => "ACLs for the nodes that the agent creates, as in `zookeeper.set_acls`.";
            "auth_data" Unchecked(&Map), Unset, AgentRestart, Env => "Credentials for ZooKeeper, as in `zookeeper.auth_data`.";
        },
    },
    Group {
        title: "Store: Kubernetes (experimental)",
        layer: Member,
        origin: Patroni,
        sections: &[("kubernetes", "KUBERNETES_")],
        settings: settings! {
            "labels" Map, Required, AgentRestart, Env => "Labels that identify all pods and other objects of the cluster.";
            "bypass_api_service" Flag, Is("false"), AgentRestart, Env =>
                "Whether the agent connects to the API servers directly instead of through their service. For that, the agent needs permission to read the Endpoints object `kubernetes`.";
            "namespace" Text, Is("default"), AgentRestart, Env => "Kubernetes namespace of the cluster's objects. The top-level setting `namespace` overrides it.";
            "scope_label" Text, Is("cluster-name"), AgentRestart, Env => "Label that contains the name of the cluster.";
            "role_label" Text, Is("role"), AgentRestart, Env => "Label that contains the role of the pod.";
            "leader_label_value" Text, Is("primary"), AgentRestart, Env => "Value of `role_label` for the leader.";
            "follower_label_value" Text, Is("replica"), AgentRestart, Env => "Value of `role_label` for replicas.";
            "standby_leader_label_value" Text, Is("primary"), AgentRestart, Env => "Value of `role_label` for the leader of a standby cluster.";
            "tmp_role_label" Text, Unset, AgentRestart, Env => "Name of a second label for the pod's role. Its values, such as `primary` and `replica`, do not depend on the `*_label_value` settings.";
            "use_endpoints" Flag, Is("false"), AgentRestart, Env =>
                "Whether the leader key is stored in an Endpoints object instead of a ConfigMap. With an Endpoints object, clients of the service reach a new primary at once.";
            "pod_ip" IpAddress, Like("that of the pod"), AgentRestart, Env => "Address of this pod that the agent writes to the Endpoints object.";
            "ports" Ports, Like("5432"), AgentRestart, Env => "Ports that the agent writes to the Endpoints object, each with `name`, `port`, and `protocol`.";
            "cacert" Path, Like("that of the service account"), AgentRestart, Env => "CA certificate for verifying the API server's certificate.";
            "retriable_http_codes" Either(&[Integer, List(&Integer)]), Unset, AgentRestart, Env =>
                "HTTP status codes after which the agent retries a request, in addition to 500, 503, and 504.";
            "bootstrap_labels" Map, Unset, AgentRestart, Env => "Labels that a pod has while its data directory is being initialized or cloned.";
            "context" Unchecked(&Text), Is("kind-kind"), AgentRestart, Env =>
                "Context in the kubeconfig file that Primacy uses when it runs outside a pod. The default is not the file's current context, because that could belong to a production cluster. To use the current context, set an empty value.";
        },
    },
    Group {
        title: "Citus (experimental)",
        layer: Member,
        origin: Patroni,
        sections: &[("citus", "CITUS_")],
        settings: settings! {
            "database" Text, OneOf, AgentRestart, Env => "Name of the database that Citus distributes. Set either this or `databases`, but not both.";
            "databases" TEXTS, OneOf, AgentRestart, Env =>
                "Names of the databases that Citus distributes. The primary of each group creates a missing database and the extension in it. Removing a name drops nothing.";
            "group" IntegerIn(0, i64::MAX), Required, AgentRestart, Env =>
                "Number of the member's Citus group, written without quotes. The coordinator's group has the number 0.";
        },
    },
];
