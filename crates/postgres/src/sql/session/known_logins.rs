//! Remembers successful test logins, because each one costs a process and an entry in an audit log.
//!
//! A success counts while the [inputs](super::login_inputs) of both sides are known and unchanged. It also expires, because some inputs
//! are invisible, such as an LDAP server. A failure is never remembered.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::{Conninfo, LoginRole, Server, responds_to_connections};

/// Maximum age of the local inputs. The probes read them every 20 s.
const INPUTS_MAX_AGE: Duration = Duration::from_secs(30);
/// Maximum age of a result of the leader's regular check, which runs every five minutes.
const CHECK_MAX_AGE: Duration = Duration::from_secs(330);
/// Maximum age of a login at a published address. The regular check needs two for each pair of members.
const LOGIN_MAX_AGE: Duration = Duration::from_secs(3600);
/// Maximum time to reach a server without a login. A slower one gets the login.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct KnownLogins {
    /// An input that stands for all that the agent knows to have changed.
    pub(super) epoch: u64,
    /// The time of PostgreSQL's last reload, in microseconds.
    pub(super) loaded_at: i64,
    /// The local inputs, and when they were read.
    pub(super) inputs: Option<(u64, Instant)>,
    /// The inputs and the time of the superuser's last local login.
    pub(super) local: Option<(u64, Instant)>,
    remote: HashMap<(String, LoginRole), Success>,
}

struct Success {
    inputs: Inputs,
    tried_at: Instant,
    /// When the inputs were last found unchanged.
    confirmed_at: Instant,
}

#[derive(PartialEq)]
struct Inputs {
    own: u64,
    theirs: u64,
    addresses: BTreeSet<SocketAddr>,
}

impl KnownLogins {
    /// Lets a login that had another purpose postpone the next test.
    pub(crate) fn note_local_login(&mut self) {
        self.local = self.local.map(|(inputs, _)| (inputs, Instant::now()));
    }

    pub(super) fn has_local_login(&self, inputs: Option<u64>) -> bool {
        self.local
            .is_some_and(|(known, at)| Some(known) == inputs && at.elapsed() < CHECK_MAX_AGE)
    }
}

impl Server {
    /// Returns a number that changes when a login from or to this member may have another result. Does not contact the server.
    pub fn login_inputs(&self) -> Option<u64> {
        let (inputs, at) = self.memory(|it| it.logins.inputs)?;
        (at.elapsed() < INPUTS_MAX_AGE && self.refused_logins() == Default::default())
            .then_some(inputs)
    }

    /// Makes all test logins from and to this member due.
    pub fn forget_logins(&self) {
        self.memory(|it| {
            it.logins = KnownLogins {
                epoch: it.logins.epoch + 1,
                ..KnownLogins::default()
            };
        });
    }

    /// Returns the error of `trial`, which logs in to `other`. Omits the trial if its last success still counts. `theirs` is that member's
    /// [`Self::login_inputs`].
    pub async fn try_login<E>(
        &self,
        other: &Conninfo,
        role: LoginRole,
        theirs: Option<u64>,
        trial: impl Future<Output = Option<E>>,
    ) -> Option<E> {
        let key = (other.address(), role);
        let inputs = async {
            Some(Inputs {
                own: self.login_inputs()?,
                theirs: theirs?,
                addresses: reach(other).await?,
            })
        };
        let inputs = inputs.await;
        let known = self.memory(|it| {
            it.logins
                .remote
                .retain(|_, it| it.tried_at.elapsed() < LOGIN_MAX_AGE);
            it.logins.remote.remove(&key)
        });
        let known = known.filter(|it| Some(&it.inputs) == inputs.as_ref());
        if known.is_none()
            && let Some(error) = trial.await
        {
            return Some(error);
        }
        let now = Instant::now();
        let success = Success {
            inputs: inputs?,
            tried_at: known.map_or(now, |it| it.tried_at),
            confirmed_at: now,
        };
        self.memory(|it| it.logins.remote.insert(key, success));
        None
    }

    /// Returns whether the regular check covers this login. It does not in a pause, or for another cluster.
    pub(super) fn is_login_confirmed(&self, other: &Conninfo, role: LoginRole) -> bool {
        let own = self.login_inputs();
        self.memory(|it| {
            let known = it.logins.remote.get(&(other.address(), role));
            known.is_some_and(|it| {
                Some(it.inputs.own) == own && it.confirmed_at.elapsed() < CHECK_MAX_AGE
            })
        })
    }
}

/// Returns the addresses of a server if it responds. So a change of DNS or of a firewall shows without a login.
async fn reach(server: &Conninfo) -> Option<BTreeSet<SocketAddr>> {
    let (host, port) = server.addresses().pop()?;
    let deadline = Instant::now() + REACH_TIMEOUT;
    let lookup = timeout_at(deadline, tokio::net::lookup_host((host.as_str(), port)));
    let addresses = lookup.await.ok()?.ok()?.collect();
    responds_to_connections(&host, port, deadline)
        .await
        .then_some(addresses)
}
