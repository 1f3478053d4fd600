//! Simulates links. A message on a cut link is lost, and connections retransmit lost packets.

use std::time::Duration;

use crate::world::{NodeId, World};

/// Linux's initial TCP retransmission timeout, which doubles with each attempt.
const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);
/// Retransmission stops at this timeout, because every caller has given up by then.
const LAST_RETRANSMISSION: Duration = Duration::from_secs(30);
/// Packet loss of a lossy link, per thousand.
const LOSS: u32 = 400;
/// The lasting delay in each direction.
const DELAY: Duration = Duration::from_millis(75);

/// One end of a message: a node, or the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Node(NodeId),
    Store,
}

/// The state of all links, separately for each direction.
#[derive(Debug)]
pub(crate) struct Network {
    ends: usize,
    /// The number of faults that cut each link, from row to column.
    cut: Vec<u32>,
    /// The number of faults that slow each link, indexed like `cut`. `lossy` counts those that drop packets.
    slow: Vec<u32>,
    lossy: Vec<u32>,
    /// The store answers slowly.
    pub(crate) slow_store: u32,
    /// The number of faults that delay the store's responses, by node.
    pub(crate) late_store: Vec<u32>,
    /// The number of faults that delay requests to the store, by node.
    pub(crate) late_requests: Vec<u32>,
    /// The number of faults that silence the API, by node.
    pub(crate) silent_api: Vec<u32>,
    /// The number of faults that slow name lookups, by node.
    pub(crate) slow_dns: Vec<u32>,
    /// The number of faults that make name lookups fail, by node.
    pub(crate) no_dns: Vec<u32>,
    /// The number of faults that add [`DELAY`] to all links, by node.
    pub(crate) distant: Vec<u32>,
    /// The number of faults that leave new connections without a response, by node.
    pub(crate) ignores_connections: Vec<u32>,
    /// Lost responses of the store, per thousand.
    pub(crate) lossy_store: u32,
}

impl Network {
    pub(crate) fn new(nodes: usize) -> Self {
        let ends = nodes + 1;
        Network {
            ends,
            cut: vec![0; ends * ends],
            slow: vec![0; ends * ends],
            lossy: vec![0; ends * ends],
            slow_store: 0,
            late_store: vec![0; nodes],
            late_requests: vec![0; nodes],
            silent_api: vec![0; nodes],
            slow_dns: vec![0; nodes],
            no_dns: vec![0; nodes],
            distant: vec![0; nodes],
            ignores_connections: vec![0; nodes],
            lossy_store: 0,
        }
    }

    fn index(&self, from: End, to: End) -> usize {
        let number = |end| match end {
            End::Node(node) => node,
            End::Store => self.ends - 1,
        };
        number(from) * self.ends + number(to)
    }

    /// Messages from one to the other are lost from now on.
    pub(crate) fn cut(&mut self, from: End, to: End) {
        let index = self.index(from, to);
        self.cut[index] += 1;
    }

    /// Undoes one `cut`.
    pub(crate) fn mend(&mut self, from: End, to: End) {
        let index = self.index(from, to);
        self.cut[index] = self.cut[index].saturating_sub(1);
    }

    pub(crate) fn mend_all(&mut self) {
        self.cut.fill(0);
        self.slow.fill(0);
        self.lossy.fill(0);
        self.slow_store = 0;
        self.late_store.fill(0);
        self.late_requests.fill(0);
        self.silent_api.fill(0);
        self.slow_dns.fill(0);
        self.no_dns.fill(0);
        self.distant.fill(0);
        self.ignores_connections.fill(0);
        self.lossy_store = 0;
    }

    /// Returns the counter of faults that slow the link.
    pub(crate) fn slow(&mut self, from: End, to: End) -> &mut u32 {
        let index = self.index(from, to);
        &mut self.slow[index]
    }

    /// Returns the counter of faults that drop packets on the link.
    pub(crate) fn lossy(&mut self, from: End, to: End) -> &mut u32 {
        let index = self.index(from, to);
        &mut self.lossy[index]
    }

    pub(crate) fn passes(&self, from: End, to: End) -> bool {
        self.cut[self.index(from, to)] == 0
    }

    /// Returns whether a request of `from` reaches the API of `of`.
    pub(crate) fn reaches_api(&self, from: NodeId, of: NodeId) -> bool {
        self.silent_api[of] == 0 && self.passes(End::Node(from), End::Node(of))
    }

    /// Returns whether messages pass in both directions.
    pub(crate) fn connects(&self, one: NodeId, other: NodeId) -> bool {
        self.passes(End::Node(one), End::Node(other))
            && self.passes(End::Node(other), End::Node(one))
    }
}

impl World {
    /// How long a message takes.
    pub(crate) fn delay(&mut self) -> Duration {
        match self.below(200) {
            0 => self.millis(20, 300),
            _ => self.millis(0, 2),
        }
    }

    /// Returns the latency from one member to another.
    pub(crate) fn delay_between(&mut self, from: NodeId, to: NodeId) -> Duration {
        let delay = self.delay();
        delay + self.held_up(End::Node(from), End::Node(to))
    }

    pub(crate) fn round_trip(&mut self, from: NodeId, to: NodeId) -> Duration {
        self.delay_between(from, to) + self.delay_between(to, from)
    }

    /// Returns the duration of a name lookup, or `None` if it fails.
    pub(crate) fn lookup_delay(&mut self, node: NodeId) -> Option<Duration> {
        if self.network.no_dns[node] > 0 {
            return None;
        }
        Some(match self.network.slow_dns[node] {
            0 => Duration::ZERO,
            _ => self.millis(250, 3_000),
        })
    }

    /// Returns the duration of the handshakes for a new connection, or `None` if they get no response.
    pub(crate) fn handshake_delay(&mut self, from: NodeId, to: NodeId) -> Option<Duration> {
        if self.network.ignores_connections[to] > 0 {
            return None;
        }
        let tcp = self.round_trip(from, to);
        Some(match self.plan.tls {
            true => tcp + self.round_trip(from, to),
            false => tcp,
        })
    }

    /// Returns the time to open a connection to a host name, or `None` if that fails.
    pub(crate) fn connection_delay(&mut self, from: NodeId, to: NodeId) -> Option<Duration> {
        Some(self.lookup_delay(from)? + self.handshake_delay(from, to)?)
    }

    /// Returns the time until a request on a new connection reaches the API of `to`, or `None` if it never does.
    pub(crate) fn request_delay(&mut self, from: NodeId, to: NodeId) -> Option<Duration> {
        if !self.network.reaches_api(from, to) {
            return None;
        }
        Some(self.connection_delay(from, to)? + self.delay_between(from, to))
    }

    /// Returns the delay that faults add on a link. Lost packets are retransmitted with exponential backoff.
    fn held_up(&mut self, from: End, to: End) -> Duration {
        let mut delay = Duration::ZERO;
        for end in [from, to] {
            if matches!(end, End::Node(node) if self.network.distant[node] > 0) {
                delay += DELAY;
            }
        }
        if *self.network.slow(from, to) > 0 {
            delay += self.millis(50, 2_500);
        }
        if *self.network.lossy(from, to) > 0 {
            let mut again = FIRST_RETRANSMISSION;
            while again < LAST_RETRANSMISSION && self.chance(LOSS) {
                delay += again;
                again *= 2;
            }
        }
        delay
    }

    /// Returns the one-way latency of the store.
    pub(crate) fn store_delay(&mut self) -> Duration {
        if self.network.slow_store > 0 {
            self.millis(100, 4_000)
        } else {
            self.delay()
        }
    }

    /// Returns the latency of a request to the store. A retransmitted request may arrive after its timeout, and after later requests on
    /// other connections.
    pub(crate) fn store_request_delay(&mut self, node: NodeId) -> Duration {
        let held_up = self.held_up(End::Node(node), End::Store);
        held_up
            + if self.network.late_requests[node] > 0 && self.chance(300) {
                self.millis(0, 9_000)
            } else {
                self.store_delay()
            }
    }

    /// Returns the latency of a watch event.
    pub(crate) fn watch_delay(&mut self, node: NodeId) -> Duration {
        let delay = self.store_delay();
        delay + self.held_up(End::Store, End::Node(node))
    }

    /// Returns the latency of the store's response.
    pub(crate) fn store_answer_delay(&mut self, node: NodeId) -> Duration {
        let held_up = self.held_up(End::Store, End::Node(node));
        held_up
            + if self.network.late_store[node] > 0 {
                self.millis(0, 9_000)
            } else {
                self.store_delay()
            }
    }
}
