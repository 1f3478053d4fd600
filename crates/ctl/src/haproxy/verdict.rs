//! Reads the three sections of [`super::sections`] as one ordinary section, with the health checks of `claims`.

use super::configuration::{Configuration, Section};
use super::server::Server;

/// The path at which a section asks HAProxy itself about each server.
pub(super) const OWN_NAME: &str = "/%[srv_name]";
/// Maximum number of such sections. Each one searches all others.
const MAX_SECTIONS: usize = 256;

impl Configuration {
    /// Call it after the last file. A deviation from the pattern prevents a verdict.
    pub(super) fn merge_verdicts(&mut self) {
        let merged: Vec<_> = (self.proxies.iter().enumerate())
            .filter(|(_, it)| it.check.asks_by_name)
            .take(MAX_SECTIONS)
            .map(|(index, it)| (index, self.merged(it)))
            .collect();
        let mut absorbed = Vec::new();
        for (index, merged) in merged {
            let section = &mut self.proxies[index];
            match merged {
                Some((merged, claims)) => {
*section = merged;
absorbed.push(claims);
}
                None => self.doubts.push(format!(
                    "{} is checked by `uri-lf`, but not as in the sections of `primacy haproxy-config`",
                    section.name
                )),
            }
        }
        self.proxies.retain(|it| !absorbed.contains(&it.name));
    }

    fn clients_can_take_all_connections(&self) -> bool {
        // The page of statistics and the verdicts have few connections.
        let has_clients =
            |it: &&Section| !it.is_http || !it.servers.is_empty() || it.destination() != it.name;
        let listeners = self
            .proxies
            .iter()
            .filter(|it| !it.is_disabled && !it.binds.is_empty());
        self.max_connections.is_some_and(|all| {
            let limits = listeners
                .filter(has_clients)
                .map(|it| it.max_connections.unwrap_or(all));
            limits.fold(0, u64::saturating_add) >= all
        })
    }

    /// Also returns the name of the section whose checks it has taken.
    fn merged(&self, section: &Section) -> Option<(Section, String)> {
        let port = section
            .servers
            .iter()
            .find_map(|it| it.options.check_port)?;
        let address = format!("127.0.0.1:{port}");
        let mut enabled = self.proxies.iter().filter(|it| !it.is_disabled);
        let mut listeners = enabled.clone().filter(|it| it.binds.contains(&address));
        let verdict = listeners.next().filter(|it| it.is_http)?;
        let [first, rules @ .., last] = &verdict.http_rules[..] else {
            return None;
        };
        let name = first
            .strip_prefix("return status 404 unless { nbsrv(")?
            .strip_suffix(") eq 1 }")?;
        let claims = enabled.find(|it| it.name == name)?;
        let rule = |it: &str| {
            format!("return status 200 if {{ path /{it} }} {{ srv_is_up({name}/{it}) }}")
        };
        let is_known = |line: &String| {
            let path = line.split(' ').nth(6).unwrap_or_default();
            *line == rule(path.trim_start_matches('/'))
        };
        if last != "return status 503"
            || !rules.iter().all(is_known)
            || !section.keeps_sessions_on_404
        {
            return None;
        }
        let mut merged = section.clone();
        (merged.check, merged.timeouts) = (claims.check.clone(), claims.timeouts);
        merged.doubts = [&section.doubts[..], &verdict.doubts, &claims.doubts].concat();
        // HAProxy accepts that, and each of them gets some of the checks.
        merged.doubts.extend(listeners.next().map(|other| {
            format!("{} and {} both listen at {address}, so clients can reach a replica. Give each cluster its own port", verdict.name, other.name)
        }));
        merged.can_starve_checks = self.clients_can_take_all_connections();
        merged.servers.clear();
        for server in section.servers.iter().filter(|it| !is_waiting_place(it)) {
            let options = &server.options;
            let is_local = options.check_host.as_deref() == Some("127.0.0.1")
                && options.check_port == Some(port);
            (options.is_checked && is_local && !options.checks_with_tls).then_some(())?;
            let claim = claims.servers.iter().find(|it| it.name == server.name);
            merged
                .servers
                .push(match (claim, rules.contains(&rule(&server.name))) {
                    (Some(claim), true) => server.checked_as(claim),
                    (None, _) => {
                        server.excluded(format!("has no `server` line in {name}. Add one"))
                    }
                    (_, false) => server.excluded(format!(
                        "has no `http-request` line in {}. Add one",
                        verdict.name
                    )),
                });
        }
        Some((merged, name.to_owned()))
    }
}

fn is_waiting_place(server: &Server) -> bool {
    server.options.is_backup && !server.options.is_checked && server.host == "127.0.0.1"
}
