//! The options of the commands that work on this host's files.

use clap::{Arg, ArgAction, ValueHint};

use super::grammar::{choice, file, flag, option};

pub(super) fn arguments(command: &str) -> Vec<Arg> {
    let value = |name, kind: &'static str, help| option(name, None, help).value_name(kind);
    let path = |name, help| value(name, "DIRECTORY", help).value_hint(ValueHint::DirPath);
    let directory = || {
        path(
            "directory",
            "Keep all files below this directory, for any user, and use no service",
        )
    };
    let address = || {
        value(
            "address",
            "HOST",
            "The IP address or name under which other hosts reach the new one",
        )
        .action(ArgAction::Append)
    };
    let client_name = || {
        value(
            "client-name",
            "HOST",
            "A name or address under which applications reach the cluster; may be repeated",
        )
        .action(ArgAction::Append)
    };
    let valid_for = || {
        value(
            "valid-for",
            "DAYS",
            "Lifetime of each host certificate, also after a renewal (default: 3650). The CAs and the replication certificate last until `rekey` replaces them",
        )
    };
    let repo = || {
        value(
            "repo",
            "NUMBER",
            "Read this repository of pgbackrest.conf (default: the first)",
        )
    };
    let target = || {
        vec![
            value(
                "to",
                "TIME",
                "The time to restore, such as '2026-01-31 14:30+01' or '10 minutes ago'; or now, or latest for the end of the archive",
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
                "Restore up to this point of pg_create_restore_point()",
            ),
            flag(
                "exclusive",
                "Stop just before the record of --to-lsn, or the commit of --to-xid",
            ),
            value(
                "backup",
                "LABEL",
                "The backup to start from (default: the last one that fits)",
            ),
            value(
                "timeline",
                "NUMBER",
                "The timeline of the target, if the archive has several histories",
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
                "The name of the member (default: the host's)",
            ),
            value("site", "NAME", "The zone or data center of this host"),
            path(
                "bin-dir",
                "PostgreSQL's programs, if they are not those of the newest package",
            ),
            flag("no-start", "Write the files, and do not start the service"),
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
                    "The data on all members (default: /var/lib/postgresql/CLUSTER_NAME/data; on Red Hat, /var/lib/pgsql/primacy-CLUSTER_NAME/data)",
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
                value("store-port", "PORT", "Port of the store (default: 2380)"),
                value(
                    "router-port",
                    "PORT",
                    "Port of the routers (default: 5000). This port + 1 leads to the replicas",
                ),
                value(
                    "locale",
                    "NAME",
                    "The collation and character type of the databases (default: C.UTF-8)",
                ),
                valid_for(),
                flag("tune", "Size PostgreSQL's memory and WAL for this host or its cgroup, in the cluster's settings"),
                flag("adopt", "Make the running server on this host the first member. --port or --data-dir chooses among several"),
                file("server-ca", None, "With --adopt: the root of the server's certificate, if the command does not find it"),
                flag("new-certificate", "With --adopt: replace the server's certificate, because no client verifies it"),
                flag("dry-run", "With --adopt: print the plan, and change nothing"),
                force(),
                flag(
                    "restore",
                    "Take the data and the settings from the stanza CLUSTER_NAME of pgBackRest",
                ),
                value("stanza", "NAME", "With --restore: the stanza, if the copy has another name than the original").requires("restore"),
                repo().requires("restore"),
            ],
            target(),
            new_host(),
        ]
        .concat(),
        "invite" => vec![
            address().required_unless_present("switchover"),
            client_name(),
            flag("router", "Invite a router"),
            flag("witness", "Invite a witness"),
            value("standby-cluster", "NAME", "Invite the first member of a second site, which follows this cluster (experimental)"),
            value("clients", "NETWORK", "With --standby-cluster: further applications and routers of that site; may be repeated").action(ArgAction::Append),
            flag("rekey", "With --standby-cluster: only give an existing site the keys of `rekey --compromised`"),
            flag("switchover", "Let `switchover-site` on the other site use this cluster for an hour (experimental)"),
            file(
                "output",
                Some('o'),
                "Write to this new file instead of a pipe",
            ),
            directory(),
        ],
        "join" => [
            vec![
                Arg::new("FILE").value_hint(ValueHint::FilePath),
                flag(
                    "rekey",
                    "Replace this host's keys with those of `primacy rekey`",
                ),
                flag("renew", "Renew this host's certificates now, even if more than a third of their lifetime is left"),
            ],
            new_host(),
        ]
        .concat(),
        "rekey" => vec![
            flag(
                "compromised",
                "A member's keys were stolen: also replace the root that applications trust, and the link to a second site",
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
                "enable: the time of the daily backup, in UTC",
            ),
            flag(
                "if-due",
                "run, verify: do nothing if it is not due, or if another member is responsible",
            ),
            value("verify", "DAY", "enable: test a restore each week on this day, such as sunday; or never"),
            path("into", "verify: put the copy there instead of beside the data directory"),
            repo(),
            flag(
                "full",
                "run: take a full backup, also if a differential one is possible",
            ),
            choice(
                option("format", Some('f'), "list: output format").value_name("FORMAT"),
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
                    "Start a temporary server with that data. COMMAND runs against it",
                ),
                path(
                    "into",
                    "With --beside: put the copy there instead of beside the data directory",
                ),
                flag(
                    "replace",
                    "Replace the cluster's data. Later commits are lost",
                ),
                repo(),
                flag("dry-run", "Print the backup and the timeline that a restore would use, and change nothing"),
                flag("abort", "Undo an interrupted --replace"),
                force(),
            ],
        ]
        .concat(),
        _ => Vec::new(),
    }
}
