//! Acknowledged writes survive when member processes are killed.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use super::{TestGroup, get, set};
use crate::{RaftConfig, RaftNode};

const MEMBER: &str = "PRIMACY_RAFT_TEST_MEMBER";

/// Not a test: the child process of the test below. Increments a counter and prints each acknowledged value.
#[tokio::test(flavor = "multi_thread")]
async fn member_process() {
    let Ok(given) = std::env::var(MEMBER) else {
        return;
    };
    let mut words = given.split(' ').map(str::to_owned);
    let mut config: RaftConfig = TestGroup::new(1).config(0);
    let round = words.next().unwrap();
    config.data_dir = PathBuf::from(words.next().unwrap());
    config.self_addr = words.next();
    config.partner_addrs = words.collect();
    let addr = config.self_addr.clone().unwrap();
    let node = RaftNode::start(config).await.unwrap();
    let store = node.store();
    for number in 1..u32::MAX {
        set(
            &*store,
            &format!("/count/{addr}"),
            &format!("{round}-{number:08}"),
        )
        .await;
        println!("\nacknowledged {addr} {round}-{number:08}");
    }
}

fn spawn(
    group: &TestGroup,
    number: usize,
    round: u32,
    reported: mpsc::Sender<(String, String)>,
) -> Child {
    let config = group.config(number);
    let mut words = vec![
        round.to_string(),
        config.data_dir.display().to_string(),
        group.addrs[number].clone(),
    ];
    words.extend(config.partner_addrs);
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::crash::member_process", "--nocapture"])
        .env(MEMBER, words.join(" "))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let out = BufReader::new(child.stdout.take().unwrap());
    std::thread::spawn(move || {
        for line in out.lines().map_while(Result::ok) {
            if let Some(said) = line.strip_prefix("acknowledged ")
                && let Some((addr, number)) = said.split_once(' ')
            {
                let _ = reported.send((addr.to_owned(), number.to_owned()));
            }
        }
    });
    child
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_acknowledged_is_lost_when_all_are_killed() {
    let mut group = TestGroup::new(3);
    let mut last = std::collections::BTreeMap::new();
    for round in 0..3 {
        let (sender, reported) = mpsc::channel();
        let mut children: Vec<_> = (0..3)
            .map(|number| spawn(&group, number, round, sender.clone()))
            .collect();
        drop(sender);
        let mut heard = 0;
        while heard < 60 {
            let (addr, number) = reported
                .recv_timeout(Duration::from_secs(60))
                .expect("they count");
            last.insert(addr, number);
            heard += 1;
        }
        for child in &mut children {
            child.kill().unwrap();
        }
        for child in &mut children {
            child.wait().unwrap();
        }
        // Include the output from just before the kill.
        for (addr, number) in reported.iter() {
            last.insert(addr, number);
        }
        assert!(!last.is_empty(), "round {round}");
    }
    for number in 0..3 {
        group.start(number).await;
    }
    for (addr, number) in last {
        let kept = get(&*group.store(0), &format!("/count/{addr}"))
            .await
            .unwrap();
        // The value may be higher if a write was applied but not acknowledged.
        assert!(kept >= number, "{addr}: {kept} after {number}");
    }
}
