//! Applies new settings to the log and the REST API, in order. This task keeps their file access and DNS lookups out of the HA loop.

use primacy_config::local::{Log, RestApi};
use primacy_model::chain;
use primacy_net::HttpClient;
use tokio::sync::{mpsc, oneshot};

use crate::api::ApiServer;
use crate::logging::LogHandle;

pub(crate) enum Command {
    Settings {
        log: Box<Log>,
        restapi: Box<RestApi>,
        peers: HttpClient,
    },
    /// Stop the REST API.
    Stop(oneshot::Sender<()>),
}

/// Executes commands until [`Command::Stop`].
pub(crate) async fn run(
    mut commands: mpsc::UnboundedReceiver<Command>,
    mut api: ApiServer,
    logging: LogHandle,
) {
    while let Some(command) = commands.recv().await {
        match command {
            Command::Settings {
                log,
                restapi,
                peers,
            } => {
                let logging = logging.clone();
                let opened = tokio::task::spawn_blocking(move || logging.reconfigure(&log));
                if let Ok(Err(error)) = opened.await {
                    tracing::error!("the log section cannot be used: {error}");
                }
                if let Err(error) = api.reconfigure(&restapi, peers).await {
                    tracing::error!("the REST API keeps its old settings: {}", chain(&error));
                }
            }
            Command::Stop(done) => {
                api.stop().await;
                let _ = done.send(());
                return;
            }
        }
    }
}
