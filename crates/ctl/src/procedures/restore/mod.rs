//! `restore`: replays a backup in a new directory, and then uses that copy beside the cluster or in its place.

pub(crate) mod beside;
mod dry_run;
mod marker;
mod plan;
pub(crate) mod preparation;
mod replace;
mod standbys;
pub(crate) mod wanted;

use self::wanted::Wanted;
use crate::Failure;
use crate::context::Context;
use crate::host::{self, LocalMember};

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = &context.options;
    let [beside, replace, abort] = ["beside", "replace", "abort"].map(|it| options.is_set(it));
    if beside == (replace || abort) {
        return Err(options.invalid("Choose one of '--beside', '--replace', and '--abort'."));
    }
    if !beside && (options.text("into").is_some() || !options.texts("COMMAND").is_empty()) {
        return Err(options.invalid("'--into' and a command need '--beside'."));
    }
    if abort && options.is_set("dry-run") {
        return Err(options.invalid("'--dry-run' needs '--beside' or '--replace'."));
    }
    let wanted = Wanted::read(options)?;
    if !Wanted::has_target(options) && !abort {
        return Err(options.invalid("Missing option '--to'."));
    }
    let mut member = LocalMember::of(context)?;
    let _owner = member.owner()?.assume()?;
    if context.options.is_set("dry-run") {
        return dry_run::run(context, &mut member, &wanted, replace).await;
    }
    let _lock = host::lock(member.parent())?;
    match (beside, abort) {
        (true, _) => beside::run(context, &mut member, wanted).await,
        (_, true) => replace::abort(context, &member).await,
        _ => replace::run(context, &mut member, wanted).await,
    }
}
