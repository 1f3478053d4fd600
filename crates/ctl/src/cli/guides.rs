//! The task, the examples, and the danger of each command of `primacy`.

pub(super) struct Guide {
    /// The command, and its action if it has actions.
    pub(super) words: &'static str,
    /// What follows `words` in each example.
    pub(super) examples: &'static [&'static str],
    pub(super) danger: Option<&'static str>,
}

impl Guide {
    const fn of(words: &'static str, examples: &'static [&'static str]) -> Self {
        Guide {
            words,
            examples,
            danger: None,
        }
    }

    const fn danger(self, text: &'static str) -> Self {
        Guide {
            danger: Some(text),
            ..self
        }
    }

    pub(super) fn command(&self) -> &'static str {
        self.words.split_once(' ').map_or(self.words, |it| it.0)
    }
}

pub(super) const TASKS: &[(&str, &[Guide])] = &[
    (
        "Set up a cluster",
        &[
            Guide::of("init", &["shop --address 10.0.0.11 --clients 10.0.0.0/24 --tune", "shop --address 10.0.0.11 --adopt --dry-run"])
                .danger("On a rebuilt host of an existing cluster, `init` would create a second, empty cluster, so use `primacy join` there. With --adopt, the command may restart PostgreSQL."),
            Guide::of("invite", &["--address 10.0.0.12 | ssh pg2 primacy join", "--address 10.0.0.20 --router --output app.invitation"])
                .danger("An invitation contains private keys. Keep it out of logs, and delete its file after use."),
            Guide::of("join", &["--site zone-b pg2.invitation", "--renew pg2.invitation"])
                .danger("If a standby is already running in the data directory, `join` adopts that standby, and restarts it."),
            Guide::of("forget", &["pg3"])
                .danger("The primary stops retaining WAL for the member, so you may have to reinitialize the member if it returns."),
            Guide::of("rekey", &[""])
                .danger("Every host needs a new certificate afterwards. During the rotation, the cluster is in maintenance mode, without automatic failover. To only renew certificates, use `primacy join --renew`, which needs no maintenance mode."),
            Guide::of("test-notification", &[""]),
            Guide::of("haproxy-config", &["> postgresql.cfg"]),
        ],
    ),
    (
        "Inspect",
        &[
            Guide::of("list", &["", "--format json"]),
            Guide::of("check", &["", "--haproxy /etc/haproxy/haproxy.cfg --format json"]),
            Guide::of("top", &["--read-only"])
                .danger("Without --read-only, a keystroke and a confirmation can start a switchover, restart a member, or delete a member's data."),
            Guide::of("why", &["", "pg2 --at 14:30"]),
            Guide::of("explain", &["ttl", "archive.fails"]),
            Guide::of("history", &[""]),
            Guide::of("topology", &[""]),
            Guide::of("sessions", &["--closed"]),
            Guide::of("show-config", &["--format json"]),
            Guide::of("dsn", &["--role replica"]),
            Guide::of("query", &["--role replica -c 'SELECT pg_last_wal_replay_lsn()'"])
                .danger("The SQL runs without a confirmation, by default on the primary."),
            Guide::of("version", &["shop"]),
        ],
    ),
    (
        "Change the leader",
        &[
            Guide::of("switchover", &["--dry-run", "--max-downtime 5", "--candidate pg2 --force"])
                .danger("Writes stop until the new primary is promoted, and direct connections to the old primary end."),
            Guide::of("failover", &["--candidate pg2 --dry-run", "--candidate pg2"])
                .danger("A failover loses the commits that the candidate has not received. If the leader is healthy, use `switchover`."),
            Guide::of("drill", &["--max-outage 5"])
                .danger("A drill causes real downtime for applications. With asynchronous replication, --kill can lose commits."),
        ],
    ),
    (
        "Maintain",
        &[
            Guide::of("edit-config", &["-p work_mem=16MB --dry-run", "--apply settings.yml --force"])
                .danger("All members apply the change immediately. --set and --apply replace a list such as postgresql.pg_hba as a whole, so use --append to add a line."),
            Guide::of("reload", &["pg3"]),
            Guide::of("restart", &["pg3", "--rolling --pending"])
                .danger("A restart closes all connections to the member. If you give neither --rolling nor a member's name, the primary restarts too."),
            Guide::of("reinit", &["pg3 --dry-run", "pg3 --wait"])
                .danger("`reinit` deletes the member's data directory and tablespaces. The agent first tries to save the commits that the leader is missing to files, but it continues if that fails, for example because their WAL is gone. Dump the rows that you need beforehand."),
            Guide::of("pause", &["--wait"])
                .danger("Until you run `primacy resume`, there is no automatic failover, and the agents do not start a stopped PostgreSQL server."),
            Guide::of("resume", &["--wait"])
                .danger("The agents start all stopped servers, and demote any primary that does not hold the leader lock. --abandon leaves the named operation unfinished."),
            Guide::of("flush", &["shop switchover", "shop pg3 restart"]),
            Guide::of("upgrade", &["--to 18 --check", "--to 18 --keep pg3"])
                .danger("Writes stop during the upgrade. --revert loses all commits since the upgrade."),
            Guide::of("store status", &[""]),
            Guide::of("store members", &["remove 10.0.0.13:2380 --dry-run"])
                .danger("Adding or removing a voting member changes the quorum, which is the number of voting members that must respond."),
            Guide::of("store migrate", &["--to new.yml --dry-run"])
                .danger("`store migrate` keeps the cluster in maintenance mode, without automatic failover, until all agents use the new DCS."),
            Guide::of("store backup", &["store.json"]),
            Guide::of("store restore", &["store.json"]),
            Guide::of("store recover", &["--dry-run"])
                .danger("`store recover` can cause split brain if the other voting members are still running."),
            Guide::of("remove", &["shop"])
                .danger("`remove` deletes the cluster's dynamic configuration, failover history, and leader lock from the DCS. Stop all agents first."),
        ],
    ),
    (
        "Back up and recover",
        &[
            Guide::of("backup enable", &["--daily 03:00"])
                .danger("If this cluster is a copy of another cluster, `backup enable` must not use the pgBackRest stanza of the original."),
            Guide::of("backup verify", &["--into /srv/scratch"])
                .danger("`backup verify` reads the whole repository, and needs disk space for a copy of the data."),
            Guide::of("backup list", &[""]),
            Guide::of("backup run", &["--full"])
                .danger("`backup run` also deletes the backups that are past their retention."),
            Guide::of("restore", &["--to '10 minutes ago' --beside -- psql shop", "--to '2026-01-31 14:30+01' --replace --dry-run"])
                .danger("--replace stops the cluster, and discards all commits after the recovery target on every member."),
            Guide::of("switchover-site", &["--to west.yml --dry-run"])
                .danger("Writes stop until the standby cluster is promoted, and applications must then connect to that cluster."),
            Guide::of("promote-cluster", &[""])
                .danger("If the primary cluster still accepts writes, the result is split brain. Commits that this standby cluster has not received are lost."),
            Guide::of("demote-cluster", &["--host 10.0.0.31 --port 5432"])
                .danger("This cluster stops accepting writes, and loses the commits that the other cluster has not received."),
        ],
    ),
    (
        "Run a service",
        &[
            Guide::of("agent", &["/etc/primacy/primacy.yml", "--validate-config /etc/primacy/primacy.yml"])
                .danger("Stopping the agent also stops PostgreSQL, unless the cluster is in maintenance mode."),
            Guide::of("router", &["/etc/primacy/router.yml"]),
            Guide::of("witness", &["/etc/primacy/witness.yml"]),
            Guide::of("console", &["--listen 127.0.0.1:8010"])
                .danger("With --allow-changes, users of the console can start a switchover, and delete a member's data."),
            Guide::of("demo", &["", "--scenario kill-node"]),
        ],
    ),
    (
        "Shell",
        &[
            Guide::of("completions", &["bash > /etc/bash_completion.d/primacy"]),
            Guide::of("man", &["/usr/local/share/man/man1"]),
        ],
    ),
];
