//! Writes a host's files, and starts its service. Each step can be repeated.

use std::fs;
use std::path::PathBuf;

use primacy_postgres::{read_lossy, services, volumes};
use serde_json::Value;

use super::added_roots::{self, Change};
use super::invitation::{Blueprint, Content, Invitation, Role};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{config_text, files, requirements};
use crate::Failure;
use crate::context::{Context, load};
use crate::host::{self, Account};
use crate::procedures::steps::Progress;

struct KeyFile {
    path: PathBuf,
    text: String,
    is_private: bool,
}

impl Layout {
    pub(super) fn lock(&self) -> Result<fs::File, Failure> {
        if !self.etc.exists() {
            Account::current()?.provide(&self.etc)?;
        }
        host::lock(&self.etc)
    }

    /// Writes the certificates, and ends the trust in former ones. Returns the files that keep CAs of the operator.
    pub(super) fn write_keys(&self, record: &Record) -> Result<Vec<PathBuf>, Failure> {
        let mut extended = Vec::new();
        for file in self.key_files(&record.invitation) {
            let path = file.path.clone();
            // In any other file, the operator has added that root.
            let had_root = path.ends_with("servers.pem") || path.ends_with("all.pem");
            let root = if had_root {
                &record.former_server_root
            } else {
                ""
            };
            if self.update_key_file(file, Change::Revocation(root))? {
                extended.push(path);
            }
        }
        Ok(extended)
    }

    pub(super) fn renew_keys(&self, invitation: &Invitation) -> Result<(), Failure> {
        let mut files = self.key_files(invitation).into_iter();
        files.try_for_each(|it| self.update_key_file(it, Change::Renewal).map(drop))
    }

    /// Returns whether the file keeps CAs of the operator.
    fn update_key_file(&self, mut file: KeyFile, change: Change<'_>) -> Result<bool, Failure> {
        let mut kept = Vec::new();
        if !file.is_private && file.path.exists() {
            let present = read_lossy(&file.path).map_err(Failure::file("read", &file.path))?;
            kept = added_roots::kept(&present, &file.text, change);
        }
        file.text += &kept.concat();
        self.write_key_file(&file).map(|()| !kept.is_empty())
    }

    /// Writes the certificates that are missing or empty, and returns whether there were any. The operator may have changed the others.
    pub(super) fn write_lost_keys(
        &self,
        invitation: &Invitation,
        progress: &Progress,
    ) -> Result<bool, Failure> {
        let mut lost = self.key_files(invitation);
        lost.retain(|it| !it.path.metadata().is_ok_and(|it| it.len() > 0));
        for file in &lost {
            self.write_key_file(file)?;
            progress.step(format!("Wrote the missing {}.", file.path.display()));
        }
        Ok(!lost.is_empty())
    }

    fn write_key_file(&self, file: &KeyFile) -> Result<(), Failure> {
        match file.is_private {
            true => self.account.write(&file.path, &file.text, 0o600),
            false => Account::current()?.write(&file.path, &file.text, 0o644),
        }
    }

    /// Returns the roots before the certificates that need them.
    fn key_files(&self, Invitation { keys, cluster, .. }: &Invitation) -> Vec<KeyFile> {
        let inherited = cluster.adoption.clone().unwrap_or_default();
        let (members, routers) = (keys.members.as_str(), keys.routers.as_str());
        let mut public = vec![
            ("members.pem", members.to_owned()),
            ("routers.pem", routers.to_owned()),
        ];
        let mut private = vec![("host.pem", &keys.host)];
        let mut all = [members, routers].concat();
        if let Some(server) = &keys.server {
            // During the first `rekey` of an older cluster, PostgreSQL still shows the host's certificate.
            public.push((
                "servers.pem",
                [&server.members, members, &inherited.server_root].concat(),
            ));
            private.push(("server.pem", &server.certificate));
            // Java's keytool imports only the first root of a file.
            all = match self.role {
                Role::Router => [&server.routers, &server.members, members, routers].concat(),
                _ => [&server.members, &server.routers, members, routers].concat(),
            };
        }
        if let Some(replication) = keys.replication() {
            public.push((
                "clients.pem",
                [members, routers, &replication.root, &inherited.client_roots].concat(),
            ));
            private.push(("replication.pem", &replication.certificate));
        }
        public.push(("all.pem", all + &inherited.server_root));
        let file = |name, text, is_private| KeyFile {
            path: self.tls.join(name),
            text,
            is_private,
        };
        let public = public.into_iter().map(|(name, it)| file(name, it, false));
        let private = private
            .into_iter()
            .map(|(name, it)| file(name, it.clone(), true));
        public.chain(private).collect()
    }

    /// Returns the certificate, the site, and the files that a repeated `join` may change, for a comparison.
    pub(super) fn installed(&self, record: &Record) -> Vec<Option<Vec<u8>>> {
        let invitation = &record.invitation;
        let files = [
            self.config(),
            self.backup_config(),
            self.stanza_file(invitation),
        ];
        let keys = self.key_files(invitation).into_iter().map(|it| it.path);
        let texts = [Some(invitation.keys.host.clone()), record.site.clone()];
        files
            .into_iter()
            .chain(keys)
            .map(|it| Some(Content::read(&it).ok()??.bytes().to_vec()))
            .chain(texts.map(|it| it.map(String::into_bytes)))
            .collect()
    }

    fn stanza_file(&self, invitation: &Invitation) -> PathBuf {
        (self.pgbackrest()).join(format!("conf.d/{}.conf", invitation.cluster.scope))
    }

    /// Returns whether the offered `pgbackrest.conf` would replace one that did not come from the known invitation.
    pub(super) fn has_own_backup_config(
        &self,
        known: &Invitation,
        offered: &Invitation,
    ) -> Result<bool, Failure> {
        let Some(offered) = &offered.backup_config else {
            return Ok(false);
        };
        let mut copies = known.backup_config.iter().chain([offered]);
        let present = Content::read(&self.backup_config())?;
        Ok(present.is_some_and(|present| copies.all(|it| it.bytes() != present.bytes())))
    }

    /// Returns the copy of a `pgbackrest.conf` that the invitation's has replaced.
    pub(super) fn write_backup_files(
        &self,
        invitation: &Invitation,
    ) -> Result<Option<PathBuf>, Failure> {
        if self.role != Role::Member {
            return Ok(None);
        }
        let stanza = self.stanza_file(invitation);
        if !stanza.exists() && !self.defines_stanza(invitation) {
            self.account
                .write(&stanza, &files::stanza(self, invitation), 0o644)?;
        }
        let path = self.backup_config();
        let Some(wanted) = invitation.backup_config.as_ref().map(Content::bytes) else {
            return Ok(None);
        };
        let mut kept = None;
        if let Some(present) = Content::read(&path)? {
            if present.bytes() == wanted {
                return Ok(None);
            }
            // The former file may have the only copy of a passphrase.
            let mut copies = (1..).map(|it: u32| path.with_added_extension(format!("before-{it}")));
            if let Some(copy) = copies.find(|it| !it.exists()) {
                self.account.write(&copy, present.bytes(), 0o600)?;
                kept = Some(copy);
            }
        }
        self.account.write(&path, wanted, 0o600)?;
        Ok(kept)
    }

    /// Returns whether the operator's files have the section already. pgBackRest refuses an option that is set twice.
    fn defines_stanza(&self, invitation: &Invitation) -> bool {
        let read = |path: &PathBuf| Content::read(path).ok().flatten();
        let main = invitation
            .backup_config
            .clone()
            .or_else(|| read(&self.backup_config()));
        let others = self.other_backup_files(invitation);
        let heading = format!("[{}]", invitation.cluster.scope);
        main.into_iter()
            .chain(others.iter().filter_map(read))
            .any(|content| {
                (content.bytes().split(|it| *it == b'\n'))
                    .any(|it| it.trim_ascii() == heading.as_bytes())
            })
    }

    /// Returns the files in pgBackRest's `conf.d` that `join` would not write. They may have secrets, or belong to other clusters.
    pub(super) fn other_backup_files(&self, invitation: &Invitation) -> Vec<PathBuf> {
        let stanza = files::stanza(self, invitation);
        let entries = fs::read_dir(self.pgbackrest().join("conf.d"));
        let paths = entries.into_iter().flatten().flatten().map(|it| it.path());
        let is_stanza = |path: &PathBuf| {
            Content::read(path).is_ok_and(|it| it.is_some_and(|it| it.bytes() == stanza.as_bytes()))
        };
        paths
            .filter(|it| it.extension().is_some_and(|it| it == "conf") && !is_stanza(it))
            .collect()
    }

    /// Writes everything but the configuration.
    pub(super) fn prepare(&self, record: &mut Record) -> Result<(), Failure> {
        let data = self.data(&record.invitation.cluster);
        if record.adopted.is_some() {
            // An adoption that was undone has left this file. The agent would take the server for its own, and restart it too early.
            let _owner = self.account.assume()?;
            let backup = data.join("postgresql.conf.backup");
            if backup.exists() {
                fs::rename(&backup, backup.with_added_extension("old"))
                    .map_err(Failure::file("rename", &backup))?;
            }
        } else if self.root.is_none() {
            record.wal_dir = files::outside_wal(&data);
            let own = services::all().into_iter().filter(|it| it.uses(&data));
            record.pid_file = own.filter_map(|it| it.debian).find_map(|it| it.pid_file);
        }
        record.save(self, Stage::New)?;
        let invitation = &record.invitation;
        self.write_keys(record)?;
        self.provide_directories(&invitation.cluster)?;
        self.write_backup_files(invitation).map(drop)
    }

    /// Returns the directories in which the service creates the store and the data. It does not start without them.
    fn directories(&self, cluster: &Blueprint) -> Vec<PathBuf> {
        let data = self.data(cluster);
        let of_data = data
            .ancestors()
            .take(2)
            .filter(|it| self.role == Role::Member && (*it != data || data.exists()));
        [self.state(cluster)]
            .into_iter()
            .chain(of_data.map(PathBuf::from))
            .collect()
    }

    fn provide_directories(&self, cluster: &Blueprint) -> Result<(), Failure> {
        for directory in self.directories(cluster) {
            volumes::require_mounted(&directory).map_err(|it| Failure::refused(it.to_string()))?;
            self.account.provide(&directory)?;
        }
        Ok(())
    }

    /// Creates the directories again after a volume was replaced, and returns whether one was missing.
    pub(super) fn provide_lost_directories(
        &self,
        cluster: &Blueprint,
        progress: &Progress,
    ) -> Result<bool, Failure> {
        let lost = self
            .directories(cluster)
            .into_iter()
            .find(|it| !it.exists());
        if let Some(lost) = &lost {
            self.provide_directories(cluster)?;
            progress.step(format!("Created the missing {}.", lost.display()));
        }
        Ok(lost.is_some())
    }

    /// From here on, a service may run.
    pub(super) fn write_config(
        &self,
        record: &mut Record,
        bootstrap: Option<Value>,
    ) -> Result<(), Failure> {
        record.save(self, record.stage.max(Stage::Installed))?;
        self.account.write(
            &self.config(),
            &config_text::text(&files::tree(self, record), bootstrap),
            0o600,
        )
    }

    pub(super) fn edit_config(&self, edit: impl Fn(&str) -> String) -> Result<(), Failure> {
        let path = self.config();
        let text = fs::read_to_string(&path).map_err(Failure::file("read", &path))?;
        match edit(&text) {
            edited if edited == text => Ok(()),
            edited => self.account.write(&path, &edited, 0o600),
        }
    }

    /// Changes the settings that differ between two records of this host.
    pub(super) fn update_config(
        &self,
        former: &Record,
        wanted: &Record,
        progress: &Progress,
    ) -> Result<(), Failure> {
        // `with_contacts` replaces those in any case.
        let mut former = former.clone();
        former
            .invitation
            .contacts
            .clone_from(&wanted.invitation.contacts);
        let [former, wanted] = [&former, wanted].map(|it| files::tree(self, it));
        self.edit_config(|text| {
            let (text, kept) = config_text::updated(text, &former, &wanted);
            for (key, value) in kept {
                let path = self.config();
                progress.step(format!(
                    "Your value of {key} in {} stays. The usual one is now {value}.",
                    path.display()
                ));
            }
            text
        })
    }

    /// Makes the file fit the keys after a `rekey`, which may have added the lasting keys, or ended the use of an adopted certificate.
    pub(super) fn adapt_config_to_keys(
        &self,
        record: &Record,
        progress: &Progress,
    ) -> Result<(), Failure> {
        let mut former = record.clone();
        match &mut former.invitation.cluster.adoption {
            None => former.invitation.keys.server = None,
            Some(inherited) if inherited.server_root.is_empty() => {
                (inherited.server_root, inherited.lacks_address) = ("any".into(), true)
            }
            Some(_) => {}
        }
        self.update_config(&former, record, progress)
    }

    /// Makes the host's configuration that of the command.
    pub(super) fn load(&self, context: &mut Context) -> Result<(), Failure> {
        context.tree = load(
            Some(self.config().display().to_string()),
            &Default::default(),
        )?;
        Ok(())
    }

    /// Returns whether the service runs. Otherwise, it has printed how to start it.
    pub(super) async fn start(
        &self,
        context: &mut Context,
        invitation: &Invitation,
    ) -> Result<bool, Failure> {
        self.load(context)?;
        if self.root.is_none() && !context.options.is_set("no-start") {
            let timer = (self.role == Role::Member).then_some("primacy-backup.timer");
            self.systemctl(&[&["enable", "--now"], timer.as_slice()].concat())
                .await?;
            sync_enabled_units();
            return Ok(true);
        }
        let runs = self.root.is_some()
            && std::net::TcpListener::bind((
                invitation.address.as_str(),
                requirements::ports(invitation)[0],
            ))
            .is_err();
        match &self.root {
            _ if runs => {}
            None => context.print("The files are written. To start the service and finish, run this command again without --no-start.")?,
            Some(_) => context.print(format!("The files are written. Start this as {}, then run the command again to finish:\n\n    {}", self.account.name(), self.start_command()))?,
        }
        Ok(runs)
    }
}

/// `systemctl enable` does not sync its links, so the host would boot without the service after a power cut.
fn sync_enabled_units() {
    let entries = walkdir::WalkDir::new("/etc/systemd/system").max_depth(1);
    for entry in entries
        .into_iter()
        .flatten()
        .filter(|it| it.file_type().is_dir())
    {
        let _ = fs::File::open(entry.path()).and_then(|it| it.sync_all());
    }
}
