//! Request routing and query strings.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// A health check, which is selected by the whole path.
    Health,
    Liveness,
    Readiness,
    Status,
    Cluster,
    History,
    Config,
    Metrics,
    Failsafe,
    /// Only in Primacy: the decisions and their reasons.
    Journal,
    /// Only in Primacy: the OpenAPI description.
    Description,
    /// Only in Primacy: tests the prerequisites of a failover.
    Check,
    /// Only in Primacy: shortens the shutdown that follows.
    Checkpoint,
    PatchConfig,
    PutConfig,
    Failover,
    Switchover,
    Restart,
    Reinitialize,
    Reload,
    /// A new leader asks for a pass of the HA loop.
    WakeUp,
    PostFailsafe,
    /// Only in Primacy: this member's contact with the leader.
    Pulse,
    /// Only in Primacy: a standby asks this member to refuse the leader's WAL.
    Seal,
    /// Only in Primacy: the remaining time of the leader's lease.
    Lease,
    /// Only in Primacy: the routers that poll this agent.
    Routers,
    /// Only in Primacy: the long poll of a router.
    Routing,
    /// Only in Primacy: the sessions of the routers, which name roles and clients.
    Sessions,
    /// Only in Primacy: runs `notify.command` with a test message.
    TestNotification,
    /// Only in Primacy: a drill kills the primary.
    Kill,
    /// Only in Primacy: starts a major upgrade.
    Upgrade,
    /// Only in Primacy: tests whether a major upgrade would work.
    UpgradeCheck,
    /// Only in Primacy: a standby downloads the new catalogs.
    UpgradeFiles,
    Sigterm,
    /// `/citus` and `/mpp`.
    Multi,
    DeleteRestart,
    DeleteSwitchover,
    /// 501.
    Unsupported,
}

impl Route {
    /// Finds the handler. Methods and paths are case-sensitive; only the first element of the path counts.
    pub(crate) fn find(method: &str, path: &str) -> Route {
        let path = collapse(path);
        let element = path
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default();
        match (method, element) {
            ("GET", "liveness") => Route::Liveness,
            ("GET", "readiness") => Route::Readiness,
            ("GET", "patroni") => Route::Status,
            ("GET", "cluster") => Route::Cluster,
            ("GET", "history") => Route::History,
            ("GET", "config") => Route::Config,
            ("GET", "metrics") => Route::Metrics,
            ("GET", "failsafe") => Route::Failsafe,
            ("GET", "journal") => Route::Journal,
            ("GET", "pulse") => Route::Pulse,
            ("GET", "openapi.json") => Route::Description,
            ("POST", "check") => Route::Check,
            ("POST", "checkpoint") => Route::Checkpoint,
            ("POST", "failover") => Route::Failover,
            ("POST", "switchover") => Route::Switchover,
            ("POST", "restart") => Route::Restart,
            ("POST", "reinitialize") => Route::Reinitialize,
            ("POST", "reload") => Route::Reload,
            ("POST", "wakeup") => Route::WakeUp,
            ("POST", "failsafe") => Route::PostFailsafe,
            ("POST", "seal") => Route::Seal,
            ("GET", "lease") => Route::Lease,
            ("GET", "routing") => Route::Routers,
            ("POST", "routing") => Route::Routing,
            ("POST", "sessions") => Route::Sessions,
            ("POST", "test-notification") => Route::TestNotification,
            ("POST", "kill") => Route::Kill,
            // The whole path counts here, so that a mistyped check starts no upgrade.
            ("POST", _) if path == "/upgrade" => Route::Upgrade,
            ("POST", _) if path == "/upgrade/check" => Route::UpgradeCheck,
            ("POST", _) if path == "/upgrade/files" => Route::UpgradeFiles,
            ("POST", "sigterm") => Route::Sigterm,
            ("POST", "citus" | "mpp") => Route::Multi,
            ("PATCH", "config") => Route::PatchConfig,
            ("PUT", "config") => Route::PutConfig,
            ("DELETE", "restart") => Route::DeleteRestart,
            ("DELETE", "switchover") => Route::DeleteSwitchover,
            ("GET" | "HEAD" | "OPTIONS", _) => Route::Health,
            _ => Route::Unsupported,
        }
    }

    /// Whether the request changes something and so is subject to access control.
    pub(crate) fn is_protected(self) -> bool {
        use Route::*;
        match self {
            Health | Liveness | Readiness | Status | Cluster | History | Config | Metrics
            | Failsafe | Journal | Pulse | Lease | Routers | Description | Unsupported => false,
            Check | PatchConfig | PutConfig | Failover | Switchover | Restart | Reinitialize
            | Reload | PostFailsafe | Seal | Kill | Sigterm | Multi | DeleteRestart
            | DeleteSwitchover | Routing | Sessions | Checkpoint | Upgrade | UpgradeCheck
            | UpgradeFiles | TestNotification | WakeUp => true,
        }
    }
}

/// Slashes at the beginning of a path collapse to one.
pub(crate) fn collapse(path: &str) -> String {
    format!("/{}", path.trim_start_matches('/'))
}

/// The parameters of a query string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the text after the `?`. Drops parameters without a value.
    pub(crate) fn parse(text: &str) -> Self {
        Query(
            form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        )
    }

    /// The first value of that name.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the names and values of the `tag_*` parameters, without the prefix. The first value of each name wins.
    pub(crate) fn tags(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .enumerate()
            .filter_map(|(index, (key, value))| {
                let first = !self.0[..index].iter().any(|(earlier, _)| earlier == key);
                first.then_some((key.strip_prefix("tag_")?, value.as_str()))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn routes_of_patroni_are_known() {
        let cases = [
            ("GET", "/liveness/anything", Route::Liveness),
            ("GET", "//liveness", Route::Liveness),
            ("HEAD", "/liveness", Route::Health),
            ("OPTIONS", "/patroni", Route::Health),
            ("GET", "/", Route::Health),
            ("GET", "/restart", Route::Health),
            ("GET", "/Cluster", Route::Health),
            ("POST", "/mpp", Route::Multi),
            ("POST", "/wakeup", Route::WakeUp),
            ("POST", "/primary", Route::Unsupported),
            ("PUT", "/config/x", Route::PutConfig),
            ("DELETE", "/config", Route::Unsupported),
            ("DELETE", "/failover", Route::Unsupported),
            ("get", "/patroni", Route::Unsupported),
            ("PATCH", "/failsafe", Route::Unsupported),
            ("TRACE", "/", Route::Unsupported),
        ];
        for (method, path, route) in cases {
            assert_eq!(Route::find(method, path), route, "{method} {path}");
        }
    }

    /// Both endpoints can make a coordinator block the clients of a worker.
    #[test]
    fn mpp_needs_the_same_credentials_as_citus() {
        for path in ["/citus", "/mpp", "/mpp/x"] {
            assert!(Route::find("POST", path).is_protected(), "{path}");
        }
    }

    #[test]
    fn query_is_decoded_and_the_first_value_counts() {
        let query = Query::parse("lag=10%20MB&lag=1&tag_a=x+y&tag_a=z&tag_b=&c&d=%zz%4");
        assert_eq!(query.get("lag"), Some("10 MB"));
        assert_eq!(query.get("c"), None);
        assert_eq!(query.get("tag_b"), None);
        assert_eq!(query.get("d"), Some("%zz%4"));
        assert_eq!(query.tags().collect::<Vec<_>>(), [("a", "x y")]);
    }

    proptest! {
        #[test]
        fn any_request_is_routed(method in "[A-Z]{0,7}", path: String, query: String) {
            let _ = Route::find(&method, &path);
            let query = Query::parse(&query);
            let _ = query.tags().count();
        }

        #[test]
        fn values_survive_their_encoding(value in ".{1,20}") {
            let encoded: String = value.bytes().map(|byte| format!("%{byte:02X}")).collect();
            let query = Query::parse(&format!("lag={encoded}"));
            prop_assert_eq!(query.get("lag"), Some(value.as_str()));
        }
    }
}
