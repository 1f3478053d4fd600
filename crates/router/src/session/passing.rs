//! Chooses a held request that an open transaction may be waiting for, because its program uses a second connection.
//!
//! Such a request has arrived after that transaction became idle. A wrong choice opens another transaction, whose own second request is then
//! the only candidate. So one request at a time, for the transaction that became idle last, brings all to their end.

use super::registry::Phase;

/// Time after which a client that has sent nothing more counts as waiting, in microseconds.
const WAITING_DELAY: u64 = 50_000;

/// Returns the index of the session whose request passes now. Each session has a phase, and the time at which that began.
pub(super) fn choose(sessions: &[(Phase, u64)], now: u64) -> Option<usize> {
    let times = |wanted| {
        (0..)
            .zip(sessions)
            .filter(move |(_, (phase, _))| *phase == wanted)
            .map(|(index, (_, since))| (*since, index))
    };
    let (last, since) = sessions.iter().max_by_key(|(_, since)| *since)?;
    if times(Phase::Busy).next().is_some() || *last != Phase::Held && now < since + WAITING_DELAY {
        return None;
    }
    let newest = times(Phase::Held).max()?;
    let waiting = times(Phase::InTransaction)
        .filter(|open| *open < newest)
        .max()?;
    times(Phase::Held)
        .filter(|held| *held > waiting)
        .min()
        .map(|(_, index)| index)
}
