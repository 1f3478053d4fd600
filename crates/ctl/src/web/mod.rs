//! `primacy console`: all clusters in a browser.
//!
//! The first page comes from the stores alone ([`fleet`]). The agents of a cluster are asked only while one of its pages is open
//! ([`watched`]). Changes use the commands' operations ([`jobs`]). Every request passes [`access`] first.

mod access;
mod address;
mod fleet;
mod jobs;
mod lag;
mod listener;
mod live;
mod pages;
mod reload;
mod routes;
mod summary;
mod watched;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::serve::ListenerExt as _;
use futures_util::future::join_all;
use primacy_config::ConsoleConfig;

use self::access::Access;
use self::fleet::Store;
use self::jobs::Jobs;
use self::listener::Listener;
use self::watched::Watches;
use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::schedule::timestamp;
use crate::signals::termination;

/// What all requests share.
struct App {
    access: parking_lot::RwLock<Access>,
    allows_changes: bool,
    stores: Vec<Store>,
    watches: Watches,
    jobs: Jobs,
    log: ErrorStream,
}

impl App {
    fn log(&self, text: &str) {
        let line = format!("{} {}\n", timestamp(), primacy_client::escape::line(text));
        self.log.clone().write(&line);
    }
}

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let mut config = ConsoleConfig::from_local(&context.tree)?;
    if let Some(listen) = context.options.text("listen") {
        config.listen = listen.to_owned();
    }
    for warning in &config.warnings {
        context.warn(warning.to_string());
    }
    let address = listener::resolve(&config.listen).await?;
    let access = Access::new(&config, address)?;
    let stores = fleet::stores(context)?;
    let tls = listener::tls_options(&config)
        .map(|it| primacy_net::TlsServer::new(&it))
        .transpose()?;
    let (listener, address) = Listener::bind(address, tls.clone()).await?;
    let signals = reload::Signals::new()?;
    context.console.set_terminal_in_use(true);
    context.print(format!("The console is at {}", access.first_url(address)))?;

    let (watches, opened) = Watches::new();
    let app = Arc::new(App {
        access: access.into(),
        allows_changes: context.options.is_set("allow-changes"),
        stores,
        watches,
        jobs: Jobs::default(),
        log: ErrorStream::of(&context.console),
    });
    let service = routes::router(app.clone()).into_make_service_with_connect_info::<SocketAddr>();
    // Only a tapped listener passes the client's address to the handlers.
    let served = axum::serve(listener.tap_io(|_| ()), service);
    let result = tokio::select! {
        result = served.into_future() => Ok(result?),
        _ = join_all(app.stores.iter().map(Store::follow)) => Ok(()),
        () = app.watches.follow(opened, &app.stores) => Ok(()),
        () = signals.follow(context, &app, address, tls.as_ref()) => Ok(()),
    };
    tokio::select! {
        () = jobs::stop(&app) => {}
        () = termination()? => {}
    }
    result
}
