//! What a client of a cluster can learn and change: the library below the commands, `top`, and the console. It prints nothing.
//!
//! The leader's agent also runs [`check`] and [`history`]. A panic there ends the agent.

pub mod check;
mod error;
pub mod escape;
pub mod history;
pub mod http;
pub mod long_operation;
pub mod members;
pub mod observe;
pub mod operations;
mod remote;
pub mod secrets;
pub mod status;

pub use error::Error;
pub use remote::{Remote, Target, global_config, store_deadline};
