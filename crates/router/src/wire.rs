//! Encodes and decodes the messages of PostgreSQL's protocol that logins and sessions both need.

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
    let message = message.replace('\0', " ");
    let fields = format!("S{severity}\0V{severity}\0C{code}\0M{message}\0\0");
    put(out, b'E', &[fields.as_bytes()]);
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
