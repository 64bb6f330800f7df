//! The full reports of all brokers, for `top` and `bundle`.

use futures_util::future::join_all;
use ringmq::gateway::MetricsScrape;
use ringmq::{Admin, BrokerReport, BrokerStatus};
use ringmq_terminal::failure::{CommandError, error_chain};

/// A connected broker, with its report and parsed metrics.
pub(crate) struct ReportedBroker {
    pub(crate) status: BrokerStatus,
    /// The broker's report, or the error of the request.
    pub(crate) report: Result<BrokerReport, String>,
    pub(crate) metrics: MetricsScrape,
}

/// The reports of all connected brokers.
pub(crate) async fn fetch_reports(admin: &Admin) -> Result<Vec<ReportedBroker>, CommandError> {
    let queries = admin.brokers().await?.into_iter().map(async |status| {
        let report = admin.broker_report(&status).await.map_err(|error| error_chain(&error));
        let metrics = MetricsScrape::parse(report.as_ref().map_or("", |report| &report.metrics));
        ReportedBroker { status, report, metrics }
    });
    Ok(join_all(queries).await)
}
