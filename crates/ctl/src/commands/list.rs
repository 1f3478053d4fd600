use std::time::Duration;

use primacy_client::check::problem_lines;
use primacy_client::history::span;
use primacy_client::{Remote, Target};
use tokio::time::Instant;

use crate::clusters::Clusters;
use crate::context::Context;
use crate::render::{Format, Style, site_table};
use crate::schedule::timestamp;
use crate::{Failure, Program};

/// `list` or `topology`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Table,
    Tree,
}

/// Clears the screen and moves the cursor to the top left.
const CLEAR: &str = "\u{1b}[2J\u{1b}[1;1H";

pub(super) async fn run(context: &mut Context, shape: Shape) -> Result<(), Failure> {
    let style = match shape {
        Shape::Table => Style::List(context.options.format()?),
        Shape::Tree if context.options.is_json()? => Style::List(Format::Json),
        Shape::Tree => Style::Topology,
    };
    let period = context.options.watch()?;
    let group = context.options.group()?;
    let mut scopes = context.options.texts("CLUSTER_NAMES");
    if scopes.is_empty() {
        scopes.extend(context.configured_scope().map(str::to_owned));
    }
    if scopes.is_empty() {
        let text = (context.missing_configuration())
            .unwrap_or("Listing members: No cluster names were provided".into());
        if context.is_strict {
            return Err(Failure::Refused(text));
        }
        context.warn(text);
        return Ok(());
    }
    let remote = context.connect()?;
    loop {
        let begin = Instant::now();
        if period.is_some() && context.console.is_terminal() {
            context.console.write_raw(CLEAR)?;
        }
        if context.options.is_set("timestamp") {
            context.print(timestamp())?;
        }
        for scope in &scopes {
            let target = Target {
                scope: scope.clone(),
                group,
            };
            show(context, &remote, &target, style).await?;
        }
        let Some(period) = period else {
            return Ok(());
        };
        tokio::time::sleep_until(begin + Duration::from_secs_f64(period.min(1e9))).await;
    }
}

async fn show(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    style: Style,
) -> Result<(), Failure> {
    let extended = context.options.is_set("extended");
    let clusters = Clusters::read(context, remote, target).await?;
    super::strict::require_cluster(context, target, clusters.main());
    let (verdict, problems) = (clusters.main().verdict().cloned(), clusters.problems());
    let site = context.options.text("site");
    let table = site_table(&target.scope, clusters.view(target), extended, style, site);
    context.console.write(&table)?;
    if !matches!(style, Style::List(Format::Pretty) | Style::Topology) {
        return Ok(());
    }
    let failing = verdict.filter(|it| !it.works);
    let verdict = failing.map(|it| {
        format!(
            "{} Checked {} ago.",
            primacy_client::escape::line(&it.text),
            span(jiff::Timestamp::now().duration_since(it.at).abs())
        )
    });
    for line in verdict.into_iter().chain(problem_lines(&problems)) {
        match context.program {
            Program::Primacy => context.print(format!(" {line}"))?,
            // Scripts search the output of patronictl for names and roles.
            Program::Patronictl => context.console.note(&format!(" {line}")),
        }
    }
    Ok(())
}
