//! Work that takes several steps, and what it shares with the simple commands. No module here imports a command.

pub(crate) mod backup;
mod claim;
pub(crate) mod drill;
pub(crate) mod forget;
pub(crate) mod migrate;
pub(crate) mod pause;
pub(crate) mod planned;
pub(crate) mod restart;
pub(crate) mod restore;
pub(crate) mod setup;
pub(crate) mod steps;
pub(crate) mod successor;
pub(crate) mod upgrade;
mod voters;
