//! Point-in-time restores.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use primacy_postgres::{ObserveOptions, StopMode};
use tokio::time::Instant;

use crate::scratch::{Scratch, soon};
use crate::server_test;

server_test!(restoring, a_slow_host_keeps_the_target, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    node.sql("ALTER SYSTEM SET recovery_target_name = 'good'");
    node.stop(StopMode::Fast).await;
    fs::write(node.data_dir.join("recovery.signal"), "").unwrap();
    // The agent runs `postgres -C` for each recovery setting.
    let mut settings = (*node.server.settings()).clone();
    let (script, slow) = (scratch.path("postgres"), scratch.path("slow"));
    let text = format!(
        "#!/bin/sh\n[ -e {} ] && sleep 600\nexec {} \"$@\"\n",
        slow.display(),
        settings.binary("postgres").display()
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
    fs::write(&slow, "").unwrap();
    let script = script.display().to_string();
    settings.bin_names.insert("postgres".into(), script);
    node.server.replace_settings(settings);

    let deadline = Instant::now() + Duration::from_secs(10);
    let seen = node.server.observe(ObserveOptions::default(), deadline);
    let seen = seen.await;
    fs::remove_file(slow).unwrap();
    node.server.write_files(None, soon()).await.unwrap();

    let target = node
        .server
        .value_after_start("recovery_target_name", soon());
    let target = target.await.unwrap();
    assert_eq!(
        (seen.restore, seen.control.is_some(), target.as_str()),
        (true, true, "good")
    );
});
