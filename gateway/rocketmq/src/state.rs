//! What the connections of RocketMQ's clients share, whichever protocol they use.

use super::clients::Clients;
use super::grpc::Held;
use super::ports::{Listening, Ports};
use super::remoting::locks::Locks;
use super::remoting::resets::Resets;
use super::remoting::samples::Samples;
use super::sharing::{self, Sharing};
use super::transactions::Transactions;
use anyhow::Context;
use ringmq::Queue;
use ringmq_gateway_base::Base;
use ringmq_gateway_base::kv_config::Pairs;
use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The caches of a gateway for RocketMQ's clients.
pub struct RocketMq {
    base: Arc<Base>,
    pub(super) clients: Clients,
    pub(super) sharing: Sharing,
    pub(super) locks: Locks,
    pub(super) resets: Resets,
    pub(super) pairs: Pairs,
    pub(super) samples: Samples,
    pub(super) transactions: Transactions,
    pub(super) held: Held,
    pub(super) ports: Ports,
    /// Queues that a member of the group owns which is a client of RingMQ's own, as far as commits
    /// met one.
    pub(super) fenced: Mutex<HashSet<(String, Queue)>>,
    /// Queues in which a group has no position, and a consumer is about to choose one.
    pub(super) beginning: Mutex<HashSet<(String, Queue)>>,
    pub(super) listeners: mpsc::UnboundedSender<Listening>,
}

impl Deref for RocketMq {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl RocketMq {
    /// Opens a port for each broker. Their listeners are sent to `listeners`, also later ones.
    pub(crate) async fn open(
        base: Arc<Base>,
        listeners: mpsc::UnboundedSender<Listening>,
    ) -> anyhow::Result<Arc<RocketMq>> {
        let config = &base.config;
        let rocketmq = Arc::new(RocketMq {
            clients: Clients::new(base.client.clone(), config.client_expiry, config.clients_max),
            sharing: Sharing::default(),
            locks: Locks::new(config.lock_time, config.locks_max),
            resets: Resets::default(),
            pairs: Pairs::default(),
            samples: Samples::default(),
            transactions: Transactions::default(),
            held: Held::default(),
            ports: Ports::default(),
            fenced: Mutex::default(),
            beginning: Mutex::default(),
            listeners,
            base,
        });
        rocketmq.find_brokers().await.context("asking for the brokers")?;
        if let Err(error) = Box::pin(rocketmq.listen_for_retired()).await {
            tracing::warn!("retired brokers get their ports with the next route: {error:#}");
        }
        if let Err(error) = rocketmq.pairs.refresh(&rocketmq.admin).await {
            tracing::warn!(%error, "the KV config of RocketMQ's tools will be read later");
        }
        Ok(rocketmq)
    }

    /// Starts what runs beside the connections.
    pub fn spawn(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        tasks.spawn(Arc::clone(self).keep_ports());
        tasks.spawn(sharing::keep(Arc::clone(self)));
        let holding = Arc::clone(self);
        tasks.spawn(async move { holding.held.look_after(&holding).await });
    }

    /// Forgets what has expired, and looks for transactions without a gateway.
    pub(crate) async fn look_after(self: &Arc<Self>) {
        self.clients.expire().await;
        self.locks.expire();
        self.samples.expire();
        self.forget_queues();
        if let Err(error) = self.pairs.refresh(&self.admin).await {
            tracing::debug!(%error, "the KV config of RocketMQ's tools could not be refreshed");
        }
        if let Err(refusal) = self.transactions.take_over(self).await {
            tracing::debug!(error = refusal.remark, "cannot poll for transaction check-backs");
        }
    }
}

/// A queue by its names.
pub(crate) fn queue(topic: &str, broker: &Arc<str>, id: u32) -> Queue {
    Queue::new(topic, Arc::clone(broker), id)
}
