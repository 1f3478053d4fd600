//! The threads that serve sessions. Each session stays on one of them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::routes::Port;
use crate::{Router, session};

/// Maximum number of threads for sessions. Eight relay more requests than one server can execute.
const WORKERS_MAX: usize = 8;

/// Delay after a failed accept. Exhausted file descriptors take time to become free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between two log lines about failed accepts, which would otherwise fill the log.
const ACCEPT_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The runtimes of the threads for sessions. Each connection holds a receiver of its thread's channel, which thus counts them.
pub(crate) struct Workers(Vec<(Handle, watch::Sender<()>)>);

impl Workers {
    pub(crate) fn start() -> io::Result<Self> {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        let start = |number| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let thread = std::thread::Builder::new().name(format!("sessions-{number}"));
            thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
            Ok((handle, watch::Sender::new(())))
        };
        (0..count.min(WORKERS_MAX))
            .map(start)
            .collect::<io::Result<_>>()
            .map(Workers)
    }

    /// Gives each connection to the thread that has the fewest. It never returns.
    pub(crate) async fn accept(&self, router: &Arc<Router>, listener: TcpListener, port: Port) {
        let mut logged: Option<tokio::time::Instant> = None;
        loop {
            let stream = match listener
                .accept()
                .await
                .and_then(|(stream, _)| stream.into_std())
            {
                Ok(stream) => stream,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    if logged.is_none_or(|at| at.elapsed() > ACCEPT_LOG_INTERVAL) {
                        logged = Some(tokio::time::Instant::now());
                        tracing::error!(
                            "cannot accept connections while {} are open: {error}",
                            self.connections()
                        );
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if let Some((runtime, count)) = self
                .0
                .iter()
                .min_by_key(|(_, count)| count.receiver_count())
            {
                let (router, counted) = (router.clone(), count.subscribe());
                runtime.spawn(async move {
                    if let Ok(stream) = TcpStream::from_std(stream) {
                        session::serve(router, stream, port).await;
                    }
                    drop(counted);
                });
            }
        }
    }

    pub(crate) fn connections(&self) -> usize {
        self.0.iter().map(|(_, count)| count.receiver_count()).sum()
    }

    pub(crate) async fn wait_idle(&self) {
        for (_, count) in &self.0 {
            count.closed().await;
        }
    }
}
