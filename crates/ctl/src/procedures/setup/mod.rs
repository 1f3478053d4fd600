//! `init`, `invite`, `join`, and `rekey`: a cluster whose hosts know each other by certificates.
//!
//! Every host is set up from an [`invitation`]; `init` and `rekey` write one for their own host. The host keeps it in its [`record`],
//! with the stage that it has reached, so an interrupted command continues with the same keys. The agents read only ordinary files.

mod added_roots;
mod adoption;
mod config_text;
mod envelope;
mod files;
mod first_member;
pub(crate) mod init;
mod installation;
mod invitation;
pub(crate) mod invite;
pub(crate) mod join;
mod keys;
mod layout;
mod needs;
mod new_address;
mod obstacles;
pub(crate) mod pass;
mod record;
mod refresh;
pub(crate) mod rekey;
mod repetition;
mod requirements;
mod restored;
mod sandbox;
mod second_site;
mod side_effects;
mod standby;
mod trial;
mod tuning;
mod votes;
