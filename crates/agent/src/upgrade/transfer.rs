//! Brings the new catalogs from the leader to a standby. Each request fetches one piece, so neither agent holds them all in memory.

use std::io::SeekFrom;
use std::time::Duration;

use anyhow::{Context, bail};
use primacy_model::UpgradeRecord;
use primacy_net::{HttpAnswer, HttpClient};
use primacy_postgres::OperationLimit;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use super::{QUICK_TIMEOUT, Upgrader};
use crate::clock::within;
use crate::peers::route;
use crate::settings;

/// Maximum size of a piece, well below the largest body that the client accepts.
const PIECE_BYTES: usize = 4 << 20;
/// Maximum time for one piece, which allows a link of about 1 Mbit/s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

impl Upgrader {
    /// Returns the piece of the leader's files that begins at `offset`. It is empty at their end.
    pub(crate) async fn piece(&self, id: &str, offset: u64) -> anyhow::Result<Vec<u8>> {
        let opened = self.server.open_upgrade_files(id, within(QUICK_TIMEOUT));
        let (mut file, _) = opened.await?;
        file.seek(SeekFrom::Start(offset)).await?;
        let mut piece = Vec::new();
        file.take(PIECE_BYTES as u64)
            .read_to_end(&mut piece)
            .await?;
        Ok(piece)
    }

    pub(super) async fn stage(
        &self,
        record: &UpgradeRecord,
        api_url: &str,
        until: &OperationLimit,
    ) -> anyhow::Result<()> {
        let conversion = record.conversion.as_ref();
        let conversion = conversion.context("the record lacks the result of pg_upgrade")?;
        let plan = self.plan_of(record).await?;
        let client = settings::peer_client(&self.effective().local);
        let (mut sink, source) = tokio::io::duplex(PIECE_BYTES);
        let download = async move {
            let mut offset = 0;
            loop {
                let answer = request(&client, api_url, &record.id, offset).await?;
                if !answer.status.is_success() {
                    let text = String::from_utf8_lossy(&answer.body);
                    bail!("status code {}: {text}", answer.status.as_u16());
                }
                // If the staging reads no more, it has an error of its own.
                if answer.body.is_empty() || sink.write_all(&answer.body).await.is_err() {
                    return Ok(());
                }
                offset += answer.body.len();
            }
        };
        let stage = self.server.stage_upgrade(&plan, conversion, source, until);
        tokio::pin!(stage);
        let downloaded = tokio::select! {
            staged = &mut stage => return Ok(staged?),
            downloaded = download => downloaded,
        };
        // The staging must have ended before its directory is deleted.
        let staged = stage.await;
        downloaded
            .with_context(|| format!("cannot download the catalogs from {}", record.leader))?;
        Ok(staged?)
    }

    /// Fails unless the leader would accept this member's requests for the files.
    pub(super) async fn test_download(&self, api_url: &str) -> anyhow::Result<()> {
        let client = settings::peer_client(&self.effective().local);
        match request(&client, api_url, "", 0).await?.status.as_u16() {
            409 => Ok(()),
            code => bail!("status code {code}"),
        }
    }
}

async fn request(
    client: &HttpClient,
    api_url: &str,
    id: &str,
    offset: usize,
) -> anyhow::Result<HttpAnswer> {
    let url = route(api_url, "upgrade/files").context("its api_url is invalid")?;
    let body = json!({"id": id, "offset": offset}).to_string();
    Ok(client
        .post(&url, body.into(), within(PIECE_TIMEOUT))
        .await?)
}
