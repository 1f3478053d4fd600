//! GET `/metrics`. Names, help texts, types and order are an interface.
//!
//! `make docs` reads this file to write docs/reference/metrics.md: keep each name and its help text as adjacent string literals.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::scalar::python_float;
use primacy_model::link::SiteReport;
use primacy_model::{PATRONI_VERSION, ReplicationState, Role, State};

use super::status::{Standby, Status};
use crate::diagnosis::Diagnosis;

/// The first server version that reports the state of its WAL receiver.
const WAL_RECEIVER_MIN_VERSION: u32 = 90_600;

/// Returns all metrics in Prometheus' text format.
pub(crate) fn text(status: &Status<'_>) -> String {
    let published = status.published;
    let mut page = Page {
        labels: format!(
            "{{scope=\"{}\",name=\"{}\"}}",
            label(&published.scope),
            label(published.name.as_str())
        ),
        text: String::new(),
    };
    let wal = status.wal;
    let primary = wal.filter(|wal| wal.is_primary());
    let replica = wal.filter(|wal| !wal.is_primary());
    let state = |wanted| status.replication_state == Some(wanted);
    let global = &published.global;

    page.gauge(
        "patroni_version",
        "Patroni semver without periods.",
        version(),
    );
    page.gauge(
        "patroni_postgres_running",
        "Value is 1 if Postgres is running, 0 otherwise.",
        number(status.is_running()),
    );
    page.gauge(
        "patroni_postmaster_start_time",
        "Epoch seconds since Postgres started.",
        epoch(wal.and_then(|wal| wal.postmaster_start_time)),
    );
    page.gauge(
        "patroni_primary",
        "Value is 1 if this node is the leader, 0 otherwise.",
        number(status.role == Role::Primary),
    );
    page.counter(
        "patroni_xlog_location",
        "Current location of the Postgres transaction log, 0 if this node is not the leader.",
        primary.map_or(0, |wal| wal.flush_lsn.0),
    );
    page.gauge(
        "patroni_standby_leader",
        "Value is 1 if this node is the standby_leader, 0 otherwise.",
        number(status.role == Role::StandbyLeader),
    );
    page.gauge(
        "patroni_replica",
        "Value is 1 if this node is a replica, 0 otherwise.",
        number(status.role == Role::Replica),
    );
    page.gauge(
        "patroni_sync_standby",
        "Value is 1 if this node is a sync standby, 0 otherwise.",
        number(status.standby == Some(Standby::Synchronous)),
    );
    page.gauge(
        "patroni_quorum_standby",
        "Value is 1 if this node is a quorum standby, 0 otherwise.",
        number(status.standby == Some(Standby::Quorum)),
    );
    page.counter(
        "patroni_xlog_received_location",
        "Current location of the received Postgres transaction log, 0 if this node is not a replica.",
        status.received().unwrap_or_default().0,
    );
    page.counter(
        "patroni_xlog_replayed_location",
        "Current location of the replayed Postgres transaction log, 0 if this node is not a replica.",
        status.replayed().unwrap_or_default().0,
    );
    page.gauge(
        "patroni_xlog_replayed_timestamp",
        "Current timestamp of the replayed Postgres transaction log, 0 if null.",
        epoch(replica.and_then(|wal| wal.replayed_timestamp)),
    );
    page.gauge(
        "patroni_xlog_paused",
        "Value is 1 if the Postgres xlog is paused, 0 otherwise.",
        number(replica.is_some_and(|wal| wal.replay_paused)),
    );
    if wal.is_some_and(|wal| wal.server_version >= WAL_RECEIVER_MIN_VERSION) {
        page.gauge(
            "patroni_postgres_streaming",
            "Value is 1 if Postgres is streaming, 0 otherwise.",
            number(state(ReplicationState::Streaming)),
        );
        page.gauge(
            "patroni_postgres_in_archive_recovery",
            "Value is 1 if Postgres is replicating from archive, 0 otherwise.",
            number(state(ReplicationState::InArchiveRecovery)),
        );
    }
    page.gauge(
        "patroni_postgres_server_version",
        "Version of Postgres (if running), 0 otherwise.",
        wal.map_or(0, |wal| wal.server_version),
    );
    page.gauge(
        "patroni_cluster_unlocked",
        "Value is 1 if the cluster is unlocked, 0 if locked.",
        number(status.is_unlocked()),
    );
    page.gauge(
        "patroni_failsafe_mode_is_active",
        "Value is 1 if failsafe mode is active, 0 if inactive.",
        number(status.is_failsafe_active()),
    );
    page.gauge(
        "patroni_failsafe_mode_enabled",
        "Value is 1 if failsafe_mode is enabled, 0 otherwise.",
        number(global.failsafe_mode),
    );
    let failsafe_member = published
        .failsafe_map
        .as_ref()
        .and_then(|map| map.get(published.name.as_str()));
    page.gauge(
        "patroni_failsafe_member",
        "Value is 1 if this node is a member of failsafe, 0 otherwise.",
        number(failsafe_member.is_some()),
    );
    page.gauge(
        "patroni_postgres_timeline",
        "Postgres timeline of this node (if running), 0 otherwise.",
        status.timeline.map_or(0, |timeline| timeline.0),
    );
    page.gauge(
        "patroni_dcs_last_seen",
        "Epoch timestamp when DCS was last contacted successfully by Patroni.",
        published.dcs_last_seen,
    );
    page.gauge(
        "patroni_pending_restart",
        "Value is 1 if the node needs a restart, 0 otherwise.",
        number(published.pending_restart.is_some()),
    );
    page.gauge(
        "patroni_is_paused",
        "Value is 1 if auto failover is disabled, 0 otherwise.",
        number(global.pause),
    );
    page.metric(
        "patroni_postgres_state",
        "Numeric representation of Postgres state.",
        Some(&values()),
        "gauge",
        status.state.map_or(-1, |state| i32::from(state.number())),
    );
    page.gauge(
        "patroni_failover_priority",
        "Failover priority of this node.",
        status.tags.failover_priority(),
    );
    page.hangs(status);
    page.gauge(
        "primacy_diverged",
        "Value is 1 if the rows of this node may differ from the leader's, 0 otherwise.",
        number(published.may_have_diverged),
    );
    let silence = published.leader_silent_since;
    let silence = silence.map_or(Duration::ZERO, |since| since.elapsed());
    let counts = published.seal_counts;
    page.gauge(
        "primacy_leader_silence_seconds",
        "Time since the last response of the leader, 0 if it responds.",
        silence.as_secs_f64(),
    );
    page.counter(
        "primacy_seals_total",
        "How often this node refused WAL because the leader did not respond.",
        counts.seals,
    );
    page.counter(
        "primacy_takeovers_total",
        "How often this node replaced a silent leader before its lease had expired.",
        counts.takeovers,
    );
    page.counter(
        "primacy_seals_without_takeover_total",
        "How often this node refused WAL although the leader stayed the same.",
        counts.without_takeover,
    );
    page.counter(
        "primacy_lost_commits_total",
        "Commits of this node that its leader lacked, counted before a rewind or a new copy.",
        published.diagnosis.lost_commits,
    );
    if let Some(test) = &published.global.backup.results.test {
        page.gauge(
            "primacy_restore_test_timestamp_seconds",
            "Epoch seconds at which a restore test last passed.",
            test.at.as_second(),
        );
        page.gauge(
            "primacy_restore_test_duration_seconds",
            "Duration of the restore in that test.",
            test.seconds,
        );
    }
    page.diagnosis(&published.diagnosis, published.verdict.as_deref());
    page.linked_sites(&published.linked_sites);
    page.text
}

struct Page {
    labels: String,
    text: String,
}

impl Page {
    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric(name, help, None, "gauge", value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric(name, help, None, "counter", value);
    }

    fn hangs(&mut self, status: &Status<'_>) {
        let probes = status.probes.all().map(|(probe, since)| {
            (
                format!("probe=\"{probe}\""),
                since.unwrap_or_default().as_secs(),
            )
        });
        self.labelled(
            "primacy_postgres_hang_seconds",
            "For how long Postgres has not answered a probe, 0 if it does.",
            probes.into(),
        );
    }

    fn linked_sites(&mut self, sites: &[SiteReport]) {
        let name = |site: &SiteReport| format!("linked_site=\"{}\"", label(&site.name));
        let role =
            |site: &SiteReport| (format!("{},role=\"{}\"", name(site), site.role.as_str()), 1);
        let figures = |figure: fn(&SiteReport) -> Option<u64>| {
            Vec::from_iter(sites.iter().filter_map(|it| Some((name(it), figure(it)?))))
        };
        self.labelled(
            "primacy_linked_site_role",
            "Value is 1 for the role of each linked site.",
            sites.iter().map(role).collect(),
        );
        self.labelled(
            "primacy_linked_site_lag_seconds",
            "Age of the oldest WAL that the standby site has not received.",
            figures(|it| it.lag_seconds),
        );
        self.labelled(
            "primacy_linked_site_last_contact_timestamp_seconds",
            "Epoch seconds at which a linked site last responded.",
            figures(|it| Some(it.last_contact?.as_second().unsigned_abs())),
        );
    }

    /// Adds the problems and their figures. A figure that this member does not know is absent.
    fn diagnosis(&mut self, diagnosis: &Diagnosis, verdict: Option<&primacy_model::Verdict>) {
        let problems = diagnosis
            .problems
            .iter()
            .chain(verdict.iter().flat_map(|it| &it.problems))
            .map(|it| (format!("id=\"{}\",severity=\"{}\"", it.id, it.severity), 1));
        self.labelled(
            "primacy_problem",
            "Value is 1 for each problem that this node reports.",
            std::collections::BTreeSet::from_iter(problems)
                .into_iter()
                .collect(),
        );
        if let Some(verdict) = verdict {
            self.gauge("primacy_failover_would_work", "Value is 1 if this leader's last check has found that a failover would work, 0 otherwise.", u8::from(verdict.works));
            self.gauge(
                "primacy_failover_check_timestamp_seconds",
                "Epoch seconds of that check.",
                verdict.at.as_second(),
            );
        }
        if let Some(survey) = &diagnosis.survey {
            self.gauge(
                "primacy_commits_waiting",
                "Sessions that wait for a synchronous standby.",
                survey.commits_waiting,
            );
            let slots = survey
                .slots
                .iter()
                .map(|it| (format!("slot=\"{}\"", label(&it.slot)), it.bytes));
            self.labelled(
                "primacy_slot_retained_bytes",
                "WAL that a replication slot retains.",
                slots.collect(),
            );
            if let Some(archiver) = &survey.archiver {
                self.counter(
                    "primacy_archive_failures_total",
                    "Failed attempts to archive WAL.",
                    archiver.failures,
                );
                self.gauge(
                    "primacy_archive_waiting_segments",
                    "WAL files that wait for the archive.",
                    archiver.waiting,
                );
            }
        }
        if let Some(end) = diagnosis.rest_api_expiry {
            self.gauge(
                "patroni_restapi_certificate_expiry",
                "Epoch seconds at which the certificate of the REST API expires. Absent without HTTPS.",
                end.as_second(),
            );
        }
        let expiries = diagnosis.expiries.iter().map(|(name, end)| {
            let seconds = u64::try_from(end.as_second()).unwrap_or(0);
            (format!("credential=\"{}\"", label(name)), seconds)
        });
        self.labelled(
            "primacy_credential_expiry_timestamp_seconds",
            "Epoch seconds at which a certificate, one of its authorities, or a password expires.",
            expiries.collect(),
        );
        if let Some(end) = diagnosis.last_backup {
            self.gauge(
                "primacy_last_backup_timestamp_seconds",
                "Epoch seconds at which the last backup of the present data ended.",
                end.as_second(),
            );
        }
        let periods = |end: fn(&primacy_model::Period) -> jiff::Timestamp| {
            let numbered = diagnosis.restorable.iter().rev().zip(1..);
            Vec::from_iter(numbered.map(|(it, number)| {
                (
                    format!("period=\"{number}\""),
                    end(it).as_second().unsigned_abs(),
                )
            }))
        };
        self.labelled(
            "primacy_restorable_from_timestamp_seconds",
            "Epoch seconds at which a period begins that can be restored. Period 1 is the last one.",
            periods(|it| it.from),
        );
        self.labelled(
            "primacy_restorable_to_timestamp_seconds",
            "Epoch seconds of the last archived commit of that period.",
            periods(|it| it.to),
        );
        if let Some(candidates) = diagnosis.candidates {
            self.gauge(
                "primacy_failover_candidates",
                "Members that could take over from this leader.",
                candidates,
            );
        }
        if let Some(bytes) = diagnosis.free_bytes {
            self.gauge(
                "primacy_disk_free_bytes",
                "Free space on the fuller one of the disks for data and WAL.",
                bytes,
            );
        }
        if let Some(seconds) = diagnosis.clock_offset {
            self.gauge(
                "primacy_clock_offset_seconds",
                "Time by which this node's clock is ahead of the leader's.",
                seconds,
            );
        }
        if let Some(majority) = &diagnosis.majority {
            self.gauge(
                "primacy_store_members_needed",
                "Members of the store that must respond.",
                majority.needed(),
            );
            self.gauge(
                "primacy_store_members_responding",
                "Members of the store that respond.",
                majority.responding(),
            );
        }
    }

    /// Adds a gauge whose values have more labels.
    fn labelled(&mut self, name: &str, help: &str, values: Vec<(String, u64)>) {
        if !values.is_empty() {
            let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} gauge\n");
        }
        let common = self.labels.trim_end_matches('}');
        for (labels, value) in values {
            let _ = writeln!(self.text, "{name}{common},{labels}}} {value}");
        }
    }

    fn metric(
        &mut self,
        name: &str,
        help: &str,
        comment: Option<&str>,
        kind: &str,
        value: impl Display,
    ) {
        let labels = &self.labels;
        let comment = comment
            .map(|comment| format!("# {comment}\n"))
            .unwrap_or_default();
        let _ = write!(
            self.text,
            "# HELP {name} {help}\n{comment}# TYPE {name} {kind}\n{name}{labels} {value}\n"
        );
    }
}

/// Escapes a label value. Patroni does not, which makes its output invalid for such values.
fn label(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

fn number(flag: bool) -> u8 {
    u8::from(flag)
}

/// `4.1.5` is `040105`.
fn version() -> String {
    PATRONI_VERSION
        .split('.')
        .map(|part| format!("{part:0>2}"))
        .collect()
}

/// Seconds since the epoch with their fraction; `0` when not known.
fn epoch(time: Option<Timestamp>) -> String {
    time.map_or_else(
        || "0".to_owned(),
        |time| python_float(time.as_microsecond() as f64 / 1e6),
    )
}

fn values() -> String {
    let names = State::ALL
        .iter()
        .map(|state| format!("{}={}", state.number(), state.metric_name()))
        .join(", ");
    format!("Values: {names}")
}
