//! `primacy haproxy-config`.

use primacy_client::observe::facts::read_with_members;

use crate::context::Context;
use crate::{Failure, haproxy};

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = read_with_members(&remote, &target).await?;
    let has_certificate = context
        .section("ctl")
        .is_some_and(|it| it["certfile"].is_string());
    let sections = haproxy::sections(&cluster, has_certificate)?;
    context.print(sections.trim_end())
}
