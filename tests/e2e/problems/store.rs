//! Problems of the store.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_store_loses_its_majority() -> Result<()> {
    let mut cluster = members(2).start().await?;
    let leader = cluster.leader().await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::StoreSize,
        "the embedded store has 2 members: the loss of either one stops the primary. Add a witness",
    )
    .await?;
    let (status, text) = run(&cluster, "check").await?;
    ensure!(
        status == 2 && text.starts_with("A failover would fail now"),
        "{text}"
    );
    contains(
        &text,
        "1 of 2 members of the store would respond, and 2 are needed",
    )?;
    let (_, text) = run(&cluster, "pause").await?;
    contains(
        &text,
        "If one more stops, the cluster can neither resume nor fail over",
    )?;
    contains(&text, "No member can replace the synchronous standby")?;
    run(&cluster, "resume --wait").await?;

    stop(&mut cluster, 1 - leader).await?;
    wait_logged(&cluster, 1 - leader, "stopping this agent leaves 1 of 2 store members, so the primary will stop accepting writes").await?;
    let lost = "the embedded store has no majority: 1 of 2 members responds, 2 are needed; no response from 127.0.0.1:";
    let (listed, checked) = tokio::try_join!(run(&cluster, "list"), run(&cluster, "check"))?;
    contains(&listed.1, lost)?;
    ensure!(checked.0 == 2 && checked.1.contains(lost), "{checked:?}");
    wait_reported(&cluster, leader, ProblemKind::StoreNoMajority, lost).await?;
    wait_logged(
        &cluster,
        leader,
        "If they are lost permanently, run `primacy store recover`",
    )
    .await?;
    wait_metric(
        &cluster,
        leader,
        "primacy_store_members_responding",
        |count| count == 1.0,
    )
    .await?;
    wait_metric(&cluster, leader, "primacy_store_members_needed", |count| {
        count == 2.0
    })
    .await?;
    ensure!(!cluster.agents[leader].log().contains("BasicNode"));
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_etcd_becomes_unreachable() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3)
        .members(1)
        .dynamic("synchronous_mode", json!(false))
        .dynamic("loop_wait", json!(1))
        .start()
        .await?;
    // Debian's etcd has a fault that affects only Patroni.
    let (_, text) = run(&cluster, "check").await?;
    ensure!(!text.contains(ProblemKind::StoreRelease.id()), "{text}");
    cluster.store.kill()?;
    wait_reported(
        &cluster,
        0,
        ProblemKind::StoreUnreachable,
        "DCS is not accessible for",
    )
    .await?;
    wait_logged(&cluster, 0, "This primary stops accepting writes in").await?;
    wait_reported(
        &cluster,
        0,
        ProblemKind::StoreUnreachable,
        "was the primary, and has stopped accepting writes",
    )
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_etcd_is_no_promise_of_a_failover() -> Result<()> {
    let cluster = TestCluster::builder(StoreKind::Etcd3, crate::EXECUTABLE)
        .members(2)
        .start()
        .await?;
    let primacy_testkit::store::Store::Etcd3(etcd) = &cluster.store else {
        anyhow::bail!("the store is not etcd");
    };
    let (leader, kind) = (cluster.leader().await?, ProblemKind::StoreRefusesWrites);
    etcd.set_full(true).await?;
    let (status, text) = run(&cluster, "check").await?;
    ensure!(status == 2 && text.contains("alarm disarm"), "{text}");
    execute(
        &cluster,
        leader,
        &["CREATE TABLE moves_the_position (id int)"],
    )
    .await?;
    wait_reported(&cluster, leader, kind, "space exceeded").await?;
    etcd.set_full(false).await?;
    wait_ended(&cluster, leader, kind).await?;
    cluster.pass();
    Ok(())
}
