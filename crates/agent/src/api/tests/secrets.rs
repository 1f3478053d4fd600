//! A protected API shows secrets only to callers that may make changes, and stores no mask.

use primacy_config::local::RestApi;
use primacy_dcs::Expected;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::bench::{Bench, TEST_TIMEOUT, section};
use super::{With, replica};

fn settings(ttl: u32, rule: &str, command: &str) -> Value {
    json!({"ttl": ttl, "postgresql": {
        "pg_hba": ["local all all peer", rule],
        "parameters": {"archive_command": command},
    }})
}

const RULE: &str = "host all all all ldap ldapbindpasswd=Tulip4711";
const COMMAND: &str = "push Daisy0815 %p";

async fn bench(section: RestApi) -> Bench {
    let bench = Bench::new(replica().without_view(), section).await;
    let (stored, deadline) = (settings(30, RULE, COMMAND), Instant::now() + TEST_TIMEOUT);
    let store = &bench.store;
    let written = store.write_config(stored.as_object().unwrap(), Expected::Anything, deadline);
    written.await.unwrap();
    bench
}

async fn shown(bench: &Bench) -> Value {
    serde_json::from_str(&bench.ask("GET", "/config", None).await.1).unwrap()
}

#[tokio::test]
async fn secrets_are_shown_to_those_who_may_change_them() {
    let (whole, masked) = (
        settings(30, RULE, COMMAND),
        settings(30, "(hidden item 2)", "(hidden)"),
    );
    for (allowlist, expected) in [
        (None, &whole),
        (Some("127.0.0.1"), &whole),
        (Some("127.0.0.2"), &masked),
    ] {
        let allowlist = Vec::from_iter(allowlist.map(String::from));
        let bench = bench(RestApi {
            allowlist,
            ..section()
        })
        .await;
        assert_eq!(shown(&bench).await, *expected);
        assert_eq!(bench.ask("GET", "/health", None).await.0, 200);
    }
}

#[tokio::test]
async fn a_mask_keeps_the_stored_value_or_is_refused() {
    let bench = bench(section()).await;
    for (method, ttl) in [("PUT", 40), ("PATCH", 50)] {
        let edited = settings(ttl, "(hidden item 2)", "(hidden)");
        assert_eq!(bench.ask(method, "/config", Some(edited)).await.0, 200);
        for wrong in [
            settings(60, "(hidden item 3)", "(hidden)"),
            settings(60, RULE, "(hidden) %f"),
            json!({"other": "(hidden)"}),
        ] {
            let (code, text) = bench.ask(method, "/config", Some(wrong)).await;
            assert!(code == 400 && text.contains("hidden value"), "{text}");
        }
        assert_eq!(shown(&bench).await, settings(ttl, RULE, COMMAND));
    }
}
