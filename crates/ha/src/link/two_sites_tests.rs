//! Two sites that exchange their real announcements, and an operator who runs the printed commands.

use jiff::Timestamp;
use primacy_config::Map;
use primacy_config::scalar::patch;
use primacy_model::link::{Answer, Links, Purpose, Site, SiteReport};
use primacy_model::{Problem, ProblemKind, Timeline};
use serde_json::{Value, json};

use super::tests::leader_with;
use super::{Contacts, Reply, Round, announcement, changes, superseded};
use crate::tests::world::{NOW, POSITION, World};
use crate::{Job, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Name {
    Shop,
    West,
}
use Name::{Shop, West};

impl Name {
    /// Returns the scope, which is also the site's only host.
    fn scope(self) -> &'static str {
        match self {
            Shop => "shop",
            West => "west",
        }
    }

    fn other(self) -> Name {
        match self {
            Shop => West,
            West => Shop,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    Down,
    ReadOnly,
    Writable,
}

#[derive(Clone, Copy, Debug)]
enum Act {
    Promote(Name),
    /// `promote-cluster --test`.
    Test(Name),
    /// A promotion with Patroni's command, or with `edit-config`.
    Edit(Name),
    Demote(Name),
    Lose(Name),
    Boot(Name),
    DropSlot(Name),
    ReplaceSettings(Name),
    Cut,
    Open,
}
use Act::{Boot, Cut, Demote, DropSlot, Edit, Lose, Open, Promote, ReplaceSettings, Test};

#[derive(Clone, Debug)]
struct SiteState {
    config: Map,
    server: Server,
}

#[derive(Clone, Debug)]
struct Sites {
    shop: SiteState,
    west: SiteState,
    is_cut: bool,
    acts: Vec<Act>,
}

fn object(value: Value) -> Map {
    serde_json::from_value(value).unwrap()
}

impl Sites {
    fn after(acts: &[Act]) -> Self {
        let shop = Site {
            name: "shop".into(),
            hosts: vec!["shop".into()],
            ..Site::default()
        };
        let mut link = changes::link(&shop, "west", "west");
        let section = json!({"host": "shop", "primary_slot_name": "site_west"});
        link.standby_records
            .insert("standby_cluster".into(), section);
        let mut sites = Sites {
            shop: SiteState {
                config: link.primary_patch,
                server: Server::Writable,
            },
            west: SiteState {
                config: link.standby_records,
                server: Server::ReadOnly,
            },
            is_cut: false,
            acts: Vec::new(),
        };
        acts.iter().for_each(|it| sites.perform(*it));
        sites
    }

    fn site(&self, name: Name) -> &SiteState {
        match name {
            Shop => &self.shop,
            West => &self.west,
        }
    }

    fn site_mut(&mut self, name: Name) -> &mut SiteState {
        match name {
            Shop => &mut self.shop,
            West => &mut self.west,
        }
    }

    fn is_writable(&self, name: Name) -> bool {
        self.site(name).server == Server::Writable
    }

    fn is_standby(&self, name: Name) -> bool {
        self.site(name).config.contains_key("standby_cluster")
    }

    fn responds(&self, name: Name) -> bool {
        !self.is_cut && self.site(name).server != Server::Down
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(1000 * self.acts.len() as i64).unwrap()
    }

    fn own(&self, name: Name) -> Site {
        Links::of(&self.site(name).config).own
    }

    fn slots(&self, name: Name) -> Vec<String> {
        let slots = self
            .site(name)
            .config
            .get("slots")
            .and_then(Value::as_object);
        slots.into_iter().flat_map(Map::keys).cloned().collect()
    }

    /// Returns the slot of the other site from which this one streams.
    fn used_slot(&self, name: Name) -> Option<String> {
        let section = self.site(name).config.get("standby_cluster")?;
        let connects = self.responds(name) && section["host"] == name.other().scope();
        self.slots(name.other())
            .into_iter()
            .find(|it| connects && section["primary_slot_name"] == *it)
    }

    fn world(&self, name: Name) -> World {
        let mut w = leader_with(self.site(name).config.clone(), self.is_writable(name));
        for member in &mut w.cluster.members {
            member.data.conn_url = Some(format!("postgres://{}:5432/postgres", name.scope()));
        }
        w
    }

    fn round(&self, name: Name) -> (Vec<SiteReport>, Option<Map>) {
        let (w, other) = (self.world(name), name.other());
        let announced = announcement(&self.world(other).global).filter(|_| self.responds(other));
        let reply = announced.map(|announcement| {
            Reply::Answer(Answer {
                announcement,
                is_writable: self.is_writable(other),
                position: (Timeline(1), POSITION),
                fork: None,
            })
        });
        let host = || other.scope().to_owned();
        let round = Round {
            scope: name.scope(),
            global: &w.global,
            cluster: &w.cluster,
            wal: w.server.wal.as_ref(),
            observed_at: NOW,
            asked_at: NOW,
            wall: self.now(),
            consumers: self
                .used_slot(other)
                .map(|it| (it, host()))
                .into_iter()
                .collect(),
            replies: reply.map(|it| (host(), it)).into_iter().collect(),
        };
        (
            round.reports(&mut Contacts::default()),
            round.updated_config(),
        )
    }

    /// Applies the act, and lets no agent run.
    fn begin(&mut self, act: Act) {
        self.acts.push(act);
        match act {
            Cut => self.is_cut = true,
            Open => self.is_cut = false,
            Lose(name) => self.site_mut(name).server = Server::Down,
            Boot(name) => self.site_mut(name).server = Server::ReadOnly,
            Promote(name) | Test(name) | Edit(name) | Demote(name)
                if self.site(name).server == Server::Down => {}
            Test(name) | Edit(name) if !self.is_standby(name) => {}
            Promote(name) => self.promote(name, false),
            Test(name) => self.promote(name, true),
            Edit(name) => {
                let site = self.site_mut(name);
                site.config.shift_remove("standby_cluster");
                site.server = Server::Writable;
            }
            Demote(name) => {
                let reports = self.round(name).0;
                let site = self.site_mut(name);
                if let Some(demotion) =
                    changes::demote(&site.config, Map::new(), &reports, Some(5432))
                {
                    patch(&mut site.config, &demotion.patch);
                    site.server = Server::ReadOnly;
                }
            }
            DropSlot(name) => drop(self.site_mut(name).config.shift_remove("slots")),
            ReplaceSettings(name) => {
                let config = &mut self.site_mut(name).config;
                let stored = config.clone();
                config.retain(|key, _| key == "standby_cluster");
                changes::keep_records(&stored, config);
            }
        }
    }

    fn promote(&mut self, name: Name, is_test: bool) {
        let (global, other) = (self.world(name).global, name.other());
        if self.is_writable(name) && !changes::can_supersede(&global.links, &self.round(name).0) {
            return;
        }
        let upstream = global
            .upstream_site()
            .filter(|_| is_test || self.responds(other) && self.is_writable(other));
        let now = self.now();
        let site = self.site_mut(name);
        let change = changes::promote(&site.config, upstream, now);
        patch(&mut site.config, &change);
        // A site that was a standby cluster a moment ago asks no other.
        if global.standby_cluster.is_some() {
            site.server = Server::Writable;
        }
    }

    fn perform(&mut self, act: Act) {
        self.begin(act);
        for _ in 0..10 {
            if [Shop, West].map(|it| self.run_leader(it)) == [false; 2] {
                return;
            }
        }
        panic!("the records keep changing: {self:?}");
    }

    /// Returns whether the site has changed.
    fn run_leader(&mut self, name: Name) -> bool {
        if self.site(name).server == Server::Down {
            return false;
        }
        let (reports, config) = self.round(name);
        let mut w = self.world(name);
        w.memory.link.record(reports, NOW);
        match config {
            Some(config) => self.site_mut(name).config = config,
            None if w.step() == Step::StartJob(Job::Promote) => {
                self.site_mut(name).server = Server::Writable
            }
            None if matches!(w.step(), Step::StartJob(Job::Stop { .. })) => {
                self.site_mut(name).server = Server::ReadOnly
            }
            None => return false,
        }
        true
    }

    fn problem(&self, name: Name) -> Option<Problem> {
        if self.is_writable(name) || self.is_standby(name) {
            return self.round(name).0.pop()?.problem;
        }
        let text = superseded(name.scope(), name.other().scope());
        Some(Problem::new(
            ProblemKind::SiteSuperseded,
            name.scope(),
            text,
        ))
    }

    /// Returns the changes of a role that either site advises.
    fn advice(&self) -> Vec<Act> {
        let problems = [Shop, West].map(|it| self.problem(it));
        let commands = [
            ("promote-cluster shop", Promote(Shop)),
            ("promote-cluster west", Promote(West)),
            ("demote-cluster shop", Demote(Shop)),
            ("demote-cluster west", Demote(West)),
        ];
        let is_printed = |command| {
            problems
                .iter()
                .flatten()
                .any(|it| it.text.contains(command))
        };
        commands
            .into_iter()
            .filter_map(|(command, act)| is_printed(command).then_some(act))
            .collect()
    }

    /// Follows each choice that the problems offer.
    fn assert_heals(&self, max_commands: usize) {
        let advice = self.advice();
        if advice.is_empty() {
            let is_followed =
                |it: Name| self.is_writable(it) && self.used_slot(it.other()).is_some();
            assert!(is_followed(Shop) != is_followed(West), "{self:?}");
            assert!(
                self.problem(Shop).or(self.problem(West)).is_none(),
                "{self:?}"
            );
        }
        // A promotion of a superseded site makes the other one read-only, which then offers the same choice.
        let has_demotion = advice.iter().any(|it| matches!(it, Demote(_)));
        for act in advice {
            if max_commands == 1 && has_demotion && matches!(act, Promote(_)) {
                continue;
            }
            assert!(max_commands > 0, "{self:?}");
            let mut next = self.clone();
            next.perform(act);
            next.assert_heals(max_commands - 1);
        }
    }

    /// Describes the state. Terms grow without limit, so it has only their order.
    fn key(&self) -> String {
        let [shop, west] = [Shop, West].map(|it| self.own(it).term);
        let is_test = |it| self.own(it).purpose == Some(Purpose::Test);
        let roles = [Shop, West].map(|it| (self.site(it).server, self.is_standby(it), is_test(it)));
        format!("{roles:?} {:?} {}", shop.cmp(&west), self.is_cut)
    }
}

#[test]
fn from_each_state_the_printed_commands_lead_to_one_writable_site_that_the_other_follows() {
    let acts = [Shop, West].map(|it| [Promote(it), Test(it), Demote(it), Lose(it), Boot(it)]);
    let mut seen = std::collections::BTreeSet::new();
    let mut queue = std::collections::VecDeque::from([Sites::after(&[])]);
    while let Some(sites) = queue.pop_front() {
        // Each other state leads to one of these when the hosts and the network return.
        if sites.responds(Shop) && sites.responds(West) {
            let is_production =
                |it| sites.is_writable(it) && sites.own(it).purpose != Some(Purpose::Test);
            assert!(!is_production(Shop) || !is_production(West), "{sites:?}");
            sites.assert_heals(2);
            let mut without_slots = sites.clone();
            without_slots.begin(DropSlot(Shop));
            without_slots.perform(DropSlot(West));
            without_slots.assert_heals(2);
        }
        for act in acts.into_iter().flatten().chain([Cut, Open]) {
            let mut next = sites.clone();
            next.perform(act);
            if seen.insert(next.key()) {
                queue.push_back(next);
            }
        }
    }
    assert!(seen.len() > 50, "{}", seen.len());
}

#[test]
fn a_promotion_supersedes_a_site_unless_it_is_a_test() {
    let rows: [(&[Act], bool); 19] = [
        (&[Promote(West)], true),
        (&[Edit(West)], true),
        (&[Promote(West), Promote(West)], true),
        (&[Promote(West), Lose(Shop), Boot(West)], true),
        (&[Cut, Promote(West)], true),
        (&[Cut, Test(West), Open], true),
        (&[Lose(Shop), Test(West), Boot(West)], true),
        (&[Cut, Promote(West), Lose(Shop), Demote(West), Open], true),
        (&[Cut, Promote(West), Open, Promote(Shop)], true),
        (&[Cut, Promote(West), Open], false),
        (&[Cut, Edit(West), Open], false),
        (&[Cut, Promote(West), Open, Cut], false),
        (&[Cut, Promote(West), Boot(Shop), Open], false),
        (&[Lose(Shop), Promote(West)], false),
        (
            &[Lose(Shop), Promote(West), Boot(Shop), DropSlot(West)],
            false,
        ),
        (&[Lose(Shop), Promote(West), ReplaceSettings(West)], false),
        (&[Cut, Promote(West), Lose(Shop), Open], false),
        (&[Promote(West), Lose(Shop), Promote(West)], false),
        (
            &[Promote(West), Demote(West), Lose(Shop), Promote(West)],
            false,
        ),
    ];
    for (acts, is_writable) in rows {
        let mut sites = Sites::after(acts);
        assert!(is_writable || !sites.is_writable(Shop), "{sites:?}");
        sites.perform(Boot(Shop));
        assert_eq!(sites.is_writable(Shop), is_writable, "{sites:?}");
    }
    // Production need not have noticed the test.
    let mut sites = Sites::after(&[]);
    sites.begin(Promote(West));
    sites.perform(Boot(Shop));
    assert!(sites.is_writable(Shop));
}

#[test]
fn a_copy_retains_no_wal_and_the_printed_commands_end_its_link() {
    for acts in [&[Promote(West), Boot(Shop)][..], &[Cut, Test(West), Open]] {
        let mut sites = Sites::after(acts);
        assert_eq!(sites.slots(West), [""; 0]);
        let [text, of_west] = [Shop, West].map(|it| sites.problem(it).unwrap().text);
        assert_eq!(text, of_west);
        for name in [Shop, West] {
            let start = format!("primacy edit-config {}", name.scope());
            let command = text.split('`').find(|it| it.starts_with(&start)).unwrap();
            for path in command.split(' ').filter_map(|it| it.strip_suffix("=null")) {
                let (section, key) = path.split_once('.').unwrap();
                if let Some(Value::Object(section)) = sites.site_mut(name).config.get_mut(section) {
                    section.shift_remove(key);
                }
            }
            sites.perform(Boot(name));
            assert!(
                sites.problem(name).is_none() && sites.slots(name).is_empty(),
                "{sites:?}"
            );
        }
    }
}

#[test]
fn a_demotion_with_the_host_of_a_silent_site_uses_the_slot() {
    let sites = Sites::after(&[Cut, Promote(West)]);
    for (host, slot) in [("shop", json!("site_west")), ("third", Value::Null)] {
        let demotion = changes::demote(
            &sites.west.config,
            object(json!({"host": host})),
            &sites.round(West).0,
            None,
        );
        assert_eq!(
            demotion.unwrap().patch["standby_cluster"]["primary_slot_name"],
            slot
        );
    }
}

#[test]
fn production_is_not_demoted_to_follow_its_standby_site() {
    assert!(Sites::after(&[Demote(Shop)]).is_writable(Shop));
}

#[test]
fn replaced_settings_keep_the_results_of_backups() {
    let config = |text: &str| serde_json::from_str::<primacy_config::Map>(text).unwrap();
    let stored = config(r#"{"backup": {"daily": "01:00", "results": {"new": 1}}}"#);
    for file in [
        "{}",
        r#"{"backup": null}"#,
        r#"{"backup": {"results": {"old": 1}}}"#,
    ] {
        let mut replacement = config(file);
        changes::keep_records(&stored, &mut replacement);
        assert_eq!(
            replacement,
            config(r#"{"backup": {"results": {"new": 1}}}"#),
            "{file}"
        );
    }
}
