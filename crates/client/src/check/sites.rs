//! States what the loss of each site would do.

use std::time::Duration;

use itertools::Itertools;
use primacy_dcs::Majority;
use primacy_ha::{SiteLoss, Survival};
use primacy_model::{Member, Problem};
use serde::Serialize;

use super::Facts;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct SiteLine {
    pub site: String,
    /// A member would lead.
    pub survived: bool,
    pub text: String,
}

impl Facts<'_> {
    pub(super) fn site_losses(&self) -> Vec<SiteLoss> {
        let of_store = self
            .store
            .majority
            .as_ref()
            .map(Majority::indispensable_sites);
        SiteLoss::all(
            self.cluster,
            &self.global,
            &self.reports(),
            &of_store.unwrap_or_default(),
        )
    }

    pub(super) fn site_line(
        &self,
        loss: &SiteLoss,
        problems: &[Problem],
        is_lossless: bool,
    ) -> SiteLine {
        let seconds = |time: Duration| time.as_secs_f64().ceil();
        let blocked = "Commits wait until the site returns (synchronous_mode_strict)";
        let result = match &loss.survival {
            Survival::NoLeader(obstacle) => format!("no member leads, because {obstacle}"),
            Survival::TakesOver {
                member,
                needs_lease,
                blocks_commits,
            } => {
                let usual = self.failover_time(problems, *needs_lease);
                let delay = self.failover_delay(std::slice::from_ref(member), &[]);
                let time = seconds(delay.map_or(usual, |it| it.prolong(usual)));
                let commits = match is_lossless {
                    true => "no acknowledged commit is lost",
                    false => "the last commits may be lost",
                };
                let text = format!("{member} takes over within about {time} s, and {commits}");
                [text.as_str()]
                    .into_iter()
                    .chain(blocks_commits.then_some(blocked))
                    .join(". ")
            }
            Survival::Continues {
                leader,
                wait,
                has_remote_member,
            } => {
                let copy = (!has_remote_member && wait.is_some())
                    .then(|| "New commits have no copy in another site".into());
                let wait = match wait {
                    None => Some(blocked.into()),
                    Some(time) => (!time.is_zero())
                        .then(|| format!("Commits wait for about {} s", seconds(*time))),
                };
                [format!("{leader} continues")]
                    .into_iter()
                    .chain(wait)
                    .chain(copy)
                    .join(". ")
            }
        };
        SiteLine {
            site: loss.site.clone(),
            survived: !matches!(loss.survival, Survival::NoLeader(_)),
            text: format!("If site {} is lost, {result}.", loss.site),
        }
    }

    pub(super) fn untested_sites(&self) -> Option<String> {
        let has_none = |it: &&Member| it.data.site.is_none();
        let members = || self.cluster.members.iter();
        if members().all(|it| has_none(&it)) {
            return None;
        }
        let names = members().filter(has_none).map(|it| &it.name).join(", ");
        if !names.is_empty() {
            return Some(format!("the loss of a site (no site is set on {names})"));
        }
        let Some(store) = self.store.majority.as_ref().filter(|it| it.is_embedded) else {
            return Some("whether the store survives the loss of a site".into());
        };
        let voters = store.voters().filter(|it| it.site.is_none());
        let addresses = voters.map(|it| &it.address).join(", ");
        (!addresses.is_empty()).then(|| {
            format!("whether the store survives the loss of a site (no site is set on {addresses})")
        })
    }
}
