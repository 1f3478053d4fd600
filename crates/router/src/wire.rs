//! Encodes and decodes the messages of PostgreSQL's protocol that logins and sessions both need.

/// The tags of a client's messages.
pub(crate) mod request {
    pub(crate) const BIND: u8 = b'B';
    pub(crate) const CLOSE: u8 = b'C';
    pub(crate) const COPY_DATA: u8 = b'd';
    pub(crate) const COPY_DONE: u8 = b'c';
    pub(crate) const COPY_FAIL: u8 = b'f';
    pub(crate) const DESCRIBE: u8 = b'D';
    pub(crate) const EXECUTE: u8 = b'E';
    pub(crate) const FLUSH: u8 = b'H';
    pub(crate) const FUNCTION_CALL: u8 = b'F';
    pub(crate) const PARSE: u8 = b'P';
    pub(crate) const QUERY: u8 = b'Q';
    pub(crate) const SYNC: u8 = b'S';
    pub(crate) const TERMINATE: u8 = b'X';

    /// The first byte of a `Describe` or `Close`.
    pub(crate) const OF_STATEMENT: u8 = b'S';
    pub(crate) const OF_PORTAL: u8 = b'P';

    /// Returns whether the server responds with `ReadyForQuery`.
    pub(crate) fn ends_batch(tag: u8) -> bool {
        matches!(tag, SYNC | QUERY | FUNCTION_CALL)
    }

    /// Returns whether the message can only continue or end what an earlier one has begun.
    pub(crate) fn begins_nothing(tag: u8) -> bool {
        matches!(
            tag,
            COPY_DATA | COPY_DONE | COPY_FAIL | FLUSH | SYNC | TERMINATE
        )
    }
}

/// The tags of a server's messages.
pub(crate) mod response {
    pub(crate) const BACKEND_KEY_DATA: u8 = b'K';
    pub(crate) const BIND_COMPLETE: u8 = b'2';
    pub(crate) const CLOSE_COMPLETE: u8 = b'3';
    pub(crate) const COMMAND_COMPLETE: u8 = b'C';
    pub(crate) const COPY_DATA: u8 = b'd';
    pub(crate) const COPY_DONE: u8 = b'c';
    pub(crate) const COPY_IN: u8 = b'G';
    pub(crate) const COPY_OUT: u8 = b'H';
    pub(crate) const DATA_ROW: u8 = b'D';
    pub(crate) const EMPTY_QUERY: u8 = b'I';
    pub(crate) const ERROR: u8 = b'E';
    pub(crate) const FUNCTION_RESULT: u8 = b'V';
    pub(crate) const NO_DATA: u8 = b'n';
    pub(crate) const NOTICE: u8 = b'N';
    pub(crate) const NOTIFICATION: u8 = b'A';
    pub(crate) const PARAMETER_DESCRIPTION: u8 = b't';
    pub(crate) const PARAMETER_STATUS: u8 = b'S';
    pub(crate) const PARSE_COMPLETE: u8 = b'1';
    pub(crate) const PORTAL_SUSPENDED: u8 = b's';
    pub(crate) const READY_FOR_QUERY: u8 = b'Z';
    pub(crate) const ROW_DESCRIPTION: u8 = b'T';
}

/// The transaction status in `ReadyForQuery`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Status {
    #[default]
    Idle = b'I',
    InBlock = b'T',
    Failed = b'E',
}

impl Status {
    pub(crate) fn read(body: &[u8]) -> Self {
        match body {
            b"I" => Self::Idle,
            b"T" => Self::InBlock,
            _ => Self::Failed,
        }
    }

    pub(crate) fn put(self, out: &mut Vec<u8>) {
        put(out, response::READY_FOR_QUERY, &[&[self as u8]]);
    }
}

/// Appends a message whose body consists of `parts`.
pub(crate) fn put(out: &mut Vec<u8>, tag: u8, parts: &[&[u8]]) {
    let length = 4 + parts.iter().map(|part| part.len()).sum::<usize>();
    out.push(tag);
    out.extend_from_slice(&(length as u32).to_be_bytes());
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Appends an `ErrorResponse`. `severity` is `ERROR` or `FATAL`.
pub(crate) fn put_error(out: &mut Vec<u8>, severity: &str, code: &str, message: &str) {
    put(
        out,
        response::ERROR,
        &[&error(severity, code, message, &[])],
    );
}

/// Returns the body of an `ErrorResponse` with `more` fields.
pub(crate) fn error(severity: &str, code: &str, message: &str, more: &[(char, &str)]) -> Vec<u8> {
    let mut body = String::new();
    for (field, text) in [
        ('S', severity),
        ('V', severity),
        ('C', code),
        ('M', message),
    ]
    .iter()
    .chain(more)
    {
        body += &format!("{field}{}\0", text.replace('\0', " "));
    }
    (body + "\0").into_bytes()
}

/// Splits off a string that ends with a zero byte.
pub(crate) fn string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == 0)?;
    Some((&bytes[..end], &bytes[end + 1..]))
}

/// Returns a field of the body of an `ErrorResponse` or `NoticeResponse`, or nothing if it is absent.
pub(crate) fn field(body: &[u8], code: u8) -> &[u8] {
    body.split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(&[code]))
        .unwrap_or_default()
}
