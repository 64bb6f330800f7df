//! Transactions of RocketMQ's producers.
//!
//! Brokers ask for transactions that nobody ended. The gateway passes the question on to a client
//! that produces for the group, and the client ends the transaction as it does otherwise. Producers
//! with gRPC have no groups: the topic stands for one, as with RocketMQ. Nothing is kept here: after a
//! restart, the gateway asks the brokers which groups have open transactions.
//!
//! Invariant: a question has the message, so it goes only to a user that may publish for the group
//! and to the topic.

use crate::RocketMq;
use crate::clients::Line;
use crate::codec::codes::answer;
use crate::codec::codes::request::CHECK_TRANSACTION_STATE;
use crate::codec::fields::Fields;
use crate::codec::numbers;
use crate::codec::refusal::Refusal;
use crate::codec::stored::{self, Place, offset_id};
use crate::remoting::connection::Link;
use ringmq::gateway::any_type;
use ringmq::{Producer, Record, Resolution, StoredMessageId};
use ringmq_gateway_base::users::Agent;
use ringmq_schema::placement::mix;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Open transactions that are looked at for their groups.
const LOOKED_AT: usize = 1_000;

/// See the module.
#[derive(Default)]
pub(crate) struct Transactions {
    producers: tokio::sync::Mutex<Producers>,
    /// How often a client was chosen.
    turns: AtomicU64,
}

/// By agent, group, and whether topics of any type take their messages.
type Producers = HashMap<(Arc<str>, Arc<str>, bool), Producer>;

impl Transactions {
    /// The producer that begins transactions for a group, and answers for them.
    pub(crate) async fn producer(
        &self,
        rocketmq: &Arc<RocketMq>,
        agent: &Agent,
        (group, is_untyped): (&str, bool),
    ) -> Result<Producer, Refusal> {
        let mut producers = self.producers.lock().await;
        let group: Arc<str> = group.into();
        let key = (Arc::clone(&agent.name), Arc::clone(&group), is_untyped);
        if let Some(producer) = producers.get(&key) {
            return Ok(producer.clone());
        }
        let max = rocketmq.config.transaction_groups_max;
        if producers.len() >= max {
            producers.retain(|(_, group, _), _| has_producer(rocketmq, group));
        }
        if producers.len() >= max {
            let text = format!("producers of {max} groups have transactions, which is the limit");
            return Err(Refusal::new(answer::SYSTEM_BUSY, text));
        }
        let (asked, weak) = (Arc::clone(&group), Arc::downgrade(rocketmq));
        let producer = agent.client.producer(&*group).timeout(rocketmq.config.send_timeout);
        let producer = producer.transactional(move |record| {
            let (rocketmq, group) = (Weak::upgrade(&weak), Arc::clone(&asked));
            async move {
                if let Some(rocketmq) = rocketmq {
                    pass_on(&rocketmq, &group, &record).await;
                }
                // The client ends it with a request of its own.
                Resolution::Unknown
            }
        });
        let producer = any_type(producer, is_untyped).build().await?;
        producers.insert(key, producer.clone());
        Ok(producer)
    }

    /// Answers for transactions that were begun before the gateway started, or at another one.
    /// Leaves the questions for groups without a client here to other gateways.
    pub(crate) async fn take_over(&self, rocketmq: &Arc<RocketMq>) -> Result<(), Refusal> {
        self.producers.lock().await.retain(|(_, group, _), _| has_producer(rocketmq, group));
        for open in rocketmq.admin.open_transactions(LOOKED_AT).await? {
            if resolver(rocketmq, &open.producer_group, &open.queue.topic).await.is_some() {
                self.producer(rocketmq, &rocketmq.own, (&open.producer_group, true)).await?;
            }
        }
        Ok(())
    }
}

fn has_producer(rocketmq: &RocketMq, group: &str) -> bool {
    rocketmq.clients.producers(group).iter().any(|(_, sender)| sender.may_resolve(group, None))
}

/// A client that may be asked for a transaction of this group and topic.
async fn resolver(rocketmq: &RocketMq, group: &str, topic: &str) -> Option<Line> {
    let mut producers = rocketmq.clients.producers(group);
    // A producer that hangs must not get every check-back of a transaction.
    let first =
        mix(rocketmq.transactions.turns.fetch_add(1, Relaxed)) as usize % producers.len().max(1);
    producers.rotate_left(first);
    for (line, sender) in producers {
        let sender = sender.renewed(rocketmq);
        if sender.is_some_and(|sender| sender.may_resolve(group, Some(topic))) {
            return Some(line);
        }
    }
    None
}

async fn pass_on(rocketmq: &RocketMq, group: &str, record: &Record) {
    match resolver(rocketmq, group, record.topic()).await {
        Some(Line::Remoting(link)) => ask(rocketmq, &link, record).await,
        Some(Line::Grpc(stream)) => stream.ask_for_transaction(record),
        None => {}
    }
}

async fn ask(rocketmq: &RocketMq, link: &Link, record: &Record) {
    let Ok(Some(reached)) = rocketmq.broker(record.broker()).await else { return };
    let host = SocketAddr::new(link.host, reached.port);
    // Older clients respond without `bname`, and may know only the port of a retired broker.
    let has_moves = rocketmq.admin.route(record.topic()).await.is_ok_and(|it| it.has_moves());
    let number = if has_moves { numbers::marked } else { StoredMessageId::number };
    let number = number(&record.stored_id(), reached.shards);
    let id = record.id();
    let fields = Fields::default()
        .with("topic", record.topic())
        .with("tranStateTableOffset", 0)
        .with("commitLogOffset", number)
        .with("msgId", &id)
        .with("transactionId", &id)
        .with("offsetMsgId", offset_id(host, number))
        .with("bname", record.broker());
    let mut body = Vec::new();
    let place = Place { host, shards: reached.shards, cluster: reached.cluster };
    stored::append(&mut body, record, &place);
    link.notify(CHECK_TRANSACTION_STATE, fields, &body);
}
