//! `/metrics`, `/healthz` and `/readyz`.
//!
//! `/healthz` only reports that the process runs. Faults that a restart would not cure, such as a
//! full disk, are reported by `/readyz`.

use super::scrape::MetricsExporter;
use super::{ControlPlaneConfig, ControlPlaneState, ReadinessHold};
use crate::net::listen::{self, PortReservation};
use anyhow::Context as _;
use ringmq_service::http::{self, StatusReporter};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;

pub(super) fn bind(
    address: SocketAddr,
) -> anyhow::Result<(std::net::TcpListener, PortReservation)> {
    let (listener, port) = listen::open(address).with_context(|| {
        format!(
            "cannot serve metrics and health on {address} (is another broker running? set http_listen: port 0 picks one)"
        )
    })?;
    Ok((listener.into(), port))
}

/// Serves until the control plane stops. Returns at once if there is no listener.
pub(super) async fn run(
    listener: Option<std::net::TcpListener>,
    config: &ControlPlaneConfig,
    shared: &Arc<ControlPlaneState>,
) {
    let Some(listener) = listener else { return };
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "metrics and health are not served"),
    };
    let scraper = MetricsExporter::new(
        &config.cluster,
        &config.broker,
        config.runtime,
        shared.clone(),
        config.dial.clone(),
    );
    let report = Arc::new(BrokerHealthReport {
        scraper,
        shared: Arc::clone(shared),
        has_name_servers: !config.has_no_name_server(),
    });
    http::serve(listener, config.dial.tls().cloned(), config.metrics_token, report).await;
}

struct BrokerHealthReport {
    scraper: MetricsExporter,
    shared: Arc<ControlPlaneState>,
    has_name_servers: bool,
}

impl StatusReporter for BrokerHealthReport {
    fn metrics(&self) -> Result<String, std::fmt::Error> {
        self.scraper.scrape()
    }

    fn readiness(&self) -> Result<String, String> {
        if let Some(reason) = self.shared.unready_reason() {
            return Err(reason);
        }
        if self.shared.is_unconfirmed() {
            return Err("the cluster knows this broker by a different data directory".to_owned());
        }
        if ReadinessHold::is_active() {
            return Err("`ringmq dev` is still preparing the cluster".to_owned());
        }
        // A restart would not cure this, and clients that know the broker can still read.
        if self.has_name_servers && self.shared.namesrv_link_count() == 0 {
            let text =
                "ready, but registered at no name server: new clients do not find this broker";
            return Ok(text.to_owned());
        }
        // Its readers are served, and a restart would only delay it.
        if let Some(bytes) = self.shared.out_of_sync_bytes() {
            return Ok(format!("ready, but not in sync: this slave is {bytes} bytes behind"));
        }
        Ok(match self.shared.unrepaired_bytes() {
            0 => "ready".to_owned(),
            // All other messages are served.
            bytes => format!("ready, but {bytes} bytes of the log are corrupt"),
        })
    }
}
