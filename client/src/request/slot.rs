//! Request and reply for gateways, whose clients carry the reply address themselves.

use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::replies::Reply;
use crate::replies::{Awaited, REQUEST, parse, reply_to};
use crate::types::{Queue, ReplyAddress};
use std::fmt;
use std::time::Duration;

/// The place for one reply, in an inbox at a broker. Dropping it ends the waiting.
pub struct ReplySlot(Awaited);

impl fmt::Debug for ReplySlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplySlot").finish_non_exhaustive()
    }
}

impl ReplySlot {
    /// Opens it within `limit`, at the broker of the request's queue or else at another with its topic.
    pub fn open<'a>(
        client: &'a Client,
        queue: &'a Queue,
        limit: Duration,
    ) -> BoxFuture<'a, Result<ReplySlot>> {
        Box::pin(async move {
            let topic = &*queue.topic;
            let deadline = crate::deadline::after(limit);
            let opening = client.inner.inboxes().open(topic, Some(queue.host()), deadline);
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
        let (admin, topic) = (client.admin(), message.topic().to_owned());
        let asker = admin.asker();
        if let Some((broker, ..)) = parse(inbox) {
            admin.meet(broker).await?;
        }
        reply_to(&asker, (&ReplyAddress::of(inbox, correlation), &topic), message).await
    })
}
