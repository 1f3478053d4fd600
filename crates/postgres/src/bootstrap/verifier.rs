//! Password verifiers. PostgreSQL stores one for each role, and accepts it in place of the password. Statements with a
//! verifier give away no password to the server log, to `pg_stat_activity`, or to an extension.

use postgres_protocol::password::{md5, scram_sha_256};

/// Returns the verifier of a role's password for a value of `password_encryption`. Before version 14, `on` also means MD5.
pub(super) fn verifier(role: &str, password: &str, encryption: &str) -> String {
    if is_verifier(password) {
        return password.to_owned();
    }
    match encryption {
        "scram-sha-256" => scram_sha_256(password.as_bytes()),
        _ => md5(password.as_bytes(), role),
    }
}

/// Returns whether PostgreSQL treats this password as a verifier and stores it unchanged.
fn is_verifier(password: &str) -> bool {
    let md5 = password.strip_prefix("md5").is_some_and(|hash| {
        let hexadecimal = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        hash.len() == 32 && hash.bytes().all(hexadecimal)
    });
    md5 || password.starts_with("SCRAM-SHA-256$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifiers_are_those_that_the_server_asks_for() {
        let known = "md545f2603610af569b6155c45067268c6b";
        assert_eq!(
            verifier("user", "1234", "md5"),
            "md50ad17030988a416199a1d0a2a2d0aaea"
        );
        assert_eq!(verifier("user", known, "scram-sha-256"), known);
        let scram = verifier("user", "secret", "scram-sha-256");
        assert!(scram.starts_with("SCRAM-SHA-256$4096:"), "{scram}");
        assert_eq!(verifier("user", &scram, "md5"), scram);
        assert!(verifier("user", "md5", "on").starts_with("md5"));
    }
}
