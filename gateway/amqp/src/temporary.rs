//! Temporary queues and topics, mostly for answers.
//!
//! Programs often make one for each request, so they have no topic of their own: each is a tag in a topic that
//! all gateways share. A queue remembers where it begins, and what its consumers took.

use super::Amqp;
use super::refusal::{Condition, Refusal};
use super::terminus::Kind;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq::{ErrorKind, MessageType, Queue, TopicSpec};
use ringmq_schema::names::AMQP_REPLY_TOPIC;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

/// Where their messages are.
pub(super) const TOPIC: &str = AMQP_REPLY_TOPIC;

/// The tag of a temporary destination; `None`: the address names something else.
pub(super) fn tag(address: &str) -> Option<&str> {
    address.strip_prefix(TOPIC)?.strip_prefix('/')
}

/// A temporary queue or topic of a connection.
pub(super) struct Temporary {
    pub(super) address: String,
    pub(super) kind: Kind,
    /// Its messages come after these offsets.
    pub(super) begin: Vec<(Queue, u64)>,
    /// Messages that a consumer of the queue has, or had.
    taken: Mutex<HashSet<(Queue, u64)>>,
}

impl Temporary {
    /// Makes one.
    pub(super) async fn new(amqp: &Amqp, kind: Kind) -> Result<Arc<Temporary>, Refusal> {
        let mut random = [0; 16];
        let filled = SystemRandom::new().fill(&mut random);
        let no_random = |_| Refusal::new(Condition::Internal, "the host has no random numbers");
        filled.map_err(no_random)?;
        let address = format!("{TOPIC}/{:032x}", u128::from_be_bytes(random));
        let begin = ends(amqp).await?;
        Ok(Arc::new(Temporary { address, kind, begin, taken: Mutex::default() }))
    }

    fn taken(&self) -> MutexGuard<'_, HashSet<(Queue, u64)>> {
        self.taken.lock().expect("nothing panics with it locked")
    }

    /// Takes a message for a consumer, unless that only looks. Returns whether no other one has it.
    pub(super) fn take(&self, queue: &Queue, offset: u64, only_looks: bool) -> bool {
        let place = (queue.clone(), offset);
        match self.kind {
            Kind::TemporaryQueue if only_looks => !self.taken().contains(&place),
            Kind::TemporaryQueue => self.taken().insert(place),
            _ => true,
        }
    }

    /// Others may have a message again.
    pub(super) fn give_back(&self, queue: &Queue, offset: u64) {
        self.taken().remove(&(queue.clone(), offset));
    }
}

/// Where the queues of the topic end. Creates the topic if it is missing.
async fn ends(amqp: &Amqp) -> Result<Vec<(Queue, u64)>, Refusal> {
    let stats = match amqp.admin.topic_stats(TOPIC).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // Answers may be delayed, or belong to a transaction.
            let spec = TopicSpec::new(TOPIC).queues(1).message_type(MessageType::Unspecified);
            match amqp.admin.create_topic(spec).await {
                Err(error) if error.kind() != ErrorKind::Exists => return Err(error.into()),
                _ => amqp.admin.topic_stats(TOPIC).await?,
            }
        }
        stats => stats?,
    };
    Ok(stats.into_iter().map(|of| (of.queue, of.max_offset)).collect())
}

/// The temporary destinations of a connection, by address.
#[derive(Default)]
pub(super) struct Temporaries(Mutex<HashMap<String, Arc<Temporary>>>);

impl Temporaries {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<Temporary>>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    pub(super) fn add(&self, temporary: &Arc<Temporary>) {
        self.lock().insert(temporary.address.clone(), Arc::clone(temporary));
    }

    pub(super) fn remove(&self, address: &str) {
        self.lock().remove(address);
    }

    /// Only the connection that made a temporary destination may consume it.
    pub(super) fn find(&self, address: &str) -> Result<Arc<Temporary>, Refusal> {
        self.lock().get(address).cloned().ok_or_else(|| {
            let text = format!("{address} is no temporary destination of this connection");
            Refusal::new(Condition::NotFound, text)
        })
    }
}
