//! The certificates of an adopted server: how the other hosts verify its own, and which of its clients' they accept.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use primacy_net::{CertificateNames, ServerRoot};
use primacy_postgres::read_lossy;

use super::survey::Survey;
use crate::Failure;
use crate::cli::Options;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{Account, LocalMember};
use crate::procedures::setup::invitation::Inheritance;
use crate::procedures::setup::layout::Layout;
use crate::procedures::setup::record::Record;
use crate::procedures::setup::requirements;
use crate::procedures::steps::Progress;

/// The settings that name a server's certificate.
const FILES: [&str; 2] = ["ssl_cert_file", "ssl_key_file"];
/// The roots of Debian, and of Red Hat.
const SYSTEM_ROOTS: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];
/// The first version whose libpq finds an IP address in a certificate.
const VERIFIES_ADDRESSES: u32 = 15;

pub(super) fn inheritance(
    options: &Options,
    survey: &Survey,
    address: &str,
) -> Result<Inheritance, Failure> {
    let mut inherited = Inheritance::default();
    if survey.get("ssl") != "on" {
        return Ok(inherited);
    }
    let clients = survey.file("ssl_ca_file");
    if let Some(path) = &clients {
        let text = read_lossy(path).map_err(Failure::file("read", path))?;
        // The file may also have the server's key.
        let blocks = text
            .split("-----BEGIN ")
            .filter(|it| it.starts_with("CERTIFICATE-----"));
        inherited.client_roots = blocks
            .map(|it| format!("-----BEGIN {}\n", it.trim_end()))
            .collect();
    }
    let Some(own) = survey
        .file("ssl_cert_file")
        .filter(|_| !options.is_set("new-certificate"))
    else {
        return Ok(inherited);
    };
    let given = options.text("server-ca").map(Path::new);
    let candidates = given
        .into_iter()
        .chain([own.as_path()])
        .chain(clients.as_deref())
        .chain(SYSTEM_ROOTS.map(Path::new));
    let Some(root) = ServerRoot::find(&own, &Vec::from_iter(candidates), address)? else {
        refuse!(
            "other members could not verify {}: it has expired, or its root was not found. Name the file with that root by --server-ca. \
             If no client verifies the certificate, add --new-certificate",
            own.display()
        );
    };
    let is_verifiable = survey.major >= VERIFIES_ADDRESSES || address.parse::<IpAddr>().is_err();
    inherited.lacks_address = !(root.has_host && is_verifiable);
    inherited.server_root = root.pem;
    Ok(inherited)
}

/// The certificate or the key that a server keeps.
pub(super) struct KeptFile {
    pub(super) setting: &'static str,
    pub(super) path: PathBuf,
    /// Its present place, if that is in the data directory. A rewind or a new copy would replace it there with another member's.
    pub(super) source: Option<PathBuf>,
}

impl KeptFile {
    pub(super) fn all(layout: &Layout, survey: &Survey) -> Vec<Self> {
        let kept = |(setting, name)| {
            let present = survey.file(setting)?;
            let outside = survey.outside_data(&present);
            Some(KeptFile {
                setting,
                source: outside.is_none().then_some(present),
                path: outside.unwrap_or_else(|| layout.etc.join(name)),
            })
        };
        FILES
            .into_iter()
            .zip(["adopted.crt", "adopted.key"])
            .filter_map(kept)
            .collect()
    }

    pub(super) fn install(&self, owner: &Account) -> Result<(), Failure> {
        let Some(source) = &self.source else {
            return Ok(());
        };
        let content = {
            let _owner = owner.assume()?;
            std::fs::read(source).map_err(Failure::file("read", source))?
        };
        owner.write(&self.path, &content, 0o600)
    }
}

/// Returns the names in the server's certificate that may move to other hosts.
pub(super) fn shared_names(survey: &Survey, address: &str) -> Vec<String> {
    let names = survey
        .file("ssl_cert_file")
        .and_then(|it| CertificateNames::read(&it));
    let own = nix::unistd::gethostname()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let is_own = |name: &String| {
        name == address
            || name.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
            || [own.split('.').next(), Some("localhost")].contains(&name.split('.').next())
    };
    let names = names.into_iter().flat_map(|it| it.names);
    names
        .filter(|it| !is_own(it) && requirements::host("client-name", it).is_ok())
        .collect()
}

/// Makes an adopted server show the cluster's certificate.
pub(super) async fn give_up(
    context: &mut Context,
    layout: &Layout,
    mut record: Record,
) -> Result<(), Failure> {
    let former = record.clone();
    if let Some(adopted) = &mut record.adopted {
        adopted
            .parameters
            .retain(|name, _| !FILES.contains(&name.as_str()));
    }
    layout.update_config(&former, &record, &Progress::of(context))?;
    layout.load(context)?;
    LocalMember::of(context)?.reload().await?;
    record.save(layout, record.stage)?;
    context.print(format!(
        "PostgreSQL now shows the cluster's certificate. Clients verify it with {}.",
        layout.tls.join("all.pem").display()
    ))
}
