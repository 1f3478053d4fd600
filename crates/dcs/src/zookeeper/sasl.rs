//! The client's side of DIGEST-MD5 (RFC 2831), which is the SASL mechanism that ZooKeeper offers for passwords.

use md5::{Digest, Md5};

/// The service and host name that every ZooKeeper server expects.
const URI: &str = "zookeeper/zk-sasl-md5";

/// Returns the response to the server's challenge, and the reply by which the server accepts it. `None`: the challenge is not of
/// this mechanism.
pub(super) fn respond(challenge: &str, user: &str, password: &str) -> Option<(String, String)> {
    let field = |name: &str| {
        let mut fields = challenge.split(',').filter_map(|it| it.split_once('='));
        Some(fields.find(|(key, _)| *key == name)?.1.trim_matches('"'))
    };
    let (realm, nonce) = (field("realm")?, field("nonce")?);
    let own_nonce = format!("{:032x}", rand::random::<u128>());
    let secret = Md5::digest([user, realm, password].map(encode).join(&b':'));
    let key = hex_digest([&secret[..], format!(":{nonce}:{own_nonce}").as_bytes()].concat());
    let sign = |method: &str| {
        let request = hex_digest(format!("{method}:{URI}"));
        hex_digest(format!("{key}:{nonce}:00000001:{own_nonce}:auth:{request}"))
    };
    let user = user.replace('\\', "\\\\").replace('"', "\\\"");
    let response = format!(
        "charset=utf-8,username=\"{user}\",realm=\"{realm}\",nonce=\"{nonce}\",nc=00000001,cnonce=\"{own_nonce}\",\
         digest-uri=\"{URI}\",qop=auth,response={}",
        sign("AUTHENTICATE")
    );
    Some((response, format!("rspauth={}", sign(""))))
}

/// The mechanism requires ISO 8859-1 for each text that has no other characters.
fn encode(text: &str) -> Vec<u8> {
    let narrow: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
    narrow.unwrap_or_else(|_| text.into())
}

fn hex_digest(data: impl AsRef<[u8]>) -> String {
    format!("{:032x}", u128::from_be_bytes(Md5::digest(data).into()))
}
