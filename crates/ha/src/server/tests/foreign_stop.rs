//! Another program has begun to stop PostgreSQL.

use crate::tests::world::{POSTMASTER, World};
use crate::{LocalStep, Rule, Step};

#[test]
fn start_foreign_stop_is_completed_once_and_not_in_a_pause() {
    let hasten = Step::Local(LocalStep::HastenStop(POSTMASTER));
    for member in ["pg1", "pg2"] {
        let stopping = || World::of(member).with(|w| w.server.is_stopping = true);
        assert_eq!(stopping().because(Rule::StartForeignStop), hasten);
        assert_ne!(stopping().with(|w| w.global.pause = true).step(), hasten);
        let again = stopping().with(|w| w.memory.start.hastened = Some(POSTMASTER));
        assert_ne!(again.step(), hasten);
    }
}
