//! A short-lived credential for a cluster's store and REST API. With it, `switchover-site` on the other site needs no lasting right here.

use jiff::{SignedDuration, Timestamp};
use primacy_client::Remote;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::TempDir;

use super::envelope;
use super::invitation::{Message, endpoint};
use super::keys::Authorities;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::Account;

/// It covers a checkpoint, the switchover, and a second attempt.
const LIFETIME: SignedDuration = SignedDuration::from_hours(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Pass {
    scope: String,
    /// The addresses of the store.
    partners: Vec<String>,
    authority: String,
    certificate: String,
    end: Timestamp,
}

/// The cluster of a pass.
pub(crate) struct Visit {
    pub(crate) remote: Remote,
    pub(crate) scope: String,
    /// `remote` reads these files.
    pub(crate) keys: TempDir,
}

impl Pass {
    pub(super) fn new(
        authorities: &Authorities,
        scope: &str,
        hosts: &[String],
        store_port: u16,
    ) -> Result<Self, Failure> {
        let end = Timestamp::now() + LIFETIME;
        Ok(Pass {
            scope: scope.into(),
            partners: hosts.iter().map(|it| endpoint(it, store_port)).collect(),
            authority: authorities.members.certificate.clone(),
            certificate: authorities.members.issue("operator", &["localhost"], end)?,
            end,
        })
    }
}

/// Opens the pass in a file, or on the standard input for `-`. Returns `None` for anything that may be a configuration.
pub(crate) async fn open(context: &mut Context, file: &str) -> Result<Option<Visit>, Failure> {
    if file != "-" && !std::path::Path::new(file).is_file() {
        return Ok(None);
    }
    let input = envelope::input(context, file).await?;
    let pass = match Message::parse(&input)? {
        Some(Message::Pass { pass }) => pass,
        None if file != "-" => return Ok(None),
        _ => refuse!(
            "--to needs the output of `primacy invite --switchover` on the other site, or the file of an agent there"
        ),
    };
    if pass.end < Timestamp::now() {
        refuse!("the invitation has expired. Run `primacy invite --switchover` again");
    }
    let keys = tempfile::tempdir().map_err(Failure::file("write in", &std::env::temp_dir()))?;
    let [authority, certificate] = ["members.pem", "host.pem"].map(|it| keys.path().join(it));
    Account::current()?.write(&authority, &pass.authority, 0o600)?;
    Account::current()?.write(&certificate, &pass.certificate, 0o600)?;
    let tree = json!({
        "ctl": {"cacert": authority, "certfile": certificate},
        "raft": {"partner_addrs": pass.partners, "cacert": authority, "cert": certificate},
    });
    let remote = context.connect_by(&tree.as_object().cloned().unwrap_or_default())?;
    Ok(Some(Visit {
        remote,
        scope: pass.scope,
        keys,
    }))
}
