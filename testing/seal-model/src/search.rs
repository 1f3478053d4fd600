//! Visits all states, breadth first. States that differ only in the names of the members count as one.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use crate::config::Config;
use crate::state::{Event, Keys, Member, NOBODY, NONE, Set, State, Violation, has};

/// Maximum number of states. Each needs about 170 bytes.
const LIMIT: usize = 20_000_000;

fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word ^ 0x9e37_79b9_7f4a_7c15)
        .wrapping_mul(0xd6e8_feb8_6659_fd93_a076_1d64_78bd_642f);
    (product as u64) ^ (product >> 64) as u64
}

/// The hasher for fingerprints, which are hashes already.
#[derive(Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn write(&mut self, _: &[u8]) {}
    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

type Seen = HashMap<u64, u32, BuildHasherDefault<Identity>>;

fn permutations<const N: usize>() -> Vec<[u8; N]> {
    let mut found = vec![];
    let mut order: Vec<u8> = (0..N as u8).collect();
    fn go<const N: usize>(order: &mut Vec<u8>, from: usize, found: &mut Vec<[u8; N]>) {
        if from == N {
            let mut one = [0; N];
            one.copy_from_slice(order);
            found.push(one);
            return;
        }
        for i in from..N {
            order.swap(from, i);
            go(order, from + 1, found);
            order.swap(from, i);
        }
    }
    go(&mut order, 0, &mut found);
    found
}

fn renamed<const N: usize>(state: &State<N>, names: &[u8; N]) -> State<N> {
    let one = |member: u8| {
        if member == NOBODY {
            NOBODY
        } else {
            names[member as usize]
        }
    };
    let set = |members: Set| match members {
        NONE => NONE,
        _ => (0..N as u8)
            .filter(|m| has(members, *m))
            .fold(0, |to, m| to | 1 << names[m as usize]),
    };
    let keys = |keys: Keys| Keys {
        leader: one(keys.leader),
        primary: one(keys.primary),
        voters: set(keys.voters),
        ..keys
    };
    let mut other = *state;
    other.keys = keys(state.keys);
    other.newest = one(state.newest);
    for (from, member) in state.members.iter().enumerate() {
        let mut confirmed = [0; N];
        for (s, length) in member.confirmed.iter().enumerate() {
            confirmed[names[s] as usize] = *length;
        }
        other.members[names[from] as usize] = Member {
            view: keys(member.view),
            upstream: one(member.upstream),
            names: set(member.names),
            old_names: set(member.old_names),
            deposes: one(member.deposes),
            writer: one(member.writer),
            confirmed,
            ..*member
        };
    }
    other
}

fn fingerprint<const N: usize>(state: &State<N>, names: &[[u8; N]]) -> u64 {
    let hash = |state: &State<N>| {
        let words = state.members.iter().flat_map(Member::packed);
        mix(words.fold(mix(1, state.packed()), mix), 2)
    };
    // Sort the members by their fields without names. Only members that are equal in those can change places.
    let nameless = state.members.map(|member| member.nameless());
    let in_order = |names: &&[u8; N]| {
        let mut order = [0; N];
        for (name, member) in names.iter().zip(nameless) {
            order[*name as usize] = member;
        }
        order.is_sorted()
    };
    names
        .iter()
        .filter(in_order)
        .map(|names| hash(&renamed(state, names)))
        .min()
        .unwrap_or_default()
}

/// The number of writes of `/sync` that a recovery may need.
const RECOVERY_WRITES: u8 = 3;

#[derive(Debug)]
pub struct Found {
    pub states: usize,
    /// The shortest counterexample.
    pub violation: Option<(Violation, Vec<Event>)>,
    /// The search has visited every state.
    pub complete: bool,
    /// The number of states from which the cluster cannot recover, and the steps to the first one.
    pub stuck: Option<(usize, Vec<Event>)>,
}

pub fn search(config: &Config) -> Found {
    match config.members {
        3 => search_with::<3>(config),
        4 => search_with::<4>(config),
        5 => search_with::<5>(config),
        members => panic!("the model has 3 to 5 members, not {members}"),
    }
}

fn search_with<const N: usize>(config: &Config) -> Found {
    let names = permutations::<N>();
    let first = config
        .prefix
        .iter()
        .fold(State::<N>::initial(config), |state, event| {
            let mut next = vec![];
            state.next(config, &mut next);
            let step = next.into_iter().find(|step| step.0 == *event);
            step.unwrap_or_else(|| panic!("{event:?} is not possible at its place in the prefix"))
                .1
        });
    let mut states = vec![first];
    let mut parents: Vec<(u32, Event)> = vec![(0, Event::Read(0))];
    let mut edges: Vec<(u32, u32)> = vec![];
    let mut seen = Seen::default();
    seen.insert(fingerprint(&first, &names), 0);
    let (mut at, mut next) = (0, vec![]);
    let mut violation = None;
    let path = |parents: &[(u32, Event)], mut at: usize| {
        let mut events = vec![];
        while at > 0 {
            events.push(parents[at].1);
            at = parents[at].0 as usize;
        }
        events.reverse();
        events
    };
    'all: while at < states.len() && states.len() < LIMIT {
        let state = states[at];
        state.next(config, &mut next);
        for (event, to, wrong) in next.drain(..) {
            if let Some(wrong) = wrong {
                let mut events = path(&parents, at);
                events.push(event);
                violation = Some((wrong, events));
                break 'all;
            }
            let new = states.len() as u32;
            let index = *seen.entry(fingerprint(&to, &names)).or_insert(new);
            if index == new {
                states.push(to);
                parents.push((at as u32, event));
            }
            if config.liveness && !event.is_fault() {
                edges.push((index, at as u32));
            }
        }
        at += 1;
    }
    let complete = at == states.len();
    let stuck = (config.liveness && complete).then(|| {
        let mut good: Vec<bool> = states.iter().map(State::serves).collect();
        edges.sort_unstable();
        let mut todo: Vec<u32> = (0..states.len() as u32)
            .filter(|i| good[*i as usize])
            .collect();
        while let Some(to) = todo.pop() {
            let from = edges.partition_point(|edge| edge.0 < to);
            for (_, before) in edges[from..].iter().take_while(|edge| edge.0 == to) {
                if !std::mem::replace(&mut good[*before as usize], true) {
                    todo.push(*before);
                }
            }
        }
        // A state that has used up its versions is stuck only because of the limit.
        let stuck = |index: &usize| {
            !good[*index] && states[*index].keys.version + RECOVERY_WRITES <= config.versions
        };
        let bad = (0..states.len()).filter(stuck).count();
        let first = (0..states.len()).find(stuck);
        (
            bad,
            first.map(|first| path(&parents, first)).unwrap_or_default(),
        )
    });
    Found {
        states: states.len(),
        violation,
        complete,
        stuck,
    }
}
