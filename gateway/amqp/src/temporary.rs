//! Temporary queues and topics, mostly for replies.
//!
//! Applications often create one for each request, so they have no topic of their own: each is a
//! tag in a topic that all gateways share. A queue remembers its start offsets, and which messages
//! its consumers acquired.

use super::AmqpState;
use super::error::{AmqpCondition, AmqpError};
use super::terminus::DestinationKind;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq::{ErrorKind, MessageType, Queue, TopicSpec};
use ringmq_schema::names::AMQP_REPLY_TOPIC;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

/// The topic that holds the messages of all temporary destinations.
pub(super) const TEMPORARY_TOPIC: &str = AMQP_REPLY_TOPIC;

/// The tag of a temporary destination; `None`: the address names something else.
pub(super) fn tag_of(address: &str) -> Option<&str> {
    address.strip_prefix(TEMPORARY_TOPIC)?.strip_prefix('/')
}

/// A temporary queue or topic of a connection.
pub(super) struct TemporaryDestination {
    pub(super) address: String,
    pub(super) kind: DestinationKind,
    /// End offsets of the shared topic when the destination was created.
    pub(super) start_offsets: Vec<(Queue, u64)>,
    /// Messages that a consumer of the queue holds or has consumed.
    held_or_consumed_messages: Mutex<HashSet<(Queue, u64)>>,
}

impl TemporaryDestination {
    /// Creates a destination with a random address.
    pub(super) async fn new(
        amqp: &AmqpState,
        kind: DestinationKind,
    ) -> Result<Arc<TemporaryDestination>, AmqpError> {
        let mut random = [0; 16];
        let filled = SystemRandom::new().fill(&mut random);
        let no_random =
            |_| AmqpError::new(AmqpCondition::Internal, "the host has no random numbers");
        filled.map_err(no_random)?;
        let start_offsets = end_offsets(amqp).await?;
        Ok(Arc::new(TemporaryDestination {
            address: format!("{TEMPORARY_TOPIC}/{:032x}", u128::from_be_bytes(random)),
            kind,
            start_offsets,
            held_or_consumed_messages: Mutex::default(),
        }))
    }

    fn lock_acquired(&self) -> MutexGuard<'_, HashSet<(Queue, u64)>> {
        self.held_or_consumed_messages.lock().expect("nothing panics with it locked")
    }

    /// Acquires a message for a consumer, unless it only browses. Returns whether the message was
    /// free.
    pub(super) fn try_acquire(&self, queue: &Queue, offset: u64, is_browser: bool) -> bool {
        let location = (queue.clone(), offset);
        match self.kind {
            DestinationKind::TemporaryQueue if is_browser => {
                !self.lock_acquired().contains(&location)
            }
            DestinationKind::TemporaryQueue => self.lock_acquired().insert(location),
            _ => true,
        }
    }

    /// Makes a message available to other consumers again.
    pub(super) fn release(&self, queue: &Queue, offset: u64) {
        self.lock_acquired().remove(&(queue.clone(), offset));
    }
}

/// The end offsets of the shared topic's queues. Creates the topic if it is missing.
async fn end_offsets(amqp: &AmqpState) -> Result<Vec<(Queue, u64)>, AmqpError> {
    let stats = match amqp.admin.topic_stats(TEMPORARY_TOPIC).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // Replies may be delayed, or belong to a transaction.
            let spec =
                TopicSpec::new(TEMPORARY_TOPIC).queues(1).message_type(MessageType::Unspecified);
            match amqp.admin.create_topic(spec).await {
                Err(error) if error.kind() != ErrorKind::Exists => return Err(error.into()),
                _ => amqp.admin.topic_stats(TEMPORARY_TOPIC).await?,
            }
        }
        stats => stats?,
    };
    Ok(stats.into_iter().map(|queue_stats| (queue_stats.queue, queue_stats.max_offset)).collect())
}

/// The temporary destinations of a connection, by address.
#[derive(Default)]
pub(super) struct TemporaryDestinations(Mutex<HashMap<String, Arc<TemporaryDestination>>>);

impl TemporaryDestinations {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<TemporaryDestination>>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    pub(super) fn add(&self, temporary: &Arc<TemporaryDestination>) {
        self.lock().insert(temporary.address.clone(), Arc::clone(temporary));
    }

    pub(super) fn remove(&self, address: &str) {
        self.lock().remove(address);
    }

    /// Only the connection that created a temporary destination may consume it.
    pub(super) fn find(&self, address: &str) -> Result<Arc<TemporaryDestination>, AmqpError> {
        self.lock().get(address).cloned().ok_or_else(|| {
            let text = format!("{address} is no temporary destination of this connection");
            AmqpError::new(AmqpCondition::NotFound, text)
        })
    }
}
