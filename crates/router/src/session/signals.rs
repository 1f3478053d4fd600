//! Translates process ids in calls of `pg_cancel_backend` and `pg_terminate_backend`. Some drivers cancel with the id from their login.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cursor::is_word;
use super::registry::{Entry, Phase};
use super::{Halt, Session, frame};
use crate::wire::{self, request};

/// Maximum time to wait until a detached session has a backend that can get the signal. A login takes milliseconds.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two looks for that backend.
const RECALL_INTERVAL: Duration = Duration::from_millis(5);

impl Session {
    /// Rewrites the next request, if it names a former backend of a session with this address, role, and database.
    pub(super) async fn translate(&mut self) -> Result<(), Halt> {
        self.tracker.exchange.is_errand_done = true;
        let siblings = self.router.sessions.of_program(&self.entry.program);
        let Some((tag, body, _)) = frame::split(&self.requests.kept) else {
            return Ok(());
        };
        recall(&siblings, tag, body).await;
        let mut ambiguous = None;
        let present = |id: u32| {
            let mut owners = siblings
                .iter()
                .filter(|it| it.process_ids.lock().contains(&id));
            let Some(owner) = owners.next() else {
                return id;
            };
            if owners.next().is_some() {
                ambiguous = Some(id);
            } else if owner.phase() == Phase::Held {
                owner.cancel.notify_waiters();
            }
            // For 0, the server warns and returns false.
            owner.process_id().unwrap_or(0)
        };
        let translated = translate(tag, body, present);
        if let Some(id) = ambiguous {
            return Err(self.abandon(
                "process_id",
                format!(
                    "the process id {id} has belonged to several sessions, on different servers"
                ),
            ));
        }
        if let Some(body) = translated {
            self.requests.replace_first(tag, &body);
        }
        Ok(())
    }
}

/// Makes the detached sessions that a request names log in again.
async fn recall(sessions: &[Arc<Entry>], tag: u8, body: &[u8]) {
    let mut ids = Vec::new();
    translate(tag, body, |id| {
        ids.push(id);
        id
    });
    let deadline = Instant::now() + RECALL_TIMEOUT;
    for session in sessions {
        let is_named = (session.process_ids.lock().iter()).any(|id| ids.contains(id));
        if is_named && session.phase() == Phase::Detached {
            session.cancel.notify_waiters();
            while session.process_id().is_none() && Instant::now() < deadline {
                sleep(RECALL_INTERVAL).await;
            }
        }
    }
}

/// Returns the body of a `Query`, an unnamed `Parse`, or a `Bind` with each number passed through `present`.
pub(super) fn translate(
    tag: u8,
    body: &[u8],
    mut present: impl FnMut(u32) -> u32,
) -> Option<Vec<u8>> {
    let number = |text: &[u8]| {
        str::from_utf8(text)
            .ok()?
            .parse::<u32>()
            .ok()
            .filter(|it| it.to_string().as_bytes() == text)
    };
    if tag != request::BIND {
        let (name, rest) = body.split_at_checked(usize::from(tag == request::PARSE))?;
        let (text, types) = wire::string(rest)?;
        let is_part = |byte: &u8| is_word(*byte) || b"$.".contains(byte);
        let tokens = text.chunk_by(|a, b| is_part(a) && is_part(b));
        let text: Vec<u8> = tokens
            .flat_map(|token| {
                number(token).map_or(token.to_vec(), |id| present(id).to_string().into())
            })
            .collect();
        return Some([name, &text, b"\0", types].concat());
    }
    let bind = wire::string(wire::string(body)?.1)?.1;
    let values = frame::bound_values(bind)?;
    let formats = bind.get(2..2 + 2 * usize::from(u16::from_be_bytes(*bind.first_chunk()?)))?;
    let mut read = body.len() - bind.len() + formats.len() + 4;
    let mut out = body[..read].to_vec();
    for (index, value) in values.into_iter().enumerate() {
        read += 4 + value.map_or(0, <[u8]>::len);
        // A single format applies to all parameters.
        let is_binary = formats.get(2 * index + 1).or(formats.last()) == Some(&1);
        let value = value.map(
            |value| match (is_binary, value.split_last_chunk(), number(value)) {
                (true, Some((high @ ([] | [0, 0, 0, 0]), id)), _) => {
                    [high, &present(u32::from_be_bytes(*id)).to_be_bytes()].concat()
                }
                (false, _, Some(id)) => present(id).to_string().into(),
                _ => value.to_vec(),
            },
        );
        out.extend(
            value
                .as_ref()
                .map_or(-1, |value| value.len() as i32)
                .to_be_bytes(),
        );
        out.extend(value.unwrap_or_default());
    }
    out.extend(&body[read..]);
    Some(out)
}
