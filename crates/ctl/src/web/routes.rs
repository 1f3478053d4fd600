//! The requests. Only `POST /confirm` and `POST /store` change a cluster.
//!
//! A request names a cluster and a member. The console looks both up in the store, and never calls an address from a request.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Form, Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response, Sse};
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use itertools::Itertools;
use maud::Markup;
use primacy_client::observe::facts::examine;
use primacy_client::operations::{self, Action, Operation, Outcome, Status};
use primacy_client::secrets;
use primacy_config::{Map, yaml};
use primacy_model::{Cluster, DynamicConfig, Version};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::access::{Viewer, guard};
use super::address::{Address, target_of};

use super::pages::{self, Page, confirm, settings};
use super::watched::Watched;
use super::{App, jobs, live};

/// Maximum time for which a page waits for its first data. Later data arrives as events.
const FIRST_DATA_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time for which a change waits for the members' responses, or for the verdict of `check`. A silent member takes three seconds.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Shared = State<Arc<App>>;
/// The error is a complete page too.
type Reply<T> = Result<T, (StatusCode, Markup)>;

pub(super) fn router(app: Arc<App>) -> Router {
    let file = |kind, text: &'static str| {
        get(move || async move { ([(header::CONTENT_TYPE, kind)], text) })
    };
    Router::new()
        .route(
            "/",
            get(|app: Shared, address: Query<Address>| page(app, Path("clusters".into()), address)),
        )
        .route("/{page}", get(page))
        .route("/events/{page}", get(events))
        .route("/confirm", get(ask).post(perform))
        .route("/edit", get(edit).post(review))
        .route("/store", post(store))
        .route(
            "/console.css",
            file("text/css; charset=utf-8", include_str!("console.css")),
        )
        .route(
            "/console.js",
            file("text/javascript; charset=utf-8", include_str!("console.js")),
        )
        .route("/icon.svg", file("image/svg+xml", include_str!("icon.svg")))
        .layer(middleware::from_fn_with_state(app.clone(), guard))
        .with_state(app)
}

async fn page(
    State(app): Shared,
    Path(name): Path<String>,
    Query(address): Query<Address>,
) -> Reply<Markup> {
    let page = find_page(&app, &name)?;
    match page {
        Page::Clusters => wait_for_stores(&app).await,
        _ => drop(watch(&app, &address, FIRST_DATA_TIMEOUT).await?),
    }
    Ok(page.document(&app, &address))
}

async fn events(
    State(app): Shared,
    Path(name): Path<String>,
    Query(address): Query<Address>,
) -> Reply<Response> {
    let page = find_page(&app, &name)?;
    let events = Sse::new(live::events(move || page.content(&app, &address)));
    // Otherwise, nginx would collect the events.
    Ok(([("x-accel-buffering", "no")], events).into_response())
}

fn find_page(app: &App, name: &str) -> Reply<Page> {
    Page::find(name)
        .ok_or_else(|| refusal(app, StatusCode::NOT_FOUND, "The console has no such page."))
}

fn refusal(app: &App, status: StatusCode, text: &str) -> (StatusCode, Markup) {
    (status, pages::refusal(app, text))
}

async fn wait_until(limit: Duration, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !condition() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_stores(app: &App) {
    let have_responded = || {
        let mut listings = app.stores.iter().map(|it| it.listing.lock());
        listings.all(|it| it.confirmed_at.is_some() || it.error.is_some())
    };
    wait_until(FIRST_DATA_TIMEOUT, have_responded).await;
}

async fn watch(app: &App, address: &Address, limit: Duration) -> Reply<Arc<Watched>> {
    wait_for_stores(app).await;
    let watched = app.watches.view(&address.cluster(), &app.stores);
    let watched =
        watched.ok_or_else(|| refusal(app, StatusCode::NOT_FOUND, pages::NO_SUCH_CLUSTER))?;
    wait_until(limit, || watched.observer.overview().is_complete).await;
    Ok(watched)
}

/// Every step toward a change begins here. Polling may have ended while the operator read the question.
async fn watch_for_change(app: &App, address: &Address) -> Reply<Arc<Watched>> {
    let text = "This console is read-only. Start it with --allow-changes.";
    match app.allows_changes {
        true => watch(app, address, RESPONSES_TIMEOUT).await,
        false => Err(refusal(app, StatusCode::FORBIDDEN, text)),
    }
}

/// The fields of all forms.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    /// The name of the cluster, as the operator has typed it.
    confirmation: String,
    /// The leader, and the version of the settings, that the operator has seen.
    leader: String,
    version: u64,
    settings: String,
    /// The operator has left the review for the editor.
    back: bool,
}

impl Fields {
    fn require_confirmation(&self, app: &App, address: &Address) -> Reply<()> {
        let text = "The confirmation is not the name of the cluster. Nothing was changed.";
        match self.confirmation == address.name {
            true => Ok(()),
            false => Err(refusal(app, StatusCode::BAD_REQUEST, text)),
        }
    }
}

/// Returns the requested operation, if it is possible.
fn action(app: &App, watched: &Watched, address: &Address) -> Reply<Action> {
    let conflict = |text: &str| refusal(app, StatusCode::CONFLICT, text);
    let operation = address
        .operation
        .ok_or_else(|| conflict("The address names no operation."))?;
    Action::new(operation, &watched.observer.snapshot(), &address.member)
        .map_err(|it| conflict(&it))
}

async fn ask(State(app): Shared, Query(address): Query<Address>) -> Reply<Markup> {
    let watched = watch_for_change(&app, &address).await?;
    let action = action(&app, &watched, &address)?;
    let dry_run = if action.operation == Operation::Switchover {
        let cluster = action
            .prepared_cluster()
            .map_err(|it| refusal(&app, StatusCode::CONFLICT, &it))?;
        Some(
            examine(
                &watched.source.remote,
                &target_of(&watched.id.name),
                &cluster,
                Some(&address.member.as_str().into()),
            )
            .await
            .settled(),
        )
    } else {
        wait_until(RESPONSES_TIMEOUT, || {
            let picture = watched.picture();
            picture.verdict.is_some() || picture.overview.incident.is_some()
        })
        .await;
        None
    };
    Ok(confirm::operation(
        &app,
        &watched.picture(),
        &action,
        dry_run.as_ref(),
    ))
}

async fn perform(
    State(app): Shared,
    Extension(viewer): Extension<Viewer>,
    Query(address): Query<Address>,
    Form(fields): Form<Fields>,
) -> Reply<Redirect> {
    let watched = watch_for_change(&app, &address).await?;
    fields.require_confirmation(&app, &address)?;
    let action = action(&app, &watched, &address)?;
    let (remote, target, logger) = (
        watched.source.remote.clone(),
        target_of(&watched.id.name),
        app.clone(),
    );
    jobs::start(
        app,
        &viewer,
        &watched,
        action.title.clone(),
        action.needs_synchrony,
        async move {
            // The operator has confirmed the operation for the roles on the page.
            let needs_roles = !matches!(action.operation, Operation::Pause | Operation::Resume);
            if needs_roles && action.cluster.leader_name().map_or("", |it| it) != fields.leader {
                return Outcome::new(
                    Status::Refused,
                    format!("Member {} is not the leader now", fields.leader),
                );
            }
            action
                .perform(
                    &remote,
                    &target,
                    |text| logger.log(text),
                    logger.jobs.stopping(),
                )
                .await
        },
    );
    Ok(Redirect::to(&watched.id.url("cluster")))
}

/// Reads the settings from the store itself: an edit must not begin with an old copy.
async fn stored_settings(watched: &Watched) -> Result<(Map, u64, Cluster), String> {
    let target = target_of(&watched.id.name);
    let cluster = watched.source.remote.read(&target).await;
    let cluster = cluster.map_err(|it| it.to_string())?;
    let config = cluster.config.clone().ok_or(settings::NO_SETTINGS)?;
    Ok((config.value, config.version.0, cluster))
}

async fn edit(State(app): Shared, Query(address): Query<Address>) -> Reply<Markup> {
    let watched = watch_for_change(&app, &address).await?;
    let stored = stored_settings(&watched).await;
    let (stored, version, _) = stored.map_err(|it| refusal(&app, StatusCode::CONFLICT, &it))?;
    let text = as_text(secrets::masked_map(&stored));
    Ok(settings::editor(&app, &watched.id, &text, version, None))
}

fn as_text(settings: Map) -> String {
    yaml::to_block(&Value::Object(settings), yaml::KeyOrder::Sorted)
}

struct Edit {
    original: DynamicConfig,
    patch: Map,
    config: Map,
    difference: String,
    warnings: Vec<String>,
}

/// Returns a valid edit, or the editor with the mistake.
async fn prepare(app: &App, watched: &Watched, fields: &Fields) -> Reply<Edit> {
    let mistake = |text: &str| {
        let editor = settings::editor(
            app,
            &watched.id,
            &fields.settings,
            fields.version,
            Some(text),
        );
        (StatusCode::CONFLICT, editor)
    };
    let stored = stored_settings(watched).await;
    let (stored, version, cluster) =
        stored.map_err(|it| mistake(&format!("{it}. Nothing was stored.")))?;
    if version != fields.version {
        return Err(mistake(
            "Another client has changed the settings meanwhile. Nothing was stored. Cancel, and begin again.",
        ));
    }
    let edited = match yaml::parse("the settings", &fields.settings) {
        Ok(Value::Object(edited)) if !edited.is_empty() => edited,
        Ok(_) => return Err(mistake("The settings must be a mapping of keys to values.")),
        Err(error) => return Err(mistake(&error.to_string())),
    };
    let patch = secrets::patch(&stored, &edited).map_err(|it| mistake(&it))?;
    if patch.is_empty() {
        return Err(mistake("The text has no change."));
    }
    let before = as_text(secrets::masked_map(&stored));
    let mut config = stored.clone();
    primacy_config::scalar::patch(&mut config, &patch);
    let reviewed = operations::settings::review(
        &watched.source.remote,
        &target_of(&watched.id.name),
        &cluster,
        (&stored, &config),
        operations::settings::WrongValues::Refuse,
    )
    .await;
    let original = DynamicConfig {
        value: stored.clone(),
        version: Version(version),
    };
    let stored = Value::Object(stored);
    let scrubbed = |mut text: String| {
        secrets::scrub(&mut text, "", &stored);
        text
    };
    let warnings = reviewed.map_err(|it| mistake(&scrubbed(it.to_string())))?;
    Ok(Edit {
        original,
        patch,
        config,
        difference: crate::diff::unified(&before, &as_text(edited)),
        warnings: warnings.into_iter().map(scrubbed).collect(),
    })
}

async fn review(
    State(app): Shared,
    Query(address): Query<Address>,
    Form(fields): Form<Fields>,
) -> Reply<Markup> {
    let watched = watch_for_change(&app, &address).await?;
    if fields.back {
        return Ok(settings::editor(
            &app,
            &watched.id,
            &fields.settings,
            fields.version,
            None,
        ));
    }
    let edit = prepare(&app, &watched, &fields).await?;
    Ok(confirm::edit(
        &app,
        &watched.id,
        &fields.settings,
        fields.version,
        &edit.difference,
        &edit.warnings,
    ))
}

async fn store(
    State(app): Shared,
    Extension(viewer): Extension<Viewer>,
    Query(address): Query<Address>,
    Form(fields): Form<Fields>,
) -> Reply<Redirect> {
    let watched = watch_for_change(&app, &address).await?;
    fields.require_confirmation(&app, &address)?;
    let Edit {
        original,
        patch,
        config,
        ..
    } = prepare(&app, &watched, &fields).await?;
    let title = format!(
        "Change {}",
        settings::leaves("", &patch)
            .iter()
            .map(|it| &it.0)
            .join(", ")
    );
    let (remote, target) = (watched.source.remote.clone(), target_of(&watched.id.name));
    jobs::start(app, &viewer, &watched, title, false, async move {
        operations::settings::store(&remote, &target, &original, &config).await
    });
    Ok(Redirect::to(&watched.id.url("settings")))
}
