use primacy_client::members::address;
use primacy_model::json_line;
use serde_json::json;

use crate::Failure;
use crate::clusters::Clusters;
use crate::context::Context;
use crate::error::refuse;

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let target = context.target()?;
    let role = context.options.role()?.map(str::to_owned);
    let name = context.options.text("member").map(str::to_owned);
    if role.is_some() && name.is_some() {
        refuse!("--role and --member are mutually exclusive options");
    }
    let clusters = Clusters::read(context, &context.connect()?, &target).await?;
    let member = clusters.find(name.as_deref(), role.as_deref());
    let member = member.ok_or_else(|| Failure::refused("Can not find a suitable member"))?;
    let connection = address(&member)?;
    if context.options.is_json()? {
        return context.print(json_line(
            &json!({"member": member.name, "host": connection.host, "port": connection.port}),
        ));
    }
    context.print(format!("host={} port={}", connection.host, connection.port))
}
