//! The HTTP port of a server: `/metrics`, `/healthz` and `/readyz`.
//!
//! Invariant: with a [token](MetricsToken), only the two health checks are served without it. They
//! name no topic, group or client.

use crate::bounded_listener::BoundedListener;
use crate::exposition::respond;
use crate::metrics_token::MetricsToken;
use crate::tls::ServerTls;
use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::get;
use std::fmt;
use std::sync::Arc;
use tokio::net::TcpListener;

/// What a server reports on its HTTP port.
pub trait StatusReporter: Send + Sync + 'static {
    /// Returns the server's metrics as OpenMetrics.
    fn metrics(&self) -> Result<String, fmt::Error>;
    /// Returns one line: that the server is ready, perhaps with a warning, or why it is not.
    fn readiness(&self) -> Result<String, String>;
}

/// Serves until the future is dropped. With a certificate, the port only speaks TLS.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    token: Option<MetricsToken>,
    report: Arc<dyn StatusReporter>,
) {
    let scraped = Arc::clone(&report);
    let metrics = async move |headers: HeaderMap| {
        if let Some(rejection) = token.and_then(|token| token.unauthorized_response(&headers)) {
            return rejection;
        }
        match scraped.metrics() {
            Ok(text) => respond(&headers, text),
            Err(fmt::Error) => {
                let text = "the metrics could not be encoded\n";
                (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
            }
        }
    };
    let ready = async move || match report.readiness() {
        Ok(text) => (StatusCode::OK, text + "\n"),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    };
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready));
    if let Err(error) = axum::serve(BoundedListener::new(listener, tls), router).await {
        tracing::error!(%error, "metrics and health are no longer served");
    }
}
