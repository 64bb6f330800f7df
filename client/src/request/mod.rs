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

/// Progress of a request-reply call, which determines its timeout error.
enum RequestReplyStage {
    OpeningInbox,
    Sending,
    StoredAwaitingReply(Box<SendReceipt>),
}

impl Client {
    /// How many replies came to this client for which no request waited any more: too late, or a second one.
    pub fn dropped_replies(&self) -> u64 {
        self.inner.inboxes().dropped_replies()
    }
}

impl Producer {
    /// Sends a message and waits for the reply of a consumer
    /// ([`Record::reply`](crate::Record::reply)), at most `timeout` for both. The first reply wins,
    /// if several groups consume the topic.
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
    pub async fn request(&self, message: Message, timeout: Duration) -> Result<Reply> {
        let topic = Arc::clone(&message.topic);
        let deadline = crate::deadline::after(timeout);
        let mut stage = RequestReplyStage::OpeningInbox;
        let outcome = self.send_and_await_reply(message, deadline, &mut stage);
        let outcome = tokio::time::timeout_at(deadline.into(), outcome).await;
        let (kind, text) = match (outcome, &stage) {
            (Ok(result), _) => return result.map_err(|error| error.during(REQUEST).on(&*topic)),
            (Err(_), RequestReplyStage::OpeningInbox) => {
                let text = format!(
                    "no broker of the topic took an inbox for the reply within {timeout:?}; the message was not sent"
                );
                (ErrorKind::Timeout, text)
            }
            (Err(_), RequestReplyStage::Sending) => {
                let text = format!("neither acknowledgement nor reply came within {timeout:?}");
                (ErrorKind::Unknown, text)
            }
            (Err(_), RequestReplyStage::StoredAwaitingReply(receipt)) => {
                let text = format!(
                    "no consumer replied to message {} in {} within {timeout:?}",
                    receipt.message_id, receipt.queue
                );
                (ErrorKind::Unknown, text)
            }
        };
        let error = Error::new(kind, REQUEST, text).on(&*topic);
        Err(match stage {
            RequestReplyStage::StoredAwaitingReply(receipt) => error.with_receipt(*receipt),
            RequestReplyStage::OpeningInbox | RequestReplyStage::Sending => error,
        })
    }

    async fn send_and_await_reply(
        &self,
        mut message: Message,
        mut deadline: Instant,
        stage: &mut RequestReplyStage,
    ) -> Result<Reply> {
        self.resolve_topic(&message.topic, &mut deadline).await?;
        let mut pending = self
            .client()
            .inner
            .inboxes()
            .reserve_reply_address(&message.topic, None, deadline)
            .await?;
        message.reply_address = Some(Arc::new(pending.address()));
        *stage = RequestReplyStage::Sending;
        tokio::select! {
            // The reply may arrive first: the acknowledgement can be late or lost.
            reply = pending.reply() => return reply,
            sent = self.send(message) => match sent {
                Ok(receipt) => *stage = RequestReplyStage::StoredAwaitingReply(Box::new(receipt)),
                // The request is stored, and a reply matters more than its durability.
                Err(error) if error.kind() == ErrorKind::StoredWeaker => {
                    if let Some(receipt) = error.receipt() {
                        *stage = RequestReplyStage::StoredAwaitingReply(Box::new(receipt.clone()));
                    }
                }
                Err(error) => return Err(error),
            },
        }
        pending.reply().await
    }
}
