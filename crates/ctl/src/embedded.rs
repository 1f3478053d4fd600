//! The client for requests that only the embedded store has.

use std::time::Duration;

use primacy_config::DcsSection;
use primacy_model::chain;
use primacy_raft::RaftClient;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

/// Maximum time for all members to respond.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to change the members: a new one copies the data of the store, which are a few megabytes.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of the embedded store.
pub(crate) fn embedded(context: &Context) -> Result<RaftClient, Failure> {
    let DcsSection::Raft(section) = context.store_section()? else {
        refuse!(
            "this command is for the embedded store (section raft): other stores have tools of their own for it"
        );
    };
    RaftClient::new(&(&section).into()).map_err(|error| Failure::refused(chain(&error)))
}
