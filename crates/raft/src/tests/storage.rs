//! The file: the library's own tests of log and state machine, and what they leave out.

use std::sync::Arc;

use openraft::StorageError;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::RaftError;
use crate::disk::Disk;
use crate::log::Log;
use crate::replica::Replica;
use crate::types::{Group, LeaderId, LogId, SnapshotMeta, Vote};

struct Fresh;

impl StoreBuilder<Group, Log, Replica, TempDir> for Fresh {
    async fn build(&self) -> Result<(TempDir, Log, Replica), StorageError<Group>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(dir.path(), "a:1", &["a:1".into()]).unwrap());
        let replica = Replica::load(disk.clone()).unwrap();
        Ok((dir, Log::new(disk, Default::default()), replica))
    }
}

#[tokio::test]
async fn the_librarys_suite() {
    Suite::test_all(Fresh).await.unwrap();
}

#[tokio::test]
async fn a_snapshot_that_was_being_built_does_not_replace_an_installed_one() {
    let (_dir, _, mut replica) = Fresh.build().await.unwrap();
    let mut builder = replica.get_snapshot_builder().await;
    let leader = LeaderId {
        term: 1,
        node_id: 1,
    };
    let meta = SnapshotMeta {
        last_log_id: Some(LogId::new(leader, 2000)),
        last_membership: Default::default(),
    };
    replica
        .install_snapshot(&meta, Default::default())
        .await
        .unwrap();
    builder.build_snapshot().await.unwrap();
    let kept = replica.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(kept.meta.last_log_id, meta.last_log_id);
}

fn open(dir: &TempDir, member: &str, members: &[&str]) -> Result<Disk, RaftError> {
    let members: Vec<String> = members.iter().map(|member| (*member).to_owned()).collect();
    Disk::open(dir.path(), member, &members)
}

fn refusal(result: Result<Disk, RaftError>) -> RaftError {
    match result {
        Ok(_) => panic!("it should not open"),
        Err(error) => error,
    }
}

#[test]
fn a_file_is_opened_once() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(&dir, "a:1", &["a:1"]).unwrap();
    let error = refusal(open(&dir, "a:1", &["a:1"]));
    assert!(matches!(error, RaftError::InUse { .. }), "{error}");
    assert!(error.to_string().contains("another process has"), "{error}");
    disk.close();
    assert!(disk.vote().unwrap_err().to_string().contains("closed"));
    open(&dir, "a:1", &["a:1"]).unwrap();
}

#[test]
fn a_file_belongs_to_one_member_of_one_group() {
    let dir = tempfile::tempdir().unwrap();
    open(&dir, "a:1", &["a:1", "b:1"]).unwrap().close();
    // The file has no vote yet.
    let disk = open(&dir, "a:1", &["a:1", "b:1", "c:1"]).unwrap();
    disk.save_vote(&Vote::new(1, 1)).unwrap();
    disk.close();
    let error = refusal(open(&dir, "a:1", &["a:1", "c:1"]));
    assert!(matches!(error, RaftError::Foreign { .. }), "{error}");
    // Another member that happens to have the same file name.
    let error = refusal(open(&dir, "a_1", &["a_1"]));
    assert!(matches!(error, RaftError::Foreign { .. }), "{error}");
}

#[test]
fn a_file_of_another_kind_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a_1.raft");
    std::fs::write(&path, "something else entirely, and quite precious").unwrap();
    let error = refusal(open(&dir, "a:1", &["a:1"]));
    assert!(matches!(error, RaftError::Damaged { .. }), "{error}");
    assert_eq!(
        std::fs::read_to_string(&path).unwrap(),
        "something else entirely, and quite precious"
    );
}

#[test]
fn a_truncated_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let disk = open(&dir, "a:1", &["a:1"]).unwrap();
    for index in 0..200 {
        let leader = serde_json::json!({"term": 1, "node_id": 1});
        let entry = serde_json::json!({
            "log_id": {"leader_id": leader, "index": index},
            "payload": " ".repeat(5000),
        });
        disk.append(&[(index, entry.to_string().into_bytes())], 0)
            .unwrap();
    }
    disk.close();
    let path = dir.path().join("a_1.raft");
    let whole = std::fs::read(&path).unwrap();
    for length in [
        1,
        100,
        4096,
        5000,
        whole.len() / 2,
        whole.len() - 4096,
        whole.len() - 1,
    ] {
        std::fs::write(&path, &whole[..length]).unwrap();
        let error = refusal(open(&dir, "a:1", &["a:1"]));
        assert!(
            matches!(error, RaftError::Damaged { .. }),
            "{length}: {error}"
        );
    }
}

#[test]
fn a_damaged_page_is_refused_or_unused() {
    const PAGE: usize = 4096;
    let dir = tempfile::tempdir().unwrap();
    let disk = open(&dir, "a:1", &["a:1"]).unwrap();
    let vote = Vote::new(777_777, 1);
    disk.save_vote(&vote).unwrap();
    disk.close();
    let whole = std::fs::read(disk.path()).unwrap();
    let is_refused = |bytes: Vec<u8>| {
        std::fs::write(disk.path(), &bytes).unwrap();
        match open(&dir, "a:1", &["a:1"]) {
            Ok(disk) => {
                assert_eq!(disk.standing().unwrap().vote, Some(vote));
                false
            }
            Err(error) => {
                assert!(matches!(error, RaftError::Damaged { .. }), "{error}");
                assert!(std::fs::read(disk.path()).unwrap() == bytes);
                true
            }
        }
    };
    let pages = whole.chunks(PAGE).enumerate();
    let refused = pages.filter(|(number, page)| {
        let mut bytes = whole.clone();
        bytes[number * PAGE..][..page.len()].fill(0);
        bytes != whole && is_refused(bytes)
    });
    assert!(refused.count() > 2);

    // This damage still parses.
    let mut bytes = whole.clone();
    for at in (0..whole.len()).filter(|at| whole[*at..].starts_with(b"777777")) {
        bytes[at] = b'1';
    }
    assert!(is_refused(bytes));
}

#[test]
fn a_later_format_is_refused() {
    use redb::{Database, TableDefinition};
    let dir = tempfile::tempdir().unwrap();
    open(&dir, "a:1", &["a:1"]).unwrap().close();
    let db = Database::open(dir.path().join("a_1.raft")).unwrap();
    let txn = db.begin_write().unwrap();
    let header = br#"{"magic":"primacy-raft","format":3,"member":"a:1","members":["a:1"]}"#;
    txn.open_table(TableDefinition::<&str, &[u8]>::new("meta"))
        .unwrap()
        .insert("header", &header[..])
        .unwrap();
    txn.commit().unwrap();
    drop(db);
    let error = refusal(open(&dir, "a:1", &["a:1"]));
    assert!(matches!(error, RaftError::Format { .. }), "{error}");
    assert!(error.to_string().contains("format"), "{error}");
}

#[test]
fn a_directory_that_cannot_be_made_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = refusal(Disk::open(&file.join("below"), "a:1", &["a:1".into()]));
    assert!(matches!(error, RaftError::DataDir { .. }), "{error}");
}

#[test]
fn the_file_is_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let disk = open(&dir, "a:1", &["a:1"]).unwrap();
    let mode = std::fs::metadata(disk.path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}
