//! Transactions of RocketMQ's producers.
//!
//! Brokers send check-backs for unresolved transactions. The gateway forwards each to a client of
//! the producer group, which commits or rolls back with an ordinary request. gRPC producers have no
//! groups: the topic stands for one, as with RocketMQ. Nothing is stored here: after a restart, the
//! gateway asks the brokers which groups have open transactions.
//!
//! Invariant: a check-back contains the message, so it goes only to a user that may publish for the
//! group and to the topic.

use crate::RocketMqGateway;
use crate::clients::ClientChannel;
use crate::codec::codes::request::CHECK_TRANSACTION_STATE;
use crate::codec::codes::response;
use crate::codec::commit_log_offset;
use crate::codec::error::RemotingError;
use crate::codec::fields::HeaderFields;
use crate::codec::stored::{self, StoringBroker, offset_message_id};
use crate::remoting::connection::RemotingConnection;
use ringmq::gateway::any_type;
use ringmq::{Producer, Record, Resolution, StoredMessageId};
use ringmq_gateway_base::users::UserClient;
use ringmq_schema::placement::mix_bits;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Maximum number of open transactions that are listed to find their producer groups.
const OPEN_TRANSACTIONS_MAX: usize = 1_000;

/// The producers that store half messages and receive check-backs on behalf of RocketMQ's clients.
#[derive(Default)]
pub(crate) struct TransactionProducers {
    producers: tokio::sync::Mutex<ProducersByGroup>,
    /// Counts the choices of a client, to spread check-backs over clients.
    check_back_round_robin: AtomicU64,
}

/// Producers by user client, producer group, and whether topics of any type accept their messages.
type ProducersByGroup = HashMap<(Arc<str>, Arc<str>, bool), Producer>;

impl TransactionProducers {
    /// The producer that begins transactions for a group, and receives their check-backs.
    pub(crate) async fn producer(
        &self,
        rocketmq: &Arc<RocketMqGateway>,
        user_client: &UserClient,
        group: &str,
        allows_any_topic_type: bool,
    ) -> Result<Producer, RemotingError> {
        let mut producers = self.producers.lock().await;
        let group: Arc<str> = group.into();
        let key = (Arc::clone(&user_client.name), Arc::clone(&group), allows_any_topic_type);
        if let Some(producer) = producers.get(&key) {
            return Ok(producer.clone());
        }
        let max = rocketmq.config.transaction_groups_max;
        if producers.len() >= max {
            producers.retain(|(_, group, _), _| has_producer(rocketmq, group));
        }
        if producers.len() >= max {
            let text = format!("producers of {max} groups have transactions, which is the limit");
            return Err(RemotingError::new(response::SYSTEM_BUSY, text));
        }
        let checked_group = Arc::clone(&group);
        let weak = Arc::downgrade(rocketmq);
        let producer = user_client.client.producer(&*group).timeout(rocketmq.config.send_timeout);
        let producer = ringmq::gateway::relaying(producer).transactional(move |record| {
            let rocketmq = Weak::upgrade(&weak);
            let group = Arc::clone(&checked_group);
            async move {
                if let Some(rocketmq) = rocketmq {
                    forward_check_back(&rocketmq, &group, &record).await;
                }
                // The client commits or rolls back with a request of its own.
                Resolution::Unknown
            }
        });
        let producer = any_type(producer, allows_any_topic_type).build().await?;
        producers.insert(key, producer.clone());
        Ok(producer)
    }

    /// Receives check-backs for transactions that were begun before the gateway started, or at
    /// another one. Leaves those for groups without a client here to other gateways.
    pub(crate) async fn adopt_open_transactions(
        &self,
        rocketmq: &Arc<RocketMqGateway>,
    ) -> Result<(), RemotingError> {
        self.producers.lock().await.retain(|(_, group, _), _| has_producer(rocketmq, group));
        for open in rocketmq.admin.open_transactions(OPEN_TRANSACTIONS_MAX).await? {
            if choose_check_back_client(rocketmq, &open.producer_group, &open.queue.topic)
                .await
                .is_some()
            {
                self.producer(rocketmq, &rocketmq.own_client, &open.producer_group, true).await?;
            }
        }
        Ok(())
    }
}

fn has_producer(rocketmq: &RocketMqGateway, group: &str) -> bool {
    rocketmq
        .clients
        .claimed_producer_channels(group)
        .iter()
        .any(|(_, sender)| sender.may_respond_to_check_backs(group, None))
}

/// A client that may get a check-back for this group and topic.
async fn choose_check_back_client(
    rocketmq: &RocketMqGateway,
    group: &str,
    topic: &str,
) -> Option<ClientChannel> {
    let mut producers = rocketmq.clients.claimed_producer_channels(group);
    // A producer that hangs must not get every check-back of a transaction.
    let first = mix_bits(rocketmq.transactions.check_back_round_robin.fetch_add(1, Relaxed))
        as usize
        % producers.len().max(1);
    producers.rotate_left(first);
    for (channel, sender) in producers {
        let sender = sender.with_current_rights(rocketmq);
        if sender.is_some_and(|sender| sender.may_respond_to_check_backs(group, Some(topic))) {
            return Some(channel);
        }
    }
    None
}

async fn forward_check_back(rocketmq: &RocketMqGateway, group: &str, record: &Record) {
    match choose_check_back_client(rocketmq, group, record.topic()).await {
        Some(ClientChannel::Remoting(link)) => {
            send_remoting_check_back(rocketmq, &link, record).await
        }
        Some(ClientChannel::Grpc(stream)) => stream.send_check_back(record),
        None => {}
    }
}

async fn send_remoting_check_back(
    rocketmq: &RocketMqGateway,
    link: &RemotingConnection,
    record: &Record,
) {
    let Ok(Some(broker_port)) = rocketmq.find_broker_port(record.broker()).await else { return };
    let host = SocketAddr::new(link.gateway_ip, broker_port.port);
    // Older clients respond without `bname`, and may know only the port of a retired broker.
    let has_moves = rocketmq.admin.route(record.topic()).await.is_ok_and(|it| it.has_moves());
    let number =
        if has_moves { commit_log_offset::encode_with_broker } else { StoredMessageId::number };
    let number = number(&record.stored_id(), broker_port.shard_count);
    let id = record.id();
    let fields = HeaderFields::default()
        .with("topic", record.topic())
        .with("tranStateTableOffset", 0)
        .with("commitLogOffset", number)
        .with("msgId", &id)
        .with("transactionId", &id)
        .with("offsetMsgId", offset_message_id(host, number))
        .with("bname", record.broker());
    let mut body = Vec::new();
    let storing =
        StoringBroker { host, shard_count: broker_port.shard_count, cluster: broker_port.cluster };
    stored::append(&mut body, record, &storing);
    link.send_one_way(CHECK_TRANSACTION_STATE, fields, &body);
}
