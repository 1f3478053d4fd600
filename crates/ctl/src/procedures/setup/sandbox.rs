//! Finds what the restrictions of the agent's unit would break. They also apply to PostgreSQL and its commands.

use std::path::Path;

use primacy_postgres::services::Unit;

use super::layout::Layout;

/// Returns the agent's unit, if it runs this member and has the restriction.
fn unit_with(layout: &Layout, restriction: &str) -> Option<Unit> {
    let unit = (layout.root.is_none()).then(|| Unit::read("primacy.service"))?;
    let value = unit.words(restriction).pop()?;
    (!["no", "false", "off", "0"].contains(&value.as_str())).then_some(unit)
}

/// Returns an obstacle if the service cannot write in this directory.
pub(super) fn read_only(layout: &Layout, path: &Path) -> Option<String> {
    let exceptions = unit_with(layout, "ProtectSystem")?.words("ReadWritePaths");
    let real = path.ancestors().find_map(|it| it.canonicalize().ok())?;
    let is_protected = ["/usr", "/etc", "/boot"]
        .iter()
        .any(|it| real.starts_with(it));
    let mut exceptions = exceptions
        .iter()
        .map(|it| it.trim_start_matches(['-', '+']));
    (is_protected && !exceptions.any(|it| real.starts_with(it) || path.starts_with(it))).then(|| {
        format!(
            "{0} is read-only for the service primacy. Run `systemctl edit primacy`, and add ReadWritePaths={0} under [Service]",
            path.display()
        )
    })
}

/// Returns an obstacle if this `archive_command` runs sudo on this host, and the service forbids that.
pub(super) fn forbidden_command(layout: &Layout, command: &str) -> Option<String> {
    unit_with(layout, "NoNewPrivileges")?;
    // Quoted text is an argument, such as the remote command of ssh.
    let unquoted: String = command.split(['\'', '"']).step_by(2).collect();
    let mut programs = unquoted
        .split([';', '&', '|', '('])
        .filter_map(|it| it.split_whitespace().next());
    programs.any(|it| Path::new(it).ends_with("sudo")).then(|| {
        "archive_command uses sudo, which the service primacy forbids. Allow it with `systemctl edit primacy`: install.md in the manual has the lines, under Services".into()
    })
}
