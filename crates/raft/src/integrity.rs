//! Verifies the checksums of a member's file before it is opened.
//!
//! redb trusts a file that was closed cleanly, and panics on a damaged page, even while it opens the file. Its own check also writes. So the
//! check runs on a copy in memory, and a panic in it counts as damage.

use std::cell::Cell;
use std::path::Path;

use redb::backends::InMemoryBackend;
use redb::{Database, DatabaseError, StorageBackend};

thread_local! {
    static IS_CHECKING: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread checks a store's file. A panic is then caught and reported as an error, so a panic hook must ignore it.
pub fn is_checking_file() -> bool {
    IS_CHECKING.get()
}

/// Returns what is wrong with the file's content. Opening the file reports all other errors. Blocks.
pub(crate) fn damage(path: &Path) -> Option<String> {
    let bytes = std::fs::read(path).ok().filter(|it| !it.is_empty())?;
    IS_CHECKING.set(true);
    let result = std::panic::catch_unwind(|| check(&bytes));
    IS_CHECKING.set(false);
    let reason = match result {
        Ok(Err(DatabaseError::Storage(error))) => error.to_string(),
        Ok(_) => return None,
        Err(_) => "a page is invalid".into(),
    };
    // The copy may be inconsistent if another process is writing the file.
    (std::fs::read(path).ok()? == bytes).then_some(reason)
}

fn check(bytes: &[u8]) -> Result<(), DatabaseError> {
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, bytes)?;
    let mut db = Database::builder()
        .set_cache_size(0)
        .create_with_backend(copy)?;
    db.check_integrity().map(drop)
}
