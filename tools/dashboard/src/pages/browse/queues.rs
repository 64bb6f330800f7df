//! The queues of a topic. Those of offline brokers are known too, and are not taken for empty.

use ringmq::{Admin, BrokerRoute, Queue};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What the route of a topic says about its queues.
pub(crate) struct TopicQueues {
    /// All queues, sorted, including those of offline brokers.
    pub(crate) all: Vec<Queue>,
    offline_brokers: BTreeSet<Arc<str>>,
    /// Replica sets that have been offline since the name servers started: their topics are unknown.
    pub(crate) unregistered_sets: Vec<String>,
}

impl TopicQueues {
    pub(crate) async fn fetch(admin: &Admin, topic: &str) -> ringmq::Result<TopicQueues> {
        let route = admin.route(topic).await?;
        let masters: Vec<&BrokerRoute> =
            route.brokers.iter().filter(|on| on.broker_id == 0).collect();
        let all = route.queues();
        let hosts: BTreeSet<Arc<str>> = all.iter().map(|queue| Arc::clone(queue.host())).collect();
        let is_offline = |broker: &&Arc<str>| masters.iter().all(|on| on.broker != **broker);
        let offline = hosts.iter().filter(is_offline).cloned().collect();
        // A layout names all brokers of its topic. Not every user may list brokers.
        let offline_brokers = match route.layout() {
            Some(_) => Vec::new(),
            None => admin.brokers_away().await.unwrap_or_default(),
        };
        let unregistered_sets =
            offline_brokers.into_iter().filter(|set| set.shards == 0).map(|set| set.broker);
        let unregistered_sets =
            unregistered_sets.filter(|set| !hosts.contains(set.as_str())).collect();
        Ok(TopicQueues { all, offline_brokers: offline, unregistered_sets })
    }

    /// Returns the readable queues among `chosen`, and a warning for each offline broker.
    pub(crate) fn online_queues_and_warnings(&self, chosen: &[Queue]) -> (Vec<Queue>, Vec<String>) {
        let (missing, online): (Vec<Queue>, Vec<Queue>) =
            chosen.iter().cloned().partition(|queue| self.offline_brokers.contains(queue.host()));
        let missing: BTreeSet<&str> = missing.iter().map(|queue| &**queue.host()).collect();
        let unregistered = self
            .unregistered_sets
            .iter()
            .map(|set| format!("Broker {set} is offline. It may have messages of this topic too."));
        (online, missing.into_iter().map(offline_warning).chain(unregistered).collect())
    }
}

pub(super) fn offline_warning(broker: &str) -> String {
    format!("Broker {broker} is offline or does not respond. Its messages are missing here.")
}
