//! A second fault hits a standby while it receives the first WAL file of a new timeline.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use primacy_model::Lsn;
use primacy_postgres::{Conninfo, RecoveryTarget, StartRequest, StopMode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::scratch::{LONG, Node, Scratch, soon};
use crate::server_test;

const ROWS: &str = "3000";
/// The bytes that a stalled link delivers. The rows have about three times as much WAL.
const DELIVERED_BYTES: u64 = 1 << 20;
const PAGE: usize = 8192;
const SEGMENT: u64 = 16 << 20;

/// A standby that has replayed all rows, and the other standby, which was promoted after the primary's stop.
struct Failover {
    standby: Node,
    leader: Node,
    /// The end of the first timeline.
    switch: Lsn,
}

impl Failover {
    async fn new(scratch: &Scratch) -> Self {
        Self::of(Self::servers(scratch).await).await
    }

    /// Returns a primary and two standbys.
    async fn servers(scratch: &Scratch) -> [Node; 3] {
        let old = scratch.primary("pg1").await;
        let leader = scratch.standby("pg2", &old).await;
        let standby = scratch.standby("pg3", &old).await;
        [old, leader, standby]
    }

    async fn of([old, leader, standby]: [Node; 3]) -> Self {
        old.sql(&format!(
            "CREATE TABLE t AS SELECT repeat('x', 1000) FROM generate_series(1, {ROWS})"
        ));
        // A clean stop sends all WAL to both standbys.
        old.stop(StopMode::Fast).await;
        promote(&leader).await;
        let history = std::fs::read_to_string(leader.data_dir.join("pg_wal/00000002.history"));
        let switch = history.unwrap().split('\t').nth(1).unwrap().parse();
        Failover {
            standby,
            leader,
            switch: switch.unwrap(),
        }
    }

    fn file(&self, timeline: u32) -> PathBuf {
        let name = format!("pg_wal/{timeline:08X}{:016X}", self.switch.0 / SEGMENT);
        self.standby.data_dir.join(name)
    }

    /// Lets the standby receive the beginning of this timeline's file from `upstream`. Its WAL receiver then waits for the rest.
    async fn interrupt(&self, upstream: &Node, timeline: u32) {
        follow(&self.standby, stalling_link(upstream, timeline).await).await;
        let page = self.switch.0 / SEGMENT * SEGMENT + DELIVERED_BYTES / 2;
        let has_page = || {
            let mut position = [0; 8];
            let file = File::open(self.file(timeline));
            let read = file.and_then(|it| it.read_exact_at(&mut position, page % SEGMENT + 8));
            read.is_ok() && u64::from_ne_bytes(position) == page
        };
        let part = self.standby.until("a part of the file", |_| has_page());
        part.await;
    }

    /// Changes a file of the stopped standby.
    fn edit(&self, timeline: u32, change: impl FnOnce(&mut [u8])) {
        let mut bytes = std::fs::read(self.file(timeline)).unwrap();
        change(&mut bytes);
        std::fs::write(self.file(timeline), bytes).unwrap();
    }

    /// Starts the stopped standby, which must count all of its WAL before, and then stream again.
    async fn restart(&self) {
        let (_, end) = self.standby.observe().await.wal_end.unwrap();
        assert!(end >= self.switch, "the WAL seems to end at {end}");
        self.standby.start(Some(&self.leader)).await;
        assert_follows(&self.standby, &self.leader).await;
    }

    fn was_set_aside(&self) -> bool {
        let name = self.file(2).file_name().unwrap().display().to_string();
        let kept = format!("pg_wal/primacy.incomplete.{name}");
        self.standby.data_dir.join(kept).exists()
    }
}

async fn promote(node: &Node) {
    node.server.promote(soon()).await.unwrap();
    let seen = node.until("the end of the promotion", |seen| {
        !seen.process.is_alive() || seen.wal.as_ref().is_some_and(|it| it.is_primary())
    });
    assert!(seen.await.process.is_alive(), "the promotion has crashed");
    assert_eq!(node.sql("SELECT count(*) FROM t"), ROWS);
}

async fn follow(node: &Node, upstream: RecoveryTarget) {
    if node.observe().await.major_version >= Some(13) {
        return (node.server.apply_follow_reload(&upstream, soon()).await).unwrap();
    }
    node.stop(StopMode::Fast).await;
    let request = StartRequest {
        recovery: Some(upstream),
        timeout: Some(LONG),
        ..StartRequest::default()
    };
    node.server.start(request).await.unwrap();
}

async fn assert_follows(standby: &Node, primary: &Node) {
    primary.sql("SELECT txid_current()");
    let end = primary.observe().await.wal.unwrap().flush_lsn;
    let seen = standby.until("the primary's WAL", |seen| {
        !seen.process.is_alive() || seen.wal.as_ref().is_some_and(|it| it.replay_lsn >= end)
    });
    assert!(seen.await.process.is_alive(), "the standby has crashed");
    assert_eq!(standby.sql("SELECT count(*) FROM t"), ROWS);
}

/// Returns a way to `upstream` on which the stream of this timeline stalls after [`DELIVERED_BYTES`].
async fn stalling_link(upstream: &Node, timeline: u32) -> RecoveryTarget {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let address = ("127.0.0.1", upstream.server.settings().port);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if let Ok(server) = TcpStream::connect(address).await {
                tokio::spawn(relay(client, server, format!("TIMELINE {timeline}")));
            }
        }
    });
    RecoveryTarget {
        primary: Some(Conninfo::new("127.0.0.1", port, "postgres")),
        ..RecoveryTarget::default()
    }
}

async fn relay(mut client: TcpStream, mut server: TcpStream, command: String) -> io::Result<()> {
    let (mut request, mut response) = (vec![0; PAGE], vec![0; 8 * PAGE]);
    let mut remaining = u64::MAX;
    loop {
        tokio::select! {
            length = client.read(&mut request) => match &request[..length?] {
                [] => return Ok(()),
                bytes => {
                    if String::from_utf8_lossy(bytes).contains(&command) {
                        remaining = DELIVERED_BYTES;
                    }
                    server.write_all(bytes).await?;
                }
            },
            length = server.read(&mut response), if remaining > 0 => match &response[..length?] {
                [] => return Ok(()),
                bytes => {
                    remaining = remaining.saturating_sub(bytes.len() as u64);
                    client.write_all(bytes).await?;
                }
            },
        }
    }
}

/// Replaces the standby's newer file from this offset on with the WAL of an earlier segment.
fn recycle(failover: &Failover, from: usize) {
    let earlier = failover.leader.data_dir.join(format!(
        "pg_wal/00000001{:016X}",
        failover.switch.0 / SEGMENT
    ));
    let mut old = std::fs::read(earlier).unwrap();
    for (page, position) in old.chunks_mut(PAGE).zip((0u64..).step_by(PAGE)) {
        page[24..].reverse();
        page[8..16].copy_from_slice(&position.to_ne_bytes());
    }
    failover.edit(2, |bytes| bytes[from..].copy_from_slice(&old[from..]));
}

server_test!(timeline_switch, a_crash_and_a_clean_restart, {
    for mode in [StopMode::Immediate, StopMode::Fast] {
        let scratch = Scratch::new();
        let failover = Failover::new(&scratch).await;
        failover.interrupt(&failover.leader, 2).await;
        failover.standby.stop(mode).await;
        failover.restart().await;
    }
});

server_test!(timeline_switch, a_promotion_beside_the_wal_receiver, {
    let scratch = Scratch::new();
    let servers = Failover::servers(&scratch).await;
    let lagging = scratch.standby("pg4", &servers[0]).await;
    lagging.stop(StopMode::Fast).await;
    let failover = Failover::of(servers).await;
    failover.interrupt(&failover.leader, 2).await;
    promote(&failover.standby).await;

    // The walsender reads the end of the first timeline from the second timeline's file.
    lagging.start(Some(&failover.standby)).await;
    assert_follows(&lagging, &failover.standby).await;
});

server_test!(timeline_switch, a_promotion_after_the_stream_was_cut, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    let standby = &failover.standby;
    failover.interrupt(&failover.leader, 2).await;
    failover.leader.stop(StopMode::Immediate).await;
    let nobody = RecoveryTarget::default();
    match standby.observe().await.major_version {
        Some(13..) => standby.server.refuse_wal(&nobody, soon()).await.unwrap(),
        _ => follow(standby, nobody).await,
    }
    let position = standby.observe().await.wal.unwrap().position();
    assert_eq!(position, failover.switch);
    promote(standby).await;
});

server_test!(timeline_switch, two_promotions_within_one_file, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    let (standby, leader) = (&failover.standby, &failover.leader);
    follow(standby, leader.target()).await;
    assert_follows(standby, leader).await;
    leader.stop(StopMode::Fast).await;
    let request = StartRequest {
        recovery: Some(RecoveryTarget::default()),
        timeout: Some(LONG),
        ..StartRequest::default()
    };
    follow(standby, RecoveryTarget::default()).await;
    leader.server.start(request).await.unwrap();
    promote(leader).await;
    failover.interrupt(leader, 3).await;
    standby.stop(StopMode::Immediate).await;
    failover.restart().await;
});

server_test!(timeline_switch, a_cascade, {
    let scratch = Scratch::new();
    let servers = Failover::servers(&scratch).await;
    let middle = scratch.standby("pg4", &servers[0]).await;
    let failover = Failover::of(servers).await;
    follow(&middle, failover.leader.target()).await;
    assert_follows(&middle, &failover.leader).await;
    failover.interrupt(&middle, 2).await;
    failover.standby.stop(StopMode::Immediate).await;
    failover.standby.start(Some(&middle)).await;
    assert_follows(&failover.standby, &failover.leader).await;
});

server_test!(timeline_switch, a_recycled_file, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    failover.interrupt(&failover.leader, 2).await;
    failover.standby.stop(StopMode::Immediate).await;
    recycle(&failover, 20 * PAGE);
    failover.restart().await;
    assert!(!failover.was_set_aside());
});

server_test!(timeline_switch, the_holes_of_a_power_cut, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    failover.interrupt(&failover.leader, 2).await;
    failover.standby.stop(StopMode::Immediate).await;
    failover.edit(2, |bytes| {
        bytes[..PAGE / 2].fill(0);
        bytes[5 * PAGE..9 * PAGE].fill(0);
        bytes[20 * PAGE + PAGE / 2..21 * PAGE].fill(0);
    });
    failover.restart().await;
    assert!(!failover.was_set_aside());
});

server_test!(timeline_switch, a_file_that_disagrees_is_set_aside, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    failover.interrupt(&failover.leader, 2).await;
    failover.standby.stop(StopMode::Immediate).await;
    recycle(&failover, 20 * PAGE + PAGE / 2);
    failover.standby.start(Some(&failover.leader)).await;
    assert_follows(&failover.standby, &failover.leader).await;
    assert!(failover.was_set_aside());
});

// A standby with replication lag gets the newer file from the archive.
server_test!(timeline_switch, a_complete_file_is_never_changed, {
    let scratch = Scratch::new();
    let failover = Failover::new(&scratch).await;
    let (standby, leader) = (&failover.standby, &failover.leader);
    follow(standby, leader.target()).await;
    assert_follows(standby, leader).await;
    standby.stop(StopMode::Immediate).await;
    failover.edit(1, |bytes| bytes[20 * PAGE + PAGE / 2..].fill(0xAA));
    let before = std::fs::read(failover.file(2)).unwrap();
    let request = StartRequest {
        recovery: Some(RecoveryTarget::default()),
        timeout: Some(LONG),
        ..StartRequest::default()
    };
    standby.server.start(request).await.unwrap();
    assert!(std::fs::read(failover.file(2)).unwrap() == before);
});
