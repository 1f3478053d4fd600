//! The router's own requests in a client's session, and the replies to them.
//!
//! They use the extended protocol with a random name. A `Query` would destroy the client's unnamed statement, and could run several statements.

use super::frame;
use super::statements::Shape;
use crate::wire;

/// The columns of a row. NULL is empty.
pub(super) type Row = Vec<Vec<u8>>;

/// Requests that are sent in one write.
pub(super) struct Script {
    pub(super) bytes: Vec<u8>,
    name: String,
    syncs: usize,
}

impl Script {
    /// Begins with a `Sync`, because some drivers stay idle after `Parse` and `Flush`.
    pub(super) fn new() -> Self {
        let mut script = Self {
            bytes: Vec::new(),
            name: format!("primacy_{:016x}\0", rand::random::<u64>()),
            syncs: 0,
        };
        script.sync();
        script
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
        wire::put(&mut self.bytes, b'P', &[name, sql.as_ref(), &[0; 3]]);
        let mut values = (parameters.len() as u16).to_be_bytes().to_vec();
        for value in parameters {
            values.extend((value.len() as u32).to_be_bytes());
            values.extend(*value);
        }
        wire::put(
            &mut self.bytes,
            b'B',
            &[name, name, &[0; 2], &values, &[0; 2]],
        );
        wire::put(&mut self.bytes, b'E', &[name, &[0; 4]]);
    }

    /// Replaces and describes a statement of the client. `definition` is the part of a `Parse` after the name.
    pub(super) fn prepare(&mut self, name: &[u8], definition: &[u8]) {
        wire::put(&mut self.bytes, b'C', &[b"S", name, &[0]]);
        wire::put(&mut self.bytes, b'P', &[name, &[0], definition]);
        wire::put(&mut self.bytes, b'D', &[b"S", name, &[0]]);
    }

    /// Ends the requests of one [`Reply`].
    pub(super) fn sync(&mut self) {
        self.close_own();
        wire::put(&mut self.bytes, b'S', &[]);
        self.syncs += 1;
    }

    fn close_own(&mut self) {
        for kind in [b"P", b"S"] {
            wire::put(&mut self.bytes, b'C', &[kind, self.name.as_bytes()]);
        }
    }
}

/// The server's messages up to one `ReadyForQuery`.
#[derive(Debug, Default)]
pub(super) struct Reply {
    /// The rows of each completed statement.
    pub(super) results: Vec<Vec<Row>>,
    pub(super) error: Option<String>,
    pub(super) shape: Shape,
}

impl Reply {
    pub(super) fn into_results(self) -> Result<Vec<Vec<Row>>, String> {
        self.error.map_or(Ok(self.results), Err)
    }
}

/// Collects the replies to a script.
#[derive(Default)]
pub(super) struct Replies {
    expected: usize,
    complete: Vec<Reply>,
    current: Reply,
    rows: Vec<Row>,
    has_begun: bool,
    pub(super) is_in_transaction: bool,
}

impl Replies {
    pub(super) fn new(script: &Script) -> Self {
        Self {
            expected: script.syncs,
            ..Self::default()
        }
    }

    /// Takes a message, or returns `false` if it is meant for the client.
    pub(super) fn take(&mut self, tag: u8, body: &[u8]) -> bool {
        match tag {
            b'A' => return false,
            // After a failed copy, the server may still answer a `Sync` of the client.
            b'Z' if !self.has_begun => return false,
            b'Z' => {
                self.is_in_transaction = body != b"I";
                self.rows.clear();
                self.complete.push(std::mem::take(&mut self.current));
            }
            b'3' => self.has_begun = true,
            b'D' => {
                let values = frame::values(body).unwrap_or_default();
                self.rows.push(
                    values
                        .into_iter()
                        .map(|value| value.unwrap_or_default().to_vec())
                        .collect(),
                );
            }
            b'C' => self.current.results.push(std::mem::take(&mut self.rows)),
            b'E' => {
                self.current.error =
                    Some(String::from_utf8_lossy(wire::field(body, b'M')).into_owned())
            }
            _ => self.current.shape.learn(tag, body),
        }
        true
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete.len() == self.expected
    }

    /// Returns one reply for each call of [`Script::sync`].
    pub(super) fn finish(self) -> Vec<Reply> {
        self.complete.into_iter().skip(1).collect()
    }
}
