//! `/metrics`, `/healthz` and `/readyz`.
//!
//! `/healthz` only tells that the process runs. Faults that a restart would not cure, such as a
//! full disk, are reported by `/readyz`.

use super::scrape::Scraper;
use super::{ControlConfig, Shared, until_stopped};
use anyhow::Context as _;
use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::get;
use ringmq_service::Bounded;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;

pub(super) fn bind(address: SocketAddr) -> anyhow::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address).with_context(|| {
        format!(
            "cannot serve metrics and health on {address} (is another broker running? set http_listen: port 0 picks one)"
        )
    })?;
    listener.set_nonblocking(true).context("making the metrics listener non-blocking")?;
    Ok(listener)
}

/// Serves until the control plane stops. Returns at once if there is no listener.
pub(super) async fn run(
    listener: Option<std::net::TcpListener>,
    config: ControlConfig,
    shared: Arc<Shared>,
    mut stopped: watch::Receiver<bool>,
) {
    let Some(listener) = listener else { return };
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => Bounded::new(listener, config.dial.tls().cloned()),
        Err(error) => return tracing::error!(%error, "metrics and health are not served"),
    };
    let scraper = Arc::new(Scraper::new(
        (&config.cluster, &config.broker),
        config.runtime,
        (shared.clone(), config.dial.clone()),
    ));
    let metrics = async move |headers: HeaderMap| match scraper.scrape() {
        Ok(text) => ringmq_service::respond(&headers, text),
        Err(_) => {
            let text = "the metrics could not be encoded\n";
            (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    };
    let is_to_be_found = !config.is_alone();
    let ready = async move || match shared.unready() {
        // A restart would not cure this, and clients that know the broker are served.
        None if is_to_be_found && shared.link_count() == 0 => {
            let text =
                "ready, but registered at no name server: new clients do not find this broker\n";
            (StatusCode::OK, text.to_owned())
        }
        None => match shared.unrepaired_bytes() {
            0 => (StatusCode::OK, "ready\n".to_owned()),
            // All other messages are served.
            bytes => (StatusCode::OK, format!("ready, but {bytes} bytes of the log are corrupt\n")),
        },
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    };
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready));
    tokio::select! {
        result = async { axum::serve(listener, router).await } => {
            if let Err(error) = result {
                tracing::error!(%error, "metrics and health are no longer served");
            }
        }
        () = until_stopped(&mut stopped) => {}
    }
}
