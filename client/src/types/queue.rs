//! The name of a queue.

use ringmq_schema::places::{QueuePlace, QueuePlaces};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A queue, named by its topic, the broker on which it was created, and its number there. It keeps
/// this name when it moves to another broker, and queues are compared by it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Queue {
    /// Its topic.
    pub topic: Arc<str>,
    /// Name of the broker on which it was created.
    pub broker: Arc<str>,
    /// Its number on that broker.
    pub id: u32,
    /// Where the queue was when this value was made, and the id of its topic on `broker`. `None`:
    /// it had not moved.
    moved_place_and_topic_id: Option<Arc<(QueuePlace, u32)>>,
}

impl Queue {
    /// Names a queue.
    pub fn new(topic: impl Into<Arc<str>>, broker: impl Into<Arc<str>>, id: u32) -> Queue {
        Queue { topic: topic.into(), broker: broker.into(), id, moved_place_and_topic_id: None }
    }

    /// The broker that had the queue when the client returned this value. It differs from `broker` after a
    /// [move](crate::Admin::begin_moves).
    pub fn host(&self) -> &Arc<str> {
        self.moved_place_and_topic_id.as_ref().map_or(&self.broker, |moved| &moved.0.host)
    }

    /// The queue's number on the broker that hosts it.
    pub(crate) fn number_on_host(&self) -> u32 {
        self.moved_place_and_topic_id.as_ref().map_or(self.id, |moved| moved.0.number_on_host)
    }

    /// A number that changes when the topic is created again, but not when the queue moves. `topic_id` is that of the host.
    pub(crate) fn topic_incarnation(&self, topic_id: u32) -> u32 {
        self.moved_place_and_topic_id.as_ref().map_or(topic_id, |moved| moved.1)
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.moved_place_and_topic_id.is_some()
    }

    /// Whether this value has a later place than another of the same queue.
    pub(crate) fn has_newer_place(&self, other: &Queue) -> bool {
        let generation =
            |it: &Queue| it.moved_place_and_topic_id.as_ref().map(|moved| moved.0.generation);
        generation(self) > generation(other)
            && (self.host(), self.number_on_host()) != (other.host(), other.number_on_host())
    }

    /// The queue with this name, at its place.
    pub(crate) fn from_name(
        places: &QueuePlaces,
        topic: &Arc<str>,
        broker: Arc<str>,
        id: u32,
    ) -> Queue {
        let moved = places.topic_id(&broker).map(|topic_id| (places.place(&broker, id), topic_id));
        let moved = moved.filter(|(place, _)| place.host != broker || place.number_on_host != id);
        Queue {
            topic: Arc::clone(topic),
            broker,
            id,
            moved_place_and_topic_id: moved.map(Arc::new),
        }
    }

    /// The queue with this number on a broker that has `read_queues` read queues.
    pub(crate) fn from_host_number(
        places: &QueuePlaces,
        topic: &Arc<str>,
        host: &Arc<str>,
        read_queues: u32,
        number: u32,
    ) -> Option<Queue> {
        let (broker, id) = places.original_queue_id(host, read_queues, number)?;
        Some(Queue::from_name(places, topic, broker, id))
    }

    fn name(&self) -> (&Arc<str>, &Arc<str>, u32) {
        (&self.topic, &self.broker, self.id)
    }
}

impl PartialEq for Queue {
    fn eq(&self, other: &Queue) -> bool {
        self.id == other.id && self.name() == other.name()
    }
}

impl Eq for Queue {}

impl Hash for Queue {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name().hash(state);
    }
}

impl Ord for Queue {
    fn cmp(&self, other: &Queue) -> Ordering {
        self.name().cmp(&other.name())
    }
}

impl PartialOrd for Queue {
    fn partial_cmp(&self, other: &Queue) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("topic", &self.topic)
            .field("broker", &self.broker)
            .field("id", &self.id)
            .finish()
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.topic, self.broker, self.id)
    }
}
