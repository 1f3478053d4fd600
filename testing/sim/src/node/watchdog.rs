//! The watchdog device, which resets its host unless it is pinged or closed.

use std::time::Duration;

use crate::faults::{self, What};
use crate::invariants::host_stays_up;
use crate::world::{NodeId, World};

/// Time from a reset until the agent starts.
pub(crate) const BOOT: Duration = Duration::from_secs(20);

impl World {
    /// Begins a countdown. Devices count whole seconds.
    pub(super) fn arm_watchdog(&mut self, node: NodeId, timeout: Duration) {
        let timeout = Duration::from_secs(timeout.as_secs());
        if timeout.is_zero() {
            return;
        }
        let resets_at = Some(self.now() + timeout);
        self.nodes[node].resets_at = resets_at;
        self.after(timeout, move |world| {
            if world.nodes[node].resets_at == resets_at {
                host_stays_up::reset(world, node);
                world.reset_at = Some(world.now());
                faults::inject(world, node, What::KillNode, BOOT);
            }
        });
    }
}
