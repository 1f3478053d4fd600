use primacy_client::Remote;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::members::RoleFilter;
use primacy_model::api::StatusDocument;
use primacy_model::{Member, PATRONI_VERSION, json_line};
use serde_json::{Value, json};

use crate::clusters::Clusters;
use crate::context::Context;
use crate::{Failure, Program};

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let own = match context.program {
        Program::Patronictl => format!("patronictl version {PATRONI_VERSION}"),
        Program::Primacy => {
            format!(
                "primacy version {} (compatible with Patroni {PATRONI_VERSION})",
                env!("CARGO_PKG_VERSION")
            )
        }
    };
    // Validate `--group` even if it is not used.
    context.options.group()?;
    if context.options.is_json()? {
        let members = of_members(context, false).await?;
        return context.print(json_line(&json!({"primacy": env!("CARGO_PKG_VERSION"), "patroni": PATRONI_VERSION, "members": members})));
    }
    context.print(&own)?;
    of_members(context, true).await.map(drop)
}

/// Returns the versions of the named members. With `prints`, it also prints each response when it arrives.
async fn of_members(context: &mut Context, prints: bool) -> Result<Vec<Value>, Failure> {
    if context.options.cluster().is_none() {
        return Ok(Vec::new());
    }
    let target = context.target()?;
    let names = context.options.texts("MEMBER_NAMES");
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, &target).await?;
    super::strict::require_cluster(context, &target, clusters.main());
    for name in names
        .iter()
        .filter(|it| clusters.find(Some(it), None).is_none())
    {
        context.fail_if_strict(format!("{name} is not a member"));
    }
    let mut members = clusters.of_role(RoleFilter::Any);
    members.retain(|it| {
        it.data.api_url.is_some()
            && (names.is_empty() || names.iter().any(|name| it.name == **name))
    });
    if prints {
        context.print("")?;
    }
    let mut versions = Vec::new();
    for member in &members {
        let name = &member.name;
        let line = match of_member(&remote, member).await {
            Ok((patroni, server)) => {
                versions.push(json!({"member": name, "patroni": patroni, "postgresql": server}));
                let server = server.map(|it| format!(" PostgreSQL {it}"));
                format!("Patroni {patroni}{}", server.unwrap_or_default())
            }
            Err(error) => {
                context.fail_if_strict(format!("{name} has not reported its version"));
                versions.push(json!({"member": name, "error": error}));
                format!("failed to get version: {error}")
            }
        };
        if prints {
            context.print(format!("{name}: {line}"))?;
        }
    }
    Ok(versions)
}

/// Returns the versions of Patroni and of PostgreSQL.
async fn of_member(remote: &Remote, member: &Member) -> Result<(String, Option<String>), String> {
    let answer = remote.get(member, "", REQUEST_TIMEOUT).await?;
    let status = StatusDocument::parse(&answer.body)
        .ok_or_else(|| format!("the answer is not JSON (status code {})", answer.status))?;
    let patroni = status.agent.version.ok_or("the answer has no version")?;
    Ok((patroni, status.server_version.map(server_version)))
}

/// Two parts since version 10, three before.
fn server_version(number: u32) -> String {
    match number / 10_000 {
        major @ 10.. => format!("{major}.{}", number % 10_000),
        major => format!("{major}.{}.{}", number / 100 % 100, number % 100),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_versions() {
        assert_eq!(server_version(150_018), "15.18");
        assert_eq!(server_version(90_624), "9.6.24");
    }
}
