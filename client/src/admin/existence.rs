//! Distinguishes deleted queues, topics and groups from those on an offline broker.

use super::Admin;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::Queue;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use std::collections::HashMap;

/// Proof that a queue does not exist: its own broker has confirmed it. See [`Admin::gone`].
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
        let route = self.routes().cached_if_online(&queue.topic);
        if route.is_some_and(|route| route.queue(&queue.broker, queue.id).has_moved()) {
            return Ok(None);
        }
        self.check_online(operation, &queue.broker)
            .await
            .map_err(|error| error.on(queue.to_string()))?;
        let request = RequestHeader::new(Opcode::DescribeTopic, operation);
        let response = self.call_broker(&queue.broker, request, |fbb| {
            let name = Some(fbb.create_string(&queue.topic));
            wire::DescribeTopic::create(fbb, &wire::DescribeTopicArgs { name })
        });
        let exists = match response.await {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(error.on(queue.to_string())),
            Ok(response) => {
                let topic = response.read::<wire::TopicAnswer<'_>>(operation)?.topic();
                topic.is_none_or(|topic| queue.id < topic.read_queues() || topic.places().is_some())
            }
        };
        Ok((!exists).then(|| Gone { queue: queue.clone() }))
    }

    pub(crate) async fn topic_ids(
        &self,
        broker: &str,
        prefix: &str,
    ) -> Result<HashMap<String, u32>> {
        let operation = "list topics";
        self.check_online(operation, broker).await?;
        let response = self.list_topics(operation, broker, prefix).await?;
        let topics = response.read::<wire::ListTopicsAnswer<'_>>(operation)?.topics();
        Ok(topics.into_iter().flatten().map(|it| (it.name().to_owned(), it.id())).collect())
    }

    pub(crate) async fn group_ids(
        &self,
        broker: &str,
        prefix: &str,
    ) -> Result<HashMap<String, u32>> {
        let operation = "list groups";
        self.check_online(operation, broker).await?;
        let response =
            self.call_broker(broker, RequestHeader::new(Opcode::ListGroups, operation), |fbb| {
                let prefix = Some(fbb.create_string(prefix));
                wire::ListGroups::create(fbb, &wire::ListGroupsArgs { prefix, with_split: false })
            });
        let response = response.await?;
        let groups = response.read::<wire::ListGroupsAnswer<'_>>(operation)?.groups();
        Ok(groups.into_iter().flatten().map(|it| (it.name().to_owned(), it.id())).collect())
    }

    /// Fails only if the broker says that it has no such group. A user may be denied this request,
    /// and allowed those that follow.
    pub(crate) async fn check_group_not_missing(&self, broker: &str, group: &str) -> Result<()> {
        let operation = "find group";
        let masters = self.masters(operation).await.unwrap_or_default();
        let Some(master) = masters.iter().find(|it| it.broker == broker) else { return Ok(()) };
        let shard = ringmq_schema::placement::shard_of_group(group, master.shards);
        let request = RequestHeader::new(Opcode::DescribeGroup, operation).shard(shard);
        let response = self.call_broker(broker, request, |fbb| {
            let name = Some(fbb.create_string(group));
            wire::DescribeGroup::create(fbb, &wire::DescribeGroupArgs { name })
        });
        match response.await {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(error.on(group)),
            _ => Ok(()),
        }
    }

    async fn check_online(&self, operation: &'static str, broker: &str) -> Result<()> {
        if self.masters(operation).await?.iter().any(|master| master.broker == broker) {
            return Ok(());
        }
        let text = format!("broker {broker} is offline, or unknown to the name servers");
        Err(Error::new(ErrorKind::Unreachable, operation, text))
    }
}
