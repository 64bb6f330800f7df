//! Finalizes an upgrade.
//!
//! Invariant: nothing is changed unless every replica that the name servers know is online and upgraded.

use super::Admin;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::admin::{FinalizeFormat, FinalizeFormatArgs};
use ringmq_schema::opcode::Opcode;
use tokio::time::Instant;

/// The format of the data directories of this release.
const NEWEST_FORMAT: u32 = 11;

/// Whether a broker runs a release before 0.6.0. It would report its own newest format as final.
pub(super) fn is_before_newest_format(version: &str) -> bool {
    let minor = version.strip_prefix("0.").and_then(|rest| rest.split('.').next());
    minor.and_then(|minor| minor.parse::<u32>().ok()).is_some_and(|minor| minor < 6)
}

impl Admin {
    /// Raises the data directories of upgraded brokers to the newest format, which the previous release
    /// cannot open. All brokers must be online and upgraded. It can be repeated.
    ///
    /// The message groups of each topic then keep their present queues when brokers or queues are added.
    pub async fn finalize_upgrade(&self) -> Result<()> {
        let operation = "finalize upgrade";
        let (online, offline) = self.brokers_once_master_online(operation).await?;
        if let Some(replica) = offline.first() {
            let text = "a replica is offline: start it, or forget it. Nothing was changed";
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(&*replica.broker));
        }
        for replica in &online {
            // A replica that is listed as online may still not respond.
            let report = self.broker_report(replica).await?;
            if is_before_newest_format(&report.version) {
                let text = format!(
                    "this needs RingMQ 0.6.0 on all brokers, and {} runs {}. Nothing was changed",
                    replica.address, report.version
                );
                return Err(
                    Error::new(ErrorKind::Unsupported, operation, text).on(&*replica.broker)
                );
            }
        }
        for replica in &online {
            let request = RequestHeader::new(Opcode::FinalizeFormat, operation);
            let response = self.call_broker(&replica.broker, request, |fbb| {
                FinalizeFormat::create(fbb, &FinalizeFormatArgs { format: NEWEST_FORMAT })
            });
            response.await.map_err(|error| error.on(&*replica.broker))?;
            let deadline = Instant::now() + self.request_timeout();
            if !self
                .poll_report_until(replica, deadline, |it| it.is_finalized == Some(true))
                .await?
            {
                let text =
                    format!("{} has not stored the new format: see its log", replica.address);
                return Err(Error::new(ErrorKind::Timeout, operation, text).on(&*replica.broker));
            }
        }
        self.pin_ordering_layouts(operation).await
    }
}
