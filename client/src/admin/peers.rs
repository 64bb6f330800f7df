//! Removes a broker from the cluster, so that the other brokers no longer wait for it.
//!
//! Invariant: a master forgets only a broker that is offline. One that is online announces its own
//! retirement, so each peer has read all its definitions when it drops the name.

use super::Admin;
use super::settings::{BrokerReport, SYNC_TIME_PER_BROKER};
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::BrokerStatus;
use futures_util::future::join_all;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use tokio::time::Instant;

impl Admin {
    /// Makes the name servers and the online brokers forget a broker that is offline and will not return,
    /// so that neither clients nor brokers wait for it. If it does return, it registers again with all its
    /// topics.
    ///
    /// In topics that are not fixed, its message groups go to the other brokers, and stay there.
    pub async fn forget_broker(&self, broker: &str) -> Result<()> {
        let mut result = self.forget_in_controller_and_routes(broker, -1, 0).await;
        // Restarted name servers do not know it, while brokers still do.
        if result.as_ref().is_err_and(|error| error.kind() != ErrorKind::NotFound) {
            return result;
        }
        let mut others = self.brokers().await?;
        others.retain(|other| other.broker != broker);
        for was_known in join_all(others.iter().map(|it| self.forget_peer(it, broker))).await {
            if was_known? {
                result = Ok(());
            }
        }
        if others.iter().any(|other| other.broker_id == 0)
            && self.vacate_broker("forget broker", broker).await?
        {
            return Ok(());
        }
        result
    }

    async fn forget_peer(&self, at: &BrokerStatus, peer: &str) -> Result<bool> {
        let operation = "forget broker";
        let request = RequestHeader::new(Opcode::ForgetPeer, operation);
        let connection = self.connect_to_replica(at).await?;
        let response = connection.call(request, self.request_timeout(), |fbb| {
            let broker = Some(fbb.create_string(peer));
            wire::PeerName::create(fbb, &wire::PeerNameArgs { broker, data: 0 })
        });
        let response = response.await.map_err(|error| error.on(&*at.broker));
        connection.close(Error::closed(operation));
        Ok(response?.read::<wire::ForgetPeerAnswer<'_>>(operation)?.was_known())
    }

    /// The last step of a retirement, when the moves of [`Admin::plan_retirement`] have ended. Returns
    /// when the online masters have read the broker's definitions, and will not wait for it once it is
    /// shut down. [`Admin::undrain`] or a restart of the broker undoes it, except that the broker gets no
    /// message groups of the topics that it has left.
    pub async fn finish_retirement(&self, broker: &str) -> Result<()> {
        let operation = "finish retirement";
        let masters = self.masters(operation).await?;
        if !masters.iter().any(|master| master.broker == broker) {
            let text = "no broker with this name is connected to the name servers";
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(broker));
        }
        // The topics that had no messages have not moved.
        self.vacate_broker(operation, broker).await?;
        let args = wire::DrainBrokerArgs { drained: true, retired: true };
        let request = RequestHeader::new(Opcode::DrainBroker, operation);
        self.call_broker(broker, request, |fbb| wire::DrainBroker::create(fbb, &args)).await?;
        let deadline = Instant::now() + SYNC_TIME_PER_BROKER * masters.len() as u32;
        for master in masters.iter().filter(|master| master.broker != broker) {
            let has_dropped = |it: &BrokerReport| it.peers.iter().all(|peer| peer != broker);
            if !self.poll_report_until(master, deadline, has_dropped).await? {
                let text = format!("{} has not read its definitions yet", master.broker);
                return Err(Error::new(ErrorKind::Timeout, operation, text).on(broker));
            }
        }
        // Slaves read no other broker, and would wait for this one after a failover.
        for slave in self.brokers().await? {
            if slave.broker_id != 0 && slave.broker != broker {
                self.forget_peer(&slave, broker).await?;
            }
        }
        Ok(())
    }
}
