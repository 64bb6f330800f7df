//! Copies delayed messages that still wait in the source.
//!
//! Such a copy is a standby, due [`GRACE_MS`] after its original. If the source delivers the original while the
//! mirror runs, the standby is recalled and the message is copied like any other, so that offsets can be
//! translated. Otherwise the standby is delivered.
//!
//! Invariant: the mirror may stop at any time. No message is early, and none that was copied is lost.

use super::context::MirrorContext;
use super::copies::STANDBY_MARK;
use super::ledger::{LedgerKey, QueueMapping};
use super::pending::{DelayedEntry, DelayedKey, PendingMessages};
use super::progress::MirrorProgress;
use super::records::{REAL_QUEUE, REAL_TOPIC, SourceMessage};
use super::source::SourceConnection;
use futures_util::{StreamExt, stream};
use ringmq::{Admin, ErrorKind, MessageId, Producer, Queue, RecallHandle};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Time for the source to deliver a message, and for the mirror to see it, ms.
const GRACE_MS: u64 = 5_000;
/// A queue with a longer backlog gets no standbys: they would be due before their originals are reached.
const STANDBY_BACKLOG_MAX: u64 = 10_000;
/// Messages that are copied at the same time.
const COPY_CONCURRENCY: usize = 64;

type TopicAndId = (Arc<str>, MessageId);

/// Recall handles of the delayed messages that are pending in the target.
#[derive(Debug, Default)]
pub(super) struct DelayedCopyRecallHandles(RefCell<HashMap<TopicAndId, Vec<RecallHandle>>>);

/// When the original of a standby is due.
fn original_due_ms(handle: &RecallHandle) -> u64 {
    unix_ms(handle.deliver_at()).unsigned_abs().saturating_sub(GRACE_MS)
}

impl DelayedCopyRecallHandles {
    /// Loads the standbys of a topic. Fails while a broker is offline that has the topic, or one of
    /// these copies.
    pub(super) async fn load(
        &self,
        admin: &Admin,
        topic: &str,
        assigned: &[(Queue, QueueMapping)],
    ) -> anyhow::Result<()> {
        let check = async || {
            let route = admin.route(topic).await?;
            let offline = route.away.iter().filter(|on| on.broker_id == 0).map(|on| &*on.broker);
            let mut needed = offline.chain(assigned.iter().map(|(_, to)| &*to.broker));
            match needed.find(|name| {
                !route.brokers.iter().any(|on| on.broker_id == 0 && *on.broker == **name)
            }) {
                Some(name) => anyhow::bail!(
                    "broker {name} is offline here, so its delayed messages are unknown"
                ),
                None => Ok(()),
            }
        };
        check().await?;
        let pending = admin.pending_messages(Some(topic), usize::MAX).await?.messages;
        // The list leaves out a broker that has gone offline meanwhile.
        check().await?;
        pending.into_iter().for_each(|message| self.add(message.handle));
        Ok(())
    }

    fn add(&self, handle: RecallHandle) {
        let mut all = self.0.borrow_mut();
        let known =
            all.entry((Arc::clone(&handle.queue().topic), handle.message_id())).or_default();
        if !known.contains(&handle) {
            known.push(handle);
        }
    }

    fn find(
        &self,
        topic: &str,
        id: &str,
        matches_due_ms: impl Fn(u64) -> bool,
    ) -> Option<RecallHandle> {
        let all = self.0.borrow();
        let known = (!all.is_empty()).then(|| all.get(&(topic.into(), MessageId::of(id))))??;
        known
            .iter()
            .filter(|handle| matches_due_ms(original_due_ms(handle)))
            .max_by_key(|handle| original_due_ms(handle))
            .cloned()
    }

    /// The standby of a message that waits in the source.
    pub(super) fn standby_for(&self, due: &DelayedKey) -> Option<RecallHandle> {
        self.find(&due.topic, &due.id, |ms| ms == due.due_ms)
    }

    /// Recalls the standby of a message that the source has delivered.
    pub(super) async fn recall_copy_of_delivered(
        &self,
        admin: &Admin,
        topic: &str,
        delivered: &SourceMessage,
    ) -> ringmq::Result<()> {
        // An application may have sent the same message again, for a later time.
        match self.find(topic, &delivered.id(), |ms| ms <= delivered.stored_ms) {
            Some(handle) => self.recall_and_forget(admin, handle).await,
            None => Ok(()),
        }
    }

    async fn recall_and_forget(&self, admin: &Admin, handle: RecallHandle) -> ringmq::Result<()> {
        match admin.recall(&handle).await {
            // The standby was already delivered, so there is nothing to retry.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            recalled => recalled?,
        }
        let mut all = self.0.borrow_mut();
        let key = (Arc::clone(&handle.queue().topic), handle.message_id());
        let mut known = all.remove(&key).unwrap_or_default();
        known.retain(|other| *other != handle);
        if !known.is_empty() {
            all.insert(key, known);
        }
        Ok(())
    }
}

/// Copies the source's pending delayed messages as standbys.
pub(super) struct DelayedMessageCopier<'a> {
    pub(super) cx: &'a MirrorContext,
    pub(super) producer: &'a Producer,
    pub(super) progress: &'a MirrorProgress,
    pub(super) standbys: &'a DelayedCopyRecallHandles,
}

impl DelayedMessageCopier<'_> {
    /// Gives the messages that wait on a broker their standbys, and recalls those of recalled messages.
    pub(super) async fn copy(
        &self,
        link: &SourceConnection,
        pending: &mut PendingMessages,
        topics: &BTreeSet<&str>,
    ) -> anyhow::Result<()> {
        for handle in pending.recalled.iter().filter_map(|due| self.standbys.standby_for(due)) {
            self.standbys.recall_and_forget(&self.cx.admin, handle).await?;
        }
        let new = pending
            .delayed
            .iter_mut()
            .filter(|(due, held)| !held.needs_no_copy && topics.contains(&*due.topic));
        let copying = stream::iter(new).map(async |(due, held)| {
            held.needs_no_copy =
                self.standbys.standby_for(due).is_some() || self.copy_one(link, due, held).await?;
            Ok(())
        });
        // All finish before an error is returned: an unrecorded standby would be created again.
        copying.buffer_unordered(COPY_CONCURRENCY).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Creates the standby of one message. Returns `false` if that is to be tried again later.
    async fn copy_one(
        &self,
        link: &SourceConnection,
        due: &DelayedKey,
        held: &DelayedEntry,
    ) -> anyhow::Result<bool> {
        let from = Queue::new(
            &*due.topic,
            Arc::clone(&held.internal_queue.broker),
            held.destination_queue_id,
        );
        let is_near = self
            .progress
            .queue_progress(&from)
            .is_some_and(|it| it.last_request_succeeded && it.lag_messages <= STANDBY_BACKLOG_MAX);
        // A running mirror will soon see the message in its queue.
        let is_soon = !self.cx.options.stop_at_initial_end && due.due_ms < now_ms() + GRACE_MS;
        let to = self
            .cx
            .ledger
            .get::<QueueMapping>(LedgerKey::QueueMapping(&from))?
            .filter(|_| is_near && !is_soon);
        let Some(to) = to else { return Ok(false) };
        let Some(original) = link.message_at(&held.internal_queue, held.offset).await? else {
            return Ok(true);
        };
        let at = UNIX_EPOCH + Duration::from_millis(due.due_ms.saturating_add(GRACE_MS));
        let sent = match original.to_message(&to.target_queue(&from), &[REAL_TOPIC, REAL_QUEUE]) {
            Ok(copy) => {
                match self.producer.send(copy.deliver_at(at).property(MIRRORED, STANDBY_MARK)).await
                {
                    Err(error) if error.kind() == ErrorKind::Invalid => Err(error.to_string()),
                    sent => Ok(sent?),
                }
            }
            Err(reason) => Err(reason),
        };
        match sent {
            Ok(receipt) => {
                receipt.recall_handle().into_iter().for_each(|handle| self.standbys.add(handle));
                self.progress.update_topic(&from.topic, |counts| counts.copied_delayed += 1);
            }
            Err(reason) => {
                let text = format!(
                    "the delayed message {} of topic {} cannot be copied: {reason}",
                    due.id, due.topic
                );
                self.cx.skip_or_fail(&text)?;
                self.cx.ledger.put(LedgerKey::SkippedDelayed(due), &true).await?;
                self.progress.update_topic(&from.topic, |counts| counts.missed += 1);
            }
        }
        Ok(true)
    }
}
