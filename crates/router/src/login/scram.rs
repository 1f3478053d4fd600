//! Both sides of SCRAM-SHA-256 (RFC 5802, RFC 7677), with the channel binding `tls-server-end-point`.
//!
//! The server side recovers `ClientKey` from a valid proof. With that key, the client side logs in without the password.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

pub(super) const PLAIN: &str = "SCRAM-SHA-256";
pub(super) const PLUS: &str = "SCRAM-SHA-256-PLUS";
const BOUND: &str = "p=tls-server-end-point";

type Key = Zeroizing<[u8; 32]>;

/// What a login needs in place of the password.
#[derive(Clone)]
pub(super) struct Keys {
    client: Key,
    server: Key,
}

/// The input of the key derivation besides the password.
#[derive(Clone)]
pub(super) struct Salt {
    bytes: Vec<u8>,
    pub(super) iterations: u32,
}

/// A SCRAM secret of `pg_authid`.
#[derive(Clone)]
pub(super) struct Verifier {
    pub(super) salt: Salt,
    stored: Key,
    server: Key,
}

/// A message that breaks the protocol, with the reason.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Invalid(pub(super) &'static str);

const MALFORMED: Invalid = Invalid("malformed SCRAM message");

fn hmac(key: &[u8], parts: &[&[u8]]) -> Key {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    parts.iter().for_each(|part| mac.update(part));
    Key::new(mac.finalize().into_bytes().into())
}

fn xor(left: &Key, right: &Key) -> Key {
    Key::new(std::array::from_fn(|index| left[index] ^ right[index]))
}

fn decode_key(text: &str) -> Option<Key> {
    let bytes = Zeroizing::new(STANDARD.decode(text).ok()?);
    Some(Key::new(bytes.as_slice().try_into().ok()?))
}

/// Returns the attribute `c`, which proves that both sides saw the same flag and certificate.
fn binding_attribute(flag: &str, binding: Option<&[u8]>) -> String {
    let binding = binding.filter(|_| flag == BOUND).unwrap_or_default();
    format!(
        "c={}",
        STANDARD.encode([flag.as_bytes(), b",,", binding].concat())
    )
}

pub(super) fn nonce() -> String {
    STANDARD.encode(rand::random::<[u8; 18]>())
}

impl Keys {
    /// Derives the keys from a password. This takes milliseconds.
    pub(super) fn derive(password: &[u8], salt: &Salt) -> Self {
        // Like PostgreSQL, use the bytes of a password that SASLprep refuses.
        let prepared = str::from_utf8(password)
            .ok()
            .and_then(|text| stringprep::saslprep(text).ok());
        let prepared = prepared.map(|text| Zeroizing::new(text.into_owned()));
        let prepared = prepared.as_ref().filter(|text| !text.is_empty());
        let password = prepared.map_or(password, |text| text.as_bytes());
        let mut round = hmac(password, &[&salt.bytes, &1_u32.to_be_bytes()]);
        let mut salted = round.clone();
        for _ in 1..salt.iterations {
            round = hmac(password, &[&*round]);
            salted = xor(&salted, &round);
        }
        Keys {
            client: hmac(&*salted, &[b"Client Key"]),
            server: hmac(&*salted, &[b"Server Key"]),
        }
    }
}

impl Salt {
    fn parse(bytes: &str, iterations: &str) -> Option<Self> {
        Some(Salt {
            bytes: STANDARD.decode(bytes).ok()?,
            iterations: iterations.parse().ok()?,
        })
    }
}

impl Verifier {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (salt, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let (iterations, salt) = salt.split_once(':')?;
        let (stored, server) = keys.split_once(':')?;
        Some(Verifier {
            salt: Salt::parse(salt, iterations)?,
            stored: decode_key(stored)?,
            server: decode_key(server)?,
        })
    }

    /// Returns a verifier that accepts no password, and has the same salt for the same `seed` and `user`. A client cannot tell it from a
    /// real one, so it does not learn which roles exist.
    pub(super) fn decoy(seed: &[u8], user: &[u8]) -> Self {
        Verifier {
            salt: Salt {
                bytes: hmac(seed, &[user])[..16].to_vec(),
                iterations: 4096,
            },
            stored: Key::new(rand::random()),
            server: Key::new(rand::random()),
        }
    }

    pub(super) fn accepts(&self, keys: &Keys) -> bool {
        Sha256::digest(keys.client.as_slice())
            .ct_eq(&*self.stored)
            .into()
    }
}

/// The server's side of an exchange, after the client's first message.
pub(super) struct ServerExchange<'a> {
    verifier: &'a Verifier,
    client_first: &'a [u8],
    /// The message to send.
    pub(super) server_first: String,
    /// The attributes with which the client's final message must begin.
    expected: String,
}

impl<'a> ServerExchange<'a> {
    /// Reads the client's first message. `binding` is set if [`PLUS`] was offered.
    pub(super) fn new(
        verifier: &'a Verifier,
        binding: Option<&[u8]>,
        mechanism: &[u8],
        message: &'a [u8],
        nonce: &str,
    ) -> Result<Self, Invalid> {
        let mut parts = message.splitn(3, |byte| *byte == b',');
        let (Some(flag), Some(b""), Some(client_first)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(MALFORMED);
        };
        let flag = str::from_utf8(flag).map_err(|_| MALFORMED)?;
        match (str::from_utf8(mechanism), flag, binding) {
            (Ok(PLUS), BOUND, Some(_)) | (Ok(PLAIN), "n", _) | (Ok(PLAIN), "y", None) => {}
            // The client supports channel binding and saw no offer, so the offer was removed on the way.
            (Ok(PLAIN), "y", Some(_)) => {
                return Err(Invalid("SCRAM channel binding negotiation error"));
            }
            _ => return Err(Invalid("invalid SASL mechanism or channel binding type")),
        }
        // The user name of the startup packet applies. The one here is ignored, and may have any encoding.
        let mut attributes = client_first.split(|byte| *byte == b',');
        let (Some([b'n', b'=', ..]), Some([b'r', b'=', theirs @ ..])) =
            (attributes.next(), attributes.next())
        else {
            return Err(MALFORMED);
        };
        if !theirs.iter().all(u8::is_ascii_graphic) {
            return Err(MALFORMED);
        }
        let nonce = format!("r={}{nonce}", String::from_utf8_lossy(theirs));
        let Salt { bytes, iterations } = &verifier.salt;
        Ok(ServerExchange {
            verifier,
            client_first,
            server_first: format!("{nonce},s={},i={iterations}", STANDARD.encode(bytes)),
            expected: format!("{},{nonce},", binding_attribute(flag, binding)),
        })
    }

    /// Reads the client's final message. Returns the keys and the server's final message, or `None` if the password is wrong.
    pub(super) fn finish(&self, message: &[u8]) -> Result<Option<(Keys, String)>, Invalid> {
        let message = str::from_utf8(message).map_err(|_| MALFORMED)?;
        let (unproven, proof) = message.rsplit_once(",p=").ok_or(MALFORMED)?;
        let proof = decode_key(proof).ok_or(MALFORMED)?;
        if !message.starts_with(&self.expected) {
            return Err(Invalid(
                "SCRAM channel binding check failed, or the nonce does not match",
            ));
        }
        let signed = [
            self.client_first,
            b",",
            self.server_first.as_bytes(),
            b",",
            unproven.as_bytes(),
        ];
        let keys = Keys {
            client: xor(&proof, &hmac(&*self.verifier.stored, &signed)),
            server: self.verifier.server.clone(),
        };
        let last = format!("v={}", STANDARD.encode(hmac(&*keys.server, &signed)));
        Ok(self.verifier.accepts(&keys).then_some((keys, last)))
    }
}

/// The client's side of an exchange.
pub(super) struct ClientExchange {
    pub(super) mechanism: &'static str,
    flag: &'static str,
    binding_attribute: String,
    client_first: String,
    nonce: String,
}

impl ClientExchange {
    /// Chooses among the mechanisms in the body of `AuthenticationSASL`.
    pub(super) fn new(offer: &[u8], binding: Option<&[u8]>, nonce: &str) -> Option<Self> {
        let offers = |name: &str| {
            offer
                .split(|byte| *byte == 0)
                .any(|offered| offered == name.as_bytes())
        };
        let (mechanism, flag) = match binding {
            Some(_) if offers(PLUS) => (PLUS, BOUND),
            Some(_) => (PLAIN, "y"),
            None => (PLAIN, "n"),
        };
        offers(mechanism).then(|| ClientExchange {
            mechanism,
            flag,
            binding_attribute: binding_attribute(flag, binding),
            client_first: format!("n=,r={nonce}"),
            nonce: format!("r={nonce}"),
        })
    }

    pub(super) fn first(&self) -> String {
        format!("{},,{}", self.flag, self.client_first)
    }

    /// Reads the server's first message. Returns the complete nonce attribute, and the salt.
    pub(super) fn read<'a>(&self, server_first: &'a [u8]) -> Option<(&'a str, Salt)> {
        let mut attributes = str::from_utf8(server_first).ok()?.split(',');
        let nonce = attributes
            .next()
            .filter(|nonce| nonce.starts_with(&self.nonce))?;
        let salt = attributes.next()?.strip_prefix("s=")?;
        Some((
            nonce,
            Salt::parse(salt, attributes.next()?.strip_prefix("i=")?)?,
        ))
    }

    /// Returns the client's final message, and the final message that proves that the server has the verifier.
    pub(super) fn finish(&self, keys: &Keys, nonce: &str, server_first: &[u8]) -> (String, String) {
        let unproven = format!("{},{nonce}", self.binding_attribute);
        let signed = [
            self.client_first.as_bytes(),
            b",",
            server_first,
            b",",
            unproven.as_bytes(),
        ];
        let stored = Key::new(Sha256::digest(keys.client.as_slice()).into());
        let proof = STANDARD.encode(xor(&keys.client, &hmac(&*stored, &signed)));
        let signature = STANDARD.encode(hmac(&*keys.server, &signed));
        (format!("{unproven},p={proof}"), format!("v={signature}"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The exchange of RFC 7677, section 3, for the password "pencil".
    pub(in crate::login) const VERIFIER: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
        WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
    pub(in crate::login) const CLIENT_FIRST: &[u8] = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    pub(in crate::login) const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    pub(in crate::login) const SERVER_FIRST: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
    pub(in crate::login) const CLIENT_FINAL: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SERVER_FINAL: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    fn verifier() -> Verifier {
        Verifier::parse(VERIFIER).unwrap()
    }

    #[test]
    fn the_key_from_the_rfcs_proof_repeats_that_proof() {
        let verifier = verifier();
        let server = ServerExchange::new(
            &verifier,
            None,
            PLAIN.as_bytes(),
            CLIENT_FIRST,
            SERVER_NONCE,
        )
        .unwrap();
        assert_eq!(server.server_first, SERVER_FIRST);
        let (keys, last) = server.finish(CLIENT_FINAL.as_bytes()).unwrap().unwrap();
        assert_eq!(last, SERVER_FINAL);
        assert_eq!(keys.client, Keys::derive(b"pencil", &verifier.salt).client);

        let mut client =
            ClientExchange::new(b"SCRAM-SHA-256\0\0", None, "rOprNGfwEbeRWgbNEkqO").unwrap();
        client.client_first = client.client_first.replace("n=,", "n=user,");
        let (nonce, _) = client.read(SERVER_FIRST.as_bytes()).unwrap();
        let messages = client.finish(&keys, nonce, SERVER_FIRST.as_bytes());
        assert_eq!(messages, (CLIENT_FINAL.into(), SERVER_FINAL.into()));
        assert!(client.read(b"r=another,s=AAAA,i=1").is_none());
    }

    #[test]
    fn an_interceptor_cannot_change_the_certificate_or_hide_the_offer() {
        let (verifier, both) = (
            verifier(),
            b"SCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0".as_slice(),
        );
        let run = |keys: &Keys, offer: &[u8], seen: Option<&[u8]>, own: Option<&[u8]>| {
            let client = ClientExchange::new(offer, seen, "abc").unwrap();
            let first = client.first();
            let server = ServerExchange::new(
                &verifier,
                own,
                client.mechanism.as_bytes(),
                first.as_bytes(),
                "def",
            )?;
            let (last, _) = client.finish(keys, "r=abcdef", server.server_first.as_bytes());
            server.finish(last.as_bytes()).map(|keys| keys.is_some())
        };
        let keys = Keys::derive(b"pencil", &verifier.salt);
        let (own, other) = (Some(b"own".as_slice()), Some(b"other".as_slice()));
        assert_eq!(run(&keys, both, own, own), Ok(true));
        assert_eq!(run(&keys, both, None, own), Ok(true));
        assert_eq!(run(&keys, b"SCRAM-SHA-256\0\0", own, None), Ok(true));
        assert!(run(&keys, both, other, own).is_err());
        assert!(run(&keys, both, own, None).is_err());
        assert!(run(&keys, b"SCRAM-SHA-256\0\0", other, own).is_err());
        let wrong = Keys::derive(b"pen", &verifier.salt);
        assert_eq!(run(&wrong, both, own, own), Ok(false));
    }

    #[test]
    fn passwords_are_normalized_and_decoys_are_stable() {
        let salt = Salt::parse("AAAA", "2").unwrap();
        let key = |password: &str| Keys::derive(password.as_bytes(), &salt).client;
        // The examples of RFC 4013, section 3.
        assert_eq!(key("I\u{ad}X"), key("IX"));
        assert_eq!(key("\u{2168}"), key("IX"));
        assert_ne!(key("\u{2168}\u{7}"), key("IX\u{7}"));
        let salt = |user: &[u8]| Verifier::decoy(b"seed", user).salt.bytes;
        assert_eq!(salt(b"a"), salt(b"a"));
        assert_ne!(salt(b"a"), salt(b"b"));
    }
}
