//! Performs the steps of a major upgrade that `primacy-ha` decides, and the checks before it.

mod check;
mod completion;
mod marker;
mod order;
mod programs;
mod transfer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use primacy_config::parameters::{Managed, unlisted};
use primacy_config::scalar::patch;
use primacy_config::{Effective, TimingLimits, Warning};
use primacy_ha::{JobProgress, UpgradeJob, UpgradeTask};
use primacy_model::{MemberName, Role, SlotKind, UpgradeRecord, chain, slot_name};
use primacy_postgres::{OperationLimit, Server, UpgradePlan};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::completion::Completion;
pub(crate) use self::marker::observe_marker;
pub(crate) use self::order::Order;
pub(crate) use self::programs::{FoundPrograms, find_programs};
use crate::clock::within;
use crate::settings;

/// Maximum time for a job. The machine cancels the jobs before the commit earlier, at `max_outage`.
const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum time to run `postgres` for its version and its parameters, or to open a file.
const QUICK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Upgrader {
    server: Server,
    configuration: watch::Receiver<Arc<Effective>>,
    limits: TimingLimits,
    /// Held during a check, because all checks use the same scratch directory.
    checking: Mutex<()>,
    /// The finished parts of the last upgrade. The preparation of the next one clears them, and a restarted agent only repeats them.
    completion: Mutex<Completion>,
}

impl Upgrader {
    /// Also removes, in the background, what a killed agent has left of its checks.
    pub(crate) fn new(
        server: Server,
        configuration: watch::Receiver<Arc<Effective>>,
        limits: TimingLimits,
    ) -> Arc<Self> {
        let checked = server.clone();
        tokio::spawn(async move {
            if let Err(error) = checked.remove_abandoned_checks().await {
                tracing::debug!(
                    "the next check removes the files of the last: {}",
                    chain(&error)
                );
            }
        });
        Arc::new(Upgrader {
            server,
            configuration,
            limits,
            checking: Mutex::default(),
            completion: Mutex::default(),
        })
    }

    pub(crate) async fn job(
        &self,
        job: &UpgradeJob,
        cancel: CancellationToken,
        progress: &mpsc::UnboundedSender<JobProgress>,
    ) -> anyhow::Result<()> {
        let deadline = within(JOB_TIMEOUT);
        let until = OperationLimit { deadline, cancel };
        match job {
            UpgradeJob::Convert(record) => {
                let plan = self.plan_of(record).await?;
                let (sender, mut text) = watch::channel(String::new());
                let convert = self.server.convert_upgrade(&plan, &sender, &until);
                tokio::pin!(convert);
                loop {
                    tokio::select! {
                        result = &mut convert => return Ok(result.map(drop)?),
                        Ok(()) = text.changed() => {
                            let _ = progress.send(JobProgress::Text(text.borrow_and_update().clone()));
                        }
                    }
                }
            }
            UpgradeJob::Stage { record, api_url } => self.stage(record, api_url, &until).await,
            UpgradeJob::Exchange { id } => {
                // An exchange that has begun must end, or the member has no data directory.
                let until = OperationLimit::deadline(deadline);
                Ok(self.server.exchange_upgrade(id, &until).await?)
            }
            UpgradeJob::Undo => {
                let logs = Some(self.log_directory());
                Ok(self.server.undo_upgrade(logs, &until).await?)
            }
        }
    }

    /// Performs a task beside the loop. Returns what the operator still has to do.
    pub(crate) async fn task(
        &self,
        task: UpgradeTask,
        deadline: Instant,
    ) -> anyhow::Result<Vec<String>> {
        let until = OperationLimit::deadline(deadline);
        match task {
            UpgradeTask::Prepare(record) => {
                *self.completion.lock().await = Completion::default();
                let plan = self.plan_of(&record).await?;
                let is_leader = record.leader == self.effective().local.name;
                self.server
                    .prepare_upgrade(&plan, is_leader, &until)
                    .await?;
            }
            UpgradeTask::Complete {
                from,
                to,
                is_revert,
            } => {
                let mut completion = self.completion.lock().await;
                return completion
                    .attempt(&self.server, (from, to), is_revert, &until)
                    .await;
            }
            UpgradeTask::CleanUp => self.server.clean_up_upgrade(&until).await?,
        }
        Ok(Vec::new())
    }

    fn effective(&self) -> Arc<Effective> {
        Arc::clone(&self.configuration.borrow())
    }

    async fn plan_of(&self, record: &UpgradeRecord) -> anyhow::Result<UpgradePlan> {
        let order = Order::of(record);
        let plan = self.plan(&record.id, &order, &record.leader, &record.members);
        Ok(plan.await?.0)
    }

    /// Returns this member's plan, and the warnings about the settings of the new version.
    async fn plan(
        &self,
        id: &str,
        order: &Order,
        leader: &MemberName,
        members: &[MemberName],
    ) -> anyhow::Result<(UpgradePlan, Vec<Warning>)> {
        let programs = self.server.programs_of(order.to, within(QUICK_TIMEOUT));
        let programs = programs.await?;
        let running = self.effective();
        let mut dynamic = running.dynamic.clone();
        patch(&mut dynamic, &order.settings);
        let mut effective = Effective::build(&running.local_tree, &dynamic, self.limits)?;
        // A request must not choose the programs that a check runs.
        effective.keep_until_restart(&running);
        effective.local.postgresql.bin_name = running.local.postgresql.bin_name.clone();

        let name = &effective.local.name;
        let role = match name == leader {
            true => Role::Primary,
            false => Role::Replica,
        };
        let unlisted = unlisted(&effective, programs.release, &programs.known_parameters);
        let accepted = self
            .server
            .accepted_parameters(&unlisted, programs.release, within(QUICK_TIMEOUT))
            .await?;
        let managed = Managed {
            accepted_by_server: &accepted,
            known_to_server: Some(&programs.known_parameters),
            ..Managed::default()
        };
        let umask = self.server.settings().umask;
        let (target, warnings) =
            settings::server(&effective, Some(programs.release), role, &managed, umask);
        let permanent = effective.global.permanent_slots.iter();
        let permanent = permanent.filter(|(_, slot)| slot.kind == SlotKind::Physical);
        let physical_slots = (members.iter().map(|name| slot_name(name)))
            .chain(permanent.map(|(name, _)| name.clone()))
            .filter(|_| effective.global.use_slots)
            .unique()
            .collect();
        let plan = UpgradePlan {
            id: id.to_owned(),
            to: order.to,
            target,
            physical_slots,
            own_slot: slot_name(name),
            recreate_slots: order.recreate_slots.clone(),
            member_slots: members.iter().map(|name| slot_name(name)).collect(),
            log_directory: Some(self.log_directory()),
        };
        Ok((plan, warnings))
    }

    /// Returns the directory beside the journal that receives the logs of an aborted `pg_upgrade`.
    fn log_directory(&self) -> PathBuf {
        let local = &self.effective().local;
        let parent = local.postgresql.data_dir.parent();
        let directory = local.journal.directory.as_deref().or(parent);
        let name = format!("{}-{}.pg_upgrade", local.scope, local.name).replace('/', "_");
        directory.unwrap_or(Path::new("/")).join(name)
    }
}

/// Returns an error with its causes in one line.
pub(crate) fn text(error: &anyhow::Error) -> String {
    chain(error.as_ref())
}
