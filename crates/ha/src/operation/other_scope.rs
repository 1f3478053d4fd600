//! Decides whether an agent may start with data that last ran under another `scope`.
//!
//! A mistyped `scope` would make a second primary of that data. A renamed cluster and a new standby cluster make none.

use primacy_config::{GlobalConfig, TimingLimits};
use primacy_model::{Cluster, MemberName, Observation, Role, State, WalStatus};

/// Returns whether the server accepts writes without an operator's choice if the store knows of no leader (`race::new_store`).
pub fn becomes_primary(server: &Observation, global: &GlobalConfig) -> bool {
    // A base backup has the control file of its source.
    let control = server.control.as_ref().filter(|_| !server.backup_label);
    global.standby_cluster.is_none()
        && (server.wal.as_ref().is_some_and(WalStatus::is_primary)
            || server.former_primary
            || control.is_some_and(|control| control.state.is_a_primarys()))
}

/// Returns another member of the data's previous cluster that leads it, or that takes over from `me`.
pub fn rival<'a>(previous: &'a Cluster, me: &MemberName) -> Option<&'a MemberName> {
    let is_paused = previous.config.as_ref().is_some_and(|config| {
        let (global, _) = GlobalConfig::default().followed_by(&config.value, TimingLimits::PATRONI);
        global.pause
    });
    let successors = previous.members.iter().filter(|member| {
        let data = &member.data;
        let runs = data.state.is_some_and(|state| state != State::Stopped);
        runs && (!is_paused || data.role == Some(Role::Primary))
    });
    let mut names = (previous.leader_name().into_iter()).chain(successors.map(|it| &it.name));
    names.find(|name| *name != me)
}
