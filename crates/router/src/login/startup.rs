//! Parses the packets with which a connection begins.
//!
//! The router and the server must agree on the role, the database, and the kind of session. So the router refuses a packet that names one
//! of them twice, and sends the server the names that it has checked.

use std::net::SocketAddr;

use ppp::v2::{Addresses, Command, Header};

use super::PASSED_CANCEL_CODE;
use super::refusal::{Reason, Refusal};
use crate::wire;

pub(super) const CANCEL_CODE: u32 = (1234 << 16) | 5678;
const SSL_CODE: u32 = (1234 << 16) | 5679;
const GSS_CODE: u32 = (1234 << 16) | 5680;
pub(super) const PROTOCOL_3: u32 = 3 << 16;
/// PostgreSQL cuts names to this length, even within a character.
const MAX_NAME_BYTES: usize = 63;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Packet {
    SslRequest,
    GssRequest,
    Cancel { key: Vec<u8>, is_passed: bool },
    Startup(Startup),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Startup {
    pub(super) minor_version: u16,
    pub(super) user: Vec<u8>,
    pub(super) database: Vec<u8>,
    pub(super) replication: Replication,
    /// The other names and values, each followed by a zero byte.
    pub(super) parameters: Vec<u8>,
    /// The names of the requested protocol extensions, each followed by a zero byte.
    pub(super) extensions: Vec<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Replication {
    #[default]
    None,
    Logical,
    Physical,
}

/// Parses a packet without its length.
pub(super) fn parse(packet: &[u8]) -> Result<Packet, Refusal> {
    let invalid = || Refusal::protocol("invalid length of startup packet");
    let (code, rest) = packet.split_first_chunk().ok_or_else(invalid)?;
    match u32::from_be_bytes(*code) {
        SSL_CODE if rest.is_empty() => Ok(Packet::SslRequest),
        GSS_CODE if rest.is_empty() => Ok(Packet::GssRequest),
        // A process id, and a secret of at most 256 bytes.
        code @ (CANCEL_CODE | PASSED_CANCEL_CODE) if (8..=260).contains(&rest.len()) => {
            Ok(Packet::Cancel {
                key: rest.to_vec(),
                is_passed: code == PASSED_CANCEL_CODE,
            })
        }
        SSL_CODE | GSS_CODE | CANCEL_CODE | PASSED_CANCEL_CODE => Err(invalid()),
        version if version >> 16 == 3 => startup(version as u16, rest).map(Packet::Startup),
        version => {
            let (major, minor) = (version >> 16, version as u16);
            let message = format!(
                "unsupported frontend protocol {major}.{minor}: the router supports 3.0 to 3.2"
            );
            Err(Refusal::new(Reason::Protocol, "0A000", message))
        }
    }
}

fn startup(minor_version: u16, mut rest: &[u8]) -> Result<Startup, Refusal> {
    let invalid =
        || Refusal::protocol("invalid startup packet layout: expected terminator as last byte");
    let mut startup = Startup {
        minor_version,
        ..Startup::default()
    };
    let (mut user, mut database, mut replication) = (None, None, None);
    while rest != [0] {
        let (name, after) = wire::string(rest).ok_or_else(invalid)?;
        let (value, after) = wire::string(after).ok_or_else(invalid)?;
        rest = after;
        let earlier = match name {
            b"" => return Err(invalid()),
            b"user" => user.replace(value),
            b"database" => database.replace(value),
            b"replication" => replication.replace(value),
            _ if name.starts_with(b"_pq_.") => {
                startup.extensions.push([name, b"\0"].concat());
                None
            }
            _ => {
                startup
                    .parameters
                    .extend([name, b"\0", value, b"\0"].concat());
                None
            }
        };
        if earlier.is_some_and(|earlier| earlier != value) {
            let name = name.escape_ascii();
            return Err(Refusal::protocol(format!(
                "the startup packet has two values for \"{name}\""
            )));
        }
    }
    let name = |name: Option<&[u8]>| {
        let name = name.filter(|name| !name.is_empty())?;
        Some(name[..name.len().min(MAX_NAME_BYTES)].to_vec())
    };
    startup.user = name(user).ok_or_else(|| {
        let message = "no PostgreSQL user name specified in startup packet";
        Refusal::new(Reason::Protocol, "28000", message)
    })?;
    startup.database = name(database).unwrap_or_else(|| startup.user.clone());
    startup.replication = replication.map_or(Ok(Replication::None), replication_kind)?;
    Ok(startup)
}

/// Reads `database`, or a Boolean as PostgreSQL does.
fn replication_kind(value: &[u8]) -> Result<Replication, Refusal> {
    let lower = value.to_ascii_lowercase();
    let begins = |word: &[u8]| !lower.is_empty() && word.starts_with(&lower);
    match &lower[..] {
        _ if value == b"database" => Ok(Replication::Logical),
        b"1" | b"on" => Ok(Replication::Physical),
        b"0" | b"of" | b"off" => Ok(Replication::None),
        _ if begins(b"true") || begins(b"yes") => Ok(Replication::Physical),
        _ if begins(b"false") || begins(b"no") => Ok(Replication::None),
        _ => {
            let message = format!(
                "invalid value for parameter \"replication\": \"{}\"",
                value.escape_ascii()
            );
            Err(Refusal::new(Reason::Protocol, "22023", message))
        }
    }
}

/// Returns `NegotiateProtocolVersion`, or nothing if the client gets what it requested.
pub(super) fn negotiation(requested: u16, granted: u16, extensions: &[Vec<u8>]) -> Vec<u8> {
    let mut message = Vec::new();
    if requested != granted || !extensions.is_empty() {
        let version = (PROTOCOL_3 | u32::from(granted)).to_be_bytes();
        let count = (extensions.len() as u32).to_be_bytes();
        wire::put(
            &mut message,
            b'v',
            &[&version, &count, &extensions.concat()],
        );
    }
    message
}

/// Returns a packet with its length and request code.
pub(super) fn packet(code: u32, body: &[u8]) -> Vec<u8> {
    let length = (8 + body.len() as u32).to_be_bytes();
    [&length, &code.to_be_bytes(), body].concat()
}

/// Returns the client's address from a header of the PROXY protocol, version 2. `peer` is the load balancer.
pub(super) fn proxied_address(header: &[u8], peer: SocketAddr) -> Result<SocketAddr, Refusal> {
    let header = Header::try_from(header).map_err(|_| missing_proxy_header())?;
    match (header.command, header.addresses) {
        // The load balancer connects for itself, usually for a health check.
        (Command::Local, _) => Ok(peer),
        (_, Addresses::IPv4(ends)) => Ok((ends.source_address, ends.source_port).into()),
        (_, Addresses::IPv6(ends)) => {
            Ok((ends.source_address.to_canonical(), ends.source_port).into())
        }
        _ => Err(Refusal::protocol(
            "the PROXY header has no IP address of the client",
        )),
    }
}

pub(super) fn missing_proxy_header() -> Refusal {
    Refusal::protocol(
        "this address is in router.proxy_from, so it must send a valid header of the PROXY protocol, version 2",
    )
}
