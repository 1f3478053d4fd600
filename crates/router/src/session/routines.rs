//! Finds the routines and views of a database that can change the state of the session that uses them.
//!
//! The queries run in a client's session, so they must not wait for a lock: views, policies, and defaults are never turned into SQL.

use std::collections::HashMap;

use super::obstacle::Obstacle;
use super::script::{Reply, Row, Script};
use super::words::{self, Effect, Stateful};

/// The first OID of objects that are not built in is 16384.
const FINGERPRINT: &str = "SELECT count(*) || ' ' || coalesce(sum(xmin::text::int8), 0) FROM (
    SELECT xmin FROM pg_proc WHERE oid >= 16384 UNION ALL SELECT xmin FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_trigger WHERE NOT tgisinternal UNION ALL SELECT xmin FROM pg_policy
    UNION ALL SELECT xmin FROM pg_attrdef) AS objects";

/// Returns a name and a text for each routine, and for each use of a routine or view by another object. The name is empty if PostgreSQL
/// uses the object implicitly, as it does a trigger. Uses of built-in functions are not in `pg_depend`, so they are found by their OIDs.
const DEFINITIONS: &str = "WITH views AS (
        SELECT r.oid, ev_class, relname FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE r.oid >= 16384 AND ev_type = '1')
    SELECT proname, CASE WHEN prosrc = '' THEN pg_get_functiondef(oid) ELSE prosrc END FROM pg_proc WHERE oid >= 16384 AND prolang > 13
    UNION ALL
    SELECT DISTINCT coalesce(v.relname, p.proname, ''), coalesce(used.proname, source.relname)::text COLLATE \"default\" FROM pg_depend d
        LEFT JOIN views v ON classid = 'pg_rewrite'::regclass AND v.oid = objid
        LEFT JOIN pg_proc p ON classid = 'pg_proc'::regclass AND p.oid = objid
        LEFT JOIN pg_proc used ON refclassid = 'pg_proc'::regclass AND used.oid = refobjid
        LEFT JOIN views source ON refclassid = 'pg_class'::regclass AND source.ev_class = refobjid
            AND classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass)
        WHERE objid >= 16384 AND (used.oid IS NOT NULL OR source.oid IS NOT NULL)
    UNION ALL
    SELECT name, call FROM (
        SELECT coalesce(relname, '') AS name, ev_action::text AS tree FROM pg_rewrite r LEFT JOIN views USING (oid) WHERE r.oid >= 16384
        UNION ALL SELECT '', concat(polqual, polwithcheck) FROM pg_policy UNION ALL SELECT '', adbin::text FROM pg_attrdef) AS trees
    JOIN (VALUES ('2078', 'set_config(name)'), ('1599', 'setseed(0)'), ('288_', 'pg_advisory_lock')) AS calls (id, call)
        ON tree LIKE '%:funcid ' || id || ' %'";

#[derive(Debug, Default)]
pub(super) struct Routines {
    /// Changes with each change of the definitions. It is empty if they could not be read.
    pub(super) fingerprint: Vec<u8>,
    pub(super) named: Stateful,
    /// The effect of triggers, defaults, and policies, which any statement may have.
    pub(super) implicit: Effect,
    /// The routines that cause it.
    pub(super) implicit_causes: Vec<String>,
}

impl Routines {
    /// Returns the requests that read the fingerprint, and optionally the definitions.
    pub(super) fn script(with_definitions: bool) -> Script {
        let mut script = Script::new();
        script.begin();
        for setting in [
            "statement_timeout = 0",
            "lock_timeout = 1000",
            "search_path = pg_catalog, pg_temp",
            "jit = off",
            "client_encoding = 'SQL_ASCII'",
        ] {
            script.run(format!("SET LOCAL {setting}"), &[]);
        }
        script.run(FINGERPRINT, &[]);
        if with_definitions {
            script.run(DEFINITIONS, &[]);
        }
        script.roll_back();
        script
    }

    /// Returns the fingerprint and the definitions from the replies to [`Self::script`].
    pub(super) fn read(replies: Vec<Reply>) -> Result<(Vec<u8>, Vec<Row>), String> {
        let reply = replies.into_iter().next().unwrap_or_default();
        let mut rows = reply.into_results()?.into_iter().flatten();
        let fingerprint = rows.next().unwrap_or_default().concat();
        Ok((fingerprint, rows.collect()))
    }

    pub(super) fn analyze(fingerprint: Vec<u8>, definitions: &[Row]) -> Self {
        let mut routines = Self {
            fingerprint,
            ..Self::default()
        };
        // Effects only grow, so this ends.
        loop {
            let mut named: Stateful = HashMap::new();
            routines.implicit_causes.clear();
            for row in definitions {
                let [name, text] = &row[..] else { continue };
                let mut effect = words::search(text, &routines.named);
                if !effect.name_parameters.is_empty() {
                    effect.prevent(Obstacle::ComputedName);
                }
                if !effect.is_stateful() {
                    continue;
                }
                match words::key(name) {
                    Some(key) => named
                        .entry(key.clone())
                        .or_insert_with(|| routines.named.get(&key).cloned().unwrap_or_default())
                        .include(&effect),
                    None => {
                        routines.implicit.include(&effect);
                        routines.implicit_causes.push(
                            String::from_utf8_lossy(if name.is_empty() { text } else { name })
                                .into_owned(),
                        );
                    }
                }
            }
            if named == routines.named {
                return routines;
            }
            routines.named = named;
        }
    }

    /// Returns what a session may have done unnoticed while it was searched for the `earlier` routines.
    pub(super) fn added_since(&self, earlier: &Self) -> Effect {
        let mut added = Effect::default();
        for (key, effect) in &self.named {
            if earlier.named.get(key) != Some(effect) {
                added.include(effect);
            }
        }
        if self.implicit != earlier.implicit {
            added.include(&self.implicit);
        }
        added
    }
}
