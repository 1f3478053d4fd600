//! The options of the commands that work on this host's files.

use clap::{Arg, ArgAction, ValueHint};

use super::grammar::{choice, file, flag, option};

pub(super) fn arguments(command: &str) -> Vec<Arg> {
    let value = |name, kind: &'static str, help| option(name, None, help).value_name(kind);
    let path = |name, help| value(name, "DIRECTORY", help).value_hint(ValueHint::DirPath);
    let directory = || {
        path(
            "directory",
            "Keep all files in this directory and use no systemd service, so that any user can run the command",
        )
    };
    let address = || {
        value(
            "address",
            "HOST",
            "IP address or DNS name at which the other hosts reach the new host",
        )
        .action(ArgAction::Append)
    };
    let client_name = || {
        value(
            "client-name",
            "HOST",
            "DNS name or IP address to which applications connect, for the server certificates; may be repeated",
        )
        .action(ArgAction::Append)
    };
    let valid_for = || {
        value(
            "valid-for",
            "DAYS",
            "Lifetime of each host certificate, also of renewed ones (default: 3650). The CA certificates and the replication certificate are always valid for 100 years",
        )
    };
    let repo = || {
        value(
            "repo",
            "NUMBER",
            "Number of the repository in pgbackrest.conf to read (default: the first repository)",
        )
    };
    let target = || {
        vec![
            value(
                "to",
                "TIME",
                "Target time of the point-in-time recovery, such as '2026-01-31 14:30+01', '10 minutes ago', or 'now'. With 'latest', recovery continues to the end of the WAL archive",
            ),
            value(
                "to-lsn",
                "LSN",
                "Restore up to the WAL record at this position",
            ),
            value("to-xid", "ID", "Restore up to the end of this transaction"),
            value(
                "to-name",
                "NAME",
                "Restore up to this named restore point, which pg_create_restore_point() has created",
            ),
            flag(
                "exclusive",
                "Stop the recovery just before the WAL record in --to-lsn, or the commit in --to-xid",
            ),
            value(
                "backup",
                "LABEL",
                "Label of the backup to start from (default: the last backup that is suitable for the recovery target)",
            ),
            value(
                "timeline",
                "NUMBER",
                "Timeline of the recovery target, if the WAL archive has several timelines that contain the target",
            ),
        ]
    };
    let force = || flag("force", "Do not ask for confirmation at any point");
    let program = || {
        Arg::new("COMMAND")
            .num_args(1..)
            .last(true)
            .action(ArgAction::Append)
    };
    let new_host = || {
        vec![
            value(
                "name",
                "NAME",
                "Name of the new member (default: the host name)",
            ),
            value(
                "site",
                "NAME",
                "Availability zone or data center of this host",
            ),
            path(
                "bin-dir",
                "Directory of the PostgreSQL binaries (default: that of the newest installed package)",
            ),
            flag(
                "no-start",
                "Write the configuration and the certificates, but do not start the service",
            ),
            directory(),
        ]
    };
    match command {
        "init" => [
            vec![
                Arg::new("CLUSTER_NAME")
                    .required(true)
                    .value_hint(ValueHint::Other),
                address().required(true),
                value(
                    "clients",
                    "NETWORK",
                    "Network from which applications and routers may log in, such as 10.0.0.0/24. It is added to pg_hba.conf; may be repeated",
                )
                .required_unless_present("adopt")
                .action(ArgAction::Append),
                client_name(),
                path(
                    "data-dir",
                    "PostgreSQL's data directory on all members (default: /var/lib/postgresql/CLUSTER_NAME/data; on Red Hat, /var/lib/pgsql/primacy-CLUSTER_NAME/data)",
                ),
                value(
                    "port",
                    "PORT",
                    "PostgreSQL's port on all members (default: 5432)",
                ),
                value(
                    "api-port",
                    "PORT",
                    "Port of the REST API (default: 8008). Routers serve health checks and metrics on this port + 1",
                ),
                value("store-port", "PORT", "Port of the embedded Raft store, the cluster's DCS (default: 2380)"),
                value(
                    "router-port",
                    "PORT",
                    "Port on which routers accept connections to the primary (default: 5000). Connections to the replicas use this port + 1",
                ),
                value(
                    "locale",
                    "NAME",
                    "Locale for the collation and character classification of the databases (default: C.UTF-8)",
                ),
                valid_for(),
                flag("tune", "Set PostgreSQL's memory and WAL parameters in the dynamic configuration to suit this host or its cgroup"),
                flag("adopt", "Make the PostgreSQL server that runs on this host the first member. If several servers run, choose one with --port or --data-dir"),
                file("server-ca", None, "With --adopt: the root CA certificate for the server's certificate, if the command does not find it automatically"),
                flag("new-certificate", "With --adopt: replace the server's certificate with a new one. Use this only if no client verifies the certificate"),
                flag("dry-run", "With --adopt: print the plan, and change nothing"),
                force(),
                flag(
                    "restore",
                    "Restore the data and the dynamic configuration from the pgBackRest backups in the stanza CLUSTER_NAME",
                ),
                value("stanza", "NAME", "With --restore: the pgBackRest stanza to restore from, if its name differs from CLUSTER_NAME").requires("restore"),
                repo().requires("restore"),
            ],
            target(),
            new_host(),
        ]
        .concat(),
        "invite" => vec![
            address().required_unless_present("switchover"),
            client_name(),
            flag("router", "Invite a router, through which applications connect, instead of a member"),
            flag("witness", "Invite a witness, a voting member of the embedded Raft store that runs no PostgreSQL"),
            value("standby-cluster", "NAME", "Invite the first member of a new standby cluster with this name, which replicates from this cluster"),
            value("clients", "NETWORK", "With --standby-cluster: an additional network from which applications and routers may log in to the standby cluster; may be repeated").action(ArgAction::Append),
            flag("rekey", "With --standby-cluster: give an existing standby cluster its new certificates after `primacy rekey --compromised`, instead of creating one"),
            flag("switchover", "Give `primacy switchover-site` in the other cluster administrative access to this cluster for one hour"),
            file(
                "output",
                Some('o'),
                "Write the invitation to this new file instead of a pipe",
            ),
            directory(),
        ],
        "join" => [
            vec![
                Arg::new("FILE").value_hint(ValueHint::FilePath),
                flag(
                    "rekey",
                    "Replace this host's certificates and private keys after `primacy rekey` has rotated the CAs",
                ),
                flag("renew", "Renew this host's certificates now, even if more than a third of their lifetime is left"),
            ],
            new_host(),
        ]
        .concat(),
        "rekey" => vec![
            flag(
                "compromised",
                "Use this if a member's private keys were stolen: also replace the root CA that applications trust, and the certificate with which a standby cluster replicates",
            ),
            valid_for(),
            directory(),
        ],
        "backup" => vec![
            choice(
                Arg::new("ACTION").required(true),
                &["enable", "list", "run", "verify"],
            ),
            program(),
            value(
                "daily",
                "HH:MM",
                "With enable: time of the daily backup, in UTC",
            ),
            flag(
                "if-due",
                "With run or verify: do nothing if no backup or restore test is due, or if another member is responsible for it",
            ),
            value("verify", "DAY", "With enable: day of the weekly restore test, such as 'sunday', or 'never' to turn the test off"),
            path("into", "With verify: restore into this directory instead of beside the data directory"),
            repo(),
            flag(
                "full",
                "With run: take a full backup, even if a differential backup is possible",
            ),
            choice(
                option("format", Some('f'), "With list: output format").value_name("FORMAT"),
                &crate::render::Format::NAMES,
            ),
            force(),
        ],
        "restore" => [
            vec![program()],
            target(),
            vec![
                flag(
                    "beside",
                    "Restore into a temporary server, and leave the cluster unchanged. If you give COMMAND, it runs against that server",
                ),
                path(
                    "into",
                    "With --beside: restore into this directory instead of beside the data directory",
                ),
                flag(
                    "replace",
                    "Replace the cluster's data with the restored data. All commits after the recovery target are lost",
                ),
                repo(),
                flag("dry-run", "Print the backup and the timeline that a restore would use, and change nothing"),
                flag("abort", "Roll back an interrupted `restore --replace`"),
                force(),
            ],
        ]
        .concat(),
        _ => Vec::new(),
    }
}
