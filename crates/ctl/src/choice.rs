//! Selects the members that a command acts on, and asks the operator for a confirmation.

use itertools::Itertools;
use primacy_client::Target;
use primacy_client::members::{RoleFilter, names};
use primacy_model::Member;

use crate::Failure;
use crate::clusters::Clusters;
use crate::context::Context;
use crate::error::refuse;

/// The operation for which members are selected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Purpose<'a> {
    /// The verb in questions: `restart`.
    pub(crate) action: &'a str,
    /// The role as the operator wrote it.
    pub(crate) role: &'a str,
    /// Whether to prompt for a member if none was named, as `reinit` does.
    pub(crate) ask: bool,
}

/// Returns whether the first argument names a member of the configured cluster. A cluster with that name takes precedence.
pub(crate) async fn begins_with_member(context: &Context) -> Result<bool, Failure> {
    let named = context.target()?;
    let Some(scope) = context.configured_scope().filter(|it| *it != named.scope) else {
        return Ok(false);
    };
    let remote = context.connect()?;
    let other = Clusters::read(context, &remote, &named).await?;
    if other.main().config.is_some() || !other.of_role(RoleFilter::Any).is_empty() {
        return Ok(false);
    }
    let own = Target {
        scope: scope.to_owned(),
        group: named.group,
    };
    Ok(Clusters::read(context, &remote, &own)
        .await?
        .find(Some(&named.scope), None)
        .is_some())
}

/// Asks whether to act on these members.
pub(crate) async fn confirm(
    context: &mut Context,
    action: &str,
    members: &[Member],
) -> Result<(), Failure> {
    let question = format!(
        "Are you sure you want to {action} members {}?",
        names(members)
    );
    context
        .confirm(&question, &format!("Aborted {action}"))
        .await
}

/// Shows the members and chooses those to act on. Unknown names among known ones are dropped with a
/// warning.
pub(crate) async fn choose(
    context: &mut Context,
    target: &Target,
    clusters: &Clusters,
    purpose: Purpose<'_>,
) -> Result<Vec<Member>, Failure> {
    let names = context.options.texts("MEMBER_NAMES");
    choose_among(context, target, clusters, purpose, names).await
}

pub(crate) async fn choose_among(
    context: &mut Context,
    target: &Target,
    clusters: &Clusters,
    purpose: Purpose<'_>,
    names: Vec<String>,
) -> Result<Vec<Member>, Failure> {
    let candidates = clusters.of_role(RoleFilter::parse(purpose.role));
    if candidates.is_empty() && names.is_empty() {
        refuse!("{} cluster doesn't have any members", target.scope);
    }
    context.show_all(target, clusters)?;

    let named = |names: &[String]| -> Vec<Member> {
        candidates
            .iter()
            .filter(|member| names.iter().any(|name| member.name == **name))
            .cloned()
            .collect()
    };
    if !names.is_empty() {
        let chosen = named(&names);
        if chosen.is_empty() {
            let role = purpose.role;
            let role = if purpose.ask {
                role.to_owned()
            } else {
                format!("'{role}'")
            };
            refuse!("No {role} among provided members");
        }
        for name in names
            .iter()
            .filter(|name| !chosen.iter().any(|member| member.name == ***name))
        {
            // `--role` skips the other members on purpose.
            if purpose.ask || clusters.find(Some(name), None).is_none() {
                context.fail_if_strict(format!("{name} was skipped"));
            }
            context.warn(format!(
                "{name} is skipped: it is not a member with the role {}",
                purpose.role
            ));
        }
        return Ok(chosen);
    }
    if !purpose.ask {
        return Ok(candidates);
    }
    if context.options.is_set("force") {
        return Ok(Vec::new());
    }
    let all = candidates
        .iter()
        .map(|member| member.name.as_str())
        .join(", ");
    let question = format!("Which member do you want to {} [{}]?", purpose.action, all);
    let name = context.console.prompt(&question, Some("")).await?;
    let chosen = named(std::slice::from_ref(&name));
    if chosen.is_empty() {
        refuse!("{name} is not a member of cluster");
    }
    Ok(chosen)
}
