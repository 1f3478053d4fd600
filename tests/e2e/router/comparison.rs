//! Random sessions give the same results directly, and through a router with a move at every boundary.

use anyhow::{Result, ensure};
use primacy_testkit::{TestCluster, sql};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::wire::Wire;
use super::{restart, start_alone};

mod cancels;

const SESSIONS: usize = 40;

const SCHEMA: &str = "
    CREATE ROLE web; CREATE USER app NOINHERIT PASSWORD 'super secret' IN ROLE web;
    CREATE SCHEMA a; CREATE SCHEMA b; CREATE SCHEMA wide; GRANT USAGE ON SCHEMA a, wide TO PUBLIC; GRANT USAGE ON SCHEMA b TO web;
    CREATE TABLE a.t AS SELECT 'a' AS x; CREATE TABLE b.t AS SELECT 'b' AS x; CREATE TABLE wide.t AS SELECT 'w' AS x, 1 AS y;
    CREATE TABLE docs AS SELECT generate_series(0, 9)::text AS tenant; ALTER TABLE docs ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON docs USING (tenant = current_setting('app.tenant', true)); GRANT SELECT ON a.t, b.t, wide.t, docs TO PUBLIC;
    CREATE FUNCTION run(code text) RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE code; END$$;
    CREATE FUNCTION enter(tenant text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.tenant', tenant, false)$$;
    CREATE FUNCTION visit() RETURNS text LANGUAGE sql AS $$SELECT set_config('app.x', 'local', true)$$";
const FIRST_DEFAULTS: &str = "ALTER ROLE app RESET ALL; ALTER DATABASE postgres RESET ALL;
    ALTER ROLE app SET search_path = a, public; ALTER ROLE app SET app.tenant = 0; ALTER DATABASE postgres SET lock_timeout = '44s'";
/// In each text, `#` stands for a digit.
const DEFAULTS: &[&str] = &[
    "ALTER ROLE app SET search_path = wide",
    "ALTER ROLE app IN DATABASE postgres SET app.tenant = #",
    "ALTER ROLE app SET role = web",
    "ALTER ROLE app SET statement_timeout = '9#s'",
    "ALTER ROLE app SET work_mem = '1#MB'",
    "ALTER ROLE app RESET ALL",
    "ALTER DATABASE postgres SET timezone = 'Etc/GMT+#'",
    "ALTER DATABASE postgres SET datestyle = 'SQL, DMY'",
    "ALTER DATABASE postgres RESET ALL",
];
const COMMANDS: &[&str] = &[
    "RESET ALL",
    "DISCARD ALL",
    "DEALLOCATE s",
    "EXECUTE s",
    "EXECUTE q",
    "SELECT 1; PREPARE q AS SELECT #",
    "PREPARE s AS SELECT #",
    "SELECT public.enter('#')",
    "SELECT public.visit()",
    "SELECT public.run(reverse('# = tnanet.ppa TES'))",
    "SELECT 1 / 0",
];
const STATE: &str = "QSELECT current_user, (SELECT max(tenant) FROM public.docs), quote_nullable(current_setting('app.x', true)),
    ARRAY(SELECT current_setting(unnest('{search_path,timezone,datestyle,work_mem,statement_timeout,lock_timeout}'::text[]))),
    ARRAY(SELECT name FROM pg_prepared_statements ORDER BY 1)|";

/// Settings, and a statement that depends on them. A session has one theme, because PostgreSQL converts literals again for another path.
const THEMES: [(&[&str], &str); 2] = [
    (
        &[
            "search_path = b",
            "search_path = a",
            "search_path = wide",
            "ROLE web",
            "ROLE NONE",
            "app.tenant = #",
        ],
        "SELECT * FROM t",
    ),
    (
        &[
            "TIME ZONE 'Etc/GMT-#'",
            "datestyle = 'ISO, DMY'",
            "app.x = #",
            "statement_timeout = '8#s'",
        ],
        "SELECT '01/02/2026'::timestamptz",
    ),
];

/// The batches of messages from one boundary to the next.
type Step = Vec<Vec<String>>;

fn draw(dice: &mut StdRng, texts: &[&str]) -> String {
    texts
        .choose(dice)
        .unwrap()
        .replace('#', &dice.random_range(1..10).to_string())
}

fn step(dice: &mut StdRng, (settings, statement): (&[&str], &str)) -> Step {
    let batch = |messages: &[&str]| messages.iter().map(|it| it.to_string()).collect::<Vec<_>>();
    let query = |text: String| vec![format!("Q{text}|")];
    let mut step: Step = (0..dice.random_range(1..4))
        .map(|_| match dice.random_range(0..10) {
            0 | 1 => query(format!("SET {}", draw(dice, settings))),
            2 | 3 => query(draw(dice, COMMANDS)),
            4 => batch(&["CSs|", &format!("Ps|{statement}|||"), "DSs|", "S"]),
            5 => batch(&[&format!("Ps|{statement}|||"), "DSs|", "S"]),
            6 => batch(&[
                &format!("P|SET LOCAL {}|||", draw(dice, settings)),
                "B||||||||",
                "E|||||",
                "B|s|||||||",
                "E|||||",
                "S",
            ]),
            _ => batch(&["B|s|||||||", "E|||||", "S"]),
        })
        .collect();
    if dice.random() {
        step.insert(
            0,
            query(format!("BEGIN; SET LOCAL {}", draw(dice, settings))),
        );
        step.extend([
            batch(&[STATE]),
            query(draw(dice, &["COMMIT", "COMMIT", "ROLLBACK"])),
        ]);
    }
    step.insert(0, batch(&[STATE]));
    step
}

/// Of an error, only the severity and the code count.
fn without_message(result: &str) -> &str {
    let code = result.split(" M").next();
    code.filter(|_| result.contains('!')).unwrap_or(result)
}

fn seed() -> Result<u64> {
    Ok(std::env::var("PRIMACY_TEST_SEED").map_or(Ok(1), |seed| seed.parse())?)
}

/// Returns the requests and results of each session.
async fn play(
    cluster: &TestCluster,
    port: u16,
    seed: u64,
    steps: usize,
) -> Result<Vec<Vec<String>>> {
    let (direct, mut dice) = (cluster.agents[0].postgres_port, StdRng::seed_from_u64(seed));
    sql::execute(
        direct,
        &format!("ALTER ROLE app IN DATABASE postgres RESET ALL; {FIRST_DEFAULTS}"),
    )
    .await?;
    let mut sessions = Vec::new();
    for _ in 0..SESSIONS {
        sessions.push((
            Wire::connect_as(port, "app", "postgres").await?,
            Vec::<String>::new(),
        ));
    }
    for _ in 0..steps {
        for ((session, results), theme) in sessions.iter_mut().zip(THEMES.into_iter().cycle()) {
            let (step, is_pipeline) = (step(&mut dice, theme), dice.random());
            if is_pipeline {
                session.send(&step.concat()).await?;
            }
            for batch in step {
                if !is_pipeline {
                    session.send(&batch).await?;
                }
                let result = session.read(b'Z').await?;
                ensure!(
                    !result.contains("FATAL"),
                    "PRIMACY_TEST_SEED={seed}: {result} after {results:#?}"
                );
                results.push(format!(
                    "{:.120}: {}",
                    batch.join(" ").replace(STATE, "state"),
                    without_message(&result)
                ));
            }
        }
        sql::execute(direct, &draw(&mut dice, DEFAULTS)).await?;
        if port != direct {
            restart(cluster).await?;
        }
    }
    Ok(sessions.into_iter().map(|(_, results)| results).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_sessions_equal_direct_ones() -> Result<()> {
    let seed = seed()?;
    let (cluster, router, direct) = start_alone(SCHEMA, json!({})).await?;
    let expected = play(&cluster, direct, seed, 12).await?;
    for (direct, routed) in expected
        .iter()
        .zip(play(&cluster, router.port, seed, 12).await?)
    {
        let same = direct
            .iter()
            .zip(&routed)
            .take_while(|(a, b)| a == b)
            .count();
        ensure!(
            same == direct.len(),
            "PRIMACY_TEST_SEED={seed}: {:#?}\nbut through the router: {}",
            &direct[..=same],
            routed[same]
        );
    }
    cluster.pass();
    Ok(())
}
