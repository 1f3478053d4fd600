//! Protects logical consumers from WAL that a failover removes, and reports those that have received some.
//!
//! A logical walsender does not wait for synchronous standbys. After a failover, its consumer may have changes that the new primary
//! lacks. It then resumes at a position after the switch point, and misses the new primary's changes before that position.

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, ReplicationSlot, STRICT_PLACEHOLDER, SlotKind, WalStatus, slot_name};

use super::logical::FAILOVER_SLOTS;
use super::shares_slot;
use super::state::StandbySlots;
use crate::decision::LogLevel;
use crate::machine::{Action, Machine};
use crate::time::Moment;

impl Machine {
    pub(crate) fn note_consumers(&mut self, now: Moment, actions: &mut Vec<Action>) {
        if let Some(slots) = self.standby_slots() {
            self.memory.slots.standby_slots = slots;
        }
        self.report_diverged_consumers(now, actions);
    }

    /// Returns the value for `synchronized_standby_slots`, or `None` to keep the last one.
    ///
    /// It lists the standbys in `/sync`, because one of them becomes the next primary. It does not depend on their connections: a
    /// primary that is cut off must not release its consumers. A stopped standby delays them only until it has left `/sync`.
    fn standby_slots(&self) -> Option<StandbySlots> {
        let wal = self.server.wal.as_ref()?;
        let global = &self.global;
        let existing = wal.slots.as_ref()?;
        let is_enforced = global.enforces_standby_slots() && wal.server_version >= FAILOVER_SLOTS;
        // In a pause, a stopped standby stays in `/sync`. PostgreSQL holds back only failover slots, which exist from version 17 on.
        let is_default = global.manage_synchronized_standby_slots.is_none()
            && global.synchronous_mode != SynchronousMode::Off
            && global.use_slots
            && !global.pause
            && existing.iter().any(|slot| slot.failover);
        if !wal.is_primary() || !(is_enforced || is_default) {
            return Some(StandbySlots::default());
        }
        let may_lead = |view: &&Cluster| {
            let leader = view.sync.leader.as_ref();
            leader.is_none_or(|leader| *leader == self.local.name)
        };
        let view = self.view.as_ref().filter(may_lead)?;
        // PostgreSQL would wait indefinitely for a slot that is missing, lost, or unused.
        let is_usable = |name: &String| {
            let slot = existing.iter().find(|slot| slot.name == *name);
            slot.is_some_and(|slot| slot.kind == SlotKind::Physical && !slot.lost)
        };
        let standbys = view.sync.standbys.iter();
        let standbys = standbys.filter(|name| !shares_slot(view, name));
        let slots = standbys.map(|name| slot_name(name));
        let mut names: Vec<String> = slots.filter(is_usable).collect();
        if is_enforced && global.synchronous_mode_strict && names.is_empty() {
            // No slot has this name, so the consumers wait like the commits.
            names.push(STRICT_PLACEHOLDER.into());
        }
        Some(StandbySlots { names, is_enforced })
    }

    /// Compares the last observation of a former primary with the end of its timeline. PostgreSQL rarely writes the position of a
    /// consumer to disk, and pg_rewind removes the slots.
    fn report_diverged_consumers(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let slots = &mut self.memory.slots;
        let (Some(last), Some(view)) = (&slots.as_primary, &self.view) else {
            return;
        };
        if self.server.wal.as_ref().is_some_and(WalStatus::is_primary) {
            return;
        }
        let Some((timeline, end)) = view.left_timeline_before(Some(last.timeline), last.flushed)
        else {
            return;
        };
        // A connected consumer confirms changes some time after it has received them.
        let is_ahead =
            |slot: &&ReplicationSlot| slot.active || slot.confirmed_flush_lsn > Some(end);
        let names: Vec<String> = last
            .logical
            .iter()
            .filter(is_ahead)
            .map(|slot| slot.name.clone())
            .collect();
        slots.as_primary = None;
        if names.is_empty() {
            return;
        }
        let text = format!(
            "the consumers of these logical slots may have read beyond {end}, where timeline {timeline} has ended: {}. They may have changes that the new primary lacks, and miss some of its changes",
            names.join(", ")
        );
        actions.push(Action::Log(LogLevel::Error, text));
        slots.diverged_consumers = Some((now, names));
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::{History, Lsn, Observation};

    use super::*;
    use crate::tests::driver::Driver;
    use crate::tests::world::{POSITION, World};

    type Change = fn(&mut Machine);

    fn slot(name: &str, confirmed: Option<Lsn>) -> ReplicationSlot {
        let logical = SlotKind::Logical {
            database: "postgres".into(),
            plugin: "pgoutput".into(),
        };
        ReplicationSlot {
            name: name.into(),
            kind: confirmed.map_or(SlotKind::Physical, |_| logical),
            active: false,
            restart_lsn: None,
            confirmed_flush_lsn: confirmed,
            has_xmin: false,
            catalog_xmin: None,
            lost: false,
            failover: confirmed.is_some(),
            synced: false,
        }
    }

    fn slots(machine: &mut Machine) -> &mut Vec<ReplicationSlot> {
        machine.server.wal.as_mut().unwrap().slots.as_mut().unwrap()
    }

    fn leader() -> (Machine, Moment) {
        let Driver {
            mut machine, now, ..
        } = Driver::leading();
        let world = World::of("pg1").sync("pg1", &["pg2", "pg3"]);
        (machine.view, machine.server) = (Some(world.cluster), world.server);
        machine.global.synchronous_mode = SynchronousMode::Quorum;
        machine.global.use_slots = true;
        let cdc = slot("cdc", Some(POSITION));
        *slots(&mut machine) = vec![slot("pg2", None), slot("pg3", None), cdc];
        (machine, now)
    }

    fn alone_in_strict_mode(machine: &mut Machine) {
        machine.global.synchronous_mode_strict = true;
        machine.view.as_mut().unwrap().sync.standbys.clear();
    }

    #[test]
    fn the_list_is_enforced_on_request() {
        let rows: [(&str, Change, Option<&str>); 8] = [
            (
                "no failover slot",
                |m| slots(m).truncate(2),
                Some("pg2,pg3"),
            ),
            ("pause", |m| m.global.pause = true, Some("pg2,pg3")),
            ("no store", |m| m.view = None, Some("pg2,pg3")),
            (
                "alone",
                |m| m.view.as_mut().unwrap().sync.standbys.clear(),
                Some(""),
            ),
            ("strict", alone_in_strict_mode, Some(STRICT_PLACEHOLDER)),
            ("use_slots", |m| m.global.use_slots = false, None),
            (
                "asynchronous",
                |m| m.global.synchronous_mode = SynchronousMode::Off,
                None,
            ),
            (
                "PostgreSQL 16",
                |m| m.server.wal.as_mut().unwrap().server_version = 160_004,
                None,
            ),
        ];
        for (name, change, expected) in rows {
            let (mut machine, now) = leader();
            machine.server.wal.as_mut().unwrap().server_version = 170_000;
            machine.global.manage_synchronized_standby_slots = Some(true);
            machine.note_consumers(now, &mut Vec::new());
            change(&mut machine);
            machine.note_consumers(now, &mut Vec::new());
            let found = &machine.memory.slots.standby_slots;
            assert_eq!(found.is_enforced, expected.is_some(), "{name}");
            assert_eq!(
                found.names.join(","),
                expected.unwrap_or_default(),
                "{name}"
            );
        }
    }

    #[test]
    fn consumers_wait_for_the_standbys_in_sync() {
        let rows: [(&str, Change, &str); 12] = [
            ("not connected", |_| {}, "pg2,pg3"),
            ("no store", |m| m.view = None, "pg2,pg3"),
            (
                "deposed",
                |m| m.view = Some(World::of("pg1").sync("pg2", &[]).cluster),
                "pg2,pg3",
            ),
            (
                "left /sync",
                |m| m.view.as_mut().unwrap().sync.standbys.truncate(1),
                "pg2",
            ),
            ("missing", |m| drop(slots(m).remove(0)), "pg3"),
            ("lost", |m| slots(m)[0].lost = true, "pg3"),
            ("no failover slot", |m| slots(m).truncate(2), ""),
            ("use_slots", |m| m.global.use_slots = false, ""),
            ("pause", |m| m.global.pause = true, ""),
            (
                "turned off",
                |m| m.global.manage_synchronized_standby_slots = Some(false),
                "",
            ),
            ("strict", alone_in_strict_mode, ""),
            (
                "asynchronous",
                |m| m.global.synchronous_mode = SynchronousMode::Off,
                "",
            ),
        ];
        for (name, change, expected) in rows {
            let (mut machine, now) = leader();
            machine.note_consumers(now, &mut Vec::new());
            change(&mut machine);
            machine.note_consumers(now, &mut Vec::new());
            let found = machine.memory.slots.standby_slots.names.join(",");
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn a_former_primary_reports_consumers_beyond_the_switch_point() {
        let end = POSITION.0;
        for (switch, confirmed, is_active, is_reported) in [
            (end - 8, end, false, true),
            (end - 8, end - 8, false, false),
            (end - 8, end - 8, true, true),
            (end, end, true, false),
        ] {
            let (mut machine, now) = leader();
            slots(&mut machine)[2].confirmed_flush_lsn = Some(Lsn(confirmed));
            slots(&mut machine)[2].active = is_active;
            machine.absorb(machine.server.clone(), now);
            let stopped = Observation {
                wal: None,
                ..machine.server.clone()
            };
            machine.absorb(stopped, now);
            let history = History::from_json(&format!(r#"[[1,{switch},"r"]]"#));
            machine.view.as_mut().unwrap().history = history;
            let mut actions = Vec::new();
            machine.note_consumers(now, &mut actions);
            machine.note_consumers(now, &mut actions);
            assert_eq!(actions.len(), usize::from(is_reported));
            let expected = is_reported.then(|| (now, vec!["cdc".to_owned()]));
            assert_eq!(machine.memory.slots.diverged_consumers, expected);
        }
    }
}
