//! Files that another program has changed.

use std::path::PathBuf;

use primacy_model::{ChangedFile, FileChange};

use crate::tests::world::{NOW, World};
use crate::{LocalStep, Rule, Step};

#[test]
fn data_repair_files_by_role_and_pause() {
    let paused = |world: World| world.with(|w| w.global.pause = true);
    let (primary, standby) = (|| World::of("pg1"), || World::of("pg2"));
    let just_repaired = |w: &mut World| w.memory.start.files_repaired_at = Some(NOW);
    for (situation, mut world, expected) in [
        ("a primary", primary(), &["recovery", "other"][..]),
        ("a standby", standby(), &["recovery", "other"]),
        (
            "a standby without the store",
            standby().with(|w| w.reachable = false),
            &["recovery", "other"],
        ),
        ("a paused primary", paused(primary()), &[]),
        ("a paused standby", paused(standby()), &["recovery"]),
        (
            "a pause without a leader",
            paused(World::unlocked("pg2")),
            &[],
        ),
        ("just after an attempt", standby().with(just_repaired), &[]),
    ] {
        let changes = [
            ("recovery", FileChange::Replication),
            ("rules", FileChange::EditedRules),
            ("other", FileChange::Other),
        ];
        world.server.changed_files = Vec::from(changes.map(|(path, change)| ChangedFile {
            path: path.into(),
            change,
        }));
        let decision = world.decide();
        let paths: Vec<_> = expected.iter().map(PathBuf::from).collect();
        if paths.is_empty() {
            assert_eq!(decision.step, Step::Wait, "{situation}");
        } else {
            assert_eq!(
                decision.step,
                Step::Local(LocalStep::RepairFiles(paths)),
                "{situation}"
            );
            assert!(
                decision
                    .reasons
                    .iter()
                    .any(|it| it.rule == Rule::DataRepairFiles)
            );
        }
    }
}
