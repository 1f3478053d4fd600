//! Serves `/health`, `/readiness`, and `/metrics`.

use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use primacy_net::{
    Bytes, Full, HeaderValue, Request, RequestBody, Response, ServerLimits, StatusCode, header,
};
use tokio::net::TcpListener;

use crate::Router;
use crate::members::Outcome;
use crate::routes::Port;

pub(crate) async fn serve(router: Arc<Router>, listener: TcpListener) {
    let handler = move |request: Request<RequestBody>, _| {
        std::future::ready(respond(
            &router,
            request.uri().path(),
            request.uri().query(),
        ))
    };
    primacy_net::serve(
        listener,
        None,
        ServerLimits::default(),
        handler,
        Default::default(),
    )
    .await;
}

/// Adds the certificate to the reasons of the routes. Only those delay a handover, because the former process has expired too.
fn why_unready(router: &Router) -> Option<String> {
    let end = router.certificate.lock().as_ref().map(|it| it.end);
    end.filter(|it| SystemTime::try_from(*it).is_ok_and(|end| end < SystemTime::now()))
        .map(|it| format!("its certificate expired on {}", it.strftime("%F %H:%M UTC")))
        .or_else(|| router.routes.why_unready())
}

fn respond(router: &Router, path: &str, query: Option<&str>) -> Response<Full<Bytes>> {
    let (status, body) = match path {
        "/health" if router.routes.is_stopping() => {
            (StatusCode::SERVICE_UNAVAILABLE, "stopping\n".to_owned())
        }
        "/health" => (StatusCode::OK, "running\n".to_owned()),
        "/readiness" => match why_unready(router) {
            Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
            None if query == Some("verbose") => {
                let lines = router
                    .routes
                    .blocked_rules()
                    .into_iter()
                    .map(|it| it + "\n");
                (
                    StatusCode::OK,
                    format!("ready\n{}", String::from_iter(lines)),
                )
            }
            None => (StatusCode::OK, "ready\n".to_owned()),
        },
        "/metrics" => (StatusCode::OK, metrics(router)),
        _ => (
            StatusCode::NOT_FOUND,
            "a router serves /health, /readiness, and /metrics\n".to_owned(),
        ),
    };
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    let text = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    response
}

/// A page in Prometheus's text format.
#[derive(Default)]
struct Page {
    text: String,
    /// The metric to which samples are added.
    name: String,
}

impl Page {
    fn metric(&mut self, name: &str, help: &str) -> &mut Self {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.name = format!("primacy_router_{name}");
        let _ = writeln!(self.text, "# HELP {0} {help}\n# TYPE {0} {kind}", self.name);
        self
    }

    fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.text += &self.name;
        for (index, (label, text)) in labels.iter().enumerate() {
            let text = text
                .replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n");
            let _ = write!(
                self.text,
                "{}{label}=\"{text}\"",
                if index == 0 { '{' } else { ',' }
            );
        }
        let _ = writeln!(
            self.text,
            "{} {value}",
            if labels.is_empty() { "" } else { "}" }
        );
    }

    fn by_reason(&mut self, counts: impl IntoIterator<Item = (impl AsRef<str>, u64)>) {
        for (reason, count) in counts {
            self.sample(&[("reason", reason.as_ref())], count);
        }
    }
}

fn metrics(router: &Router) -> String {
    const PORTS: [(Port, &str); 2] = [(Port::Primary, "primary"), (Port::Read, "read")];
    let sessions = router.sessions.summary(&router.routes);
    let mut page = Page::default();
    page.metric("sessions", "Open sessions.");
    for (port, label) in PORTS {
        for state in ["idle", "busy", "held", "detached"] {
            let count = sessions
                .open
                .get(&port)
                .and_then(|states| states.get(state));
            page.sample(&[("port", label), ("state", state)], count.unwrap_or(&0));
        }
    }
    page.metric(
        "unmovable_sessions",
        "Sessions that a change of primary would close.",
    )
    .by_reason(sessions.unmovable);
    page.metric(
        "closed_sessions_total",
        "Sessions that the router has closed.",
    )
    .by_reason(sessions.closed);
    page.metric(
        "refused_logins_total",
        "Logins that the router has refused.",
    )
    .by_reason(router.logins.refused());
    page.metric("moves_total", "Moves of sessions to another server.")
        .sample(&[], sessions.moves);
    page.metric("probes_total", "Queries for the state of a session.")
        .sample(&[], sessions.probes);
    page.metric("held_seconds_total", "Time for which requests were held.")
        .sample(&[], sessions.held_ms as f64 / 1000.0);
    page.metric(
        "dropped_cancels_total",
        "Cancel requests for commits that were waiting for a standby.",
    )
    .sample(&[], router.sessions.dropped_cancels.load(Relaxed));
    page.metric(
        "barriers_total",
        "Answers that have waited for a commit of the router.",
    )
    .sample(&[], router.sessions.barriers.load(Relaxed));
    page.metric(
        "interrupted_transactions_total",
        "Transactions that were open when their server was lost.",
    );
    for outcome in [Outcome::Committed, Outcome::RolledBack, Outcome::Unknown].map(Outcome::id) {
        page.sample(
            &[("outcome", outcome)],
            router
                .sessions
                .interrupted
                .lock()
                .get(outcome)
                .unwrap_or(&0),
        );
    }
    page.metric("ready", "1 if /readiness succeeds.")
        .sample(&[], u8::from(why_unready(router).is_none()));
    page.metric("servers", "Servers that new sessions can use.");
    for (port, label) in PORTS {
        page.sample(&[("port", label)], router.routes.target_count(port));
    }
    router.routes.read(|state| {
        let members = &state.directory.members;
        let mut by_member = |metric: &str, help: &str, holds: &dyn Fn(&String) -> bool| {
            page.metric(metric, help);
            for name in members.keys() {
                page.sample(&[("member", name)], u8::from(holds(name)));
            }
        };
        by_member(
            "member_primary",
            "1 if the router uses the member as the primary.",
            &|name| state.primary.as_ref() == Some(name),
        );
        by_member(
            "member_agent_up",
            "1 if the member's agent responds.",
            &|name| members[name].agent.is_up,
        );
        by_member(
            "member_postgresql_up",
            "1 if the router has a control connection to the member's PostgreSQL.",
            &|name| members[name].postgresql.is_up,
        );
        by_member(
            "member_refuses_logins",
            "1 if the router cannot evaluate the member's pg_hba.conf, or that admits no client from the router.",
            &|name| {
                state
                    .servers
                    .get(name)
                    .is_some_and(|server| server.admission.problem().is_some())
            },
        );
    });
    page.text
}
