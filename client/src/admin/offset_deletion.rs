//! Deletes a group's offsets in one topic.
//!
//! Invariant: brokers do not propagate this deletion to each other, so every broker of the topic
//! must be online.

use super::Admin;
use super::fan_out::FanOutRequest;
use crate::error::{Error, ErrorKind, Result};
use crate::retry::RetryDeadline;
use ringmq_schema::admin as wire;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;

const OPERATION: &str = "delete offsets";

impl Admin {
    /// Deletes a group's offsets in a topic that it no longer consumes, which ends its lag there.
    /// If it subscribes again, it starts as a new group does. Its retries and dead letters stay.
    ///
    /// Fails while a consumer of the group subscribes to the topic, or a broker of the topic is
    /// offline.
    pub async fn delete_offsets(&self, group: &str, topic: &str) -> Result<()> {
        let retry_topic = names::retry_topic(group);
        if topic == retry_topic {
            let text = "the offsets of a group's retry topic can only be reset";
            return Err(Error::invalid(OPERATION, text).on(topic));
        }
        self.check_all_online(topic).await?;
        let mut retry = RetryDeadline::new(self.rpc().timeout);
        loop {
            self.check_unsubscribed(group, topic).await?;
            let found = self.group_on_brokers(OPERATION, group).await?;
            let brokers: Vec<&str> = found.iter().map(|on| &*on.broker.broker).collect();
            let change =
                FanOutRequest::new(Opcode::DeleteOffsets, OPERATION, group).propagates(false);
            let deleted = self.fan_out(change, &brokers, |fbb| {
                let group = Some(fbb.create_string(group));
                let topic = Some(fbb.create_string(topic));
                wire::DeleteOffsets::create(fbb, &wire::DeleteOffsetsArgs { group, topic })
            });
            deleted.await?;
            if !self.consumed_topics(group).await?.contains(topic) {
                // A broker that has stopped meanwhile was left out.
                return self.check_all_online(topic).await;
            }
            let mut error = Error::from_status(OPERATION, Status::NotReady).on(group);
            error.set_message(format!(
                "a consumer still has queues of {topic}, which keep their offsets"
            ));
            retry.back_off(error).await?;
        }
    }

    async fn check_all_online(&self, topic: &str) -> Result<()> {
        let route = self.route_with_online_queues(OPERATION, topic).await?;
        let queues = route.queues();
        let Some(queue) = queues.iter().find(|it| route.master(it.host()).is_none()) else {
            return Ok(());
        };
        let text = format!("broker {} is offline, and would keep its offsets", queue.host());
        Err(Error::new(ErrorKind::Unreachable, OPERATION, text).on(topic))
    }

    async fn check_unsubscribed(&self, group: &str, topic: &str) -> Result<()> {
        let mut members = self.describe_group(group).await?.members.into_iter();
        let member = members.find(|it| it.subscriptions.iter().any(|(name, _)| name == topic));
        // Simple consumers and those of gateways are no members.
        let client = self.clients().await?.into_iter().find(|client| {
            let mut subscriptions = client.subscriptions.iter();
            subscriptions.any(|it| it.group.as_deref() == Some(group) && &*it.topic == topic)
        });
        let Some(name) = member.map(|it| it.client).or(client.map(|it| it.name)) else {
            return Ok(());
        };
        let text = format!("consumer {name} subscribes to {topic}: stop it first");
        Err(Error::new(ErrorKind::Invalid, OPERATION, text).on(group))
    }
}
