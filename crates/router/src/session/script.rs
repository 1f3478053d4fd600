//! The router's own requests in a client's session, and the replies to them.
//!
//! They use the extended protocol with a random name. A `Query` would destroy the client's unnamed statement, and could run several statements.

use super::frame;
use super::statements::digest_columns;
use crate::wire::{self, Status, request, response};

/// The columns of a row. NULL is empty.
pub(super) type Row = Vec<Vec<u8>>;

/// Requests that are sent in one write.
pub(super) struct Script {
    pub(super) bytes: Vec<u8>,
    name: String,
    syncs: usize,
    closes: usize,
    /// The script runs within the client's batch or transaction, and ends neither.
    is_inserted: bool,
}

impl Script {
    /// Begins with a `Sync`, because some drivers stay idle after `Parse` and `Flush`.
    pub(super) fn new() -> Self {
        let mut script = Self {
            is_inserted: false,
            ..Self::inserted()
        };
        script.sync();
        script
    }

    /// Begins a script with one reply, which must end with [`Self::flush`]. After an error, the server skips up to the client's `Sync`.
    pub(super) fn inserted() -> Self {
        Self {
            bytes: Vec::new(),
            name: format!("primacy_{:016x}\0", rand::random::<u64>()),
            syncs: 0,
            closes: 0,
            is_inserted: true,
        }
    }

    /// Returns a script with one reply, which calls a function without arguments in the client's transaction.
    pub(super) fn call(function: u32) -> Self {
        let mut bytes = Vec::new();
        wire::put(
            &mut bytes,
            request::FUNCTION_CALL,
            &[&function.to_be_bytes(), &[0; 6]],
        );
        Self {
            bytes,
            name: String::new(),
            syncs: 1,
            closes: 0,
            is_inserted: true,
        }
    }

    pub(super) fn begin(&mut self) {
        self.run(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY NOT DEFERRABLE",
            &[],
        );
    }

    /// Ends the transaction, also if it has failed.
    pub(super) fn roll_back(&mut self) {
        self.sync();
        self.run("ROLLBACK", &[]);
        self.sync();
    }

    pub(super) fn run(&mut self, sql: impl AsRef<[u8]>, parameters: &[&[u8]]) {
        self.close_own();
        let name = self.name.as_bytes();
        wire::put(
            &mut self.bytes,
            request::PARSE,
            &[name, sql.as_ref(), &[0; 3]],
        );
        let mut values = (parameters.len() as u16).to_be_bytes().to_vec();
        for value in parameters {
            values.extend((value.len() as u32).to_be_bytes());
            values.extend(*value);
        }
        wire::put(
            &mut self.bytes,
            request::BIND,
            &[name, name, &[0; 2], &values, &[0; 2]],
        );
        wire::put(&mut self.bytes, request::EXECUTE, &[name, &[0; 4]]);
    }

    /// Closes a statement or a portal of the client.
    pub(super) fn close(&mut self, of: u8, name: &[u8]) {
        wire::put(&mut self.bytes, request::CLOSE, &[&[of], name, &[0]]);
        self.closes += 1;
    }

    /// Replaces a statement of the client. `definition` is the part of a `Parse` after the name.
    pub(super) fn prepare(&mut self, name: &[u8], definition: &[u8]) {
        self.close(request::OF_STATEMENT, name);
        wire::put(&mut self.bytes, request::PARSE, &[name, &[0], definition]);
    }

    pub(super) fn describe(&mut self, name: &[u8]) {
        wire::put(
            &mut self.bytes,
            request::DESCRIBE,
            &[&[request::OF_STATEMENT], name, &[0]],
        );
    }

    /// Parses and describes a definition under the router's own name.
    pub(super) fn rehearse(&mut self, definition: &[u8]) {
        let name = self.name.trim_end_matches('\0').to_owned();
        self.prepare(name.as_bytes(), definition);
        self.describe(name.as_bytes());
    }

    /// Makes the transaction fail with a syntax error, which shows `reason` in the server's log.
    pub(super) fn fail(&mut self, reason: &'static str) {
        self.run(format!("\"primacy router: {reason}\""), &[]);
    }

    pub(super) fn flush(mut self) -> Self {
        self.close_own();
        wire::put(&mut self.bytes, request::FLUSH, &[]);
        self
    }

    /// Ends the requests of one [`Reply`].
    pub(super) fn sync(&mut self) {
        self.close_own();
        wire::put(&mut self.bytes, request::SYNC, &[]);
        self.syncs += 1;
    }

    fn close_own(&mut self) {
        for kind in [request::OF_PORTAL, request::OF_STATEMENT] {
            wire::put(
                &mut self.bytes,
                request::CLOSE,
                &[&[kind], self.name.as_bytes()],
            );
            self.closes += 1;
        }
    }
}

/// The server's messages up to one `ReadyForQuery`, or to the end of an inserted script.
#[derive(Debug, Default)]
pub(super) struct Reply {
    /// The rows of each completed statement.
    pub(super) results: Vec<Vec<Row>>,
    /// The body of the `ErrorResponse`.
    pub(super) error: Option<Vec<u8>>,
    /// The parameter types and the digest of the columns of the last statement that was described.
    pub(super) types: Vec<u8>,
    pub(super) columns: Option<u64>,
    pub(super) status: Status,
}

impl Reply {
    pub(super) fn error_message(&self) -> Option<String> {
        Some(String::from_utf8_lossy(wire::field(self.error.as_ref()?, b'M')).into_owned())
    }

    pub(super) fn into_results(self) -> Result<Vec<Vec<Row>>, String> {
        self.error_message().map_or(Ok(self.results), Err)
    }
}

/// Collects the replies to a script.
#[derive(Default)]
pub(super) struct Replies {
    syncs: usize,
    open_closes: usize,
    is_inserted: bool,
    complete: Vec<Reply>,
    current: Reply,
    rows: Vec<Row>,
    has_begun: bool,
}

impl Replies {
    pub(super) fn new(script: &Script) -> Self {
        Self {
            syncs: script.syncs,
            open_closes: script.closes,
            is_inserted: script.is_inserted,
            ..Self::default()
        }
    }

    /// Takes a message, or returns `false` if it is meant for the client.
    pub(super) fn take(&mut self, tag: u8, body: &[u8]) -> bool {
        match tag {
            response::NOTIFICATION => return false,
            response::NOTICE => return true,
            // After a failed copy, the server may still answer a `Sync` of the client.
            response::READY_FOR_QUERY if !self.has_begun => return false,
            response::READY_FOR_QUERY => {
                self.current.status = Status::read(body);
                self.rows.clear();
                self.complete.push(std::mem::take(&mut self.current));
            }
            response::CLOSE_COMPLETE => self.open_closes = self.open_closes.saturating_sub(1),
            response::DATA_ROW => {
                let values = frame::values(body).unwrap_or_default();
                self.rows.push(
                    values
                        .into_iter()
                        .map(|value| value.unwrap_or_default().to_vec())
                        .collect(),
                );
            }
            response::FUNCTION_RESULT => self
                .current
                .results
                .push(vec![vec![body.get(4..).unwrap_or_default().to_vec()]]),
            response::COMMAND_COMPLETE => self.current.results.push(std::mem::take(&mut self.rows)),
            response::ERROR => self.current.error = Some(body.to_vec()),
            response::PARAMETER_DESCRIPTION => self.current.types = body.to_vec(),
            response::ROW_DESCRIPTION | response::NO_DATA => {
                self.current.columns = Some(digest_columns(body))
            }
            _ => {}
        }
        self.has_begun = true;
        if self.syncs == 0 && (self.open_closes == 0 || tag == response::ERROR) {
            self.complete.push(std::mem::take(&mut self.current));
        }
        true
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete.len() == self.syncs.max(1)
    }

    /// Returns one reply for each call of [`Script::sync`], or the only reply of an inserted script.
    pub(super) fn finish(self) -> Vec<Reply> {
        self.complete
            .into_iter()
            .skip(usize::from(!self.is_inserted))
            .collect()
    }
}
