//! Leads a new connection from its first byte to its first login on a server.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::client::{Client, Ended};
use super::refusal::{Reason, Refusal};
use super::secret::Secret;
use super::startup::{self, Packet, Replication, Startup};
use super::{Failure, Identity, Opening, places, request, set_options};
use crate::Router;
use crate::routes::Port;

/// Time between the first attempts to log in on a server. It doubles up to [`MAX_RETRY_INTERVAL`], because each attempt may cost a fork.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that a new client waits for a free connection slot. It covers backends that are just exiting. A longer wait would hide a
/// connection limit from the application.
const FULL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which the router watches whether a waiting client has left. That requires a read, which would break the rare client that
/// sends its password before the request for it.
const WATCH_DELAY: Duration = Duration::from_secs(2);

/// Performs everything from the first byte of a connection to the first login on a server.
pub(crate) async fn accept(router: &Router, stream: TcpStream, port: Port) -> Opening {
    let (Ok(peer), Ok(())) = (stream.peer_addr(), set_options(&stream)) else {
        return Opening::Closed;
    };
    let displaced = Arc::new(Notify::new());
    let mut login = Login {
        displaced: Arc::clone(&displaced),
        router,
        port,
        client: Client::new(stream, peer),
        hold_left: router.routes.hold_timeout(),
        obstacle: None,
    };
    let opened = tokio::select! {
        opened = login.open() => opened,
        () = displaced.notified() => Err(places::overload().into()),
    };
    match opened {
        Ok(opening) => return opening,
        Err(Ended::Left) => {}
        Err(Ended::Refused(refusal)) => {
            router.logins.refused[refusal.reason as usize].fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                "refused a login from {}: {}",
                login.client.address.ip(),
                refusal.message
            );
            login.client.refuse(&refusal).await;
        }
    }
    Opening::Closed
}

struct Login<'a> {
    router: &'a Router,
    port: Port,
    client: Client,
    /// A newer client needs this one's place.
    displaced: Arc<Notify>,
    /// The rest of `hold_timeout`.
    hold_left: Duration,
    /// Why the last attempt on a server failed.
    obstacle: Option<String>,
}

impl Login<'_> {
    async fn open(&mut self) -> Result<Opening, Ended> {
        let logins = &self.router.logins;
        let mut place = logins.places.take(&self.displaced).await?;
        let peer = self.client.address.ip();
        let lacks_header = logins
            .options
            .proxy_from
            .iter()
            .any(|network| network.contains(&peer))
            && !self.client.read_proxy_header().await?;
        let is_direct = !lacks_header && self.client.begins_with_tls().await?;
        let (mut may_request_tls, mut may_request_gss) = (!is_direct, !is_direct);
        let mut packet = if is_direct {
            Packet::SslRequest
        } else {
            self.client.read_packet().await?
        };
        // Another router may share a network with the load balancers.
        if lacks_header
            && !matches!(
                packet,
                Packet::Cancel {
                    is_passed: true,
                    ..
                }
            )
        {
            return Err(startup::missing_proxy_header().into());
        }
        loop {
            match packet {
                Packet::Startup(startup) => {
                    drop(place);
                    return self.log_in(startup).await;
                }
                Packet::Cancel { key, is_passed } => {
                    let client = self.client.take_socket()?;
                    return Ok(Opening::Cancel {
                        client,
                        key,
                        is_passed,
                    });
                }
                Packet::GssRequest if may_request_gss => {
                    may_request_gss = false;
                    self.client.send(b"N").await?;
                }
                Packet::SslRequest
                    if may_request_tls || is_direct && !self.client.is_encrypted() =>
                {
                    may_request_tls = false;
                    drop(place);
                    let has_tls = self.has_tls().await?;
                    place = logins.places.take(&self.displaced).await?;
                    if has_tls {
                        may_request_gss = false;
                        self.client.encrypt(logins, is_direct).await?;
                    } else if is_direct {
                        return Err(Refusal::protocol(
                            "the client began with TLS, but PostgreSQL has ssl off",
                        )
                        .into());
                    } else {
                        self.client.send(b"N").await?;
                    }
                }
                _ => return Err(Refusal::protocol("the client requested encryption twice").into()),
            }
            packet = self.client.read_packet().await?;
        }
    }

    /// Returns whether the servers have `ssl` on. While there is no server, the last answer applies, because a cancel request must not wait.
    async fn has_tls(&mut self) -> Result<bool, Ended> {
        let (router, port) = (self.router, self.port);
        let known = match router.routes.target(port).now_or_never() {
            Some(target) => target.server.admission.has_tls(),
            None => *router.logins.has_tls.lock(),
        };
        let ask = async {
            loop {
                let server = router.routes.target(port).await.server;
                let _ = timeout(MAX_RETRY_INTERVAL, server.admission.refresh(&server)).await;
                match server.admission.has_tls() {
                    Some(has_tls) => return has_tls,
                    None => sleep(MAX_RETRY_INTERVAL).await,
                }
            }
        };
        let has_tls = match known {
            Some(has_tls) => has_tls,
            // A direct handshake has already arrived, so the client cannot be watched.
            None => match self.hold(false, ask).await {
                Ok(has_tls) => has_tls,
                // libpq tries its next host only if the refusal follows the startup packet.
                Err(_) => {
                    self.hold_left = Duration::ZERO;
                    return Ok(true);
                }
            },
        };
        *router.logins.has_tls.lock() = Some(has_tls);
        Ok(has_tls)
    }

    async fn log_in(&mut self, startup: Startup) -> Result<Opening, Ended> {
        let (router, port) = (self.router, self.port);
        let mut target = self.hold(true, router.routes.target(port)).await?;
        let minor_version = match (startup.minor_version, target.server.version_num) {
            (2.., 180_000..) => 2,
            _ => 0,
        };
        self.client
            .send(&startup::negotiation(
                startup.minor_version,
                minor_version,
                &startup.extensions,
            ))
            .await?;
        let mut identity = Identity {
            user: startup.user,
            database: startup.database,
            address: self.client.address,
            minor_version,
            is_replication: startup.replication != Replication::None,
            replication: startup.replication,
            parameters: startup.parameters.into(),
            is_encrypted: self.client.is_encrypted(),
            port,
            secret: Secret::None,
            has_old_tls: self.client.has_old_tls,
            is_local: self.client.is_local,
            origin: None,
        };
        let (mut interval, mut full_since, mut is_last_try) = (RETRY_INTERVAL, None, false);
        let mut may_try_other_rules = port == Port::Read;
        loop {
            let failure = match self.hold(true, identity.attempt(router, &target)).await? {
                Ok((backend, origin)) => {
                    identity.origin = Some(origin);
                    self.client.announce(request::OK, b"").await?;
                    let (client, server) = (self.client.take_socket()?, Arc::clone(&target.server));
                    return Ok(Opening::Session {
                        client,
                        identity,
                        server,
                        backend,
                    });
                }
                Err(failure) => failure,
            };
            let mut failed = Weak::new();
            match failure {
                // The next attempt checks the secret against the role and the rules as they are then.
                Failure::NeedsSecret(challenge) => {
                    let _place = router.logins.places.take(&self.displaced).await?;
                    let secret = self.client.authenticate(&challenge).await?;
                    identity.secret = secret.ok_or_else(|| Refusal::password(&identity.user))?;
                    may_try_other_rules = port == Port::Read;
                }
                // A replica with other rules would stay the least used one, and so refuse every new reader.
                Failure::Refused(refusal)
                    if refusal.reason == Reason::Hba && may_try_other_rules =>
                {
                    (failed, may_try_other_rules) = (Arc::downgrade(&target.server), false);
                }
                Failure::Refused(refusal) => return Err(refusal.into()),
                Failure::Full(refusal) if is_last_try => return Err(refusal.into()),
                Failure::Full(_) | Failure::Retry(_) | Failure::Changed(_) => {
                    // One more try follows, because the last reader may have left since this one.
                    is_last_try = matches!(failure, Failure::Full(_))
                        && full_since.get_or_insert_with(Instant::now).elapsed() >= FULL_TIMEOUT
                        && !(router.sessions)
                            .awaits_readers(&target.server, &identity)
                            .await;
                    self.obstacle = Some(format!("{}: {failure}", target.server.name));
                    failed = Arc::downgrade(&target.server);
                    self.hold(true, sleep(interval)).await?;
                    interval = MAX_RETRY_INTERVAL.min(interval * 2);
                }
            }
            target = self
                .hold(true, router.routes.target_after(port, &failed))
                .await?;
        }
    }

    /// Waits for `work`. The time counts against `hold_timeout`, and not against the client.
    async fn hold<T>(
        &mut self,
        watches_client: bool,
        work: impl Future<Output = T>,
    ) -> Result<T, Ended> {
        let (routes, began) = (&self.router.routes, Instant::now());
        let waited = routes.hold_timeout().saturating_sub(self.hold_left);
        let interruption = async {
            sleep(WATCH_DELAY.saturating_sub(waited)).await;
            self.client.interruption().await
        };
        let result = tokio::select! {
                    biased;
                    result = timeout(self.hold_left, work) => result.ok(),
                    () = routes.stopping() => None,
        () = routes.cut_off() => None,
                    ended = interruption, if watches_client => return Err(ended),
                };
        self.hold_left = self.hold_left.saturating_sub(began.elapsed());
        self.client.deadline += began.elapsed();
        result.ok_or_else(|| {
            let message = match (routes.target(self.port).now_or_never(), &self.obstacle) {
                (Some(_), Some(obstacle)) => format!("the router could not log in on {obstacle}"),
                (Some(target), None) => {
                    format!("{} did not complete the login in time", target.server.name)
                }
                (None, _) => routes.why_no_target(self.port),
            };
            Refusal::new(Reason::NoServer, "57P03", message).into()
        })
    }
}
