//! `test-notification`: makes each agent run its `notify.command`. Any member can become the sender, so all are tested.

use futures_util::future::join_all;
use itertools::Itertools;
use primacy_client::escape;
use primacy_client::observe::facts::read_with_members;
use primacy_model::ProblemKind;
use primacy_net::Method;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = read_with_members(&remote, &target).await?;
    let members = &cluster.members;
    let request = |member| remote.request(member, Method::POST, "test-notification", None);
    let answers = join_all(members.iter().map(request)).await;
    let mut failed = Vec::new();
    for (member, answer) in members.iter().zip(answers) {
        let name = &member.name;
        let reason = match answer {
            Ok(answer) => match (answer.status, answer.body.trim()) {
                (200, _) => {
                    context.print(escape::line(&format!("{name} has sent a test message.")))?;
                    continue;
                }
                (412, text) => format!(
                    "{text}. {} If the section is already there, the agent's log names its mistake.",
                    ProblemKind::NotifyUnset.short_remedy()
                ),
                (502, text) => format!("{text}. {}", ProblemKind::NotifyFails.short_remedy()),
                (501, _) => "it runs Patroni, or a release of Primacy before 0.7.0.".to_owned(),
                (status, _) => format!(
                    "its agent responds with status code {status}. Check ctl.authentication and restapi.allowlist."
                ),
            },
            Err(error) => format!("its agent does not respond ({error})."),
        };
        context.print(escape::line(&format!("{name} has sent nothing: {reason}")))?;
        failed.push(name.as_str());
    }
    for name in cluster.absent_members() {
        let line = format!("{name} has sent nothing: it is stopped, or cannot reach the DCS.");
        context.print(escape::line(&line))?;
        failed.push(name);
    }
    if !failed.is_empty() {
        refuse!("the test has failed on {}", failed.iter().join(", "));
    }
    Ok(())
}
