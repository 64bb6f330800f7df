//! Finalizes an upgrade.
//!
//! Invariant: nothing is changed unless every replica that the name servers know is online and upgraded.

use super::Admin;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::admin::{FinalizeFormat, FinalizeFormatArgs};
use ringmq_schema::opcode::Opcode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(100);

impl Admin {
    /// Raises the data directories of upgraded brokers to the newest format, which the previous release
    /// cannot open. All brokers must be online and upgraded. It can be repeated.
    pub async fn finalize_upgrade(&self) -> Result<()> {
        let operation = "finalize upgrade";
        self.masters(operation).await?;
        let (online, offline) = self.query_cluster().await?;
        if let Some(replica) = offline.first() {
            let text = "a replica is offline: start it, or forget it. Nothing was changed";
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(&*replica.broker));
        }
        let mut unfinalized = Vec::new();
        for replica in &online {
            let Some(is_finalized) = self.broker_report(replica).await?.is_finalized else {
                let text = "a replica runs a release before 0.4.0: upgrade it. Nothing was changed";
                return Err(
                    Error::new(ErrorKind::Unsupported, operation, text).on(&*replica.broker)
                );
            };
            unfinalized.extend((!is_finalized).then_some(replica));
        }
        for replica in unfinalized {
            let request = Request::new(Opcode::FinalizeFormat, operation);
            let response = self.ask(&replica.broker, request, |fbb| {
                FinalizeFormat::create(fbb, &FinalizeFormatArgs {})
            });
            response.await.map_err(|error| error.on(&*replica.broker))?;
            let deadline = Instant::now() + self.limit();
            while self.broker_report(replica).await?.is_finalized != Some(true) {
                if Instant::now() >= deadline {
                    let text =
                        format!("{} has not stored the new format: see its log", replica.address);
                    return Err(
                        Error::new(ErrorKind::Timeout, operation, text).on(&*replica.broker)
                    );
                }
                sleep(POLL).await;
            }
        }
        Ok(())
    }
}
