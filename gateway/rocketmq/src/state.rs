//! What the connections of RocketMQ's clients share, whichever protocol they use.

use super::clients::ClientRegistry;
use super::group_sync::{self, GroupMembershipViews};
use super::grpc::PushConsumerLeases;
use super::ports::{BrokerListener, BrokerPorts};
use super::remoting::locks::QueueLockTable;
use super::remoting::pending_commits::PendingCommits;
use super::remoting::samples::CounterSamples;
use super::transactions::TransactionProducers;
use anyhow::Context;
use ringmq::Queue;
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::kv_config::KvConfigCache;
use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The caches of a gateway for RocketMQ's clients.
pub struct RocketMqGateway {
    base: Arc<GatewayBase>,
    pub(super) clients: ClientRegistry,
    pub(super) membership: GroupMembershipViews,
    pub(super) queue_locks: QueueLockTable,
    pub(super) pending_commits: PendingCommits,
    pub(super) kv_config: KvConfigCache,
    pub(super) rate_samples: CounterSamples,
    pub(super) transactions: TransactionProducers,
    pub(super) leases: PushConsumerLeases,
    pub(super) ports: BrokerPorts,
    /// Queues in which a commit or pull was fenced, because another group member owns them.
    pub(super) queues_owned_by_others: Mutex<HashSet<(String, Queue)>>,
    /// Queues in which a group has no position, and a consumer is about to choose one.
    pub(super) awaiting_start_offset: Mutex<HashSet<(String, Queue)>>,
    pub(super) new_broker_listeners: mpsc::UnboundedSender<BrokerListener>,
}

impl Deref for RocketMqGateway {
    type Target = GatewayBase;

    fn deref(&self) -> &GatewayBase {
        &self.base
    }
}

impl RocketMqGateway {
    /// Opens a port for each broker. Their listeners are sent to `listeners`, also later ones.
    pub(crate) async fn open(
        base: Arc<GatewayBase>,
        listeners: mpsc::UnboundedSender<BrokerListener>,
    ) -> anyhow::Result<Arc<RocketMqGateway>> {
        let config = &base.config;
        let rocketmq = Arc::new(RocketMqGateway {
            clients: ClientRegistry::new(
                base.client.clone(),
                config.client_expiry,
                config.clients_max,
            ),
            membership: GroupMembershipViews::default(),
            queue_locks: QueueLockTable::new(config.lock_time, config.locks_max),
            pending_commits: PendingCommits::default(),
            kv_config: KvConfigCache::default(),
            rate_samples: CounterSamples::default(),
            transactions: TransactionProducers::default(),
            leases: PushConsumerLeases::default(),
            ports: BrokerPorts::default(),
            queues_owned_by_others: Mutex::default(),
            awaiting_start_offset: Mutex::default(),
            new_broker_listeners: listeners,
            base,
        });
        rocketmq.discover_brokers().await.context("asking for the brokers")?;
        if let Err(error) = Box::pin(rocketmq.listen_for_retired()).await {
            tracing::warn!("retired brokers get their ports with the next route: {error:#}");
        }
        if let Err(error) = rocketmq.kv_config.refresh(&rocketmq.admin).await {
            tracing::warn!(%error, "the KV config of RocketMQ's tools will be read later");
        }
        Ok(rocketmq)
    }

    /// Starts the background tasks.
    pub fn spawn_background_tasks(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        tasks.spawn(Arc::clone(self).run_broker_discovery());
        tasks.spawn(group_sync::maintain_sessions(Arc::clone(self)));
        let gateway = Arc::clone(self);
        tasks.spawn(async move { gateway.leases.run_renewals(&gateway).await });
    }

    /// Forgets what has expired, and looks for transactions without a gateway.
    pub(crate) async fn expire_and_refresh(self: &Arc<Self>) {
        self.clients.expire().await;
        self.queue_locks.expire();
        self.rate_samples.expire();
        self.prune_unused_queues();
        if let Err(error) = self.kv_config.refresh(&self.admin).await {
            tracing::debug!(%error, "the KV config of RocketMQ's tools could not be refreshed");
        }
        if let Err(refusal) = self.transactions.adopt_open_transactions(self).await {
            tracing::debug!(error = refusal.remark, "cannot poll for transaction check-backs");
        }
    }
}

pub(crate) fn queue(topic: &str, broker: &Arc<str>, id: u32) -> Queue {
    Queue::new(topic, Arc::clone(broker), id)
}
