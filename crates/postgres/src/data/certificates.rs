//! Keeps the TLS certificates and private keys that lie in the data directory through a rewind or a clone. Both would replace them with
//! those of the source host, for which clients with `sslmode=verify-full` refuse this one.
//!
//! The keys stay in memory only. If the agent ends meanwhile, `check` reports the other host's certificate.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use primacy_net::CertificateNames;
use tokio::time::Instant;

use crate::config::files::{remove, write_if_changed};
use crate::{Error, Server};

/// A certificate with its private key.
pub(crate) struct KeptCertificate {
    path: PathBuf,
    names: CertificateNames,
    files: Vec<KeptFile>,
}

struct KeptFile {
    path: PathBuf,
    link: Option<PathBuf>,
    content: Vec<u8>,
    mode: u32,
}

impl KeptFile {
    fn read(path: &Path) -> Option<Self> {
        Some(KeptFile {
            path: path.into(),
            link: path.read_link().ok(),
            content: std::fs::read(path).ok()?,
            mode: path.metadata().ok()?.permissions().mode(),
        })
    }

    fn write(&self, data_dir: &Path) -> Result<(), Error> {
        let path = &self.path;
        // The write reports a directory that cannot be created.
        let _ = path.parent().map(std::fs::create_dir_all);
        if let Some(target) = &self.link {
            remove(path)?;
            std::os::unix::fs::symlink(target, path).map_err(Error::file("write", path))?;
        }
        // A file to which only a link leads was not replaced, and may have been renewed meanwhile.
        if let (Ok(file), Ok(data_dir)) = (path.canonicalize(), data_dir.canonicalize())
            && !file.starts_with(data_dir)
        {
            return Ok(());
        }
        write_if_changed(path, &self.content, self.mode).map(drop)
    }
}

impl KeptCertificate {
    fn read(data_dir: &Path, pair: [String; 2]) -> Option<Self> {
        let paths = pair.map(|it| data_dir.join(it));
        let inside = paths.iter().filter(|it| it.starts_with(data_dir));
        let files: Vec<_> = inside.map(|it| KeptFile::read(it)).collect::<Option<_>>()?;
        let [path, _] = paths;
        let names = CertificateNames::read(&path).filter(|_| !files.is_empty())?;
        Some(KeptCertificate { path, names, files })
    }

    fn restore(&self, data_dir: &Path) -> Result<(), Error> {
        // All hosts share a certificate with these names, and the source's may be newer.
        if self.files.len() == 2
            && CertificateNames::read(&self.path).is_some_and(|it| it.names == self.names.names)
        {
            return Ok(());
        }
        tracing::info!("keeping this host's {} and its key", self.path.display());
        self.files.iter().try_for_each(|it| it.write(data_dir))
    }
}

impl Server {
    /// Reads the certificates before their files are replaced. After an attempt that has failed, those from before it stay.
    pub(crate) async fn keep_certificates(&self, deadline: Instant) -> Result<(), Error> {
        if self.memory(|memory| !memory.certificates.is_empty()) {
            return Ok(());
        }
        let (settings, working) = (self.settings(), self.load_working_settings(deadline).await);
        let name = |parameter: &str, default: &str| {
            let last = working.as_ref().and_then(|it| it.value(parameter));
            let configured = settings.parameters.get(parameter).map(String::as_str);
            configured.or(last).unwrap_or(default).to_owned()
        };
        let server = [
            name("ssl_cert_file", "server.crt"),
            name("ssl_key_file", "server.key"),
        ];
        let clients = settings.roles().into_iter().filter_map(|(_, role)| {
            Some([
                role.options.get("sslcert")?.clone(),
                role.options.get("sslkey")?.clone(),
            ])
        });
        let pairs: Vec<_> = clients.chain([server]).collect();
        let read = move |data_dir: &Path| {
            let kept = pairs
                .into_iter()
                .map(|it| KeptCertificate::read(data_dir, it));
            Ok(kept.flatten().collect())
        };
        let kept = self
            .in_data_dir("reading certificates", deadline, read)
            .await?;
        self.memory(|memory| memory.certificates = kept);
        Ok(())
    }

    /// Puts the certificates back, once the data directory is complete. A failure is logged: the data is still usable.
    pub(crate) async fn restore_certificates(&self, deadline: Instant) {
        let kept = self.memory(|memory| std::mem::take(&mut memory.certificates));
        let restore = move |data_dir: &Path| {
            let results = Vec::from_iter(kept.iter().map(|it| it.restore(data_dir)));
            results.into_iter().collect::<Result<(), _>>()
        };
        if let Err(error) = self
            .in_data_dir("restoring certificates", deadline, restore)
            .await
        {
            tracing::error!(
                "this member may now have the certificate of another host. Install its own again: {error}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_link_is_restored_without_touching_its_target() {
        let root = tempfile::tempdir().unwrap();
        let (data_dir, target) = (root.path().join("data"), root.path().join("own.key"));
        let link = data_dir.join("server.key");
        fs::create_dir(&data_dir).unwrap();
        fs::write(&target, "old").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let kept = KeptFile::read(&link).unwrap();
        fs::remove_dir_all(&data_dir).unwrap();
        fs::write(&target, "renewed").unwrap();
        kept.write(&data_dir).unwrap();
        assert_eq!(link.read_link().unwrap(), target);
        assert_eq!(fs::read_to_string(target).unwrap(), "renewed");
    }
}
