//! Problems of one server.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use primacy_testkit::programs;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_slots_and_archive() -> Result<()> {
    let parameters =
        json!({"parameters": {"archive_mode": "on", "full_page_writes": "off", "work_mem": "8MB"}});
    let cluster = alone()
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let mistakes = [
        "ALTER SYSTEM SET work_mem = '64MB'",
        "ALTER SYSTEM SET max_connections = 500",
        "ALTER SYSTEM SET shared_buffers = '16384kB'",
    ];
    execute(&cluster, 0, &mistakes).await?;
    let overridden = "work_mem stays 64MB on pg1: ALTER SYSTEM takes precedence. Run `ALTER SYSTEM RESET work_mem`";
    for (kind, text) in [
        (ProblemKind::Overridden, overridden),
        (
            ProblemKind::NoEffect,
            "ALTER SYSTEM has no effect on max_connections",
        ),
        (
            ProblemKind::ArchiveUnset,
            "archive_mode is on, but nothing archives",
        ),
        (
            ProblemKind::NoRewind,
            "a former leader cannot be repaired after a failure: full_page_writes is off",
        ),
    ] {
        wait_shown(&cluster, 0, kind, text).await?;
    }
    let (_, text) = run(&cluster, "check").await?;
    ensure!(
        !text.contains("shared_buffers") && !text.contains("invalid-file"),
        "{text}"
    );
    let change = "edit-config --force -p work_mem=16MB -p archive_command=/bin/false -s slots.backup_tool.type=physical";
    contains(&run(&cluster, change).await?.1, overridden)?;
    execute(&cluster, 0, &["ALTER SYSTEM RESET ALL"]).await?;
    wait_ended(&cluster, 0, ProblemKind::Overridden).await?;

    wait_metric(&cluster, 0, "slot=\"backup_tool\"", |_| true).await?;
    execute(&cluster, 0, &[NEXT_SEGMENT; 18]).await?;
    wait_shown(
        &cluster,
        0,
        ProblemKind::SlotRetainsWal,
        "MB of WAL on pg1; it has no consumer",
    )
    .await?;
    wait_metric(&cluster, 0, "slot=\"backup_tool\"", |bytes| bytes > 268e6).await?;
    wait_shown(
        &cluster,
        0,
        ProblemKind::ArchiveFails,
        "last for 000000010000000000000001; 18 segments wait",
    )
    .await?;
    wait_metric(&cluster, 0, "primacy_archive_failures_total", |count| {
        count > 0.0
    })
    .await?;
    wait_metric(&cluster, 0, "primacy_archive_waiting_segments", |count| {
        count == 18.0
    })
    .await?;

    let file = cluster.agents[0].data_dir().join("postgresql.base.conf");
    for (line, text) in [
        (
            "work_men = 4MB",
            "postgresql.base.conf, line 1: unrecognized configuration parameter",
        ),
        ("temp_buffers = many", "would not start again"),
    ] {
        fs::write(&file, line)?;
        wait_shown(&cluster, 0, ProblemKind::InvalidFile, text).await?;
        fs::write(&file, "")?;
        wait_ended(&cluster, 0, ProblemKind::InvalidFile).await?;
    }
    let (_, journal) = run(&cluster, "why --limit 1000").await?;
    ensure!(
        journal.matches("[postgres.invalid-file]").count() == 4,
        "two starts and two ends: {journal}"
    );

    let data_dir = cluster.agents[0].data_dir();
    let set_mode =
        |path: &std::path::Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    let (file, unwritable) = (data_dir.join("postgresql.conf"), "the agent cannot write");
    set_mode(&file, 0o400)?;
    let (_, text) = run(&cluster, "check").await?;
    ensure!(!text.contains(unwritable), "it can be replaced: {text}");
    set_mode(&data_dir, 0o500)?;
    let checked = run(&cluster, "check").await;
    set_mode(&data_dir, 0o700)?;
    contains(&checked?.1, unwritable)?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_and_full_disk_as_root() -> Result<()> {
    let mut cluster = alone()
        .disks(200)
        .dynamic("acknowledged_problems", json!([]))
        .postgresql("bin_name", json!({"postgres": "{dir}/postgres"}))
        .prepare()
        .await?;
    let (program, real) = (
        cluster.agents[0].dir.join("postgres"),
        programs::postgresql_bin_dir()?.join("postgres"),
    );
    std::os::unix::fs::symlink(&real, &program)?;
    cluster.start_all()?;
    cluster.wait_healthy().await?;

    // The system has one minor release, so the update changes only the number that the program prints.
    let update = program.with_extension("new");
    let real = real.display();
    fs::write(
        &update,
        format!(
            "#!/bin/sh\n[ \"$1\" = --version ] || exec {real} \"$@\"\n{real} --version | sed -E 's/([0-9]+)[^ ]*/\\1.99/'\n"
        ),
    )?;
    fs::set_permissions(&update, fs::Permissions::from_mode(0o755))?;
    fs::rename(update, program)?;
    wait_shown(
        &cluster,
        0,
        ProblemKind::Outdated,
        ".99 is installed. Run `primacy restart e2e --rolling --pending`",
    )
    .await?;
    wait_printed(&cluster, "list", "server_version: ").await?;

    // The log and the store are on this disk as well.
    let disk = rustix::fs::statvfs(&cluster.agents[0].dir)?;
    let free = usize::try_from(disk.f_bavail * disk.f_frsize)?;
    fs::write(
        cluster.agents[0].dir.join("filler"),
        vec![0; free - (8 << 20)],
    )?;
    wait_shown(
        &cluster,
        0,
        ProblemKind::DiskSpace,
        "less than 5 % of the disk of pg1 is free",
    )
    .await?;
    wait_metric(&cluster, 0, "primacy_disk_free_bytes", |bytes| bytes < 10e6).await?;
    ensure!(
        execute(&cluster, 0, &[NEXT_SEGMENT; 8]).await.is_err(),
        "there is space for WAL"
    );
    wait_reported(
        &cluster,
        0,
        ProblemKind::StartFailed,
        "No space left on device",
    )
    .await?;
    cluster.pass();
    Ok(())
}
