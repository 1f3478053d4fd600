//! The router beside HAProxy and PgBouncer: what a request costs, and what clients see of a change of primary.

mod answers;
mod cost;
mod disturbance;
mod peers;
mod readers;
pub(crate) mod sizes;

use anyhow::Result;

use crate::Options;

pub(crate) async fn measure(options: &Options) -> Result<()> {
    cost::measure(options).await?;
    disturbance::measure(options).await?;
    readers::measure(options).await?;
    answers::measure(options).await
}

/// Returns whether `--only` selects a row.
fn is_wanted(options: &Options, row: &str) -> bool {
    options.only.is_empty() || options.only.iter().any(|part| row.contains(part))
}
