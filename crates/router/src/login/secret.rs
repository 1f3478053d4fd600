//! What `pg_authid` stores about a password, and what the router keeps of a client's proof.

use md5::{Digest, Md5};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::scram::{self, Keys, Salt};

/// Maximum number of rounds for a key derivation in the router. A role chooses the number with its password, and must not be able to occupy
/// a thread for minutes. PostgreSQL's default is 4,096.
const MAX_ITERATIONS: u32 = 2_000_000;

/// The MD5 hash of a password and a role's name, in hexadecimal digits.
#[derive(Clone)]
pub(super) struct Md5Hash(Zeroizing<[u8; 32]>);

impl Md5Hash {
    pub(super) fn of(first: &[u8], second: &[u8]) -> Self {
        let hash = Md5::new()
            .chain_update(first)
            .chain_update(second)
            .finalize();
        let digit = |index: usize| {
            b"0123456789abcdef"[usize::from(hash[index / 2] >> (4 - index % 2 * 4) & 15)]
        };
        Md5Hash(Zeroizing::new(std::array::from_fn(digit)))
    }

    /// Returns the body of the message that answers `AuthenticationMD5Password`.
    pub(super) fn response(&self, salt: &[u8]) -> Vec<u8> {
        [b"md5", Self::of(&*self.0, salt).0.as_slice(), b"\0"].concat()
    }

    fn equals(&self, other: &Self) -> bool {
        self.0.ct_eq(&*other.0).into()
    }
}

/// A value of `rolpassword`.
#[derive(Clone)]
pub(super) enum Verifier {
    Scram(scram::Verifier),
    Md5(Md5Hash),
}

impl Verifier {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("md5") {
            Some(hash) => Some(Self::Md5(Md5Hash(Zeroizing::new(
                hash.as_bytes().try_into().ok()?,
            )))),
            None => scram::Verifier::parse(text).map(Self::Scram),
        }
    }

    pub(super) async fn accepts(&self, user: &[u8], secret: &Secret) -> bool {
        match self {
            Self::Scram(verifier) => secret
                .keys(&verifier.salt)
                .await
                .is_some_and(|keys| verifier.accepts(&keys)),
            Self::Md5(stored) => secret.md5(user).is_some_and(|hash| hash.equals(stored)),
        }
    }
}

/// What the router has received from a client. It is erased when it is dropped.
pub(super) enum Secret {
    None,
    Scram(Keys),
    Md5(Md5Hash),
    /// A password, which may be wrong. Each login checks it.
    Password(Zeroizing<Vec<u8>>),
}

impl Secret {
    pub(super) async fn keys(&self, salt: &Salt) -> Option<Keys> {
        match self {
            Self::Scram(keys) => Some(keys.clone()),
            Self::Password(password) if salt.iterations <= MAX_ITERATIONS => {
                let (password, salt) = (password.clone(), salt.clone());
                tokio::task::spawn_blocking(move || Keys::derive(&password, &salt))
                    .await
                    .ok()
            }
            _ => None,
        }
    }

    pub(super) fn md5(&self, user: &[u8]) -> Option<Md5Hash> {
        match self {
            Self::Md5(hash) => Some(hash.clone()),
            Self::Password(password) => Some(Md5Hash::of(password, user)),
            _ => None,
        }
    }
}
