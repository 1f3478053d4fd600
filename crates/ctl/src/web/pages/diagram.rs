//! Draws who streams from whom. The style sheet shows one of two layouts: columns for a desk, and a list for a phone.

use maud::{Markup, html};
use primacy_client::check::{router_line, router_sessions};
use primacy_client::global_config;
use primacy_client::observe::overview::{MemberOverview, Overview};
use primacy_model::api::Sender;

use crate::render::topology::{Node, tree};

const WIDTH: i32 = 220;
const HEIGHT: i32 = 74;
/// Distances between the corners of neighbors, in the wide and in the narrow layout.
const COLUMN: i32 = WIDTH + 150;
const ROW: i32 = HEIGHT + 22;
const INDENT: i32 = 36;
const NARROW_ROW: i32 = HEIGHT + 34;
/// Where routers and an upstream cluster begin. Their labels are short.
const OUTSIDE_LEFT: i32 = -WIDTH - 90;
/// Number of characters that fit into the first line of a box, and into the others.
const TITLE_LENGTH: usize = 21;
const LINE_LENGTH: usize = 31;

struct Item {
    name: String,
    lines: [String; 2],
    /// The complete text, for the mouse pointer and for screen readers.
    tooltip: String,
    class: &'static str,
    /// 0 for the leader, -1 for routers and an upstream cluster.
    depth: i32,
    /// The class and the label of its connection toward the leader.
    link: (&'static str, String),
}

pub(super) fn draw(overview: &Overview) -> Markup {
    let items = items(overview);
    match overview.members.is_empty() {
        true => html! { p.empty { "No member is known." } },
        false => html! { (figure(&items, true)) (figure(&items, false)) },
    }
}

/// Returns the routers, the upstream, and the members in the order of the replication tree.
fn items(overview: &Overview) -> Vec<Item> {
    let outside = |name: &str, lines: [String; 2], tooltip: String, link| Item {
        name: name.to_owned(),
        lines,
        tooltip,
        class: "outside",
        depth: -1,
        link,
    };
    let mut items = Vec::from_iter(overview.routers.iter().map(|router| {
        let line = router_line(router);

        let lines = [router_sessions(router), router.address.clone()];
        outside("Router", lines, line, ("clients", "clients".to_owned()))
    }));
    if let Some(upstream) = overview
        .cluster
        .as_ref()
        .and_then(|it| global_config(it).standby_cluster)
    {
        let source = upstream.host.unwrap_or_else(|| "the WAL archive".into());
        let port = upstream
            .port
            .map(|it| format!("port {it}"))
            .unwrap_or_default();
        let leader = overview.members.iter().find(|it| it.leads);
        let link = leader.map_or(("broken", String::new()), |it| link(it, None));
        items.push(outside("Upstream", [source.clone(), port], source, link));
    }
    let members = &overview.members;
    let senders: Vec<_> = members.iter().map(|it| sender(members, it)).collect();
    // Without the store, two members may report that they are primaries. The tree has one root.
    let root = members.iter().position(|it| it.leads);
    let nodes = members
        .iter()
        .zip(&senders)
        .enumerate()
        .map(|(index, (it, sender))| Node {
            name: &it.member.name,
            leads: Some(index) == root,
            replicatefrom: sender.map(|it| it.0).or(it.member.replicates_from()),
        });
    for (index, depth) in tree(&Vec::from_iter(nodes)) {
        let it = &members[index];
        let address = it
            .member
            .data
            .connection()
            .map(|it| format!("{}:{}", it.host, it.port));
        let role = Some(&it.role).filter(|role| !["-", "absent"].contains(&role.as_str()));
        let state = role.map_or(it.state.clone(), |role| format!("{role} · {}", it.state));
        let lines = [state, address.unwrap_or_default()];
        items.push(Item {
            name: it.member.name.to_string(),
            tooltip: format!("{}: {}", it.member.name, lines.join(", ")),
            lines,
            class: match it.state.as_str() {
                _ if it.is_silent => "down",
                "running" | "streaming" | "in archive recovery" if it.leads => "leader",
                "streaming" | "in archive recovery" => "standby",
                _ => "unsettled",
            },
            depth: depth as i32,
            link: link(it, senders[index].map(|it| it.1)),
        });
    }
    items
}

/// Returns the member that reports a replication connection of `standby`, and that report.
fn sender<'a>(
    members: &'a [MemberOverview],
    standby: &MemberOverview,
) -> Option<(&'a str, &'a Sender)> {
    members.iter().find_map(|sender| {
        let own = sender
            .document
            .as_ref()?
            .senders_to(&standby.member.name)
            .next();
        Some((sender.member.name.as_str(), own?))
    })
}

fn link(standby: &MemberOverview, connection: Option<&Sender>) -> (&'static str, String) {
    let lag = standby
        .replay_lag_bytes
        .map(|_| format!(" · {}", standby.replay_lag))
        .unwrap_or_default();
    match (
        standby.state.as_str(),
        connection.and_then(|it| it.sync_state.as_deref()),
    ) {
        ("streaming", Some(mode @ ("sync" | "quorum"))) => ("sync", format!("{mode}{lag}")),
        ("streaming", Some(_)) => ("async", format!("async{lag}")),
        ("streaming", None) => ("async", format!("streaming{lag}")),
        ("in archive recovery", _) => ("archive", format!("archive{lag}")),
        _ if standby.is_silent => ("broken", "unknown".into()),
        _ => ("broken", "no stream".into()),
    }
}

/// Returns the index of the item to which this one is connected.
fn partner(items: &[Item], index: usize) -> Option<usize> {
    match items[index].depth {
        0 => None,
        -1 => items.iter().position(|it| it.depth == 0),
        depth => items[..index].iter().rposition(|it| it.depth == depth - 1),
    }
}

/// Gives each leaf a row, and puts every other item at the middle of its standbys.
fn wide_corners(items: &[Item]) -> Vec<(i32, i32)> {
    let is_leaf = |index: usize| {
        items
            .get(index + 1)
            .is_none_or(|next| next.depth <= items[index].depth)
    };
    let outside = items.iter().filter(|it| it.depth < 0).count();
    let (mut tops, mut rows) = (vec![0; items.len()], 0);
    for index in (outside..items.len()).filter(|index| is_leaf(*index)) {
        tops[index] = rows * ROW;
        rows += 1;
    }
    for index in (outside..items.len())
        .rev()
        .filter(|index| !is_leaf(*index))
    {
        let last = (outside..items.len()).rfind(|child| partner(items, *child) == Some(index));
        tops[index] = (tops[index + 1] + tops[last.unwrap_or(index + 1)]) / 2;
    }
    let middle = tops.get(outside).copied().unwrap_or_default();
    for (index, top) in tops[..outside].iter_mut().enumerate() {
        *top = middle + (2 * index as i32 + 1 - outside as i32) * ROW / 2;
    }
    items
        .iter()
        .zip(tops)
        .map(|(it, top)| ((it.depth * COLUMN).max(OUTSIDE_LEFT), top))
        .collect()
}

fn figure(items: &[Item], is_wide: bool) -> Markup {
    let corners: Vec<(i32, i32)> = match is_wide {
        true => wide_corners(items),
        false => (0..)
            .zip(items)
            .map(|(row, it)| (it.depth.abs() * INDENT, row * NARROW_ROW))
            .collect(),
    };
    let extent = |part: fn(&(i32, i32)) -> i32, size: i32| {
        let (low, high) = corners
            .iter()
            .map(part)
            .fold((i32::MAX, i32::MIN), |(low, high), it| {
                (low.min(it), high.max(it))
            });
        (low - 2, high - low + size + 4)
    };
    let ((left, width), (top, height)) = (extent(|it| it.0, WIDTH), extent(|it| it.1, HEIGHT));
    // The boxes keep their order in the document, so that the browser can move them to their new places.
    let mut order: Vec<usize> = (0..items.len()).collect();
    order.sort_by_key(|index| &items[*index].name);
    html! {
        svg class={ "diagram " (if is_wide { "wide" } else { "narrow" }) } width=(width) height=(height)
            viewBox={ (left) " " (top) " " (width) " " (height) } role="group" aria-label="Replication" {
            g {
                @for (index, item) in items.iter().enumerate() {
                    @if let Some(partner) = partner(items, index) { (edge(item, corners[index], corners[partner], is_wide)) }
                }
            }
            @for index in order {
                @let item = &items[index];
                g class={ "node " (item.class) } data-key={ (item.name) @if item.depth < 0 { " " (item.lines[1]) } }
                    transform={ "translate(" (corners[index].0) " " (corners[index].1) ")" } {
                    title { (item.tooltip) }
                    rect width=(WIDTH) height=(HEIGHT) rx="10" {}
                    text.name x="14" y="24" { (shortened(&item.name, TITLE_LENGTH)) }
                    text.state x="14" y="43" { (shortened(&item.lines[0], LINE_LENGTH)) }
                    text.address x="14" y="61" { (shortened(&item.lines[1], LINE_LENGTH)) }
                    circle cx=(WIDTH - 18) cy="19" r="4" {}
                }
            }
        }
    }
}

fn edge(item: &Item, (x, y): (i32, i32), partner: (i32, i32), is_wide: bool) -> Markup {
    let (middle, is_outside) = (y + HEIGHT / 2, item.depth < 0);
    let (path, label) = if is_wide {
        // The curve is next to the partner, and leaves a straight piece for the label.
        let (own, other, way) = if is_outside {
            (x + WIDTH, partner.0, -1)
        } else {
            (x, partner.0 + WIDTH, 1)
        };
        let (start, bend, end) = (partner.1 + HEIGHT / 2, other + 20 * way, other + 40 * way);
        let path = format!("M{other},{start}C{bend},{start} {bend},{middle} {end},{middle}H{own}");
        let from = if start == middle {
            other
        } else {
            bend + 8 * way
        };
        (path, ((from + own) / 2, middle - 9))
    } else {
        let (start, way) = if is_outside {
            (partner.1, -1)
        } else {
            (partner.1 + HEIGHT, 1)
        };
        let path = format!(
            "M{},{start}V{}q0,{r} 10,{r}H{x}",
            partner.0 + INDENT / 2 - 2,
            middle - 10 * way,
            r = 10 * way
        );
        (
            path,
            (x + 2, if is_outside { y + HEIGHT + 16 } else { y - 7 }),
        )
    };
    html! {
        g class={ "edge " (item.link.0) } { path d=(path) {} text x=(label.0) y=(label.1) { (item.link.1) } }
    }
}

/// Omits the middle, because names differ at their ends.
fn shortened(text: &str, length: usize) -> String {
    let letters: Vec<char> = text.chars().collect();
    match letters.len() > length {
        true => letters[..length / 2]
            .iter()
            .chain(&['…'])
            .chain(&letters[letters.len() - length / 2..])
            .collect(),
        false => text.to_owned(),
    }
}
