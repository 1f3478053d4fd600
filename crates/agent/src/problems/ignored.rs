//! Reports the settings of the cluster that have no effect. Only the leader does, so that one mistake is one problem.

use primacy_config::parameters::Installed;
use primacy_config::problems::of_ignored;
use primacy_model::Problem;
use primacy_postgres::Server;
use tokio::time::Instant;

use crate::published::StatusSnapshot;

pub(super) fn problems(status: &StatusSnapshot, server: &Server) -> Vec<Problem> {
    // The stored configuration counts, because the agent keeps its previous one if it cannot use the new one.
    let cluster = status.view(Instant::now());
    let led = cluster.filter(|it| it.is_led_by(&status.name));
    let Some(config) = led.and_then(|it| it.config.as_ref()) else {
        return Vec::new();
    };
    let settings = server.settings();
    let installed = status.observation.wal.as_ref().map(|wal| Installed {
        version: wal.server_version,
        parameters: &settings.parameters,
        pg_hba: &settings.pg_hba,
    });
    of_ignored(&status.scope, &config.value, installed)
}
