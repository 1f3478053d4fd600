use itertools::Itertools;
use primacy_client::Target;
use primacy_client::escape;
use primacy_client::long_operation::{Kind, LongOperation};
use primacy_config::yaml;
use primacy_model::{Cluster, Initialize, Problem, ProblemKind, cluster_document};
use serde_json::{Map, Value, json};

use super::format::{Column, Format, write_rows};
use super::topology::{Node, branch, tree};

/// What a member table shows.
#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    Cluster(&'a Cluster),
    /// One group of a Citus cluster.
    Group(u32, &'a Cluster),
    /// All groups of a Citus cluster, in ascending order.
    Groups(&'a [(u32, Cluster)]),
}

impl<'a> View<'a> {
    pub(crate) fn of(target: &Target, cluster: &'a Cluster) -> Self {
        target
            .group
            .map_or(View::Cluster(cluster), |group| View::Group(group, cluster))
    }
}

/// How a member table is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Rows by name, in a format.
    List(Format),
    /// A replication tree in the pretty format.
    Topology,
}

/// Maximum width of a pending restart reason. The pretty format hides longer ones.
const REASON_WIDTH: usize = 50;

/// Draws the member table with its title and footer. `extended` shows the columns about restarts and
/// the tags even when they are empty. Ends with a newline.
pub fn member_table(scope: &str, view: View<'_>, extended: bool, style: Style) -> String {
    site_table(scope, view, extended, style, None)
}

/// Draws the member table with only the members of `site`. The columns and the title remain those of the whole cluster.
pub(crate) fn site_table(
    scope: &str,
    view: View<'_>,
    extended: bool,
    style: Style,
    site: Option<&str>,
) -> String {
    let groups: Vec<(Option<u32>, &Cluster)> = match view {
        View::Cluster(cluster) => vec![(None, cluster)],
        View::Group(group, cluster) => vec![(Some(group), cluster)],
        View::Groups(groups) => groups.iter().map(|(group, c)| (Some(*group), c)).collect(),
    };
    let documents: Vec<(Option<u32>, Map<String, Value>)> = groups
        .into_iter()
        .map(|(group, cluster)| (group, document(cluster, scope)))
        .collect();
    let format = match style {
        Style::List(format) => format,
        Style::Topology => Format::Pretty,
    };
    let for_people = format == Format::Pretty;

    let mut rows = rows(scope, &documents, style);
    let columns = columns(&rows, view, extended, for_people);
    let title = match rows.iter().map(|row| text(row, "Site")).all_equal_value() {
        Ok("") | Err(_) => title(scope, view),
        Ok(common) => format!("Site: {common}, {}", title(scope, view)),
    };
    rows.retain(|row| site.is_none_or(|site| row["Site"] == site));
    let cells: Vec<Vec<Value>> = rows
        .iter()
        .map(|row| {
            columns
                .iter()
                .map(|column| row[column.name].clone())
                .collect()
        })
        .collect();
    let mut text = write_rows(&columns, &cells, format, Some(&title), false);
    if for_people {
        for (group, document) in &documents {
            let footer = footer(document);
            if let (View::Groups(_), Some(group), false) = (view, group, footer.is_empty()) {
                text.push_str(&format!("Citus group: {group}\n"));
            }
            text.push_str(&footer);
        }
    }
    text
}

/// Returns the document of `GET /cluster`, with each member's release.
fn document(cluster: &Cluster, scope: &str) -> Map<String, Value> {
    let mut document = cluster_document(cluster, scope);
    // The leader may have no member key.
    document.extend((!cluster.is_unlocked()).then(|| ("has_leader".into(), json!(true))));
    // An upgrade has a line of its own.
    let operation =
        LongOperation::of(cluster, jiff::Timestamp::now()).filter(|it| it.kind != Kind::Upgrade);
    document.extend(operation.map(|it| ("operation".into(), json!(it.to_string()))));
    document.extend(cluster.switchover_wait().map(|wait| {
        let text =
            format!("A switchover waits: {wait}. To cancel: `primacy flush {scope} switchover`");
        ("switchover_wait".into(), json!(text))
    }));
    let listed = document.get_mut("members").and_then(Value::as_array_mut);
    for listed in listed.into_iter().flatten() {
        let member = cluster.members.iter().find(|it| listed["name"] == *it.name);
        listed["release"] = json!(member.and_then(|it| it.data.release.as_ref()));
    }
    document
}

fn title(scope: &str, view: View<'_>) -> String {
    let system = |cluster: &Cluster| match &cluster.initialize {
        Initialize::Absent => "uninitialized".to_owned(),
        Initialize::Running => "initializing".to_owned(),
        Initialize::Done(identifier) => identifier.to_string(),
        Initialize::Invalid(text) => text.clone(),
    };
    match view {
        View::Cluster(cluster) => format!("Cluster: {scope} ({})", system(cluster)),
        View::Group(group, cluster) => {
            format!(
                "Citus cluster: {scope} (group: {group}, {})",
                system(cluster)
            )
        }
        View::Groups(_) => format!("Citus cluster: {scope}"),
    }
}

fn footer(document: &Map<String, Value>) -> String {
    let mut text = String::new();
    if document.contains_key("pause") {
        text.push_str(" Maintenance mode: on\n");
    }
    for key in ["operation", "switchover_wait"] {
        if let Some(line) = document.get(key).and_then(Value::as_str) {
            text.push_str(&format!(" {}\n", escape::line(line)));
        }
    }
    if let Some(upgrade) = document.get("upgrade") {
        let (from, to) = (&upgrade["from"], &upgrade["to"]);
        let phase = upgrade["phase"].as_str().unwrap_or_default();
        text.push_str(&format!(" Upgrade from {from} to {to}: {phase}\n"));
    }
    let problems = document
        .get("problems")
        .map(Problem::list_from_json)
        .unwrap_or_default();
    // These problems have their own advice. `reinit` would delete a newer copy.
    let kinds = [
        ProblemKind::Diverged,
        ProblemKind::NewerCopy,
        ProblemKind::OtherSystem,
        ProblemKind::LostWal,
    ];
    let is_listed = |name: &str| {
        (problems.iter()).any(|it| it.member == name && kinds.iter().any(|kind| it.is(*kind)))
    };
    let members = document.get("members").and_then(Value::as_array);
    let leads =
        |member: &Value| matches!(member["role"].as_str(), Some("leader" | "standby_leader"));
    let advice = match document.contains_key("has_leader")
        || members.into_iter().flatten().any(leads)
    {
        true => {
            "If its WAL has diverged and this persists, run `reinit` for it, which replaces its data"
        }
        false => "No member leads, so keep its data: it may be the only copy",
    };
    for member in members.into_iter().flatten() {
        let value = |key| member.get(key).and_then(Value::as_str);
        if let (Some(name), Some(reason)) = (value("name"), value("withdrawn"))
            && !is_listed(name)
            && !leads(member)
        {
            text.push_str(&format!(" {name} cannot take over: {reason}. {advice}\n"));
        }
    }
    if let Some(switchover) = document.get("scheduled_switchover") {
        for (label, key) in [
            (" Switchover scheduled at", "at"),
            ("from", "from"),
            ("to", "to"),
        ] {
            if let Some(value) = switchover.get(key).and_then(Value::as_str) {
                text.push_str(&format!("{label:>24}: {value}\n"));
            }
        }
    }
    text
}

fn columns(
    rows: &[Map<String, Value>],
    view: View<'_>,
    extended: bool,
    for_people: bool,
) -> Vec<Column> {
    let lag = |name| {
        if for_people {
            Column {
                header: "Lag",
                ..Column::right(name)
            }
        } else {
            Column::right(name)
        }
    };
    let any = |name: &str| rows.iter().any(|row| row[name] != json!(""));
    let mut columns = Vec::new();
    if !for_people {
        columns.push(Column::left("Cluster"));
    }
    if !rows.iter().map(|row| &row["Site"]).all_equal() {
        columns.push(Column::left("Site"));
    }
    if matches!(view, View::Groups(_)) || matches!(view, View::Group(..)) && !for_people {
        columns.push(Column::right("Group"));
    }
    columns.extend([
        Column::left("Member"),
        Column::left("Host"),
        Column::left("Role"),
        Column::left("State"),
        Column::right("TL"),
        Column::right("Receive LSN"),
        lag("Receive Lag"),
        Column::right("Replay LSN"),
        lag("Replay Lag"),
    ]);
    let optional = [
        "Pending restart",
        "Pending restart reason",
        "Scheduled restart",
        "Tags",
    ];
    columns.extend(
        optional
            .into_iter()
            .filter(|name| extended || any(name))
            .map(Column::left),
    );
    // Primacy's columns appear only for a problem or with `--extended`, so that the usual table matches Patroni's.
    let has_fence_problem = rows
        .iter()
        .any(|row| !matches!(text(row, "Fence"), "" | "armed"));
    columns
        .extend((any("Fence") && (extended || has_fence_problem)).then_some(Column::left("Fence")));
    columns.extend(any("Hang").then_some(Column::left("Hang")));
    columns.extend(any("Refused logins").then_some(Column::left("Refused logins")));
    columns.extend((extended && any("Release")).then_some(Column::left("Release")));
    columns
}

/// Every row with all of its columns.
fn rows(
    scope: &str,
    documents: &[(Option<u32>, Map<String, Value>)],
    style: Style,
) -> Vec<Map<String, Value>> {
    let everybody = documents.iter().flat_map(|(_, document)| members(document));
    let with_port = ports_needed(everybody);
    let mut rows = Vec::new();
    for (group, document) in documents {
        let members: Vec<&Map<String, Value>> = members(document).collect();
        for (index, shown) in order(&members, style) {
            let mut row = row(members[index], with_port, style);
            row.insert("Cluster".into(), json!(scope));
            row.insert(
                "Group".into(),
                group.map_or(json!(""), |group| json!(group)),
            );
            row.insert("Member".into(), json!(shown));
            rows.push(row);
        }
    }
    rows
}

fn members(document: &Map<String, Value>) -> impl Iterator<Item = &Map<String, Value>> {
    document
        .get("members")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object)
}

/// The members in the order shown, each with its name as shown.
fn order(members: &[&Map<String, Value>], style: Style) -> Vec<(usize, String)> {
    let nodes: Vec<Node<'_>> = members
        .iter()
        .map(|member| Node {
            name: text(member, "name"),
            leads: text(member, "role").ends_with("leader"),
            replicatefrom: member
                .get("tags")
                .and_then(|tags| tags.get("replicatefrom"))
                .and_then(Value::as_str),
        })
        .collect();
    let order: Vec<(usize, usize)> = match style {
        Style::Topology => tree(&nodes),
        Style::List(_) => {
            let mut order: Vec<usize> = (0..nodes.len()).collect();
            order.sort_by_key(|index| nodes[*index].name);
            order.into_iter().map(|index| (index, 0)).collect()
        }
    };
    order
        .into_iter()
        .map(|(index, depth)| (index, branch(nodes[index].name, depth)))
        .collect()
}

/// Returns whether to show ports: a member has a non-default port, or two members share a host.
fn ports_needed<'a>(members: impl Iterator<Item = &'a Map<String, Value>>) -> bool {
    let mut hosts = std::collections::BTreeSet::new();
    members
        .filter(|member| member.contains_key("host"))
        .any(|member| {
            member.get("port") != Some(&json!(5432)) || !hosts.insert(text(member, "host"))
        })
}

fn row(member: &Map<String, Value>, with_port: bool, style: Style) -> Map<String, Value> {
    let host = match (text(member, "host"), member.get("port")) {
        (host, Some(port)) if with_port => format!("{host}:{port}"),
        (host, _) => host.to_owned(),
    };
    let (receive, replay) = positions(member);
    let mut row = Map::new();
    let mut put = |name: &str, value: Value| row.insert(name.to_owned(), value);
    put("Host", json!(host));
    put("Site", json!(text(member, "site")));
    put("Role", json!(title_case(text(member, "role"))));
    put("State", json!(text(member, "state")));
    put("TL", member.get("timeline").cloned().unwrap_or(json!("")));
    put("Receive LSN", receive.0);
    put("Receive Lag", receive.1);
    put("Replay LSN", replay.0);
    put("Replay Lag", replay.1);
    put(
        "Pending restart",
        json!(if member.contains_key("pending_restart") {
            "*"
        } else {
            ""
        }),
    );
    put(
        "Pending restart reason",
        json!(restart_reasons(member, style)),
    );
    put("Scheduled restart", json!(scheduled_restart(member)));
    put("Tags", tags(member, style));
    put("Fence", json!(text(member, "fence")));
    put("Hang", json!(names(member, "hang")));
    put("Refused logins", json!(names(member, "refused_logins")));
    put("Release", json!(text(member, "release")));
    row
}

fn text<'a>(member: &'a Map<String, Value>, key: &str) -> &'a str {
    member.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn title_case(role: &str) -> String {
    let mut words = role.split('_').map(|word| {
        let mut letters = word.chars();
        letters
            .next()
            .map(|first| first.to_ascii_uppercase())
            .into_iter()
            .chain(letters)
            .collect::<String>()
    });
    words.join(" ")
}

/// Receive and replay, each as position and lag. Releases before 4.1 publish one position: what it means
/// depends on how the member gets its WAL.
fn positions(member: &Map<String, Value>) -> ((Value, Value), (Value, Value)) {
    let pair = |prefix: &str| {
        let lsn = text(member, &format!("{prefix}lsn"));
        (json!(lsn), lag_mb(member.get(&format!("{prefix}lag"))))
    };
    let (receive, replay, single) = (pair("receive_"), pair("replay_"), pair(""));
    let unknown = |pair: &(Value, Value)| pair.0 == json!("unknown");
    match (unknown(&receive) && unknown(&replay), unknown(&single)) {
        (true, false) if text(member, "state") == "streaming" => (single, replay),
        (true, false) => (receive, single),
        _ => (receive, replay),
    }
}

/// Rounds to MiB, with ties to even. Returns an empty string if the lag is unknown.
fn lag_mb(lag: Option<&Value>) -> Value {
    const MB: u64 = 1 << 20;
    match lag.and_then(Value::as_u64) {
        None => json!(""),
        Some(bytes) => {
            let (whole, rest) = (bytes / MB, bytes % MB);
            let up = rest > MB / 2 || rest == MB / 2 && whole % 2 == 1;
            json!(whole + u64::from(up))
        }
    }
}

fn restart_reasons(member: &Map<String, Value>, style: Style) -> String {
    let for_people = !matches!(
        style,
        Style::List(Format::Tsv | Format::Json | Format::Yaml)
    );
    let reasons = member
        .get("pending_restart_reason")
        .and_then(Value::as_object);
    let mut lines = reasons.into_iter().flatten().map(|(name, reason)| {
        let value = |key: &str| reason.get(key).and_then(Value::as_str).unwrap_or_default();
        let line = format!("{name}: {}->{}", value("old_value"), value("new_value"));
        if for_people && line.chars().count() > REASON_WIDTH {
            format!("{name}: [hidden - too long]")
        } else {
            line
        }
    });
    lines.join("\n")
}

fn scheduled_restart(member: &Map<String, Value>) -> String {
    let Some(restart) = member.get("scheduled_restart").and_then(Value::as_object) else {
        return String::new();
    };
    match text(restart, "postgres_version") {
        "" => text(restart, "schedule").to_owned(),
        version => format!("{} if version < {version}", text(restart, "schedule")),
    }
}

/// Returns a list of names, separated by commas.
fn names(member: &Map<String, Value>, key: &str) -> String {
    let names = member.get(key).and_then(Value::as_array);
    let mut names = names.into_iter().flatten().filter_map(Value::as_str);
    names.join(", ")
}

fn tags(member: &Map<String, Value>, style: Style) -> Value {
    let Some(tags) = member.get("tags") else {
        return json!("");
    };
    match style {
        Style::List(Format::Json | Format::Yaml) => tags.clone(),
        Style::List(Format::Pretty) => {
            json!(yaml::to_block(tags, yaml::KeyOrder::Sorted).trim_end_matches('\n'))
        }
        Style::List(Format::Tsv) | Style::Topology => json!(yaml::to_flow(tags)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_withdrawn_member_may_need_a_new_copy() {
        let mut members = json!({"members": [
            {"name": "pg1", "role": "leader", "withdrawn": "it is not promoted yet"},
            {"name": "pg2", "withdrawn": "the local WAL has diverged"},
            {"name": "pg3", "withdrawn": "the local WAL has diverged"},
        ], "problems": [Problem::new(ProblemKind::NewerCopy, "pg3", "pg3 has the newer copy")]});
        let note = footer(members.as_object().unwrap());
        let expected = " pg2 cannot take over: the local WAL has diverged.";
        assert!(note.starts_with(expected), "{note}");
        assert!(note.contains("run `reinit`") && note.lines().count() == 1);
        members["members"][0]["role"] = json!("replica");
        assert!(!footer(members.as_object().unwrap()).contains("reinit"));
    }
}
