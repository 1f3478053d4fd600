use primacy_config::yaml;
use primacy_model::json_line;
use serde_json::Value;

use crate::Failure;
use crate::context::Context;

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let is_json = context.options.is_json()?;
    let target = context.target_of_own_group()?;
    let cluster = context.connect()?.read(&target).await?;
    match cluster.config {
        Some(config) if is_json => context.print(json_line(&Value::Object(config.value))),
        Some(config) => context.print(yaml::to_block(
            &Value::Object(config.value),
            yaml::KeyOrder::Sorted,
        )),
        None => {
            context.fail_if_strict(format!("the store has no settings of {}", target.scope));
            if is_json {
                context.print("null")
            } else {
                Ok(())
            }
        }
    }
}
