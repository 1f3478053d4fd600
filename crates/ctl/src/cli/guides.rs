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
                .danger("On a rebuilt host of an existing cluster, `init` creates a second, empty cluster: use `join` there. --adopt may restart PostgreSQL."),
            Guide::of("invite", &["--address 10.0.0.12 | ssh pg2 primacy join", "--address 10.0.0.20 --router --output app.invitation"])
                .danger("An invitation contains private keys. Keep it out of logs, and delete its file after use."),
            Guide::of("join", &["--site zone-b pg2.invitation", "--renew pg2.invitation"])
                .danger("If a standby already runs in the data directory, `join` takes it over, and restarts it."),
            Guide::of("forget", &["pg3"])
                .danger("The primary stops keeping WAL for the member, which then may need a new copy of the data."),
            Guide::of("rekey", &[""])
                .danger("Every host needs a new certificate afterwards. Automatic failover is paused until all have one. To renew certificates without a pause, use `join --renew`."),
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
                .danger("Without --read-only, keys can switch over, restart a member, or delete its data, after a confirmation."),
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
            Guide::of("switchover", &["--dry-run", "--max-downtime 5", "--candidate pg2 --force --strict-exit-codes"])
                .danger("Writes stop until the new primary is promoted, and direct connections to the old primary end."),
            Guide::of("failover", &["--candidate pg2 --dry-run", "--candidate pg2"])
                .danger("A failover loses the commits that the candidate has not received. If the leader is healthy, use `switchover`."),
            Guide::of("drill", &["--max-outage 5"])
                .danger("A drill causes real downtime. With asynchronous replication, --kill can lose commits."),
        ],
    ),
    (
        "Maintain",
        &[
            Guide::of("edit-config", &["-p work_mem=16MB --dry-run", "--apply settings.yml --force"])
                .danger("All members apply the change at once. --set and --apply replace a whole list, such as postgresql.pg_hba."),
            Guide::of("reload", &["pg3"]),
            Guide::of("restart", &["pg3", "--rolling --pending"])
                .danger("A restart ends the member's connections. Without --rolling or a member's name, the primary restarts too."),
            Guide::of("reinit", &["pg3 --dry-run", "pg3 --wait"])
                .danger("`reinit` deletes the member's data, including commits that no other member has."),
            Guide::of("pause", &["--wait"])
                .danger("Until `resume`, no failover happens, and no agent starts a stopped PostgreSQL."),
            Guide::of("resume", &["--wait"])
                .danger("The agents start stopped servers, and demote any primary without the leader lock. --abandon leaves an operation unfinished."),
            Guide::of("flush", &["shop switchover", "shop pg3 restart"]),
            Guide::of("upgrade", &["--to 18 --check", "--to 18 --keep pg3"])
                .danger("Writes stop during the upgrade. --revert loses all commits since the upgrade."),
            Guide::of("store status", &[""]),
            Guide::of("store members", &["remove 10.0.0.13:2380 --dry-run"])
                .danger("`store members add` and `remove` change how many voters must respond."),
            Guide::of("store migrate", &["--to new.yml --dry-run"])
                .danger("`store migrate` pauses automatic failover until all agents use the new store."),
            Guide::of("store backup", &["store.json"]),
            Guide::of("store restore", &["store.json"]),
            Guide::of("store recover", &["--dry-run"])
                .danger("`store recover` can cause a split brain if the other voters still run."),
            Guide::of("remove", &["shop"])
                .danger("`remove` deletes the cluster's settings, history, and leader lock from the store. Stop all agents first."),
        ],
    ),
    (
        "Back up and recover",
        &[
            Guide::of("backup enable", &["--daily 03:00"])
                .danger("`backup enable` on a copy of a cluster must not use the stanza of the original."),
            Guide::of("backup verify", &["--into /srv/scratch"])
                .danger("`backup verify` reads the whole repository, and needs room for a copy of the data."),
            Guide::of("backup list", &[""]),
            Guide::of("backup run", &["--full"])
                .danger("`backup run` also deletes the backups that are past their retention."),
            Guide::of("restore", &["--to '10 minutes ago' --beside -- psql shop", "--to '2026-01-31 14:30+01' --replace --dry-run"])
                .danger("--replace stops the cluster, and discards all commits after the target on every member."),
            Guide::of("switchover-site", &["--to west.yml --dry-run"])
                .danger("Writes stop until the other site is promoted, and applications must then connect there."),
            Guide::of("promote-cluster", &[""])
                .danger("If the other site still accepts writes, the result is a split brain. Commits that have not arrived here are lost."),
            Guide::of("demote-cluster", &["--host 10.0.0.31 --port 5432"])
                .danger("This cluster stops accepting writes, and loses the commits that the other site lacks."),
        ],
    ),
    (
        "Run a service",
        &[
            Guide::of("agent", &["/etc/primacy/primacy.yml", "--validate-config /etc/primacy/primacy.yml"])
                .danger("Stopping the agent also stops PostgreSQL, unless the cluster is paused."),
            Guide::of("router", &["/etc/primacy/router.yml"]),
            Guide::of("witness", &["/etc/primacy/witness.yml"]),
            Guide::of("console", &["--listen 127.0.0.1:8010"])
                .danger("With --allow-changes, users of the console can switch over, and delete a member's data."),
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
