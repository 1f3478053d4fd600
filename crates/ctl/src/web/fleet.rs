//! The stores, and the list of the clusters in each. No agent is asked for it.
//!
//! A watch is silent if nothing changes, and also if the store hangs. So the list counts as current only while reads succeed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use primacy_client::{Remote, Target, store_deadline};
use primacy_config::{ClientConfig, DcsSection, Map};
use primacy_dcs::{Credentials, Namespace, StoreError, WatchEvent};
use primacy_model::{Member, chain};
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep, sleep_until};

use super::address::{name_of, target_of};
use super::lag::LagHistory;
use super::summary::{Health, Summary};
use crate::Failure;
use crate::context::{Context, load};

/// Minimum time between two requests to a store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A store whose watch reads all keys is polled instead. It spends at most one part in this many on the console's reads.
const POLL_FACTOR: u32 = 5;
/// Time between two updates of the list from a watch. It joins the events of busy clusters.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two reads of everything that a watch follows, and between two attempts to list a store that has refused it.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum delay of a response, after which the list counts as old. An election in the store is shorter.
const RESPONSE_MARGIN: Duration = Duration::from_secs(4);

/// A configuration file.
pub(super) struct Source {
    /// `None` for the first file.
    file: Option<String>,
    pub(super) remote: Arc<Remote>,
    /// The cluster and the member that the file describes.
    target: Option<Target>,
    local: Option<Member>,
}

/// One namespace of one store.
pub(super) struct Store {
    section: DcsSection,
    /// The files that name it. Each may have other credentials for the agents.
    sources: Vec<Arc<Source>>,
    pub(super) listing: Mutex<Listing>,
}

#[derive(Default)]
pub(super) struct Listing {
    pub(super) clusters: BTreeMap<String, Listed>,
    /// The last response of the store.
    pub(super) confirmed_at: Option<Timestamp>,
    current_until: Option<Instant>,
    /// The failure of the last request.
    pub(super) error: Option<String>,
    /// Why only the clusters of the files are listed.
    pub(super) refusal: Option<String>,
}

#[derive(Default)]
pub(super) struct Listed {
    pub(super) summary: Summary,
    /// The same with what the agents report, while a page of the cluster is open.
    pub(super) polled: Option<Summary>,
    pub(super) lag: LagHistory,
    /// The store does not have it. It is known once the agents were asked.
    pub(super) postgresql: Option<String>,
}

/// Returns the stores of all configuration files. Afterwards, `context` has the configuration of the last file.
pub(super) fn stores(context: &mut Context) -> Result<Vec<Store>, Failure> {
    let mut stores: Vec<Store> = Vec::new();
    let mut files = context.options.texts("config-file").into_iter().skip(1);
    let mut file = None;
    loop {
        let target = context.target_of_own_group().ok();
        let source = Arc::new(Source {
            file,
            remote: Arc::new(context.connect()?),
            local: target.as_ref().and_then(|it| context.local_member(it)),
            target,
        });
        let (section, prefix) = (context.store_section()?, source.namespace());
        let is_same = |it: &&mut Store| {
            it.section == section && it.sources[0].namespace().prefix() == prefix.prefix()
        };
        match stores.iter_mut().find(is_same) {
            Some(store) => store.sources.push(source),
            None => stores.push(Store {
                section,
                sources: vec![source],
                listing: Mutex::default(),
            }),
        }
        file = files.next();
        match file {
            Some(_) => context.tree = load(file.clone(), &context.variables)?,
            None => return Ok(stores),
        }
    }
}

impl Source {
    fn namespace(&self) -> Namespace {
        Namespace::new(&self.remote.namespace)
    }
}

impl Listed {
    pub(super) fn shown(&self) -> &Summary {
        self.polled.as_ref().unwrap_or(&self.summary)
    }
}

impl Listing {
    pub(super) fn is_current(&self, now: Instant) -> bool {
        self.error.is_none() && self.current_until.is_some_and(|it| now < it)
    }

    pub(super) fn health(&self, summary: &Summary, now: Instant) -> Health {
        match self.is_current(now) {
            true => Health::of(&summary.findings, summary.is_paused),
            false => Health::Unknown,
        }
    }
}

impl Store {
    /// Returns its kind and its namespace.
    pub(super) fn label(&self) -> String {
        let source = &self.sources[0];
        format!(
            "{} {}",
            source.remote.store.kind(),
            source.namespace().prefix()
        )
    }

    /// Returns the file for a listed cluster, and the members that can be asked without the store.
    pub(super) fn find(&self, name: &str) -> Option<(Arc<Source>, Vec<Member>)> {
        let mut members = self
            .listing
            .lock()
            .clusters
            .get(name)?
            .summary
            .members
            .clone();
        let target = target_of(name);
        let is_own = |it: &&Arc<Source>| {
            it.target
                .as_ref()
                .is_some_and(|it| it.scope == target.scope)
        };
        let source = self.sources.iter().find(is_own).unwrap_or(&self.sources[0]);
        if members.is_empty() && source.target.as_ref() == Some(&target) {
            members.extend(source.local.clone());
        }
        Some((source.clone(), members))
    }

    /// Uses the credentials that the files have now. `first` is the content of the first file.
    pub(super) fn reload(&self, context: &Context, first: &Map) -> Result<(), Failure> {
        for Source { file, remote, .. } in self.sources.iter().map(Arc::as_ref) {
            let tree = match file {
                Some(_) => load(file.clone(), &context.variables)?,
                None => first.clone(),
            };
            let config = ClientConfig::from_local(&tree.into())?;
            remote.members.replace(primacy_client::http::MemberApi::new(
                &config,
                context.insecure,
            ));
            remote.store.authenticate_as(Credentials::of(&config.dcs));
        }
        Ok(())
    }

    /// Keeps the listing current.
    pub(super) async fn follow(&self) {
        let names = self.targets().map(|it| (name_of(it), Listed::default()));
        self.listing.lock().clusters.extend(names);
        let mut follower = Follower {
            store: self,
            remote: &self.sources[0].remote,
            namespace: self.sources[0].namespace(),
            events: None,
            list_at: Instant::now(),
            has_listed: false,
        };
        loop {
            let began = Instant::now();
            let result = follower.read().await;
            let pause = match (&result, &follower.events) {
                (Ok(()), None) => POLL_INTERVAL.max(began.elapsed() * POLL_FACTOR),
                _ => POLL_INTERVAL,
            };
            follower.publish(result, pause);
            follower.wait(Instant::now() + pause).await;
        }
    }

    fn targets(&self) -> impl Iterator<Item = &Target> {
        self.sources.iter().filter_map(|it| it.target.as_ref())
    }
}

struct Follower<'a> {
    store: &'a Store,
    remote: &'a Remote,
    namespace: Namespace,
    events: Option<Receiver<WatchEvent>>,
    /// When to list the namespace next.
    list_at: Instant,
    has_listed: bool,
}

impl Follower<'_> {
    async fn read(&mut self) -> Result<(), StoreError> {
        let (client, prefix) = (&self.remote.store, self.namespace.prefix().to_owned());
        let mut refusal = None;
        if Instant::now() >= self.list_at {
            match client.read(&prefix, store_deadline()).await {
                Ok(snapshot) => {
                    // Only the watch of a store with revisions transfers single keys.
                    if snapshot.revision.is_some() {
                        self.events.get_or_insert_with(|| client.watch(&prefix));
                        self.list_at = Instant::now() + LIST_INTERVAL;
                    }
                    self.namespace.replace(snapshot.entries);
                    self.has_listed = true;
                    self.store.listing.lock().refusal = None;
                    return Ok(());
                }
                Err(error) if self.has_listed || self.store.targets().next().is_none() => {
                    return Err(error);
                }
                Err(error) => refusal = Some(error),
            }
        }
        if self.has_listed {
            let absent_key = format!("{prefix}.console");
            return client.read(&absent_key, store_deadline()).await.map(drop);
        }
        let scopes = self
            .store
            .targets()
            .map(|it| format!("{prefix}{}/", it.scope.trim_matches('/')));
        let scopes: Vec<String> = scopes.collect();
        let snapshots =
            try_join_all(scopes.iter().map(|it| client.read(it, store_deadline()))).await?;
        self.namespace
            .replace(snapshots.into_iter().flat_map(|it| it.entries).collect());
        if let Some(error) = refusal {
            // A store that was only down at the first attempt is listed at the next one.
            if matches!(error, StoreError::Refused { .. })
                || self.store.listing.lock().refusal.is_some()
            {
                self.list_at = Instant::now() + LIST_INTERVAL;
            }
            self.store.listing.lock().refusal = Some(chain(&error));
        }
        Ok(())
    }

    fn publish(&mut self, result: Result<(), StoreError>, pause: Duration) {
        let listing = &mut *self.store.listing.lock();
        listing.error = result.err().map(|it| chain(&it));
        if listing.error.is_some() {
            if self.has_listed {
                self.list_at = Instant::now();
            }
        } else {
            // The clusters of the files were only assumed so far.
            if listing.confirmed_at.replace(Timestamp::now()).is_none() {
                listing.clusters.clear();
            }
            self.update(listing);
            listing.current_until = Some(Instant::now() + pause + RESPONSE_MARGIN);
        }
        let now = Instant::now();
        let is_current = listing.is_current(now);
        for listed in listing.clusters.values_mut() {
            listed
                .lag
                .record(listed.summary.lag.filter(|_| is_current), now);
        }
    }

    fn update(&mut self, listing: &mut Listing) {
        for (name, cluster) in self.namespace.take_changes() {
            match cluster.map(|it| Summary::of(&name, &it)) {
                Some(summary) => listing.clusters.entry(name).or_default().summary = summary,
                None => drop(listing.clusters.remove(&name)),
            }
        }
    }

    /// Applies the events of the watch until the next read is due.
    async fn wait(&mut self, until: Instant) {
        while let Some(events) = self.events.as_mut().filter(|_| Instant::now() < until) {
            let pause = sleep(UPDATE_INTERVAL);
            tokio::pin!(pause);
            loop {
                tokio::select! {
                    () = &mut pause => break,
                    Some(event) = events.recv() => match event {
                        WatchEvent::Resync => self.list_at = Instant::now(),
                        event => self.namespace.apply(event),
                    },
                }
            }
            let store = self.store;
            self.update(&mut store.listing.lock());
        }
        sleep_until(until).await;
    }
}
