//! Sends stored messages again to their original topics, under the same ids.

use ringmq::{Admin, Client, Message, MessageType, Producer, Record, SendReceipt};
use std::collections::HashMap;
use std::time::{Duration, SystemTime};

/// Resends one message at a time, so that the caller decides whether a failure ends the run.
pub struct MessageResender {
    admin: Admin,
    producer: Producer,
    /// For each topic seen so far, whether it accepts only messages with a delivery time.
    is_delay_topic: HashMap<String, bool>,
}

impl std::fmt::Debug for MessageResender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MessageResender").finish_non_exhaustive()
    }
}

impl MessageResender {
    /// Creates a resender. `timeout` applies to each send.
    pub async fn new(
        client: &Client,
        name: &str,
        timeout: Duration,
    ) -> ringmq::Result<MessageResender> {
        let admin = client.admin();
        // The producer would send the messages of one cluster to all.
        admin.check_one_cluster().await?;
        let producer = client.producer(name).timeout(timeout).build().await?;
        Ok(MessageResender { admin, producer, is_delay_topic: HashMap::new() })
    }

    /// Resends a message. Every consumer group of the topic gets it again.
    pub async fn send(&mut self, record: &Record) -> ringmq::Result<SendReceipt> {
        let mut message = Message::again(record);
        let topic = message.topic().to_owned();
        if !self.is_delay_topic.contains_key(&topic) {
            let descriptions = self.admin.describe_topic(&topic).await?;
            let is_delay = descriptions.iter().any(|on| on.message_type == MessageType::Delay);
            self.is_delay_topic.insert(topic.clone(), is_delay);
        }
        if self.is_delay_topic[&topic] {
            message = message.deliver_at(SystemTime::now());
        }
        self.producer.send(message).await
    }

    /// Closes its producer.
    pub async fn close(self, timeout: Duration) -> ringmq::Result<()> {
        self.producer.close(timeout).await
    }
}
