//! `primacy haproxy-config`.

use primacy_client::escape;
use primacy_client::observe::facts::read_with_members;

use crate::context::Context;
use crate::{Failure, haproxy};

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = read_with_members(&remote, &target).await?;
    // The file of a workstation does not show what the agents demand.
    let needs_certificate = match context
        .section("restapi")
        .filter(|it| it["listen"].is_string())
    {
        Some(api) => api["verify_client"] == "required",
        None => context
            .section("ctl")
            .is_some_and(|it| it["certfile"].is_string()),
    };
    let sections = haproxy::sections(&cluster, needs_certificate)?;
    let authority = context
        .section("ctl")
        .and_then(|it| it["cacert"].as_str().map(escape::line));
    if let Some(file) = authority.filter(|_| sections.contains(" ca-file ")) {
        context.print(format!("# /etc/haproxy/ca.pem must contain the CA of the REST API, which is in {file} on this host."))?;
    }
    context.print(sections.trim_end())
}
