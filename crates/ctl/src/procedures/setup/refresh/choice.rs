//! Chooses what an invitation does to the keys of a host that has joined before. This module does no I/O.

/// How the invitation differs from the host's record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) is_other_cluster: bool,
    pub(super) is_other_scope: bool,
    pub(super) is_router: bool,
    pub(super) has_moved: bool,
    pub(super) has_new_name: bool,
    pub(super) has_other_authorities: bool,
    pub(super) is_older_generation: bool,
    /// No service has run on this host.
    pub(super) is_unused: bool,
    /// `--rekey`.
    pub(super) wants_rekey: bool,
    /// `--renew`.
    pub(super) wants_renewal: bool,
    /// The host's certificate ends soon, and the invitation's ends later.
    pub(super) is_due: bool,
    /// The host has the invitation's certificate already.
    pub(super) is_installed: bool,
    /// The invitation's certificate is older than the host's, or has expired.
    pub(super) is_outdated: bool,
    /// An authority of the invitation needs an extension.
    pub(super) ends_early: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Keep,
    /// Use new certificates of the same authorities.
    Reissue,
    /// Use other authorities, in a service that has yet to start.
    Replace,
    /// Use other authorities, in a pause.
    Rekey,
    /// Set a router up again, for a cluster that `init --restore` has created again.
    BeginAgain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    OtherScope,
    OtherCluster,
    OlderKeys,
    NeedsRekey,
    Outdated,
    CannotRenew,
}

pub(super) fn choose(facts: Facts) -> Result<Choice, Refusal> {
    if facts.is_other_cluster && facts.is_other_scope {
        Err(Refusal::OtherScope)
    } else if facts.is_other_cluster && (facts.has_moved || !facts.is_router) {
        Err(Refusal::OtherCluster)
    } else if !facts.has_other_authorities {
        with_same_authorities(facts)
    } else if !facts.is_other_cluster && facts.is_older_generation {
        Err(Refusal::OlderKeys)
    } else if !facts.wants_rekey {
        Err(Refusal::NeedsRekey)
    } else if facts.is_unused || facts.has_moved {
        Ok(Choice::Replace)
    } else if facts.is_other_cluster {
        Ok(Choice::BeginAgain)
    } else {
        Ok(Choice::Rekey)
    }
}

fn with_same_authorities(facts: Facts) -> Result<Choice, Refusal> {
    if facts.is_installed {
        Ok(Choice::Keep)
    } else if facts.wants_renewal && facts.ends_early {
        Err(Refusal::CannotRenew)
    } else if facts.wants_renewal && facts.is_outdated {
        Err(Refusal::Outdated)
    } else if facts.wants_renewal
        || facts.has_new_name
        || facts.has_moved
        || facts.is_due && !facts.is_outdated
    {
        Ok(Choice::Reissue)
    } else {
        Ok(Choice::Keep)
    }
}

#[cfg(test)]
mod tests {
    use super::Choice::*;
    use super::Refusal::*;
    use super::*;

    #[test]
    fn a_host_keeps_its_keys_without_a_reason() {
        for (words, expected) in [
            ("", Ok(Keep)),
            ("--rekey", Ok(Keep)),
            ("name", Ok(Reissue)),
            ("moved", Ok(Reissue)),
            ("due", Ok(Reissue)),
            ("due outdated", Ok(Keep)),
            ("--renew", Ok(Reissue)),
            ("--renew installed", Ok(Keep)),
            ("--renew outdated", Err(Outdated)),
            ("--renew early", Err(CannotRenew)),
            ("authorities due --renew", Err(NeedsRekey)),
            ("authorities", Err(NeedsRekey)),
            ("authorities --rekey", Ok(Rekey)),
            ("authorities --rekey older", Err(OlderKeys)),
            ("authorities --rekey unused", Ok(Replace)),
            ("authorities --rekey moved", Ok(Replace)),
            ("cluster authorities --rekey", Err(OtherCluster)),
            ("cluster authorities router", Err(NeedsRekey)),
            ("cluster authorities router --rekey older", Ok(BeginAgain)),
            (
                "cluster authorities router --rekey moved",
                Err(OtherCluster),
            ),
            (
                "cluster authorities router --rekey scope",
                Err(Refusal::OtherScope),
            ),
        ] {
            let has = |word| words.split(' ').any(|it| it == word);
            let facts = Facts {
                is_other_cluster: has("cluster"),
                is_other_scope: has("scope"),
                is_router: has("router"),
                has_moved: has("moved"),
                has_new_name: has("name"),
                has_other_authorities: has("authorities"),
                is_older_generation: has("older"),
                is_unused: has("unused"),
                wants_rekey: has("--rekey"),
                wants_renewal: has("--renew"),
                is_due: has("due"),
                is_installed: has("installed"),
                is_outdated: has("outdated"),
                ends_early: has("early"),
            };
            assert_eq!(choose(facts), expected, "{words}");
        }
    }
}
