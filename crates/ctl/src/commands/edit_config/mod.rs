mod access_rules;
mod programs;

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use primacy_client::operations::settings::{self, WrongValues};
use primacy_client::operations::{Outcome, Status};
use primacy_client::secrets::unmasked_map;
use primacy_config::{Map, yaml};

use serde_json::Value;

use crate::config_change;
use crate::context::Context;
use crate::diff::{coloured, unified};
use crate::error::refuse;
use crate::{Failure, Program};

/// The edited configuration.
struct Edited {
    config: Map,
    /// The text for the diff. It keeps the comments and the order from the editor.
    text: String,
    /// Whether standard input was consumed, which rules out a prompt.
    input_used: bool,
}

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let cluster = remote.read(&target).await?;
    let Some(stored) = &cluster.config else {
        refuse!(
            "The config key does not exist in the cluster {}",
            target.scope
        );
    };
    settings::refuse_during_upgrade(&cluster)?;
    let before = rendered(&stored.value);
    let mut edited = if ["replace", "apply", "set", "pg", "append"]
        .iter()
        .any(|option| given(context, option))
        || context.options.is_set("restrict-roles")
    {
        from_options(context, &stored.value).await?
    } else {
        from_editor(context, &target.scope, &before).await?
    };
    // The input may come from a request to the REST API without credentials.
    let unmasked = unmasked_map(&stored.value, &edited.config)
        .map_err(|reason| Failure::refused(format!("{reason} Nothing was changed")))?;
    if unmasked != edited.config {
        (edited.text, edited.config) = (rendered(&unmasked), unmasked);
    }

    let quiet = context.options.is_set("quiet");
    if edited.config == stored.value {
        return if quiet {
            Ok(())
        } else {
            context.print("Not changed")
        };
    }
    let wrong_values = match context.program {
        Program::Primacy => WrongValues::Refuse,
        Program::Patronictl => WrongValues::Warn,
    };
    let change = (&stored.value, &edited.config);
    let warnings = settings::review(&remote, &target, &cluster, change, wrong_values).await?;
    if !quiet {
        show(context, &unified(&before, &edited.text)).await?;
    }
    for finding in access_rules::review(&stored.value, &edited.config) {
        context.warn(finding.text);
    }
    for warning in warnings {
        context.warn(warning);
    }
    if context.options.is_set("dry-run") {
        return context.print("Nothing was changed.");
    }
    if edited.input_used && !context.options.is_set("force") {
        context.fail_if_strict("the change was not confirmed");
        return context.print("Use --force option to apply changes");
    }
    if !context.confirmed("Apply these changes?").await? {
        return Ok(());
    }
    match settings::store(&remote, &target, stored, &edited.config).await {
        Outcome {
            status: Status::Done,
            text,
            ..
        } => context.print(text),
        Outcome { text, .. } => Err(Failure::Refused(text)),
    }
}

fn given(context: &Context, option: &str) -> bool {
    !context.options.texts(option).is_empty()
}

fn rendered(config: &Map) -> String {
    yaml::to_block(&Value::Object(config.clone()), yaml::KeyOrder::Sorted)
}

/// `--replace`, `--apply`, all `-s`, all `-p`, all `--append`, `--restrict-roles`, in that order.
async fn from_options(context: &mut Context, stored: &Map) -> Result<Edited, Failure> {
    let mut config = stored.clone();
    let mut input_used = false;
    for option in ["replace", "apply"] {
        let Some(path) = context.options.text(option).map(str::to_owned) else {
            continue;
        };
        input_used |= path == "-";
        if option == "replace" {
            config.clear();
        }
        let bytes = read(context, &path).await?;
        config_change::apply(&mut config, &bytes, &path)?;
        if option == "replace" {
            primacy_ha::link::changes::keep_records(stored, &mut config);
        }
    }
    for assignment in context.options.texts("set") {
        config_change::set(&mut config, &assignment)?;
    }
    for assignment in context.options.texts("pg") {
        config_change::set_parameter(&mut config, &assignment)?;
    }
    let before = config.clone();
    for assignment in context.options.texts("append") {
        config_change::append(&mut config, &assignment)?;
    }
    // The other options only warn: they store any list in patronictl, and a fork of PostgreSQL may have further methods.
    let findings = access_rules::review(&before, &config);
    if let Some(finding) = findings.iter().find(|it| it.is_invalid) {
        refuse!("the new {}. Nothing was changed", finding.text);
    }
    if context.options.is_set("restrict-roles") {
        primacy_config::own_roles::restrict(&mut config);
    }
    Ok(Edited {
        text: rendered(&config),
        config,
        input_used,
    })
}

async fn read(context: &mut Context, path: &str) -> Result<Vec<u8>, Failure> {
    match path {
        "-" => Ok(context.console.read_everything().await?.into_bytes()),
        path => read_file(Path::new(path))
            .map_err(|error| Failure::refused(format!("cannot read {path}: {error}"))),
    }
}

/// Reads a file, but no more of it than a configuration may have.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), yaml::MAX_BYTES);
    File::open(path)?
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes)?;
    match bytes.len() > limit {
        true => Err(io::Error::other(format!("it is larger than {limit} bytes"))),
        false => Ok(bytes),
    }
}

async fn from_editor(context: &mut Context, scope: &str, before: &str) -> Result<Edited, Failure> {
    let text = programs::edit(context, scope, before).await?;
    let edited = yaml::parse("the edited configuration", &text);
    match edited.map_err(|error| Failure::refused(error.to_string()))? {
        Value::Object(config) => Ok(Edited {
            config,
            text,
            input_used: false,
        }),
        Value::Null => Err(Failure::refused(
            "The edited configuration is empty: members would take it for a missing one. Nothing was changed",
        )),
        _ => Err(Failure::refused(
            "The edited configuration is no mapping of keys to values. Nothing was changed",
        )),
    }
}

async fn show(context: &mut Context, diff: &str) -> Result<(), Failure> {
    if context.console.is_terminal() {
        programs::page(context, &coloured(diff)).await
    } else {
        context.console.write(diff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn diff_of_one_parameter() {
        let Value::Object(stored) = json!({
            "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576,
            "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": 50}},
        }) else {
            unreachable!()
        };
        let mut config = stored.clone();
        config_change::set_parameter(&mut config, "max_connections=60").unwrap();
        assert_eq!(
            unified(&rendered(&stored), &rendered(&config)),
            "--- \n+++ \n@@ -2,7 +2,7 @@\n maximum_lag_on_failover: 1048576\n postgresql:\n   parameters:\n-    max_connections: 50\n+    max_connections: 60\n   use_pg_rewind: true\n retry_timeout: 10\n ttl: 30\n"
        );
    }
}
