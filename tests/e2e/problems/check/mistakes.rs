//! Mistakes from bug reports about Patroni and similar tools. The cluster looks healthy with each, until its leader changes.

use super::*;

const PARAMETERS: &str = "    shared_buffers: 16MB\n";
const POSTGRESQL: &str = "\npostgresql:\n";
const RESTAPI: &str = "\nrestapi:\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_of_other_people() -> Result<()> {
    let archive = json!({"parameters": {"archive_mode": "on", "archive_command": "ls %p"}});
    let builder = members(2).witness().merge_dynamic("postgresql", &archive);
    let cluster = builder.start().await?;
    let standby = wait_predicted(&cluster).await?;
    let leader = 1 - standby;
    let restart = format!("restart e2e {} --force", cluster.agents[standby].name);
    let apply = async |from: &str, to: &str, needs_restart: bool| {
        edit(&cluster, standby, from, to)?;
        if needs_restart {
            wait(&cluster, "the restart", async || {
                contains(
                    &run(&cluster, &format!("{restart} --pending")).await?.1,
                    "Success",
                )
            })
            .await?;
        }
        anyhow::Ok(())
    };

    // Each line is added to the standby's file. Its own file is no program.
    let file = cluster.agents[standby].config.display();
    let callback = format!("  callbacks: {{on_role_change: {file}}}");
    for (place, line, status, expected) in [
        (
            POSTGRESQL,
            "  pre_promote: /nowhere/fence --key secret",
            2,
            "would give up its promotion: /nowhere/fence",
        ),
        (
            POSTGRESQL,
            &callback,
            1,
            "cannot run postgresql.callbacks.on_role_change",
        ),
        (
            POSTGRESQL,
            "  recovery_conf: {recovery_min_apply_delay: 8h}",
            1,
            "`recovery_min_apply_delay = 8h`",
        ),
        (
            RESTAPI,
            "  allowlist: [127.0.0.9]",
            3,
            "refuses the requests of",
        ),
        (
            PARAMETERS,
            "    default_transaction_read_only: 'on'",
            1,
            "default_transaction_read_only is on instead of off",
        ),
        (
            PARAMETERS,
            "    archive_command: /bin/true",
            1,
            "archive_command is `true` instead of `ls`",
        ),
        (
            PARAMETERS,
            "    archive_mode: 'off'",
            1,
            "archive_mode is off instead of on",
        ),
        (
            PARAMETERS,
            "    timezone: Asia/Tokyo",
            1,
            "TimeZone is Asia/Tokyo instead of",
        ),
    ] {
        let (mistake, needs_restart) = (format!("{place}{line}\n"), line.contains("archive_mode"));
        apply(place, &mistake, needs_restart).await?;
        println!("{}", wait_checked(&cluster, status, expected).await?);
        apply(&mistake, place, needs_restart).await?;
        wait_predicted(&cluster).await?;
    }

    // Each member has a library directory of its own.
    let port = cluster.agents[leader].postgres_port;
    let installed = sql::text(
        port,
        "SELECT setting || '/autoinc.so' FROM pg_config WHERE name = 'PKGLIBDIR'",
    )
    .await?;
    for (member, agent) in cluster.agents.iter().enumerate() {
        std::fs::copy(&installed, agent.dir.join("own.so"))?;
        let line = format!(
            "{PARAMETERS}    dynamic_library_path: '{}:$libdir'\n",
            agent.dir.display()
        );
        edit(&cluster, member, PARAMETERS, &line)?;
    }
    let function = "CREATE FUNCTION own() RETURNS trigger AS 'own', 'autoinc' LANGUAGE c";
    wait(&cluster, function, async || {
        execute(&cluster, leader, &[function]).await
    })
    .await?;
    apply(
        PARAMETERS,
        &format!("{PARAMETERS}    shared_preload_libraries: own\n"),
        true,
    )
    .await?;
    let library = cluster.agents[standby].dir.join("own.so");
    std::fs::remove_file(&library)?;
    let text = wait_checked(&cluster, 1, "library own is missing instead of present").await?;
    contains(&text, "lacks the library own of shared_preload_libraries")?;
    std::fs::copy(&installed, library)?;
    apply("    shared_preload_libraries: own\n", "", true).await?;

    let objects = [
        "CREATE UNLOGGED TABLE sessions (name text COLLATE \"en-x-icu\")",
        "CREATE EXTENSION hstore",
    ];
    execute(&cluster, leader, &objects).await?;
    wait_checked(
        &cluster,
        0,
        "The unlogged tables in these databases would be empty: postgres.",
    )
    .await?;

    // Only the leader's certificate has the name under which clients know the cluster.
    for (member, agent) in cluster.agents.iter().enumerate() {
        let shared = if member == leader {
            ",DNS:db.example"
        } else {
            ""
        };
        let mut command = cluster.scratch().command("openssl");
        command
            .args(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=server"
                    .split(' '),
            )
            .args([
                "-addext",
                &format!("subjectAltName=DNS:{}.example{shared}", agent.name),
            ])
            .args(["-keyout", "server.key", "-out", "server.crt"]);
        ensure!(
            command
                .current_dir(agent.data_dir())
                .output()?
                .status
                .success()
        );
        edit(
            &cluster,
            member,
            PARAMETERS,
            &format!("{PARAMETERS}    ssl: 'on'\n"),
        )?;
    }
    wait_checked(&cluster, 1, "certificate is not valid for db.example").await?;

    let body = json!({"profile": true});
    let response = cluster.agents[standby]
        .send("POST", "/check", &body)
        .await?
        .json()?;
    let resources = &response["profile"]["resources"];
    ensure!(
        resources["extension hstore"] == "installed" && resources["collation en-x-icu"].is_string(),
        "{resources}"
    );
    cluster.pass();
    Ok(())
}
