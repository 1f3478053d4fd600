//! PostgreSQL's configuration files, and the settings in them.

pub(crate) mod files;
pub(crate) mod hba_quotes;
pub(crate) mod listening;
pub(crate) mod own_files;
pub(crate) mod pgpass;
pub(crate) mod recovery;
pub(crate) mod replace_file;
pub(crate) mod text_file;
pub(crate) mod transient;
pub(crate) mod unlisted;
pub(crate) mod working_settings;
