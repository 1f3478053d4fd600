//! The text in which an invitation travels: a line with the format and a checksum, then JSON in base64.
//!
//! Terminals, mail, and chat programs wrap, quote, and surround it. The JSON shows where it ends, so the reader ignores all other
//! characters and whatever follows. The checksum proves the result.

use std::io::IsTerminal;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use itertools::Itertools;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

const MAGIC: &str = "primacy-invitation";
/// The newest format. An invitation has the oldest one that can express it, so that a release refuses only what it would misread.
pub(super) const FORMAT: u32 = 3;
const CHECKSUM_LENGTH: usize = 64;

/// Maximum bytes of an invitation, and of a file in it. A usual invitation has 12 kB.
pub(super) const MAX_BYTES: usize = 1 << 20;
/// Maximum bytes of the input. It may have a greeting before the invitation, and other line ends.
const MAX_INPUT_BYTES: usize = 2 * MAX_BYTES;
/// Maximum number of places at which an invitation is looked for. Each costs a pass over the input.
const MAX_ATTEMPTS: usize = 16;

pub(super) fn wrap(format: u32, content: &Value) -> String {
    let json = content.to_string();
    let mut lines = json.as_bytes().chunks(57).map(|it| STANDARD.encode(it));
    format!(
        "{MAGIC} {format} {}\n{}\n",
        checksum_of(json.as_bytes()),
        lines.join("\n")
    )
}

/// Reads a file, or the standard input for `-`.
pub(super) async fn input(context: &mut Context, file: &str) -> Result<Vec<u8>, Failure> {
    match file {
        "-" if std::io::stdin().is_terminal() => Ok(Vec::new()),
        "-" => context.console.read_bytes(MAX_INPUT_BYTES).await,
        _ => primacy_config::file::read(file, MAX_INPUT_BYTES)
            .map_err(Failure::file("read", Path::new(file))),
    }
}

/// Returns the content, or `None` if the input has no invitation.
pub(super) fn unwrap(input: &[u8]) -> Result<Option<Value>, Failure> {
    // In UTF-16, every other byte is zero.
    let ascii = input.iter().filter(|it| it.is_ascii() && **it != 0);
    let text: String = ascii.map(|it| char::from(*it)).collect();
    let mut result = Ok(None);
    for (at, _) in text.match_indices(MAGIC).take(MAX_ATTEMPTS) {
        let rest = text[at + MAGIC.len()..].trim_start();
        let Some((Ok(format), rest)) =
            (rest.split_once(char::is_whitespace)).map(|it| (it.0.parse::<u32>(), it.1))
        else {
            continue;
        };
        match decode(rest) {
            Some(_) if format > FORMAT => {
                refuse!("the invitation is from a later release. Upgrade Primacy on this host")
            }
            Some(content) => return Ok(Some(content)),
            None => result = Err(damaged()),
        }
    }
    result
}

pub(super) fn damaged() -> Failure {
    Failure::refused("the invitation is damaged. Run `primacy invite` again")
}

fn decode(text: &str) -> Option<Value> {
    let mut digits = String::from_iter(
        text.chars()
            .filter(|it| it.is_ascii_alphanumeric() || "+/".contains(*it)),
    );
    digits += &"A".repeat(4 - digits.len() % 4);
    let (checksum, body) = digits.split_at_checked(CHECKSUM_LENGTH)?;
    let bytes = STANDARD.decode(body).ok()?;
    let mut values = serde_json::Deserializer::from_slice(&bytes).into_iter();
    let content = values.next()?.ok()?;
    (checksum_of(&bytes[..values.byte_offset()]) == checksum).then_some(content)
}

fn checksum_of(json: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(json))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_invitation_survives_its_way() {
        // The three lengths have different padding.
        for length in 200..203 {
            let content = json!({"key": "?".repeat(length)});
            let text = wrap(1, &content);
            let wrapped = |width| {
                let lines = text.lines().flat_map(|it| it.as_bytes().chunks(width));
                lines.collect_vec().join(&b'\n')
            };
            for input in [
                format!("{text}Connection to pg1 closed.\n$ ").into(),
                format!("$ cat primacy-invitation\n```\n{text}```\n-- \nA signature").into(),
                text.lines().map(|it| format!("> {it}\r\n")).join("").into(),
                wrapped(72),
                wrapped(80),
                [b"Gr\xfc\xdfe\n", text.as_bytes()].concat(),
                format!("\u{feff}{text}")
                    .encode_utf16()
                    .flat_map(u16::to_le_bytes)
                    .collect(),
            ] {
                assert_eq!(unwrap(&input).ok(), Some(Some(content.clone())));
            }
            for damaged in [
                text[..text.len() - 8].into(),
                text.replacen("Pz8/", "Pz8+", 1),
            ] {
                assert!(unwrap(damaged.as_bytes()).is_err());
            }
        }
        assert_eq!(
            unwrap(b"cat: primacy-invitation: not found").ok(),
            Some(None)
        );
    }
}
