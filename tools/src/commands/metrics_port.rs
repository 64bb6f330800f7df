//! `--http-listen` of the commands that keep running.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use ringmq_service::MetricsToken;
use ringmq_service::http::StatusReporter;
use ringmq_terminal::failure::CommandError;

/// Serves the metrics and readiness of `report` over HTTP until the runtime stops.
pub(super) async fn serve(
    address: Option<SocketAddr>,
    token_file: Option<&Path>,
    report: Arc<dyn StatusReporter>,
) -> Result<(), CommandError> {
    let Some(address) = address else { return Ok(()) };
    let token = MetricsToken::read(token_file);
    let token = token
        .map_err(|error| CommandError::usage(error.to_string(), "check --metrics-token-file"))?;
    let failed = |error| {
        CommandError::new(
            format!("cannot listen at {address}: {error}"),
            "choose another --http-listen",
        )
    };
    let listener = tokio::net::TcpListener::bind(address).await.map_err(failed)?;
    eprintln!("metrics at http://{}/metrics", listener.local_addr().map_err(failed)?);
    if token.is_none() && !address.ip().is_loopback() {
        eprintln!(
            "warning: anyone who can reach {address} can read the metrics: use --metrics-token-file"
        );
    }
    tokio::spawn(ringmq_service::http::serve(listener, None, token, report));
    Ok(())
}
