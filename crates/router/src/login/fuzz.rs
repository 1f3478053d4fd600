//! Fuzzes the parsers of logins; run with `make fuzz`.

use super::hba::{Selection, select};
use super::scram::tests::{CLIENT_FINAL, CLIENT_FIRST, SERVER_FIRST, SERVER_NONCE, VERIFIER};
use super::scram::{self, ClientExchange, ServerExchange};
use super::secret::Verifier;
use super::startup::{self, Packet};
use super::tests::{applicant, rules};

#[test]
#[ignore = "long: make fuzz"]
fn startup_packets() {
    let samples: [&[u8]; 3] = [
        b"\0\x03\0\0user\0ann\0database\0staff\0replication\0true\0_pq_.a\0b\0options\0-c a=b\0\0",
        b"\x04\xd2\x16\x2e12345678",
        b"\x04\xd2\x16\x2f",
    ];
    primacy_fuzz::bytes(&samples, |input| {
        let packet = startup::parse(input);
        if let Ok(Packet::Startup(startup)) = &packet {
            assert!(
                (1..64).contains(&startup.user.len()) && (1..64).contains(&startup.database.len())
            );
            // No other parameter may override what the router has checked.
            let mut names = startup.parameters.split(|byte| *byte == 0).step_by(2);
            assert!(names.all(|name| !matches!(name, b"user" | b"database" | b"replication")));
        }
        packet.is_ok()
    });
}

#[test]
#[ignore = "long: make fuzz"]
fn proxy_headers() {
    let sample = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x02\x10\0\x13\x88";
    let peer = ([127, 0, 0, 1], 1).into();
    primacy_fuzz::bytes(&[sample], |input| {
        startup::proxied_address(input, peer).is_ok()
    });
}

#[test]
#[ignore = "long: make fuzz"]
fn scram_messages() {
    let verifier = scram::Verifier::parse(VERIFIER).unwrap();
    let plain = scram::PLAIN.as_bytes();
    let server = ServerExchange::new(&verifier, None, plain, CLIENT_FIRST, SERVER_NONCE).unwrap();
    let client = ClientExchange::new(plain, None, "rOpr").unwrap();
    let samples = [
        CLIENT_FIRST,
        CLIENT_FINAL.as_bytes(),
        SERVER_FIRST.as_bytes(),
    ];
    primacy_fuzz::bytes(&samples, |input| {
        let finished = server.finish(input);
        assert_eq!(
            matches!(finished, Ok(Some(_))),
            input == CLIENT_FINAL.as_bytes()
        );
        ServerExchange::new(&verifier, None, plain, input, SERVER_NONCE).is_ok()
            | client.read(input).is_some()
            | finished.is_ok()
    });
}

#[test]
#[ignore = "long: make fuzz"]
fn verifiers() {
    let samples = [VERIFIER, "md562af4dd09bbb41884907a838a3233294"];
    primacy_fuzz::text(&samples, |input| Verifier::parse(input).is_some());
}

#[test]
#[ignore = "long: make fuzz"]
fn hba_rules() {
    let sample = "hostssl samerole,/a +staff,bob 10.0.0.0/255.0.0.0 md5; host all all samenet trust; host all all ::/:: reject";
    let roles = [b"staff".to_vec()];
    primacy_fuzz::text(&[sample], |input| {
        // A line that might refuse the client takes precedence over all later ones.
        let guarded = rules(&format!("host all all samenet reject;{input}"));
        assert_eq!(
            select(&guarded, &applicant(&roles)),
            Selection::Undecidable(0)
        );
        select(&rules(input), &applicant(&roles)) != Selection::None
    });
}
