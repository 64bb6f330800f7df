//! Requests that wait for the reply of a consumer.

pub(crate) mod slot;

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::producer::Producer;
use crate::replies::REQUEST;
use crate::replies::Reply;
use crate::types::SendReceipt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How far a request has come.
enum Stage {
    Opening,
    Sending,
    Stored(Box<SendReceipt>),
}

impl Client {
    /// How many replies came to this client for which no request waited any more: too late, or a second one.
    pub fn dropped_replies(&self) -> u64 {
        self.inner.inboxes().dropped()
    }
}

impl Producer {
    /// Sends a message and waits for the reply of a consumer ([`Record::reply`](crate::Record::reply)), at most `limit` for
    /// both. The first reply counts, if several groups consume the topic.
    ///
    /// Without a reply in time the error is of kind [`ErrorKind::Unknown`]: a consumer may have done what was asked. If the
    /// message is known to be stored, [`Error::receipt`] says where.
    ///
    /// ```no_run
    /// # use ringmq::{Message, Producer};
    /// # use std::time::Duration;
    /// # async fn example(producer: Producer) -> ringmq::Result<()> {
    /// let question = Message::new("prices", "a book");
    /// let reply = producer.request(question, Duration::from_secs(5)).await?;
    /// println!("it costs {}", String::from_utf8_lossy(reply.body()));
    /// # Ok(()) }
    /// ```
    pub async fn request(&self, message: Message, limit: Duration) -> Result<Reply> {
        let topic = Arc::clone(&message.topic);
        let deadline = crate::deadline::after(limit);
        let mut stage = Stage::Opening;
        let answered = self.ask(message, deadline, &mut stage);
        let answered = tokio::time::timeout_at(deadline.into(), answered).await;
        let (kind, text) = match (answered, &stage) {
            (Ok(result), _) => return result.map_err(|error| error.during(REQUEST).on(&*topic)),
            (Err(_), Stage::Opening) => {
                let text = format!(
                    "no broker of the topic took an inbox for the reply within {limit:?}; the message was not sent"
                );
                (ErrorKind::Timeout, text)
            }
            (Err(_), Stage::Sending) => {
                let text = format!("neither acknowledgement nor reply came within {limit:?}");
                (ErrorKind::Unknown, text)
            }
            (Err(_), Stage::Stored(receipt)) => {
                let text = format!(
                    "no consumer replied to message {} in {} within {limit:?}",
                    receipt.message_id, receipt.queue
                );
                (ErrorKind::Unknown, text)
            }
        };
        let error = Error::new(kind, REQUEST, text).on(&*topic);
        Err(match stage {
            Stage::Stored(receipt) => error.with_receipt(*receipt),
            Stage::Opening | Stage::Sending => error,
        })
    }

    async fn ask(
        &self,
        mut message: Message,
        mut deadline: Instant,
        stage: &mut Stage,
    ) -> Result<Reply> {
        self.find_topic(&message.topic, &mut deadline).await?;
        let mut awaited =
            self.client().inner.inboxes().open(&message.topic, None, deadline).await?;
        message.reply = Some(Arc::new(awaited.address()));
        *stage = Stage::Sending;
        tokio::select! {
            // Its acknowledgement may be late or lost.
            reply = awaited.reply() => return reply,
            sent = self.send(message) => match sent {
                Ok(receipt) => *stage = Stage::Stored(Box::new(receipt)),
                // It is stored, and a reply says more than the disk.
                Err(error) if error.kind() == ErrorKind::StoredWeaker => {
                    if let Some(receipt) = error.receipt() {
                        *stage = Stage::Stored(Box::new(receipt.clone()));
                    }
                }
                Err(error) => return Err(error),
            },
        }
        awaited.reply().await
    }
}
