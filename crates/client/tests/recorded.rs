//! What the readers make of real responses. Each file in `recorded` has the bodies that one program has sent, by situation, except for the
//! hand-written `malformed.txt`. With `PRIMACY_WRITE_DOCS`, the test rewrites `readings.expected`.

use std::fs::read_to_string;
use std::path::Path;

use itertools::Itertools;
use primacy_client::check::Incident;
use primacy_client::status::Status;
use primacy_ha::PeerReport;
use primacy_model::api::*;
use primacy_model::{Cluster, Leader, MemberName, Version, json_line};
use serde_json::json;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded");

/// Returns the program, the situation, and the body of each response.
fn responses() -> Vec<(String, String, String)> {
    let files = std::fs::read_dir(DIRECTORY).unwrap();
    let files = files.map(|it| it.unwrap().path()).sorted();
    let mut all = Vec::new();
    for file in files.filter(|it| it.extension().unwrap() == "txt") {
        let program = file.file_stem().unwrap().to_str().unwrap();
        for line in read_to_string(&file).unwrap().lines() {
            let (situation, body) = line.split_once(' ').unwrap();
            all.push((program.into(), situation.into(), body.into()));
        }
    }
    all
}

fn readings(body: &str) -> String {
    let document = StatusDocument::parse(body).unwrap();
    let (peer, status) = (PeerReport::of(&document), Status::of(&document));
    let name = MemberName::from("pg1");
    let leader = Leader {
        name: name.clone(),
        version: Version(1),
        session: None,
    };
    let cluster = Cluster {
        leader: Some(leader),
        ..Cluster::default()
    };
    let incident =
        |cluster| Incident::of(cluster, &[(&name, Some(&document))].into()).map(|it| it.headline());
    let roles = (
        status.is_running,
        status.is_primary,
        status.is_standby_leader,
        status.streams,
    );
    let replay = (
        status.is_replaying_local_wal,
        status.is_replay_paused,
        status.is_replay_delayed,
    );
    let wal = (
        status.timeline,
        status.position,
        status.replayed,
        status.system_identifier,
    );
    let problems = status.problems.iter().map(|it| &it.id).collect_vec();
    let rest = (
        status.state.map(|it| it.to_string()),
        status.started_at,
        status.has_pending_restart,
        problems,
    );
    format!(
        "  race: {peer:?}\n  commands: {roles:?} {replay:?} {wal:?} {rest:?}\n  as the leader: {:?}\n  without a DCS: {:?}\n",
        incident(Some(&cluster)),
        incident(None)
    )
}

#[test]
fn each_status_is_read_as_recorded() {
    let statuses = responses()
        .into_iter()
        .filter(|it| !it.1.starts_with("check-"));
    let found = statuses
        .map(|(program, situation, body)| format!("{program} {situation}\n{}", readings(&body)));
    let (found, path) = (
        String::from_iter(found),
        Path::new(DIRECTORY).join("readings.expected"),
    );
    if std::env::var_os("PRIMACY_WRITE_DOCS").is_some() {
        std::fs::write(&path, &found).unwrap();
    }
    let expected = read_to_string(path).unwrap();
    for (found, expected) in found.lines().zip_eq(expected.lines()) {
        assert_eq!(found, expected);
    }
}

#[test]
fn the_types_write_the_bytes_of_each_release() {
    for (program, situation, body) in responses() {
        let read = serde_json::from_str(&body).unwrap();
        let written = match situation.as_str() {
            _ if !program.starts_with(char::is_numeric) => continue,
            "check-trials" | "check-parameters" => json!(lenient::<TrialResults>(&read)),
            "check-fetch" => json!(lenient::<FetchResult>(&read)),
            "check-upstreams" => json!(lenient::<UpstreamResults>(&read)),
            "check-repository" => json!(lenient::<RepositoryResult>(&read)),
            _ => StatusDocument::from_json(&read).to_json(),
        };
        assert_eq!(json_line(&written), body, "{program} {situation}");
    }
}
