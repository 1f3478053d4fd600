//! Requests the checks of all members, and prints the plan with their findings.

use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use primacy_client::http::Answer;
use primacy_client::{Remote, Target};
use primacy_model::{Cluster, MemberName, UPGRADE_FORMAT};
use primacy_net::Method;
use serde::Deserialize;
use serde_json::Value;

use super::REFUSED;
use crate::Failure;
use crate::context::Context;

/// Maximum time for the checks of a member. The leader's rehearsal takes longer than the upgrade.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The response to `POST /upgrade/check`.
#[derive(Default, Deserialize)]
pub(super) struct Report {
    findings: Vec<Finding>,
    from_release: Option<String>,
    to_release: Option<String>,
    relations: u64,
    bytes: u64,
    pub(super) estimate_seconds: Option<f64>,
}

#[derive(Deserialize, PartialEq, Eq, Hash)]
struct Finding {
    level: Level,
    text: String,
    remedy: Option<String>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    Warning,
    Refusal,
}

impl Report {
    /// Reads a response. Anything but a report is a refusal.
    pub(super) fn of(answer: Result<Answer, String>) -> Report {
        let report = answer.and_then(|Answer { status, body, .. }| match status {
            401 | 403 => Err(format!(
                "status code {status}. Check ctl.authentication and restapi.allowlist"
            )),
            _ => serde_json::from_str(&body).map_err(|_| format!("status code {status}: {body}")),
        });
        report.unwrap_or_else(|error| Report {
            findings: vec![Finding {
                level: Level::Refusal,
                text: format!("the request failed: {error}"),
                remedy: None,
            }],
            ..Report::default()
        })
    }

    fn is_refusal(&self) -> bool {
        self.findings.iter().any(|it| it.level == Level::Refusal)
    }
}

/// Prints the plan and the findings. Returns the leader's report, unless a member refuses.
pub(super) async fn run(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    order: &Value,
) -> Result<Report, Failure> {
    let scope = &target.scope;
    let Some(leader) = cluster.leader_member() else {
        return Err(Failure::Untested(format!("cluster {scope} has no leader")));
    };
    // Other agents ignore the record, and would replace the stopped primary.
    let mut others = cluster.members.iter();
    if let Some(other) = others.find(|it| it.data.upgrade_format != Some(UPGRADE_FORMAT)) {
        return Err(Failure::Untested(format!(
            "{} runs Patroni or another release of Primacy. Install this release on all members first",
            other.name
        )));
    }
    (context.console)
        .note("Checking all members, and rehearsing pg_upgrade on a copy of the schema.");
    let requests = cluster.members.iter().map(|member| async move {
        let (members, path) = (&remote.members, "upgrade/check");
        let answer = members.call(member, Method::POST, path, Some(order), CHECK_TIMEOUT);
        (&member.name, Report::of(answer.await))
    });
    let mut reports = join_all(requests).await;
    reports.sort_by_key(|(name, _)| **name != leader.name);

    let label = |(name, _): &(&MemberName, Report)| match name {
        name if **name == leader.name => format!("{name} (leader)"),
        name if order["keep"] == name.as_str() => format!("{name} (kept on the old version)"),
        name => name.to_string(),
    };
    let members = reports.iter().map(label).join(", ");
    context.print(match &reports[0].1 {
        Report {
            from_release: Some(from),
            to_release: Some(to),
            relations,
            bytes,
            ..
        } => format!(
            "Upgrade of {scope} from PostgreSQL {from} to {to}: {members}. {} in {relations} relations.",
            size(*bytes)
        ),
        _ => format!("Upgrade of {scope} to PostgreSQL {}: {members}.", order["to"]),
    })?;
    print(context, &reports)?;
    match reports.iter().any(|(_, report)| report.is_refusal()) {
        true => Err(Failure::Reported(REFUSED)),
        false => Ok(reports.swap_remove(0).1),
    }
}

/// Prints each finding once, with the members that report it unless all do.
pub(super) fn print(
    context: &mut Context,
    reports: &[(&MemberName, Report)],
) -> Result<(), Failure> {
    let findings = reports.iter().flat_map(|(_, report)| &report.findings);
    for finding in findings.unique().sorted_by_key(|it| it.level) {
        let names: Vec<_> = (reports.iter())
            .filter(|(_, report)| report.findings.contains(finding))
            .map(|(name, _)| name)
            .collect();
        let names = match names.len() == reports.len() {
            true => String::new(),
            false => format!("{}: ", names.iter().join(", ")),
        };
        let level = match finding.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Refusal => "refused",
        };
        let lines = finding.text.lines().chain(finding.remedy.as_deref());
        let text = lines.format("\n           ");
        context.print(format!("  {level:8} {names}{text}"))?;
    }
    if reports.iter().any(|(_, report)| report.is_refusal()) {
        context.print("The upgrade is refused. Nothing was changed.")?;
    }
    Ok(())
}

fn size(bytes: u64) -> String {
    match bytes as f64 {
        bytes @ 1e12.. => format!("{:.1} TB", bytes / 1e12),
        bytes @ 1e9.. => format!("{:.1} GB", bytes / 1e9),
        bytes => format!("{:.0} MB", bytes / 1e6),
    }
}
