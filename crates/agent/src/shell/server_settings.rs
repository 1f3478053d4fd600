//! Applies a changed configuration to the machine and to PostgreSQL's files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use primacy_config::Map;
use primacy_config::parameters::Managed;
use primacy_dcs::Credentials;
use primacy_ha::{Event, Local};
use primacy_model::{Process, Role, chain};

use super::{Reread, SYNCHRONOUS_STANDBY_NAMES, Shell};
use crate::configuration::{apply_deadline, apply_to_running, cache, restore_agent_access};
use crate::failing_steps::{Attempt, StepKind};
use crate::parameter_trial::ParameterTrial;
use crate::upgrade::FoundPrograms;
use crate::{reconfigure, settings};

impl Shell {
    /// Schedules the role-specific settings after a change of the role.
    pub(super) fn follow_role(&mut self) {
        let now = self.machine.memory().role;
        let before = std::mem::replace(&mut self.role, now);
        if now != before {
            self.failing_steps.clear();
        }
        let section = &self.configuration.effective().local.postgresql;
        let changed = section.overrides(now) != section.overrides(before);
        self.postgres.pending.parameters |= changed;
        self.postgres.pending.access_rules |= changed;
    }

    /// Replaces the server's settings, including the last value of `synchronous_standby_names`.
    ///
    /// A step that is changing that value keeps its own. Otherwise, a reload could undo it just before `/sync` names the new standby.
    pub(super) fn take_settings(&self, settings: primacy_postgres::Settings) {
        let names = settings.parameters.get(SYNCHRONOUS_STANDBY_NAMES).cloned();
        self.postgres.server.replace_settings(settings);
        if !self.postgres.is_changing_names {
            let server = &self.postgres.server;
            server.remember_synchronous_standby_names(names.as_deref());
        }
    }

    pub(super) fn settings(&self, role: Option<Role>) -> primacy_postgres::Settings {
        let memory = self.machine.memory();
        let role = role.unwrap_or(memory.role);
        let managed = Managed {
            synchronous_standby_names: memory.sync.managed.as_deref(),
            force_hot_standby_feedback: memory.slots.hot_standby_feedback,
            ..Managed::default()
        };
        let mut settings =
            self.configuration
                .server_settings(Some(self.postgres.version), role, managed);
        if let Some(announcement) = primacy_ha::link::announcement(self.machine.global()) {
            let text = serde_json::json!(announcement).to_string();
            settings
                .parameters
                .insert(primacy_model::link::PARAMETER.into(), text);
        }
        settings
    }

    /// Rebuilds the server's settings for another major version.
    pub(super) fn take_programs(&mut self, found: FoundPrograms) {
        self.postgres.version = found.release;
        self.configuration.know(found.known_parameters);
        self.take_settings(self.settings(found.role));
        self.postgres.pending.parameters = true;
        let _ = found.applied.send(());
    }

    /// Asks PostgreSQL about unlisted parameters, if that is due.
    fn begin_trial(&mut self) {
        if self.postgres.trials.is_empty()
            && let Some(trial) = self.configuration.due_trial(self.postgres.version)
        {
            let server = self.postgres.server.clone();
            self.postgres
                .trials
                .spawn(async move { trial.run(&server).await });
        }
    }

    pub(super) fn take_trial(&mut self, trial: ParameterTrial) {
        self.configuration.trial = trial;
        self.postgres.pending.parameters = true;
        // A job has settings for the role in which it starts the server.
        if self.machine.memory().store_seen && self.machine.job().is_none() {
            self.apply_configuration();
        }
    }

    /// SIGHUP, `POST /reload`: the local configuration is read again, on a thread that may hang.
    pub(super) fn reload(&mut self) {
        self.outputs.supervisor.reloading();
        let read = self.configuration.reader();
        // An earlier read could finish later, and bring the older file back.
        self.reloads.read.detach_all();
        self.reloads.read.spawn_blocking(read);
    }

    /// The files of PostgreSQL are written also when nothing changed.
    pub(super) fn take_reread(&mut self, tree: Reread) {
        self.failures.copy = None;
        self.configuration.trial.expire();
        self.reconfigured(tree);
        self.outputs.supervisor.reloaded();
    }

    fn reconfigured(&mut self, tree: Reread) {
        match tree.and_then(|tree| self.configuration.take_local(tree)) {
            Ok(true) => {
                tracing::info!("the local configuration changed");
                let local = &self.configuration.effective().local;
                self.peers = settings::peer_client(local);
                self.kept_peers = settings::peer_client(local);
                self.store
                    .client
                    .store()
                    .authenticate_as(Credentials::of(&local.dcs));
                self.store.client.store().suggest_servers(&local.dcs);
                // First, since it decides where PostgreSQL is found meanwhile.
                self.take_settings(self.settings(None));
                self.configure_machine();
            }
            Ok(false) => tracing::info!("No local configuration items changed."),
            Err(error) => {
                // All the rest is done as if it had not changed.
                self.configuration.announce_reload();
                tracing::error!(
                    "the configuration cannot be reloaded, the old one stays: {}",
                    chain(&error)
                );
            }
        }
        let local = &self.configuration.effective().local;
        let _ = self.reloads.commands.send(reconfigure::Command::Settings {
            log: Box::new(local.log.clone()),
            restapi: Box::new(local.restapi.clone()),
            peers: self.peers.clone(),
        });
        self.postgres.pending.parameters = true;
        self.postgres.pending.access_rules = true;
        self.postgres.pending.reload = true;
        self.apply_configuration();
    }

    /// Applies a dynamic configuration from the store.
    pub(super) fn take_dynamic(&mut self, dynamic: &Map) {
        let before = self.machine_settings();
        if let Err(error) = self.configuration.take_dynamic(dynamic) {
            tracing::error!(
                "the dynamic configuration cannot be used: {}",
                chain(&error)
            );
            return;
        }
        self.begin_trial();
        self.postgres.pending.machine |= before != self.machine_settings();
        // The next step may already write the recovery settings, or repeat a failed rewind with them.
        let (settings, in_use) = (self.settings(None), self.postgres.server.settings());
        if settings.recovery_conf != in_use.recovery_conf
            || settings.rewind_options != in_use.rewind_options
            || settings.salvage != in_use.salvage
        {
            self.postgres.server.replace_settings(settings);
            self.postgres.pending.machine = true;
        }
        self.postgres.pending.parameters = true;
        self.postgres.pending.access_rules = true;
    }

    fn machine_settings(&self) -> Local {
        settings::local(
            self.configuration.effective(),
            self.guards.fencing.is_required(),
            self.store.client.store().takeover_method(),
        )
    }

    /// Passes the local settings to the machine. A new address is published only after PostgreSQL has restarted with it.
    pub(super) fn configure_machine(&mut self) {
        let mut local = self.machine_settings();
        self.postgres.address.awaits_restart = self.postgres.server.listens_elsewhere();
        if self.postgres.address.awaits_restart {
            local.conn_url.clone_from(&self.postgres.address.conn_url);
        } else {
            self.postgres.address.conn_url.clone_from(&local.conn_url);
        }
        self.step(Event::Configured(Box::new(local)));
    }

    /// Publishes the address on which the server really listens. It differs from the configured one if the files were
    /// changed while no agent ran, or if an operator started the server.
    pub(super) fn follow_address(&mut self) {
        let elsewhere = self.postgres.server.listens_elsewhere();
        if elsewhere == self.postgres.address.awaits_restart {
            return;
        }
        if elsewhere {
            let config = &self.configuration.effective().local;
            let found = self.postgres.server.settings();
            self.postgres.address.conn_url =
                settings::found_at(config, &found.listen_addresses, found.port);
        }
        self.configure_machine();
    }

    /// The server runs and does not answer: perhaps its rules do not let the agent in.
    pub(super) fn may_refuse_agent(&self) -> bool {
        self.observations.last.wal.is_none()
            && matches!(self.observations.last.process, Process::Running(_))
    }

    /// Brings PostgreSQL's files up to the configuration, reloads it where it runs, and finds out which
    /// parameters wait for a restart. If the server does not respond, it gets only its access rules now,
    /// and the rest after the next successful observation.
    pub(super) fn apply_configuration(&mut self) {
        self.take_settings(self.settings(None));
        let running = self.observations.last.wal.is_some();
        let initialized =
            self.observations.last.data_directory == primacy_model::DataDirectory::Valid;
        self.begin_trial();
        if self.machine.job().is_some() || !initialized || !self.postgres.trials.is_empty() {
            return;
        }
        self.postgres.pending.parameters = !running;
        let may_refuse_agent = self.may_refuse_agent() && self.machine.memory().store_seen;
        let reads = running || may_refuse_agent;
        self.postgres.pending.access_rules = !reads;
        let always_reload = reads && std::mem::take(&mut self.postgres.pending.reload);
        let server = self.postgres.server.clone();
        let events = self.events.clone();
        let configuration = self.configuration.dynamic().clone();
        let postmaster = self.observations.last.process.postmaster();
        let (steps, retry) = (
            self.failing_steps.clone(),
            Arc::clone(&self.postgres.pending.retry),
        );
        let retry_delay = self.machine.global().loop_wait;
        tokio::spawn(async move {
            let deadline = apply_deadline();
            // In this order: the cached configuration marks a server that is managed.
            let cached = async {
                server.remember_foreign_slots(deadline).await?;
                cache(&server, &configuration, deadline).await
            };
            if let Err(error) = cached.await {
                tracing::warn!(
                    "the dynamic configuration could not be cached: {}",
                    chain(&error)
                );
            }
            if !running {
                if may_refuse_agent
                    && let Err(error) = restore_agent_access(&server, always_reload, deadline).await
                {
                    tracing::warn!("the new access rules are not in effect: {}", chain(&error));
                }
                return;
            }
            let applied = apply_to_running(&server, always_reload, deadline).await;
            let applied = applied.map_err(|error| chain(&error));
            let attempt = Attempt::new(StepKind::Settings, "apply the configuration");
            let is_new = steps.record(attempt, applied.as_ref().err());
            match applied {
                Ok(pending) => {
                    let pending = (!pending.is_empty())
                        .then_some(primacy_model::PendingRestart { reasons: pending });
                    let _ = events.send(Event::PendingRestart {
                        postmaster,
                        pending,
                    });
                }
                Err(error) => {
                    if is_new {
                        tracing::warn!("the new settings are not in effect: {error}");
                    }
                    tokio::time::sleep(retry_delay).await;
                    retry.store(true, Ordering::Relaxed);
                }
            }
        });
    }
}
