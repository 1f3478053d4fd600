//! Checks whether enough members of a store respond.

use std::collections::BTreeSet;

use primacy_model::{Problem, ProblemKind};
use tokio::time::Instant;

use crate::store::{Store, StoreMember, StoreMemberState};

/// The members of a store at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Majority {
    pub members: Vec<StoreMember>,
    pub is_embedded: bool,
}

impl Majority {
    /// Asks the store for its members. Returns `None` if it does not show them.
    pub async fn of(store: &dyn Store, deadline: Instant) -> Option<Self> {
        let members = store.members(deadline).await.ok()?;
        let is_embedded = store.kind() == "raft";
        (!members.is_empty()).then_some(Majority {
            members,
            is_embedded,
        })
    }

    /// Returns how many members must take part in a decision.
    pub fn needed(&self) -> usize {
        self.members.len() / 2 + 1
    }

    /// Returns the members that respond and have a vote.
    pub fn voters(&self) -> impl Iterator<Item = &StoreMember> {
        let members = self.members.iter();
        members.filter(|it| {
            matches!(
                it.state,
                StoreMemberState::Leader | StoreMemberState::Follower | StoreMemberState::Responds
            )
        })
    }

    pub fn responding(&self) -> usize {
        self.voters().count()
    }

    /// Returns whether the store works now, and stops with the loss of one more member.
    pub fn is_minimal(&self) -> bool {
        self.responding() == self.needed()
    }

    /// Returns the voters of which each is needed for the majority.
    pub fn indispensable(&self) -> impl Iterator<Item = &StoreMember> {
        self.voters().filter(|_| self.is_minimal())
    }

    /// Returns the sites whose loss would leave no majority. A voter without a site counts as a survivor.
    pub fn indispensable_sites(&self) -> BTreeSet<String> {
        let is_indispensable = |site: &String| {
            let others = self.voters().filter(|it| it.site.as_ref() != Some(site));
            others.count() < self.needed()
        };
        let sites = self.voters().filter_map(|it| it.site.clone());
        sites.filter(is_indispensable).collect()
    }

    /// Returns the problem of a store that has no majority.
    pub fn loss(&self) -> Option<Problem> {
        let remedy = match self.is_embedded {
            true => {
                "Start them. If they are lost permanently, run `primacy store recover` on a remaining host. If they boot later, they must be able to reach that host, or they may revive the old store"
            }
            false => "Start them",
        };
        let text = format!(
            "{} has no majority: {}. {remedy}",
            self.name(),
            self.count()
        );
        (self.responding() < self.needed())
            .then(|| Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, text))
    }

    /// Returns the problems of a store that works.
    pub fn problems(&self) -> Vec<Problem> {
        let size = primacy_config::problems::of_store_size(self.members.len(), self.is_embedded);
        let silent = (self.responding() < self.members.len()).then(|| {
            let text = format!(
                "{} is incomplete: {}. Start or replace them",
                self.name(),
                self.count()
            );
            Problem::new(ProblemKind::StoreMemberSilent, Problem::STORE, text)
        });
        silent.into_iter().chain(size).collect()
    }

    fn name(&self) -> &'static str {
        if self.is_embedded {
            "the embedded store"
        } else {
            "the store"
        }
    }

    fn count(&self) -> String {
        let verb = if self.responding() == 1 {
            "responds"
        } else {
            "respond"
        };
        let mut text = format!(
            "{} of {} members {verb}, {} are needed",
            self.responding(),
            self.members.len(),
            self.needed()
        );
        for (state, label) in [
            (StoreMemberState::Silent, "no response from"),
            (StoreMemberState::CatchingUp, "still catching up:"),
        ] {
            let members = self.members.iter().filter(|it| it.state == state);
            let addresses: Vec<&str> = members.map(|it| it.address.as_str()).collect();
            if !addresses.is_empty() {
                text += &format!("; {label} {}", addresses.join(", "));
            }
        }
        text
    }
}
