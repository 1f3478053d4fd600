//! Reads the certificates and the passwords again at SIGHUP.

use std::net::SocketAddr;

use primacy_config::ConsoleConfig;
use primacy_net::TlsServer;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::access::Access;
use super::{App, listener};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    had_terminal: bool,
}

impl Signals {
    pub(super) fn new() -> std::io::Result<Self> {
        Ok(Signals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            had_terminal: has_terminal(),
        })
    }

    /// Returns when the console must end.
    pub(super) async fn follow(
        mut self,
        context: &mut Context,
        app: &App,
        address: SocketAddr,
        tls: Option<&TlsServer>,
    ) {
        loop {
            tokio::select! {
                            _ = self.interrupt.recv() => return,
                            _ = self.terminate.recv() => return,
                            _ = self.hang_up.recv() => {}
            }
            // A terminal that is closed sends the same signal.
            if self.had_terminal && !has_terminal() {
                return;
            }
            match reload(context, app, address, tls) {
                Ok(()) => app.log("the certificates and the passwords were reloaded"),
                Err(failure) => app.log(&format!("the reload has failed: {failure}")),
            }
        }
    }
}

fn has_terminal() -> bool {
    std::fs::File::open("/dev/tty").is_ok()
}

fn reload(
    context: &mut Context,
    app: &App,
    address: SocketAddr,
    tls: Option<&TlsServer>,
) -> Result<(), Failure> {
    let tree = context.reread()?;
    let config = ConsoleConfig::from_local(&tree)?;
    let access = Access::new(&config, address)?;
    match (tls, listener::tls_options(&config)) {
        (Some(tls), Some(options)) => tls.replace(&options)?,
        (None, None) => {}
        _ => refuse!("restart the console to turn TLS on or off"),
    }
    app.access.write().replace(access);
    app.stores
        .iter()
        .try_for_each(|it| it.reload(context, &tree))
}
