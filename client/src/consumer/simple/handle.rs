//! Receipt handles as text, for an application that forwards messages and acknowledges them later.

use super::received::Received;
use crate::error::{Error, Result};
use ringmq_schema::pop::Receipt;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Identifies a received message until its group gets it again. You can store its text and parse it
/// later, and [`GroupAccess::ack`](crate::GroupAccess::ack) takes it in any application.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceiptHandle {
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
    pub(crate) receipt: Receipt,
    /// Set for a retry, and if the queue has moved. Broker and queue id are the queue's original
    /// name, and the topic's route says which broker hosts it.
    pub(crate) topic: Option<Arc<str>>,
}

impl ReceiptHandle {
    /// Name of the broker that stores the message.
    pub fn broker(&self) -> &Arc<str> {
        &self.broker
    }

    /// The message's queue on its broker, and its offset there.
    pub fn place(&self) -> (u32, u64) {
        (self.receipt.queue(), self.receipt.offset())
    }
}

impl Received {
    /// The handle of this message. Extending its invisible time makes a new one.
    pub fn handle(&self) -> ReceiptHandle {
        let queue = self.record().queue();
        let mut receipt = self.receipt;
        receipt.set_queue(queue.id);
        let topic = (queue.has_moved() || self.target.is_retries).then(|| Arc::clone(&queue.topic));
        ReceiptHandle {
            broker: Arc::clone(&queue.broker),
            shard: self.target.shard,
            receipt,
            topic,
        }
    }
}

impl fmt::Display for ReceiptHandle {
    /// Broker, shard, id of the topic, queue, offset and nonce with slashes between.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReceiptHandle { broker, shard, receipt, topic: name } = self;
        let topic = receipt.topic();
        let queue = receipt.queue();
        write!(f, "{broker}/{shard}/{topic}/{queue}/{}/{:x}", receipt.offset(), receipt.nonce())?;
        name.as_ref().map_or(Ok(()), |name| write!(f, "@{name}"))
    }
}

impl FromStr for ReceiptHandle {
    type Err = Error;

    fn from_str(text: &str) -> Result<ReceiptHandle> {
        let parts = || {
            // Only the broker's name may contain a slash.
            let mut parts = text.rsplitn(6, '/');
            let mut last = parts.next()?.splitn(2, '@');
            let nonce = u64::from_str_radix(last.next()?, 16).ok()?;
            let offset = parts.next()?.parse().ok()?;
            let queue = parts.next()?.parse().ok()?;
            let topic = parts.next()?.parse().ok()?;
            let shard = parts.next()?.parse().ok()?;
            let broker = parts.next().filter(|name| !name.is_empty())?.into();
            Some(ReceiptHandle {
                broker,
                shard,
                receipt: Receipt::new(topic, queue, offset, nonce),
                topic: last.next().map(Arc::from),
            })
        };
        parts().ok_or_else(|| {
            let text = "a handle has the form broker/shard/topic/queue/offset/nonce";
            Error::invalid("read a receipt handle", text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_are_read_as_they_are_written() {
        let receipt = Receipt::new(7, 3, 1 << 40, u64::MAX);
        let handle = ReceiptHandle { topic: None, broker: "broker/a".into(), shard: 2, receipt };
        assert_eq!(handle.to_string().parse::<ReceiptHandle>().unwrap(), handle);
        for text in ["", "broker", "/1/2/3/4/5", "b/1/2/3/4/x", "b/65536/2/3/4/5", "b/1/2/3/-4/5"] {
            assert!(text.parse::<ReceiptHandle>().is_err(), "{text}");
        }
    }
}
