//! The endpoints of etcd: in which order they are asked, and whether they belong to the known store.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_net::Uri;
use rand::seq::SliceRandom;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

use super::discovery::Discovery;
use super::members::{number, serving, urls_of};

/// Time between two checks of all endpoints while none fails. Members are added, moved, and upgraded rarely.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Minimum time between two checks. It limits the requests if an endpoint passes each check, and fails otherwise.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Endpoints {
    configured: Vec<String>,
    /// Where to discover endpoints. The configured ones are the fallback.
    pub(crate) discovery: Option<Discovery>,
    /// Whether to ignore the URLs that members advertise.
    fixed: bool,
    state: Mutex<State>,
    /// The preferred endpoint. Watches subscribe to it.
    current: watch::Sender<String>,
}

struct State {
    /// Initially the configured or discovered endpoints; empty before discovery. After a check, one endpoint per responsive member,
    /// followed by the URLs of the other members.
    known: Vec<String>,
    /// The endpoints of a reloaded configuration. They are only checked, because they may belong to another store.
    suggested: Vec<String>,
    /// The endpoints that responded to the last check, and have not failed since.
    working: HashSet<String>,
    is_checking: bool,
    checked_at: Option<Instant>,
    /// The last sign that the members are changing: a working endpoint failed, or new ones were suggested.
    disturbed_at: Option<Instant>,
    /// The newest term seen, and in which cluster.
    newest: Option<Header>,
    /// How many times another store took the place of the known one.
    replacements: u64,
    /// The release that each endpoint ran when it was last checked.
    releases: HashMap<String, String>,
}

impl State {
    /// Returns whether a check is due. After a disturbance, the intervals double until they are normal again, because the successor of
    /// a removed member may start later, and the next member may be removed soon after.
    fn is_check_due(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|checked_at| {
            let calm = self
                .disturbed_at
                .map(|at| checked_at.saturating_duration_since(at));
            let interval = calm.unwrap_or(CHECK_INTERVAL);
            now >= checked_at + interval.clamp(MIN_CHECK_INTERVAL, CHECK_INTERVAL)
        })
    }
}

/// An endpoint that responds.
pub(crate) struct Checked {
    pub(crate) endpoint: String,
    /// For example `3.4.23`.
    pub(crate) release: Option<String>,
    /// The id of the member behind it.
    pub(crate) member: u64,
    /// The members that it lists, if it belongs to the known store.
    pub(crate) members: Option<Value>,
}

/// Which store an answer comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) cluster: u64,
    /// 0 if the API does not count revisions.
    pub(crate) revision: u64,
    /// 0 if the API proves in another way that answers are current.
    pub(crate) term: u64,
}

impl Header {
    /// Creates the header of an API without revisions and terms.
    pub(crate) fn of_cluster(cluster: u64) -> Self {
        Header {
            cluster,
            revision: 0,
            term: 0,
        }
    }
}

/// Whether an answer comes from the known store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Fresh,
    /// The member has not noticed an election, or its cluster was restored from a snapshot or created again.
    OlderTerm,
    OtherCluster,
}

impl Endpoints {
    pub(crate) fn new(configured: Vec<String>, fixed: bool, discovery: Option<Discovery>) -> Self {
        let mut known = match &discovery {
            Some(_) => Vec::new(),
            None => configured.clone(),
        };
        // Spread the agents over the members.
        known.shuffle(&mut rand::rng());
        let (current, _) = watch::channel(known.first().cloned().unwrap_or_default());
        let state = State {
            known,
            suggested: Vec::new(),
            working: HashSet::new(),
            is_checking: false,
            checked_at: None,
            disturbed_at: None,
            newest: None,
            replacements: 0,
            releases: HashMap::new(),
        };
        Endpoints {
            configured,
            discovery,
            fixed,
            state: Mutex::new(state),
            current,
        }
    }

    /// The endpoints to ask, in this order: first the one that responded last.
    pub(crate) fn in_order(&self) -> Vec<String> {
        let mut order = self.state.lock().known.clone();
        let current = self.current.borrow().clone();
        match order.iter().position(|endpoint| *endpoint == current) {
            Some(position) => order.rotate_left(position),
            None if current.is_empty() => {}
            None => order.insert(0, current),
        }
        order
    }

    /// Returns the known and the configured endpoints, for use when no known endpoint responds.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut seen = HashSet::new();
        let all = self
            .in_order()
            .into_iter()
            .chain(self.configured.iter().cloned());
        all.filter(|endpoint| seen.insert(endpoint.clone()))
            .collect()
    }

    /// Returns the endpoints with which a check begins.
    pub(crate) fn to_check(&self) -> Vec<String> {
        let mut all = self.all();
        let mut suggested = self.state.lock().suggested.clone();
        suggested.retain(|endpoint| !all.contains(endpoint));
        all.append(&mut suggested);
        all
    }

    /// Takes the endpoints of a reloaded configuration. A check adopts those that belong to the known store.
    pub(crate) fn suggest(&self, mut endpoints: Vec<String>) {
        endpoints.retain(|endpoint| !self.configured.contains(endpoint));
        let mut state = self.state.lock();
        if !self.fixed && state.suggested != endpoints {
            state.suggested = endpoints;
            state.disturbed_at = Some(Instant::now());
        }
    }

    /// Records a failure. If the endpoint has worked until now, its member may have been replaced, so a check becomes due.
    pub(crate) fn failed(&self, endpoint: &str) {
        self.avoid(endpoint);
        let mut state = self.state.lock();
        if state.working.remove(endpoint) && !self.fixed {
            state.disturbed_at = Some(Instant::now());
        }
    }

    /// Subscribes to changes of the preferred endpoint.
    pub(crate) fn current(&self) -> watch::Receiver<String> {
        self.current.subscribe()
    }

    /// Makes this the preferred endpoint.
    pub(crate) fn prefer(&self, endpoint: &str) {
        self.current.send_if_modified(|current| {
            let change = current != endpoint;
            if change {
                *current = endpoint.to_owned();
            }
            change
        });
    }

    /// Prefers the next endpoint if this one, which failed, is the preferred one.
    pub(crate) fn avoid(&self, endpoint: &str) {
        if *self.current.borrow() != endpoint {
            return;
        }
        if let Some(next) = self.all().into_iter().find(|other| other != endpoint) {
            self.prefer(&next);
        }
    }

    /// Whether to check all endpoints now. The caller must report the result to [`Endpoints::checked`].
    pub(crate) fn claim_check(&self, is_unreachable: bool) -> bool {
        let mut state = self.state.lock();
        let due = !state.is_checking && (is_unreachable || state.is_check_due(Instant::now()));
        state.is_checking |= due;
        due
    }

    /// The advertised URLs that are worth a check. A loopback address is only of use on the member's own host:
    /// elsewhere, another etcd may listen there.
    pub(crate) fn worth_checking(&self, members: &Value) -> Vec<String> {
        let known = self.to_check();
        let local = self.configured.iter().any(|url| is_loopback(url));
        let mut urls: Vec<String> = serving(members).flat_map(urls_of).collect();
        urls.retain(|url| !self.fixed && !known.contains(url) && (local || !is_loopback(url)));
        urls
    }

    /// Records the result of a check. The members' advertised URLs replace other endpoints only if they respond.
    pub(crate) fn checked(&self, members: &Value, mut checked: Vec<Checked>) {
        checked.sort_by_key(|it| !self.configured.contains(&it.endpoint));
        let mut responsive = Vec::new();
        let mut silent = Vec::new();
        for member in serving(members) {
            let id = number(&member["ID"]);
            let mut endpoints = checked.iter().filter(|it| it.members.is_some());
            match endpoints.find(|it| it.member == id) {
                Some(it) => responsive.push(it.endpoint.clone()),
                None => silent.extend(urls_of(member)),
            }
        }
        // Some other program listens there.
        silent.retain(|url| !checked.iter().any(|it| it.endpoint == *url));
        let local = self.configured.iter().any(|url| is_loopback(url));
        silent.retain(|url| local || !is_loopback(url));

        let mut state = self.state.lock();
        state.is_checking = false;
        state.checked_at = Some(Instant::now());
        let working = checked.iter().filter(|it| it.members.is_some());
        state.working = working.map(|it| it.endpoint.clone()).collect();
        for it in checked {
            if let Some(release) = it.release {
                state.releases.insert(it.endpoint, release);
            }
        }
        if self.fixed || responsive.is_empty() {
            return;
        }
        responsive.shuffle(&mut rand::rng());
        let first = responsive[0].clone();
        let is_current_silent = !responsive.contains(&self.current.borrow());
        responsive.append(&mut silent);
        state.known = responsive;
        drop(state);
        if is_current_silent {
            self.prefer(&first);
        }
    }

    /// The release of each endpoint that may be asked, if it is known.
    pub(crate) fn releases(&self) -> Vec<(String, Option<String>)> {
        let all = self.all();
        let state = self.state.lock();
        let release = |endpoint: String| {
            let release = state.releases.get(&endpoint).cloned();
            (endpoint, release)
        };
        all.into_iter().map(release).collect()
    }

    /// Records the discovered endpoints, or the configured ones if none were found. Returns whether there are any.
    pub(crate) fn discovered(&self, mut found: Vec<String>) -> bool {
        if found.is_empty() {
            found.clone_from(&self.configured);
        }
        found.shuffle(&mut rand::rng());
        self.state.lock().known = found;
        let first = self.state.lock().known.first().cloned();
        first.inspect(|first| self.prefer(first)).is_some()
    }

    /// Compares the header of an answer with the newest one, and remembers the newer one.
    pub(crate) fn check_freshness(&self, header: Header) -> Freshness {
        let mut state = self.state.lock();
        match state.newest {
            Some(newest) if newest.cluster != header.cluster => Freshness::OtherCluster,
            Some(newest) if newest.term > header.term => Freshness::OlderTerm,
            _ => {
                state.newest = Some(header);
                Freshness::Fresh
            }
        }
    }

    /// Takes the answers of all endpoints that reach a majority of their cluster. If none of them belongs to the known
    /// store, another one takes its place. Returns whether one did.
    pub(crate) fn adopt_store(&self, answers: &[(String, Header)]) -> bool {
        let mut state = self.state.lock();
        let Some(known) = state.newest else {
            return false;
        };
        let is_known =
            |header: &Header| header.cluster == known.cluster && header.term >= known.term;
        if answers.iter().any(|(_, header)| is_known(header)) {
            return false;
        }
        // Only the operator's endpoints can introduce another cluster, and most of them must agree. During a partition, a stray member may
        // be the only one that responds.
        let named = match self.discovery {
            Some(_) => &state.known,
            None => &self.configured,
        };
        let is_most = |cluster: u64| {
            let same = answers
                .iter()
                .filter(|(endpoint, header)| header.cluster == cluster && named.contains(endpoint));
            same.count() * 2 > named.len()
        };
        let mut others = answers
            .iter()
            .filter(|(_, header)| header.cluster == known.cluster || is_most(header.cluster));
        let Some((endpoint, header)) = others.next() else {
            return false;
        };
        tracing::warn!(
            %endpoint,
            "etcd was restored from a snapshot, created again, or replaced by another cluster: reading everything again"
        );
        state.newest = Some(*header);
        state.replacements += 1;
        drop(state);
        // Wakes the watches.
        self.current.send_replace(endpoint.clone());
        true
    }

    /// Changes whenever another store takes the place of the known one.
    pub(crate) fn replacements(&self) -> u64 {
        self.state.lock().replacements
    }
}

fn is_loopback(url: &str) -> bool {
    let uri = url.parse::<Uri>().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn header(cluster: u64, term: u64) -> Header {
        Header {
            cluster,
            revision: 1,
            term,
        }
    }

    #[test]
    fn a_store_is_replaced_if_no_endpoint_is_left_of_it() {
        let names: Vec<String> = ["http://a", "http://b"].map(String::from).to_vec();
        let endpoints = Endpoints::new(names, false, None);
        let answer = |endpoint: &str, cluster, term| (endpoint.to_owned(), header(cluster, term));
        assert_eq!(endpoints.check_freshness(header(1, 5)), Freshness::Fresh);
        assert_eq!(
            endpoints.check_freshness(header(1, 4)),
            Freshness::OlderTerm
        );
        assert_eq!(
            endpoints.check_freshness(header(2, 9)),
            Freshness::OtherCluster
        );
        for (answers, adopts) in [
            (vec![], false),
            (
                vec![answer("http://a", 1, 4), answer("http://b", 1, 5)],
                false,
            ),
            (
                vec![answer("http://a", 2, 9), answer("http://b", 1, 6)],
                false,
            ),
            // Only advertised, not configured.
            (vec![answer("http://c", 2, 9)], false),
            (vec![answer("http://c", 1, 2)], true),
            (vec![answer("http://b", 2, 1)], false),
            (
                vec![answer("http://b", 2, 1), answer("http://a", 2, 1)],
                true,
            ),
        ] {
            let before = endpoints.replacements();
            assert_eq!(endpoints.adopt_store(&answers), adopts, "{answers:?}");
            assert_eq!(endpoints.replacements() > before, adopts);
        }
        assert_eq!(endpoints.check_freshness(header(2, 1)), Freshness::Fresh);
        assert_eq!(endpoints.in_order()[0], "http://b");
    }

    #[test]
    fn the_next_endpoint_takes_over_from_a_bad_one() {
        let names: Vec<String> = ["http://a", "http://b"].map(String::from).to_vec();
        let endpoints = Endpoints::new(names, false, None);
        let first = endpoints.in_order()[0].clone();
        endpoints.avoid(&endpoints.in_order()[1]);
        assert_eq!(endpoints.in_order()[0], first);
        endpoints.avoid(&first);
        assert_ne!(endpoints.in_order()[0], first);
        assert!(endpoints.claim_check(false) && !endpoints.claim_check(true));
        endpoints.checked(&Value::Null, Vec::new());
        assert!(!endpoints.claim_check(false) && endpoints.claim_check(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_server_causes_few_checks() {
        let members = json!([
            {"ID": "1", "clientURLs": ["http://a"]},
            {"ID": "2", "clientURLs": ["http://b"]},
        ]);
        let responds = |(member, endpoint): (u64, &&str)| Checked {
            endpoint: endpoint.to_string(),
            release: None,
            member,
            members: Some(members.clone()),
        };
        for (fixed, expected) in [
            (
                false,
                vec![0, 100, 102, 104, 108, 116, 132, 164, 228, 356, 612, 912],
            ),
            (true, vec![0, 300, 600, 900]),
        ] {
            let names = ["http://a", "http://b"];
            let endpoints = Endpoints::new(names.map(String::from).to_vec(), fixed, None);
            let mut checks = Vec::new();
            for second in 0..1000 {
                let (alive, dead) = names.split_at(if second < 100 { 2 } else { 1 });
                dead.iter().for_each(|it| endpoints.failed(it));
                if endpoints.claim_check(false) {
                    endpoints.checked(&members, (1..).zip(alive).map(responds).collect());
                    checks.push(second);
                }
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(checks, expected);
        }
    }

    #[test]
    fn advertised_urls_count_if_they_respond() {
        let members = json!([
            {"ID": "1", "clientURLs": ["http://10.0.0.1:2379"]},
            {"ID": "2", "clientURLs": ["http://10.0.0.2:2379"]},
            {"ID": "3", "clientURLs": ["http://localhost:2379"]},
            {"ID": "4", "clientURLs": ["http://10.0.0.4:2379"], "isLearner": true},
        ]);
        let responds = |endpoint: &str, member, belongs: bool| Checked {
            endpoint: endpoint.into(),
            release: None,
            member,
            members: belongs.then(|| members.clone()),
        };
        for (checked, known) in [
            (vec![], vec!["http://nat:1"]),
            // Advertises an address that only works elsewhere.
            (
                vec![responds("http://nat:1", 1, true)],
                vec!["http://nat:1", "http://10.0.0.2:2379"],
            ),
            (
                vec![
                    responds("http://10.0.0.1:2379", 1, true),
                    responds("http://nat:1", 1, true),
                ],
                vec!["http://nat:1", "http://10.0.0.2:2379"],
            ),
            // Another cluster listens there.
            (
                vec![
                    responds("http://nat:1", 3, true),
                    responds("http://10.0.0.2:2379", 2, false),
                ],
                vec!["http://nat:1", "http://10.0.0.1:2379"],
            ),
            // The configured endpoint is gone.
            (
                vec![responds("http://10.0.0.2:2379", 2, true)],
                vec!["http://10.0.0.2:2379", "http://10.0.0.1:2379"],
            ),
        ] {
            let endpoints = Endpoints::new(vec!["http://nat:1".into()], false, None);
            endpoints.checked(&members, checked);
            assert_eq!(endpoints.in_order(), known);
        }
        let endpoints = Endpoints::new(vec!["http://nat:1".into()], false, None);
        let worth = ["http://10.0.0.1:2379", "http://10.0.0.2:2379"];
        assert_eq!(endpoints.worth_checking(&members), worth);
    }
}
