//! `init` on a host on which it has run before.
//!
//! A repetition never changes a cluster's settings, because that would undo later edits. It names the command that does, and accepts the
//! new option once the settings agree with it.

use ipnet::IpNet;
use itertools::Itertools;
use serde_json::Value;

use super::layout::Layout;
use super::record::{Record, Stage};
use super::requirements::CLIENT_NAMES;
use super::{files, first_member, init, requirements, tuning};
use crate::Failure;
use crate::cli::Options;
use crate::error::refuse;
use crate::host::{Account, cached_settings};

/// Returns the record with which `init` continues. Until the files are complete, a restore may get another target.
pub(super) fn continued(
    mut known: Record,
    requested: Record,
    layout: &Layout,
) -> Result<Record, Failure> {
    if known.init.is_none() {
        let command = if known.adopted.is_some() {
            "init --adopt"
        } else {
            "join"
        };
        refuse!(
            "`primacy {command}` has made this host the member {} of {}. Repeat that command instead",
            known.name,
            known.invitation.cluster.scope
        );
    }
    if known.stage == Stage::New {
        known.init.clone_from(&requested.init);
        (known.invitation.cluster.sizes).clone_from(&requested.invitation.cluster.sizes);
    }
    let settings = cached_settings(&layout.data(&known.invitation.cluster)).into();
    let sizes = &requested.invitation.cluster.sizes;
    let is_restored = !clients_and_restore(&known).1.is_empty() && known.stage == Stage::Installed;
    // A backup's settings may keep a smaller host from starting, and `edit-config` needs a running agent.
    if is_restored
        && known.invitation.cluster.sizes.is_empty()
        && !sizes.is_empty()
        && Account::is_unused(&layout.data(&known.invitation.cluster))
    {
        refuse!(
            "--tune is new, but {} is already written. Set these values in its bootstrap.dcs.postgresql.parameters, and repeat the command without --tune:\n  {}",
            layout.config().display(),
            tuning::parameters(sizes)
                .map(|(name, value)| format!("{name}: {value}"))
                .join("\n  ")
        );
    }
    let mut differences = fixed_differences(&known, &requested, layout);
    differences.extend(changeable_differences(&known, &requested, &settings)?);
    if !differences.is_empty() {
        refuse!(
            "{}. The differences:\n  {}",
            first_member::other_options(layout, &known),
            differences.join("\n  ")
        );
    }
    Ok(known)
}

/// Names the options of a repeated `init --adopt` that are not in effect.
pub(super) fn unapplied_options(
    known: &Record,
    options: &Options,
    layout: &Layout,
) -> Result<Vec<String>, Failure> {
    let settings = cached_settings(&layout.data(&known.invitation.cluster));
    let mut requested = known.clone();
    requested.init = Some(options.texts("clients"));
    requested.site = requirements::site(options)?;
    requested.invitation.client_names = requirements::client_names(options, &settings)?;
    changeable_differences(known, &requested, &settings.into())
}

/// Returns the texts of `--clients`, and those of `--restore` with its target.
fn clients_and_restore(record: &Record) -> (&[String], &[String]) {
    let words = record.init.as_deref().unwrap_or_default();
    words.split_at(words.iter().take_while(|it| *it != "restore").count())
}

/// Names the options that no command changes.
fn fixed_differences(known: &Record, requested: &Record, layout: &Layout) -> Vec<String> {
    // Release 0.3.0 has recorded no locale.
    let has_locale = !known.invitation.cluster.locales.is_empty();
    let values = |record: &Record| {
        let cluster = &record.invitation.cluster;
        [
            ("the cluster's name", cluster.scope.clone()),
            ("--name", record.name.clone()),
            ("--data-dir", layout.data(cluster).display().to_string()),
            ("--port", cluster.port.to_string()),
            ("--api-port", cluster.api_port.to_string()),
            ("--store-port", cluster.store_port.to_string()),
            ("--router-port", cluster.router_port.to_string()),
            (
                "--locale",
                cluster.locales.iter().filter(|_| has_locale).join(" "),
            ),
            (
                "--restore with its target",
                clients_and_restore(record).1.join(" "),
            ),
        ]
    };
    let pairs = values(known).into_iter().zip(values(requested));
    pairs
        .filter(|(former, new)| former != new)
        .map(|((option, former), (_, new))| {
            format!("{option} was {former:?}, and cannot become {new:?}")
        })
        .collect()
}

/// Names the options that agree neither with the first run nor with the present `settings`, each with the command that applies it.
fn changeable_differences(
    known: &Record,
    requested: &Record,
    settings: &Value,
) -> Result<Vec<String>, Failure> {
    let (former, new) = (&known.invitation, &requested.invitation);
    let has_word = |list: &Value, word: &str| {
        let lines = list
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        lines.flat_map(str::split_whitespace).any(|it| it == word)
    };
    let has_rule =
        |network: &IpNet| has_word(&settings["postgresql"]["pg_hba"], &network.to_string());
    let [before, wanted] = [known, requested].map(|it| init::networks(clients_and_restore(it).0));
    let (before, wanted, mut texts) = (before?, wanted?, Vec::new());
    for network in wanted
        .iter()
        .filter(|it| !before.contains(it) && !has_rule(it))
    {
        texts.push(format!(
            "--clients {network} is new: run `primacy edit-config --append 'postgresql.pg_hba={}'`",
            files::client_rules(&[*network], "scram-sha-256").concat()
        ));
    }
    let are_rules_known = settings["postgresql"].is_object();
    for network in before
        .iter()
        .filter(|it| !wanted.contains(it) && (has_rule(it) || !are_rules_known))
    {
        texts.push(format!("--clients {network} is missing: remove its line of postgresql.pg_hba with `primacy edit-config`"));
    }
    for name in (new.client_names.iter())
        .filter(|it| !former.client_names.contains(it) && !has_word(&settings[CLIENT_NAMES], it))
    {
        texts.push(format!("--client-name {name} is new: for each host, pipe `primacy invite --address HOST --client-name {name}` into its `primacy join`"));
    }
    let invite = format!(
        "pipe `primacy invite --address {}` into this host's",
        new.address
    );
    if former.address != new.address {
        texts.push(format!(
            "--address was {}: {invite} `primacy join`",
            former.address
        ));
    }
    if let Some(site) = requested
        .site
        .as_ref()
        .filter(|_| known.site != requested.site)
    {
        texts.push(format!(
            "--site {site} is new: {invite} `primacy join --site {}`",
            shell_words::quote(site)
        ));
    }
    let is_tuned = !former.cluster.sizes.is_empty()
        || !settings["postgresql"]["parameters"]["shared_buffers"].is_null();
    if !is_tuned && !new.cluster.sizes.is_empty() {
        texts.push(format!(
            "--tune is new: run `primacy edit-config -p {}`, then `primacy restart --rolling --pending`",
            tuning::assignments(&new.cluster.sizes).join(" -p ")
        ));
    }
    Ok(texts)
}
