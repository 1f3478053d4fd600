//! Where the files of a role are, and who runs it: as in the packages, or below `--directory`.

use std::path::{Path, PathBuf};

use primacy_postgres::backup::run;
use tokio::process::Command;

use super::invitation::{Blueprint, Role};
use crate::Failure;
use crate::cli::Options;
use crate::error::refuse;
use crate::host::Account;

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) role: Role,
    /// `--directory`.
    pub(super) root: Option<PathBuf>,
    pub(super) etc: PathBuf,
    /// A router or witness has a directory of its own, so that it can share a member's host.
    pub(super) tls: PathBuf,
    pub(super) account: Account,
    /// The agent will get the processor before queries.
    pub(super) has_priority: bool,
}

impl Layout {
    pub(super) fn new(options: &Options, role: Role) -> Result<Self, Failure> {
        let (root, current) = (
            super::requirements::path(options, "directory")?,
            Account::current()?,
        );
        let account = match (current.is_root(), &root, role) {
            (false, None, _) => refuse!(
                "run this command as root, or name a directory of your own with --directory"
            ),
            (false, Some(_), _) => current,
            (true, None, Role::Router | Role::Witness) => Account::named("primacy")?,
            (true, ..) => Account::named("postgres")?,
        };
        let etc = root.clone().unwrap_or_else(|| "/etc/primacy".into());
        let tls = etc.join(if role == Role::Member {
            "tls".into()
        } else {
            format!("{}-tls", role.name())
        });
        Ok(Layout {
            // Only a service gets the right from systemd.
            has_priority: primacy_postgres::limit_permits_priority()
                || root.is_none() && primacy_postgres::may_raise_priority(),
            role,
            root,
            etc,
            tls,
            account,
        })
    }

    fn below(&self, own: &str, packaged: impl Into<PathBuf>) -> PathBuf {
        self.root
            .as_ref()
            .map_or(packaged.into(), |it| it.join(own))
    }

    pub(super) fn config(&self) -> PathBuf {
        self.etc
            .join(if self.role == Role::Member {
                "primacy"
            } else {
                self.role.name()
            })
            .with_extension("yml")
    }

    /// Returns the directory in which the service writes.
    pub(super) fn state(&self, cluster: &Blueprint) -> PathBuf {
        let role = self.role.name();
        self.below(
            role,
            if self.role == Role::Member {
                self.member_state(&cluster.scope)
            } else {
                format!("/var/lib/primacy-{role}")
            },
        )
    }

    /// Red Hat's volume for PostgreSQL is usually its user's home, in which names such as `data` are taken. A host that an earlier release
    /// has set up has Debian's directory, and keeps it.
    fn member_state(&self, scope: &str) -> String {
        let (debian, red_hat) = ("/var/lib/postgresql", "/var/lib/pgsql");
        let path = format!("{red_hat}/primacy-{scope}");
        match Path::new(&path).exists()
            || self.account.home() == Path::new(red_hat) && !Path::new(debian).exists()
        {
            true => path,
            false => format!("{debian}/{scope}"),
        }
    }

    pub(super) fn data(&self, cluster: &Blueprint) -> PathBuf {
        cluster
            .data_dir
            .clone()
            .unwrap_or_else(|| self.state(cluster).join("data"))
    }

    pub(super) fn store(&self, cluster: &Blueprint) -> PathBuf {
        self.state(cluster).join("store")
    }

    pub(super) fn sockets(&self) -> PathBuf {
        self.below("member", "/var/run/postgresql")
    }

    pub(super) fn pgbackrest(&self) -> PathBuf {
        self.below("pgbackrest", "/etc/pgbackrest")
    }

    /// Returns the file that pgBackRest reads. Debian installs the older one.
    pub(super) fn backup_config(&self) -> PathBuf {
        let (usual, older) = (
            self.pgbackrest().join("pgbackrest.conf"),
            Path::new("/etc/pgbackrest.conf"),
        );
        if self.root.is_none() && !usual.exists() && older.exists() {
            older.into()
        } else {
            usual
        }
    }

    pub(super) fn unit(&self) -> String {
        if self.role == Role::Member {
            "primacy".into()
        } else {
            format!("primacy-{}", self.role.name())
        }
    }

    /// Returns the command with which an operator starts the role without a service.
    pub(super) fn start_command(&self) -> String {
        let quoted = |path: PathBuf| shell_words::quote(&path.to_string_lossy()).into_owned();
        match self.role {
            Role::Member => format!(
                "PGBACKREST_CONFIG_PATH={} primacy agent {}",
                quoted(self.pgbackrest()),
                quoted(self.config())
            ),
            role => format!("primacy {} {}", role.name(), quoted(self.config())),
        }
    }

    /// Returns a line that says how to start the service if it does not run, and otherwise an empty text.
    pub(super) async fn stopped_notice(&self) -> String {
        if self.root.is_some() || self.systemctl(&["is-active"]).await.is_ok() {
            return String::new();
        }
        let unit = self.unit();
        let timer = match self.role {
            Role::Member => " primacy-backup.timer",
            Role::Router | Role::Witness => "",
        };
        format!(
            "The service {unit} does not run on this host. To start it, run `systemctl enable --now {unit}{timer}`.\n"
        )
    }

    pub(super) async fn systemctl(&self, arguments: &[&str]) -> Result<(), Failure> {
        let mut command = Command::new("systemctl");
        command.args(arguments).arg(self.unit());
        run(command).await.map(drop).map_err(|error| {
            Failure::refused(format!(
                "{error}. See `journalctl -u {}`, then run the command again",
                self.unit()
            ))
        })
    }
}
