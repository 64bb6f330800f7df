//! The name of a queue.

use std::fmt;
use std::sync::Arc;

/// A queue, named by its topic, its broker and its number there.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Queue {
    /// Its topic.
    pub topic: Arc<str>,
    /// Name of its broker.
    pub broker: Arc<str>,
    /// Its number on that broker.
    pub id: u32,
}

impl Queue {
    /// Names a queue.
    pub fn new(topic: impl Into<Arc<str>>, broker: impl Into<Arc<str>>, id: u32) -> Queue {
        Queue { topic: topic.into(), broker: broker.into(), id }
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.topic, self.broker, self.id)
    }
}
