//! Random pipelines give the same results if a cancel hits their first write on a direct connection, and at each point of a hold.

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Router, sql};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

use super::{seed, without_message};
use crate::router::topology::wait_metric;
use crate::router::wire::Wire;
use crate::router::{SOON, start_alone, wait_true, while_frozen};

/// A lock on `slow` lets a direct cancel hit the write. Each row of `done` shows the session in which its statement has run.
const SCHEMA: &str = "
    CREATE ROLE web; CREATE SCHEMA a; CREATE TABLE slow ();
    CREATE TABLE done (session int, step int, role text DEFAULT current_user, path text DEFAULT current_setting('search_path'));
    GRANT ALL ON slow, done TO web;
    CREATE FUNCTION enter() RETURNS text LANGUAGE sql AS $$SELECT set_config('role', 'web', false)$$";

/// Messages are separated by `~`. In each, `#` stands for the number of the session.
const PREPARE: &str = "Pbegin|BEGIN|||~Pwrite|INSERT INTO public.slow SELECT|||~Pold|INSERT INTO public.done SELECT #|||~\
    P|INSERT INTO public.done SELECT #|||~S";
const RUN: &str = "B||||||||~E|||||";

/// The requests before the write, and whether the session outlasts a cancel. `RUN` binds and executes the unnamed statement.
const OPENINGS: &[(&str, bool)] = &[
    ("", true),
    ("CSold|", true),
    ("QBEGIN|", true),
    ("QSTART TRANSACTION ISOLATION LEVEL SERIALIZABLE|", true),
    ("P|BEGIN|||~RUN", true),
    ("P|BEGIN|||~B||||||||~DP|~E|||||~S", true),
    ("B|begin|||||||~E|||||~S", true),
    ("QSET ROLE web|", false),
    ("P|SET search_path = a|||~RUN~S", false),
    ("QSELECT enter()|", false),
    ("QBEGIN; SET LOCAL ROLE web|", false),
];
const WRITES: &[&str] = &[
    "QINSERT INTO public.slow SELECT|",
    "P|INSERT INTO public.slow SELECT|||~RUN~S",
    "P|INSERT INTO public.slow SELECT|||~H~RUN~P|COMMIT|||~RUN~S",
    "B|write|||||||~E|||||~S",
];
/// One of each list follows the write.
const SEQUELS: &[&[&str]] = &[
    &[
        "QINSERT INTO public.done VALUES (#, 1)|",
        "B|old|||||||~E|||||~S",
        "RUN~S",
    ],
    &["QCOMMIT|", "QROLLBACK|", "P|ROLLBACK|||~RUN~S", "S"],
    &["P|INSERT INTO public.done VALUES (#, 2)|||~RUN~S"],
    &["QROLLBACK|"],
];

/// A pipeline, and the number of its messages that arrive before the cancel.
struct Case {
    messages: Vec<String>,
    arrived: usize,
    survives: bool,
}

fn split(text: &str) -> Vec<String> {
    let text = text.replace("RUN", RUN);
    let messages = text.split('~').filter(|it| !it.is_empty());
    messages.map(str::to_owned).collect()
}

fn cases(dice: &mut StdRng) -> Vec<Case> {
    let mut cases = Vec::new();
    for (opening, survives) in OPENINGS {
        let mut messages = split(&format!("{opening}~{}", WRITES.choose(dice).unwrap()));
        let first_points = 1..=if *survives { messages.len() } else { 1 };
        messages.extend(
            SEQUELS
                .iter()
                .flat_map(|it| split(it.choose(dice).unwrap())),
        );
        cases.extend(first_points.chain([messages.len()]).map(|arrived| Case {
            messages: messages.clone(),
            arrived,
            survives: *survives,
        }));
    }
    cases
}

struct Run {
    session: Wire,
    messages: Vec<String>,
    /// The results that have been read.
    results: Vec<String>,
}

impl Run {
    async fn open_all(port: u16, cases: &[Case]) -> Result<Vec<Self>> {
        let mut runs = Vec::new();
        for (number, case) in cases.iter().enumerate() {
            let own = |messages: &[String]| -> Vec<_> {
                let own = |it: &String| it.replace('#', &number.to_string());
                messages.iter().map(own).collect()
            };
            let mut session = Wire::connect(port).await?;
            session.send(&own(&split(PREPARE))).await?;
            ensure!(session.read(b'Z').await?.is_empty());
            runs.push(Self {
                session,
                messages: own(&case.messages),
                results: Vec::new(),
            });
        }
        Ok(runs)
    }

    /// Reads results until the session is closed, or `is_last` holds for one, or all have been read.
    async fn read(&mut self, is_last: impl Fn(&str) -> bool) -> Result<()> {
        let batches = self.messages.iter().filter(|it| it.starts_with(['Q', 'S']));
        let batches = batches.count();
        let is_over = |last: &String| last.contains("FATAL") || is_last(last);
        while self.results.len() < batches && !self.results.last().is_some_and(is_over) {
            let result = self.session.read(b'Z').await;
            let result =
                result.with_context(|| format!("{:?}: {:?}", self.messages, self.results))?;
            let status = char::from(self.session.status);
            self.results
                .push(format!("{} {status}", without_message(&result)));
        }
        Ok(())
    }
}

/// Returns the results of each session, and the rows that it has committed.
async fn finish(runs: Vec<Run>, direct: u16) -> Result<Vec<(Vec<String>, String)>> {
    let mut outcomes = Vec::new();
    for (number, mut run) in runs.into_iter().enumerate() {
        run.read(|_| false).await?;
        let rows = format!(
            "SELECT ARRAY(SELECT done::text FROM done WHERE session = {number} ORDER BY 1)::text"
        );
        outcomes.push((run.results, sql::text(direct, &rows).await?));
    }
    ensure!(
        sql::rows(direct, "TABLE slow").await?.is_empty(),
        "a cancelled write has committed"
    );
    sql::execute(direct, "DELETE FROM done").await?;
    Ok(outcomes)
}

/// Each client must see its cancel before the hold ends.
async fn cancel_held(router: &Router, cases: &[Case], runs: &mut [Run]) -> Result<()> {
    for (case, run) in cases.iter().zip(&mut *runs) {
        run.session.send(&run.messages[..case.arrived]).await?;
    }
    wait_metric(
        router,
        "sessions{port=\"primary\",state=\"held\"",
        cases.len() as f64,
    )
    .await?;
    for (case, run) in cases.iter().zip(&mut *runs) {
        run.session.cancel(router.port).await?;
        run.session.send(&run.messages[case.arrived..]).await?;
    }
    for run in runs {
        run.read(|result| result.contains("C57014")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_at_each_point_of_a_hold_equals_a_direct_one() -> Result<()> {
    let seed = seed()?;
    let cases = cases(&mut StdRng::seed_from_u64(seed));
    let (mut cluster, router, direct) = start_alone(SCHEMA, json!({"hold_timeout": 300})).await?;

    let mut runs = Run::open_all(direct, &cases).await?;
    let mut locker = Wire::connect(direct).await?;
    locker.check("BEGIN; LOCK slow", "").await?;
    for run in &mut runs {
        run.session.send(&run.messages).await?;
    }
    let waiting = "FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    wait_true(direct, &format!("count(*) = {} {waiting}", cases.len())).await?;
    // For a cancel request, the postmaster sends two signals. On a busy machine, the second can hit a later statement.
    sql::execute(direct, &format!("SELECT pg_cancel_backend(pid) {waiting}")).await?;
    for run in &mut runs {
        run.read(|result| result.contains("C57014")).await?;
    }
    drop(locker);
    let expected = finish(runs, direct).await?;

    for has_server in [true, false] {
        let mut runs = Run::open_all(router.port, &cases).await?;
        if has_server {
            while_frozen(&cluster, &router, cancel_held(&router, &cases, &mut runs)).await?;
        } else {
            cluster.agents[0].sigterm(SOON).await?;
            cancel_held(&router, &cases, &mut runs).await?;
            cluster.start_agent(0)?;
        }
        router.wait_primary().await?;
        let closed = (vec!["!SFATAL VFATAL C57014 I".to_owned()], "{}".to_owned());
        for ((case, expected), routed) in
            cases.iter().zip(&expected).zip(finish(runs, direct).await?)
        {
            let expected = if case.survives { expected } else { &closed };
            ensure!(
                routed == *expected,
                "PRIMACY_TEST_SEED={seed}: {:?}, cancelled after {} messages: {routed:?}, not {expected:?}",
                case.messages,
                case.arrived
            );
        }
    }
    router.pass()?;
    cluster.pass();
    Ok(())
}
