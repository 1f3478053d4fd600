//! The replication slots that were on a server before Patroni or Primacy managed it.
//!
//! PostgreSQL does not distinguish them from the slots of members. Therefore the agent writes down their names when it begins
//! to manage the server, and removes a name when a member needs the slot. The file is in the data directory, like the slots.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use tokio::time::Instant;

use crate::config::files::{data_file_mode, write_if_changed};
use crate::{Error, Server, SlotError};

const FILE: &str = "primacy.foreign_slots";
const HEADER: &str = "# Replication slots that existed before Patroni or Primacy managed this server. The agent does not drop them.\n";
/// Patroni and Primacy write it into every data directory that they manage.
const MANAGED: &str = "patroni.dynamic.json";

impl Server {
    /// Returns the names of the foreign slots that exist. As long as the server is not managed, these are all slots.
    pub async fn foreign_slots(&self, deadline: Instant) -> Result<BTreeSet<String>, Error> {
        self.in_data_dir("reading the names of foreign slots", deadline, read)
            .await
    }

    /// Writes down which slots are foreign. Must be called before the server counts as managed.
    pub async fn remember_foreign_slots(&self, deadline: Instant) -> Result<(), Error> {
        self.in_data_dir(
            "writing the names of foreign slots",
            deadline,
            move |data_dir| write(data_dir, &read(data_dir)?),
        )
        .await
    }

    /// Puts a foreign slot under the agent's management.
    pub async fn adopt_slot(&self, name: &str, deadline: Instant) -> Result<(), SlotError> {
        let data_dir = self.settings().data_dir.clone();
        let name = name.to_owned();
        let adopted = self.disk("writing the names of foreign slots", deadline, move || {
            let mut names = read(&data_dir)?;
            names.remove(&name);
            write(&data_dir, &names)
        });
        adopted.await.map_err(SlotError::from)
    }
}

fn read(data_dir: &Path) -> Result<BTreeSet<String>, Error> {
    let slots = data_dir.join("pg_replslot");
    let existing: BTreeSet<String> = match std::fs::read_dir(&slots) {
        Ok(entries) => entries
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<_>>()
            .map_err(Error::file("read", &slots))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        Err(error) => return Err(Error::file("read", &slots)(error)),
    };
    let file = data_dir.join(FILE);
    match std::fs::read_to_string(&file) {
        Ok(text) => Ok(existing
            .into_iter()
            .filter(|name| text.lines().any(|line| line == name))
            .collect()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::file("read", &file)(error))
        }
        Err(_) if data_dir.join(MANAGED).exists() => Ok(BTreeSet::new()),
        Err(_) => Ok(existing),
    }
}

fn write(data_dir: &Path, names: &BTreeSet<String>) -> Result<(), Error> {
    let file = data_dir.join(FILE);
    // The file stays even without a name: an operator deletes `patroni.dynamic.json` to move the data into another cluster.
    let lines = names.iter().map(|name| format!("{name}\n"));
    let text = HEADER.to_owned() + &lines.collect::<String>();
    write_if_changed(&file, &text, data_file_mode(data_dir)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[tokio::test]
    async fn slots_from_before_stay_foreign_until_they_are_adopted() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        let server = || Server::new(Settings::new("pg1", "demo", data_dir));
        let create =
            |slot: &str| std::fs::create_dir_all(data_dir.join("pg_replslot").join(slot)).unwrap();
        let deadline = || Instant::now() + std::time::Duration::from_secs(60);
        let foreign = async || {
            let names = server().foreign_slots(deadline()).await.unwrap();
            names.into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(foreign().await, "");
        create("backup");
        create("pg2");
        assert_eq!(foreign().await, "backup pg2", "nothing is managed yet");

        server().remember_foreign_slots(deadline()).await.unwrap();
        std::fs::write(data_dir.join(MANAGED), "{}").unwrap();
        create("pg3");
        assert_eq!(foreign().await, "backup pg2", "the agent created the third");
        server().remember_foreign_slots(deadline()).await.unwrap();
        assert_eq!(foreign().await, "backup pg2");

        server().adopt_slot("pg2", deadline()).await.unwrap();
        assert_eq!(foreign().await, "backup");
        std::fs::remove_dir(data_dir.join("pg_replslot/backup")).unwrap();
        assert_eq!(foreign().await, "", "an operator dropped it");
        server().remember_foreign_slots(deadline()).await.unwrap();
        std::fs::remove_file(data_dir.join(MANAGED)).unwrap();
        assert_eq!(
            foreign().await,
            "",
            "the data was moved into another cluster"
        );
        std::fs::write(data_dir.join(MANAGED), "{}").unwrap();
        std::fs::remove_file(data_dir.join(FILE)).unwrap();
        assert_eq!(
            foreign().await,
            "",
            "a server that Patroni managed has none"
        );
    }
}
