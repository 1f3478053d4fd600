//! Finds the routines and views of a database that can change the state of the session that uses them.
//!
//! The queries run in a client's session, so they must not wait for a lock: views, policies, and defaults are never turned into SQL.

use std::collections::BTreeSet;

use super::effect::Effect;
use super::obstacle::Obstacle;
use super::script::{Reply, Row, Script};
use super::unlogged;
use super::vocabulary::Vocabulary;
use super::words::{self, Place, Stateful};

/// The first OID of objects that are not built in is 16384.
const FINGERPRINT: &str = "SELECT concat_ws(' ', count(*), sum(xmin::text::int8),
        (SELECT sum(hashname(relname)) FROM pg_class WHERE oid >= 16384 AND (relhastriggers OR relhasrules OR relhassubclass))) FROM (
    SELECT xmin FROM pg_proc WHERE oid >= 16384 UNION ALL SELECT xmin FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_trigger UNION ALL SELECT xmin FROM pg_event_trigger UNION ALL SELECT xmin FROM pg_policy
    UNION ALL SELECT xmin FROM pg_attrdef UNION ALL SELECT xmin FROM pg_inherits) AS objects";

/// Each query returns a kind, a name, and a text that stands for what a use of the name runs. The kind is `sql`, `foreign` for another
/// language, or `write` for what only a write to a table runs. The name is empty if any statement may use the object, as it does a policy.
const DEFINITIONS: [&str; 6] = [
    "SELECT CASE WHEN lanname IN ('sql', 'plpgsql') THEN 'sql' ELSE 'foreign' END, proname,
        CASE WHEN prosrc = '' THEN pg_get_functiondef(p.oid) ELSE prosrc END
    FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE p.oid >= 16384 AND prolang > 13",
    "SELECT 'sql', proname, format('SET LOCAL %s = 0', split_part(setting, '=', 1)) FROM pg_proc, unnest(proconfig) setting WHERE oid >= 16384",
    "WITH views AS (
        SELECT r.oid, ev_class, relname FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE r.oid >= 16384 AND ev_type = '1')
    SELECT DISTINCT CASE WHEN t.oid IS NULL THEN 'sql' ELSE 'write' END, coalesce(v.relname, p.proname, c.relname, ''),
        coalesce(used.proname, source.relname) FROM pg_depend d
    LEFT JOIN views v ON classid = 'pg_rewrite'::regclass AND v.oid = objid
    LEFT JOIN pg_proc p ON classid = 'pg_proc'::regclass AND p.oid = objid
    LEFT JOIN pg_trigger t ON classid = 'pg_trigger'::regclass AND t.oid = objid LEFT JOIN pg_class c ON c.oid = tgrelid
    LEFT JOIN pg_proc used ON refclassid = 'pg_proc'::regclass AND used.oid = refobjid
    LEFT JOIN views source ON refclassid = 'pg_class'::regclass AND source.ev_class = refobjid
        AND classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass)
    WHERE objid >= 16384 AND classid <> 'pg_event_trigger'::regclass AND (used.oid IS NOT NULL OR source.oid IS NOT NULL)",
    "SELECT 'sql', word, proname FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid,
        unnest(CASE evtevent WHEN 'login' THEN ARRAY[''] ELSE '{create,alter,drop,grant,revoke,refresh,reindex}' END) word",
    // A write reaches other tables through partitions, foreign keys, views, and rules.
    "SELECT 'write', a.relname, 'insert ' || b.relname FROM (
        SELECT inhparent, inhrelid FROM pg_inherits
        UNION SELECT confrelid, conrelid FROM pg_constraint WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')
        UNION SELECT ev_class, refobjid FROM pg_rewrite r JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = r.oid
            WHERE r.oid >= 16384 AND refclassid = 'pg_class'::regclass) AS links (named, reached)
    JOIN pg_class a ON a.oid = named JOIN pg_class b ON b.oid = reached WHERE b.relhastriggers OR b.relhasrules OR b.relhassubclass",
    // Uses of built-in functions are not in `pg_depend`, so they are found by their OIDs. A constant is a header of four bytes and its text.
    "WITH trees (name, tree) AS (
        SELECT CASE ev_type WHEN '1' THEN relname ELSE '' END, ev_action::text FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class
            WHERE r.oid >= 16384
        UNION ALL SELECT '', concat(polqual, polwithcheck) FROM pg_policy UNION ALL SELECT '', adbin::text FROM pg_attrdef)
    SELECT 'sql', name, call FROM trees
    JOIN (VALUES ('2078', 'set_config(name)'), ('1599', 'setseed(0)'), ('288_', 'pg_advisory_lock')) AS calls (id, call)
        ON tree LIKE '%:funcid ' || id || ' %'
    UNION
    SELECT 'sql', '', format('current_setting(%L)', (SELECT string_agg(chr(byte::int), '' ORDER BY at)
            FROM unnest(string_to_array(bytes[1], ' ')) WITH ORDINALITY AS constant (byte, at) WHERE at > 4 AND byte::int BETWEEN 1 AND 127))
        FROM trees, regexp_matches(tree, ':funcid (?:2077|3294) [^[]*[[] ([-0-9 ]*) ]', 'g') bytes",
];

#[derive(Debug, Default)]
pub(super) struct Routines {
    /// Changes with each change of the definitions. It is empty if they could not be read.
    pub(super) fingerprint: Vec<u8>,
    pub(super) named: Stateful,
    /// The effect of defaults, policies, and operators, which any statement may have.
    pub(super) implicit: Effect,
    /// The routines that cause it.
    pub(super) implicit_causes: Vec<String>,
    /// All custom settings that the objects read or set.
    pub(super) names: BTreeSet<String>,
}

impl Routines {
    /// Returns the requests that read the unlogged tables, the fingerprint, and optionally the definitions.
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
        script.run(unlogged::QUERY, &[]);
        script.run(FINGERPRINT, &[]);
        if with_definitions {
            DEFINITIONS.iter().for_each(|query| script.run(query, &[]));
        }
        script.roll_back();
        script
    }

    /// Returns the row about unlogged tables, the fingerprint, and the definitions from the replies to [`Self::script`].
    pub(super) fn read(replies: Vec<Reply>) -> Result<(Row, Vec<u8>, Vec<Row>), String> {
        let reply = replies.into_iter().next().unwrap_or_default();
        let mut rows = reply.into_results()?.into_iter().flatten();
        let unlogged = rows.next().unwrap_or_default();
        let fingerprint = rows.next().unwrap_or_default().concat();
        Ok((unlogged, fingerprint, rows.collect()))
    }

    pub(super) fn analyze(fingerprint: Vec<u8>, definitions: &[Row]) -> Self {
        let mut routines = Self {
            fingerprint,
            ..Self::default()
        };
        // Effects only grow, so this ends.
        loop {
            let mut named = routines.named.clone();
            routines.implicit_causes.clear();
            for row in definitions {
                let [kind, name, text] = &row[..] else {
                    continue;
                };
                let mut effect = match &kind[..] {
                    b"foreign" => words::scan(text, &routines.named, Place::Body, |_| {}),
                    _ => words::search(text, &routines.named, Place::Body, |_| {}),
                };
                routines
                    .names
                    .extend(effect.read_names.drain(..).chain(effect.names.clone()));
                effect.changes |= effect.runs_text;
                if !effect.name_parameters.is_empty() {
                    effect.prevent(Obstacle::ComputedName);
                }
                if !effect.matters() {
                    continue;
                }
                match words::key(name) {
                    Some(key) if kind == b"write" => {
                        named.written.entry(key).or_default().include(&effect)
                    }
                    Some(key) => {
                        effect.cause = None;
                        effect.blame(name);
                        named.used.entry(key).or_default().include(&effect);
                    }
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

    /// Returns what a session with these words may have done unnoticed while it was searched for the `earlier` routines.
    pub(super) fn added_since(&self, earlier: &Self, words: &Vocabulary) -> Effect {
        let mut added = Effect::default();
        for (now, before) in [
            (&self.named.used, &earlier.named.used),
            (&self.named.written, &earlier.named.written),
        ] {
            for (key, effect) in now {
                if before.get(key) != Some(effect) && words.may_have(key) {
                    added.include(effect);
                }
            }
        }
        if self.implicit != earlier.implicit {
            added.include(&self.implicit);
        }
        added
    }
}
