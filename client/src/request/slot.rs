//! Request and reply for gateways, whose clients carry the reply address themselves.

use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::replies::Reply;
use crate::replies::{AwaitedReply, REQUEST, parse_inbox, send_reply_to};
use crate::types::{Queue, ReplyAddress};
use std::fmt;
use std::time::Duration;

/// A slot for one reply, in an inbox at a broker. Dropping it ends the waiting.
pub struct ReplySlot(AwaitedReply);

impl fmt::Debug for ReplySlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplySlot").finish_non_exhaustive()
    }
}

impl ReplySlot {
    /// Opens a slot within `timeout`, at the broker of the request's queue or else at another with
    /// its topic.
    pub fn open<'a>(
        client: &'a Client,
        queue: &'a Queue,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ReplySlot>> {
        Box::pin(async move {
            let topic = &*queue.topic;
            let deadline = crate::deadline::after(timeout);
            let opening =
                client.inner.inboxes().reserve_reply_address(topic, Some(queue.host()), deadline);
            let opened = tokio::time::timeout_at(deadline.into(), opening).await;
            let text = "no broker of the topic took an inbox for the reply in time";
            let late = |_| Err(Error::new(ErrorKind::Timeout, REQUEST, text).on(topic));
            opened.unwrap_or_else(late).map(ReplySlot)
        })
    }

    /// What [`send_reply`] needs to reach it.
    pub fn address(&self) -> String {
        let ReplyAddress { inbox, correlation } = self.0.address();
        format!("{inbox}/{correlation}")
    }

    /// Waits for the reply.
    pub fn reply(&mut self) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(self.0.reply())
    }
}

/// Sends a reply to the [`ReplySlot`] with this address, which may be in another process.
pub fn send_reply<'a>(
    client: &'a Client,
    address: &'a str,
    message: Message,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (inbox, correlation) = address.rsplit_once('/').unwrap_or((address, ""));
        let admin = client.admin();
        let topic = message.topic().to_owned();
        let rpc = admin.rpc();
        if let Some((broker, ..)) = parse_inbox(inbox) {
            admin.discover_broker(broker).await?;
        }
        send_reply_to(&rpc, &ReplyAddress::new(inbox, correlation), &topic, message).await
    })
}
