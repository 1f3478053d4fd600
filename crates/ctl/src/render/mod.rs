//! Output formatting. This module does no I/O.

mod backups;
mod format;
mod history;
pub(crate) mod journal;
mod member_table;
mod result;
mod sessions;
mod store;
mod table;
pub(crate) mod topology;
pub(crate) mod upgrade;

pub(crate) use backups::backup_table;
pub use format::Format;
pub use history::history;
pub(crate) use journal::sentence as journal_sentence;
pub(crate) use member_table::site_table;
pub use member_table::{Style, View, member_table};
pub use result::write_result;
pub(crate) use sessions::session_table;
pub use store::store_members;
pub use table::{Align, Table};
