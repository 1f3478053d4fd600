//! The files that a power cut leaves. Unlike a killed process, it empties those that were not synced.

use std::fs::{create_dir, remove_file, write};

use primacy_model::DataDirectory;
use primacy_postgres::{ReplicaRequest, StopMode};

use crate::scratch::{Scratch, soon, until};
use crate::server_test;

server_test!(power_cuts, an_empty_version_needs_a_marker, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    create_dir(&node.data_dir).unwrap();
    for content in [&b""[..], b"\0\0\0"] {
        write(node.data_dir.join("PG_VERSION"), content).unwrap();
        for name in ["copy", "bootstrap", "rewind"] {
            let marker = node.data_dir.with_extension(name);
            write(&marker, "[]").unwrap();
            node.server.check(soon()).await.unwrap();
            remove_file(marker).unwrap();
        }
        let error = node.server.check(soon()).await.unwrap_err().to_string();
        assert!(error.contains("PG_VERSION: the file is damaged"), "{error}");
    }
});

server_test!(power_cuts, a_control_file_does_not_end_a_copy, {
    let scratch = Scratch::new();
    let (primary, node) = (scratch.primary("pg1").await, scratch.node("pg2"));
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    let copy = || node.server.create_replica(request.clone(), until());
    let marker = node.data_dir.with_extension("copy");
    copy().await.unwrap();
    write(&marker, "[]").unwrap();
    for file in ["base/1/1259", "backup_label", "global/pg_control"] {
        write(node.data_dir.join(file), "").unwrap();
        let seen = node.observe().await.data_directory;
        assert!(matches!(seen, DataDirectory::Incomplete(_)), "{file}");
    }
    copy().await.unwrap();
    node.start(Some(&primary)).await;
    node.stop(StopMode::Fast).await;

    // A marker that was left over does not condemn data on which a server has run.
    write(&marker, "[]").unwrap();
    assert_eq!(node.observe().await.data_directory, DataDirectory::Valid);
});
