//! The whole reports of all brokers, for `top` and `bundle`.

use futures_util::future::join_all;
use ringmq::{Admin, BrokerReport, BrokerStatus};
use ringmq_inspect::figures::Figures;
use ringmq_terminal::failure::{Failure, chain};

/// A connected broker.
pub(crate) struct Known {
    pub(crate) status: BrokerStatus,
    /// Its report, or why there is none.
    pub(crate) report: Result<BrokerReport, String>,
    pub(crate) figures: Figures,
}

/// The reports of all connected brokers.
pub(crate) async fn reports(admin: &Admin) -> Result<Vec<Known>, Failure> {
    let asking = admin.brokers().await?.into_iter().map(async |status| {
        let report = admin.broker_report(&status).await.map_err(|error| chain(&error));
        let figures = Figures::read(report.as_ref().map_or("", |report| &report.metrics));
        Known { status, report, figures }
    });
    Ok(join_all(asking).await)
}
