//! Finds the archive directories and the publishers that only the leader can use.
//!
//! A trial cannot imitate each set-up. So a candidate's failure counts only if the same trial succeeds on the leader.

use primacy_model::{ArchivedFile, Member, Problem, ProblemKind};

use super::Facts;

impl Facts<'_> {
    /// Returns a problem for each candidate that finds this in place of the leader's last archived file.
    pub(super) fn unshared_archives(&self, found: ArchivedFile) -> impl Iterator<Item = Problem> {
        self.possible_leaders().filter_map(move |Member { name, .. }| {
            let leader = self.cluster.leader_name()?;
            let (ours, theirs) = (self.of(leader)?, self.of(name)?);
            let (file, can_fetch) = self.archived()?;
            let text = match found {
                ArchivedFile::NoDirectory => format!("{name} lacks the directory of archive_command, and could not archive after a failover"),
                // The trial of `restore_command` has decided.
                _ if can_fetch && theirs.has_fetched.is_some() => return None,
                _ => format!("the directory of archive_command has {file} on {leader}, but not on {name}. After a failover, a restore would need the disks of both"),
            };
            (ours.stored == Some(ArchivedFile::Present) && theirs.stored == Some(found))
                .then(|| Problem::new(ProblemKind::ArchiveNotShared, name, format!("{text}. Mount the same storage on all members")))
        })
    }

    pub(super) fn subscription_problems(&self) -> Vec<Problem> {
        let Some((leader, profile)) = self.cluster.leader_name().zip(self.leaders_profile()) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for (subscription, trial) in &profile.subscriptions {
            let problem = |name: &str, state: &str, error: &str| {
                let text = format!(
                    "subscription {subscription} {state} on {name}, which cannot log in to the publisher: {error}. Check the publisher's pg_hba.conf and firewall"
                );
                Problem::new(ProblemKind::SubscriptionCannotConnect, name, text)
            };
            match &trial.error {
                Some(error) => found.extend(
                    trial
                        .is_stopped
                        .then(|| problem(leader, "has stopped", error)),
                ),
                None => {
                    found.extend(self.possible_leaders().filter_map(|Member { name, .. }| {
                        let theirs = self.profile(name)?.subscriptions.get(subscription)?;
                        Some(problem(name, "would stop", theirs.error.as_ref()?))
                    }))
                }
            }
        }
        Problem::joined(found)
    }
}
