use super::hba::{Applicant, Rule, Selection, may_admit_clients, select};
use super::secret::{Md5Hash, Secret, Verifier};
use super::startup::{self, Packet, Replication, Startup};

/// Reads lines of the form `TYPE DATABASES USERS ADDRESS[/MASK] METHOD`, separated by semicolons.
pub(super) fn rules(text: &str) -> Vec<Rule> {
    let rule = |line: &str| {
        let mut words = line.split_whitespace();
        let mut word = || words.next().unwrap_or_default().to_owned();
        let names = |list: String| list.split(',').map(Vec::from).collect();
        let (kind, databases, users, address) = (word(), names(word()), names(word()), word());
        let (address, netmask) = address.split_once('/').unwrap_or((&address, ""));
        Rule {
            kind,
            databases,
            users,
            address: address.into(),
            netmask: netmask.into(),
            method: word(),
            ..Rule::default()
        }
    };
    text.split(';').map(rule).collect()
}

pub(super) fn applicant(roles: &[Vec<u8>]) -> Applicant<'_> {
    Applicant {
        address: "::ffff:10.1.2.3".parse().unwrap(),
        is_encrypted: true,
        user: b"ann",
        database: Some(b"staff"),
        roles,
    }
}

#[test]
fn a_router_needs_a_line_for_the_passwords_of_its_clients() {
    let other = "hostssl all all 192.168.7.0/255.255.255.0 scram-sha-256";
    for (text, expected) in [
        ("hostssl all postgres,router all cert", false),
        (
            "host postgres router all md5; host replication all all md5",
            false,
        ),
        ("host all all all reject; host all all all md5", false),
        ("hostnossl all all all reject; host all all all md5", true),
        ("host all bob all reject; host shop ann samenet ldap", true),
        ("host all all samehost reject; host all all all md5", true),
        ("hostssl all all 10.0.0.0/255.0.0.0 scram-sha-256", true),
    ] {
        let rules = rules(&format!("{text}; {other}"));
        let admits = may_admit_clients(&rules, [10, 0, 0, 20].into(), Some(b"router"));
        assert_eq!(admits, expected, "{text}");
    }
}

#[test]
fn a_line_that_might_match_is_never_skipped() {
    use Selection::{Line, None, Undecidable};
    let roles = [b"ann".to_vec(), b"staff".to_vec()];
    for (text, expected) in [
        (
            "local all all all trust; hostgssenc all all all trust; hostnossl all all all trust",
            None,
        ),
        ("hostnogssenc all all all md5", Line(0)),
        ("hostssl samerole +staff 10.0.0.3/255.0.0.255 md5", Line(0)),
        (
            "host sameuser all all trust; host replication all all trust; host all +other,bob all trust",
            None,
        ),
        (
            "host all all ::/:: trust; host all all 10.1.2.4/255.255.255.255 trust",
            None,
        ),
        ("host all all samenet md5", Undecidable(0)),
        (
            "host all bob samenet reject; host all all all trust",
            Line(1),
        ),
        (
            "host all /^a all reject; host all all all trust",
            Undecidable(0),
        ),
        (
            "host /^s all all trust; host all all all reject",
            Undecidable(0),
        ),
        (
            "host /^s,staff all all trust; host all all all reject",
            Line(0),
        ),
        (
            "host all all samehost ldap; host all all all ldap",
            Undecidable(0),
        ),
        (
            "host all all localhost trust; host all all all md5",
            Line(1),
        ),
        (
            "host all all localhost scram-sha-256; host all all all md5",
            Line(0),
        ),
    ] {
        assert_eq!(select(&rules(text), &applicant(&roles)), expected, "{text}");
    }
    let physical = Applicant {
        database: Option::None,
        ..applicant(&roles)
    };
    let text = "host all,sameuser,/. all all trust; host replication all all md5";
    assert_eq!(select(&rules(text), &physical), Line(1));
}

#[test]
fn startup_packets_mean_what_they_mean_to_postgresql() {
    let parse = |body: &str| startup::parse(&[b"\0\x03\0\x02", body.as_bytes()].concat());
    let long = "é".repeat(40);
    let expected = Startup {
        minor_version: 2,
        user: long.as_bytes()[..63].to_vec(),
        database: long.as_bytes()[..63].to_vec(),
        replication: Replication::Physical,
        parameters: b"options\0-c a=b\0".to_vec(),
        extensions: vec![b"_pq_.x\0".to_vec()],
    };
    let body = format!("user\0{long}\0database\0\0replication\0Ye\0options\0-c a=b\0_pq_.x\0y\0\0");
    assert_eq!(parse(&body), Ok(Packet::Startup(expected)));
    for body in [
        "",
        "\0",
        "user\0a\0",
        "user\0a\0\0user\0b\0\0",
        "user\0a\0user\0b\0\0",
        "user\0a\0replication\0database\0replication\0off\0\0",
        "user\0a\0replication\0o\0\0",
    ] {
        assert!(parse(body).is_err(), "{body:?}");
    }
    let passed = startup::packet(super::PASSED_CANCEL_CODE, b"12345678");
    let key = b"12345678".to_vec();
    assert_eq!(
        startup::parse(&passed[4..]),
        Ok(Packet::Cancel {
            key,
            is_passed: true
        })
    );
}

#[tokio::test]
async fn md5_agrees_with_the_driver() {
    let hash = Md5Hash::of(b"secret", b"ann");
    let expected = postgres_protocol::authentication::md5_hash(b"ann", b"secret", *b"salt");
    assert_eq!(hash.response(b"salt"), format!("{expected}\0").as_bytes());
    let verifier = Verifier::parse(&postgres_protocol::password::md5(b"secret", "ann")).unwrap();
    assert!(verifier.accepts(b"ann", &Secret::Md5(hash)).await);
    assert!(
        !verifier
            .accepts(b"ann", &Secret::Password(b"other".to_vec().into()))
            .await
    );
    assert!(!verifier.accepts(b"ann", &Secret::None).await);
}
