//! The fence: a separate process that kills PostgreSQL when the leader lease expires.
//!
//! A killed, frozen, or starved agent cannot stop its server. When another member is then promoted, two servers accept writes.
//!
//! 1. The agent starts the fence when it first leads. After each renewal, it sends the deadline and the identity of the postmaster.
//! 2. The fence waits on the boot-time clock, which also advances during a suspend. When the deadline passes, it sends SIGKILL to the
//!    postmaster and its children. Only the deadline triggers this; the loss of the agent does not.
//! 3. A restarted agent reconnects to the fence of its data directory and extends the deadline. PostgreSQL keeps running.
//! 4. The fence locks its memory, opens files only in `/proc`, and does not allocate while it waits. It exits when it guards no postmaster
//!    and no agent is connected.
//!
//! The caller must compute each deadline from a time before it sent the renewal, and must deliver it before the previous one passes.

mod client;
mod own_program;
mod protocol;
mod server;

pub use client::{FenceClient, FenceError, is_address};
pub use own_program::own_program;
pub use protocol::{Message, Status, Target};
pub use server::{is_alive, run};
