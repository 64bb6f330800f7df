//! Coordination between a gateway and the brokers for a group whose consumers rebalance on the
//! client side, as RocketMQ's clients do.

use super::access::GroupAccess;
use crate::connection::RequestHeader;
use crate::error::Result;
use crate::filter::Filter;
use crate::types::{BrokerStatus, Queue};
use ringmq_schema::consume as wire;
use ringmq_schema::limits::{TABLE_BYTES_MAX, VERIFIER_TABLES_MAX};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_group;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const OPERATION: &str = "share a group";
/// Half of what a request may have. A request that is rejected would stop the group's rebalancing.
const SUBSCRIPTIONS_MAX: usize = VERIFIER_TABLES_MAX / 2;
const SUBSCRIPTION_BYTES_MAX: usize = TABLE_BYTES_MAX / 2;

/// The consumers that an application represents. See [`GroupAccess::share`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sharers {
    /// The consumers' ids. An empty set unregisters the application.
    pub consumers: BTreeSet<String>,
    /// The consumers' topics and filters. While the filters of a group differ, brokers keep what one
    /// consumer skips for the others. Only the first 2 048, with 512 KiB in all, are reported.
    pub subscriptions: Vec<(String, Filter)>,
    /// Queues of the broker that the consumers have locked: no member gets one of them.
    pub kept: Vec<Queue>,
    /// [`Companions::version`] of the last response that the consumers have seen and had time to
    /// apply; 0: none.
    pub known_version: u64,
}

impl Sharers {
    /// Consumers with these ids.
    pub fn new(consumers: BTreeSet<String>) -> Sharers {
        Sharers { consumers, ..Sharers::default() }
    }

    fn reported_subscriptions(&self) -> impl Iterator<Item = &(String, Filter)> {
        let mut bytes = 0;
        self.subscriptions.iter().take(SUBSCRIPTIONS_MAX).take_while(move |(topic, filter)| {
            bytes += topic.len() + filter.expression().len();
            bytes <= SUBSCRIPTION_BYTES_MAX
        })
    }
}

/// The consumers among which a broker divides the queues of a group. See [`GroupAccess::share`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Companions {
    /// Grows with every change.
    pub version: u64,
    /// Ids of all consumers: these, those of other applications, and those of the members.
    pub consumers: BTreeSet<String>,
    /// How many of the consumers are members of the group.
    pub members: usize,
    /// Grows when members have released queues, which these consumers may read now.
    pub returned: u64,
}

impl GroupAccess {
    /// Tells a broker which consumers share out the group's queues among themselves, and returns among
    /// whom the broker divides them. Waits until that differs from `known_version`, at most this long.
    ///
    /// While there are such consumers, members get only the queues that RocketMQ's
    /// `AllocateMessageQueueAveragely` gives to their ids. The application must call this again
    /// within 10 s, or its consumers are forgotten.
    pub async fn share(
        &self,
        broker: &BrokerStatus,
        sharers: &Sharers,
        wait: Duration,
    ) -> Result<Companions> {
        let rpc = self.client.admin().rpc();
        let shard = shard_of_group(&self.group, broker.shards);
        let request = RequestHeader::new(Opcode::ShareGroup, OPERATION).shard(shard);
        let mut kept: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for named in &sharers.kept {
            let moved = self.client.inner.routes().moved_queue(named);
            let queue = moved.as_ref().unwrap_or(named);
            if **queue.host() == *broker.broker {
                kept.entry(&named.topic).or_default().push(queue.number_on_host());
            }
        }
        let connection = rpc.control_connection(&broker.broker.as_str().into()).await?;
        let response = connection
            .call(request, wait + rpc.timeout, |fbb| {
                let ids: Vec<_> =
                    sharers.consumers.iter().map(|id| fbb.create_string(id)).collect();
                let kept: Vec<_> = kept
                    .iter()
                    .map(|(topic, queues)| {
                        let topic = Some(fbb.create_string(topic));
                        let queues = Some(fbb.create_vector(queues));
                        wire::KeptQueues::create(fbb, &wire::KeptQueuesArgs { topic, queues })
                    })
                    .collect();
                let subscriptions = sharers.reported_subscriptions();
                let subscriptions: Vec<_> = subscriptions
                    .map(|(topic, filter)| filter.write_subscription(fbb, topic))
                    .collect();
                let args = wire::ShareGroupArgs {
                    subscriptions: Some(fbb.create_vector(&subscriptions)),
                    group: Some(fbb.create_string(&self.group)),
                    gateway: Some(&self.id),
                    consumers: Some(fbb.create_vector(&ids)),
                    kept: Some(fbb.create_vector(&kept)),
                    known_version: sharers.known_version,
                    wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
                };
                wire::ShareGroup::create(fbb, &args)
            })
            .await
            .map_err(|error| error.on(&*broker.broker))?;
        let table = response.read::<wire::ShareGroupAnswer<'_>>(OPERATION)?;
        Ok(Companions {
            version: table.version(),
            consumers: table.consumers().into_iter().flatten().map(str::to_owned).collect(),
            members: table.members() as usize,
            returned: table.returned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_subscriptions_are_reported_than_fit_a_request() {
        for (tag_bytes, reported) in [(1, SUBSCRIPTIONS_MAX), (1023, 512)] {
            let subscription = ("t".to_owned(), Filter::tags("a".repeat(tag_bytes)));
            let sharers = Sharers { subscriptions: vec![subscription; 3000], ..Sharers::default() };
            assert_eq!(sharers.reported_subscriptions().count(), reported);
        }
    }
}
