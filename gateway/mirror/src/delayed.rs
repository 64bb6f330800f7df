//! Copies delayed messages that still wait in the source.
//!
//! Such a copy is a standby, due [`GRACE`] after its original. If the source delivers the original while the
//! mirror runs, the standby is recalled and the message is copied like any other, so that offsets can be
//! translated. Otherwise the standby is delivered.
//!
//! Invariant: the mirror may stop at any time. No message is early, and none that was copied is lost.

use super::context::Context;
use super::copies::STANDBY;
use super::errors::Permanent;
use super::ledger::{Assignment, Key};
use super::progress::Board;
use super::records::{Original, REAL_QUEUE, REAL_TOPIC};
use super::source::Link;
use super::waiting::{Due, Held, Waiting};
use futures_util::{StreamExt, stream};
use ringmq::{Admin, ErrorKind, MessageId, Producer, Queue, RecallHandle};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// Time for the source to deliver a message, and for the mirror to see it, ms.
const GRACE: u64 = 5_000;
/// A queue with a longer backlog gets no standbys: they would be due before their originals are reached.
const BEHIND_MAX: u64 = 10_000;
/// Messages that are copied at the same time.
const AT_ONCE: usize = 64;

type TopicAndId = (Arc<str>, MessageId);

/// The delayed messages that wait here.
#[derive(Debug, Default)]
pub(super) struct Standbys(RefCell<HashMap<TopicAndId, Vec<RecallHandle>>>);

/// When the original of a standby is due.
fn due_ms(handle: &RecallHandle) -> u64 {
    unix_ms(handle.deliver_at()).unsigned_abs().saturating_sub(GRACE)
}

impl Standbys {
    /// Reads those of a topic. Fails while a broker is offline that has the topic, or one of these copies.
    pub(super) async fn load(
        &self,
        admin: &Admin,
        topic: &str,
        assigned: &[(Queue, Assignment)],
    ) -> anyhow::Result<()> {
        let check = async || {
            let route = admin.route(topic).await?;
            let away = route.away.iter().filter(|on| on.broker_id == 0).map(|on| &*on.broker);
            let mut needed = away.chain(assigned.iter().map(|(_, to)| &*to.broker));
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

    fn find(&self, topic: &str, id: &str, fits: impl Fn(u64) -> bool) -> Option<RecallHandle> {
        let all = self.0.borrow();
        let known = (!all.is_empty()).then(|| all.get(&(topic.into(), MessageId::of(id))))??;
        known
            .iter()
            .filter(|handle| fits(due_ms(handle)))
            .max_by_key(|handle| due_ms(handle))
            .cloned()
    }

    /// The standby of a message that waits in the source.
    pub(super) fn of(&self, due: &Due) -> Option<RecallHandle> {
        self.find(&due.topic, &due.id, |ms| ms == due.at_ms)
    }

    /// Recalls the standby of a message that the source has delivered.
    pub(super) async fn recall(
        &self,
        admin: &Admin,
        topic: &str,
        delivered: &Original,
    ) -> ringmq::Result<()> {
        // An application may have sent the same message again, for a later time.
        match self.find(topic, &delivered.id(), |ms| ms <= delivered.stored_ms) {
            Some(handle) => self.remove(admin, handle).await,
            None => Ok(()),
        }
    }

    async fn remove(&self, admin: &Admin, handle: RecallHandle) -> ringmq::Result<()> {
        match admin.recall(&handle).await {
            // It has been delivered, which is no reason to wait.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            recalled => recalled?,
        }
        let (mut all, key) =
            (self.0.borrow_mut(), (Arc::clone(&handle.queue().topic), handle.message_id()));
        let mut known = all.remove(&key).unwrap_or_default();
        known.retain(|other| *other != handle);
        if !known.is_empty() {
            all.insert(key, known);
        }
        Ok(())
    }
}

/// What standbys are made with.
pub(super) struct Delayed<'a> {
    pub(super) cx: &'a Context,
    pub(super) producer: &'a Producer,
    pub(super) board: &'a Board,
    pub(super) standbys: &'a Standbys,
}

impl Delayed<'_> {
    /// Gives the messages that wait on a broker their standbys, and recalls those of recalled messages.
    pub(super) async fn copy(
        &self,
        link: &Link,
        waiting: &mut Waiting,
        topics: &BTreeSet<&str>,
    ) -> anyhow::Result<()> {
        for handle in waiting.recalled.iter().filter_map(|due| self.standbys.of(due)) {
            self.standbys.remove(&self.cx.admin, handle).await?;
        }
        let new = waiting
            .held
            .iter_mut()
            .filter(|(due, held)| !held.is_done && topics.contains(&*due.topic));
        let copying = stream::iter(new).map(async |(due, held)| {
            held.is_done =
                self.standbys.of(due).is_some() || self.copy_one(link, due, held).await?;
            Ok(())
        });
        // All end before an error counts: a standby that nobody knows of would be made again.
        copying.buffer_unordered(AT_ONCE).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Returns `false` if this is not the time for it.
    async fn copy_one(&self, link: &Link, due: &Due, held: &Held) -> anyhow::Result<bool> {
        let from = Queue::new(&*due.topic, Arc::clone(&held.place.broker), held.queue);
        let is_near =
            self.board.position(&from).is_some_and(|it| it.is_known && it.behind <= BEHIND_MAX);
        // A running mirror will soon see the message in its queue.
        let is_soon = !self.cx.options.until_end && due.at_ms < now_ms() + GRACE;
        let to =
            self.cx.ledger.get::<Assignment>(Key::Queue(&from))?.filter(|_| is_near && !is_soon);
        let Some(to) = to else { return Ok(false) };
        let Some(original) = link.message(&held.place, held.offset).await? else { return Ok(true) };
        let at = UNIX_EPOCH + Duration::from_millis(due.at_ms.saturating_add(GRACE));
        let sent = match original.copy(&to.queue(&from), &[REAL_TOPIC, REAL_QUEUE]) {
            Ok(copy) => {
                match self.producer.send(copy.deliver_at(at).property(MIRRORED, STANDBY)).await {
                    Err(error) if error.kind() == ErrorKind::Invalid => Err(error.to_string()),
                    sent => Ok(sent?),
                }
            }
            Err(why) => Err(why),
        };
        match sent {
            Ok(receipt) => {
                receipt.recall_handle().into_iter().for_each(|handle| self.standbys.add(handle));
                self.board.count(&from.topic, |of| of.delayed += 1);
            }
            Err(why) => {
                let text = format!(
                    "the delayed message {} of topic {} cannot be copied: {why}",
                    due.id, due.topic
                );
                if !self.cx.options.skip_invalid {
                    return Err(
                        Permanent(format!("{text}. --skip-invalid skips such messages")).into()
                    );
                }
                tracing::warn!("{text}");
                self.cx.ledger.put(Key::SkippedDelayed(due), &true).await?;
                self.board.count(&from.topic, |of| of.missed += 1);
            }
        }
        Ok(true)
    }
}
