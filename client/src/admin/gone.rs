//! Tells a queue that was deleted from one whose broker is offline.

use super::Admin;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::types::Queue;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;

/// Proof that a queue does not exist: its own broker has said so. See [`Admin::gone`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gone {
    queue: Queue,
}

impl Gone {
    /// The queue that does not exist.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }
}

impl Admin {
    /// Asks the broker of a queue whether the queue is gone; `None` means that it exists.
    ///
    /// Call this before you discard a position because of an [`ErrorKind::NotFound`]: name servers
    /// that have restarted know nothing of a broker that has been offline since. For such a broker
    /// it fails with [`ErrorKind::Unreachable`], as for any other that is offline.
    pub async fn gone(&self, queue: &Queue) -> Result<Option<Gone>> {
        let operation = "find queue";
        if !self.masters(operation).await?.iter().any(|master| master.broker == *queue.broker) {
            let text =
                format!("broker {} is offline, or unknown to the name servers", queue.broker);
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(queue.to_string()));
        }
        let request = Request::new(Opcode::DescribeTopic, operation);
        let answer = self.ask(&queue.broker, request, |fbb| {
            let name = Some(fbb.create_string(&queue.topic));
            wire::DescribeTopic::create(fbb, &wire::DescribeTopicArgs { name })
        });
        let exists = match answer.await {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(error.on(queue.to_string())),
            Ok(answer) => {
                let topic = answer.read::<wire::TopicAnswer<'_>>(operation)?.topic();
                topic.is_none_or(|topic| queue.id < topic.read_queues())
            }
        };
        Ok((!exists).then(|| Gone { queue: queue.clone() }))
    }
}
