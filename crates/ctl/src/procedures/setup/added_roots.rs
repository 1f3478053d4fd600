//! Finds what the operator has added to a file of CAs, so that new certificates do not remove it. This module does no I/O.
//!
//! A revoked CA must never count as an addition. The files are public, so a private key must not either.

use primacy_net::{Authority, Validity};

#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    /// The CAs stay the same ones, perhaps with a later end.
    Renewal,
    /// All former CAs of Primacy lose their trust, and so do those in this PEM text.
    Revocation(&'a str),
}

/// Returns the PEM blocks of `present` that belong after `wanted`.
pub(super) fn kept(present: &str, wanted: &str, change: Change<'_>) -> Vec<String> {
    let wanted = blocks(wanted);
    let is_replaced = |block: &String| match (own_name(block), change) {
        (None, Change::Renewal) => false,
        (None, Change::Revocation(roots)) => blocks(roots).contains(block),
        (name, Change::Renewal) => wanted.iter().any(|it| own_name(it) == name),
        (Some(_), Change::Revocation(_)) => true,
    };
    let mut found = blocks(present);
    found.retain(|it| !wanted.contains(it) && !is_replaced(it));
    found
}

fn own_name(block: &str) -> Option<String> {
    let subject = Validity::of_pem(block.as_bytes())?.subject;
    let name = subject
        .strip_prefix("CN=")?
        .strip_prefix(Authority::PREFIX)?;
    // An operator may also name a CA `primacy-clients`.
    let (_, id) = name.rsplit_once('-')?;
    (id.len() == 16 && id.bytes().all(|it| it.is_ascii_hexdigit())).then(|| name.to_owned())
}

/// Returns the intact blocks that OpenSSL reads from such a file.
fn blocks(text: &str) -> Vec<String> {
    let block = |part: &str| {
        let (label, _) = part.split_once("-----")?;
        let end = format!("-----END {label}-----");
        let block = format!("-----BEGIN {}{end}\n", part.split_once(&end)?.0).replace('\r', "");
        (["TRUSTED CERTIFICATE", "X509 CRL"].contains(&label)
            || Validity::of_pem(block.as_bytes()).is_some())
        .then_some(block)
    };
    text.split("-----BEGIN ").filter_map(block).collect()
}

#[cfg(test)]
mod tests {
    use jiff::{SignedDuration, Timestamp};

    use super::*;

    #[test]
    fn only_additions_are_kept() {
        let end = Timestamp::now() + SignedDuration::from_hours(1);
        let [own, other, next] = [(); 3].map(|()| Authority::new("members", end).unwrap());
        let with_key = other.issue("company", &[], end).unwrap();
        let company = &with_key[..with_key.find("-----BEGIN PRIVATE").unwrap()];
        let extended = own.extended(end + SignedDuration::from_hours(1)).unwrap();
        let [own, other, next, extended] = [own, other, next, extended].map(|it| it.certificate);
        let present = [&own, &next[..90], &with_key.replace('\n', "\r\n"), &other].concat();
        for (wanted, change, expected) in [
            (&own, Change::Renewal, vec![company, &other]),
            (&extended, Change::Renewal, vec![company, &other]),
            (&next, Change::Revocation(""), vec![company]),
            (&next, Change::Revocation(company), vec![]),
            (&(next.clone() + company), Change::Revocation(""), vec![]),
        ] {
            assert_eq!(kept(&present, wanted, change), expected);
            let written = wanted.clone() + &expected.concat();
            assert_eq!(kept(&written, wanted, change), expected);
        }
    }
}
