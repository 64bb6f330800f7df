//! Copies the messages of one queue.
//!
//! Invariant: after a start, an error or a change of master, copying continues behind the last copy whose
//! original the source still has. A master that was elected without the latest messages gives their offsets
//! to others, and those are copied too.

use super::context::Context;
use super::copies::{self, Backwards, Mark};
use super::delayed::Standbys;
use super::errors::{Outage, Permanent, code_of};
use super::gather::gather;
use super::ledger::{Assignment, Key};
use super::progress::{Board, Position};
use super::records::Original;
use super::requests::Pulled;
use super::source::Link;
use anyhow::Context as _;
use futures_util::future::join;
use ringmq::{ErrorKind, Message, Producer, Queue};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_gateway_rocketmq::codec::codes::answer;
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A batch has at most 4 MiB with its headers.
const BATCH_BYTES: usize = 2 << 20;
/// Queues that read a backlog at the same time. Each holds two batches.
pub(super) const BACKLOGS: usize = 32;
/// Batches of a backlog that a queue copies before the next one has its turn.
const BATCHES_A_TURN: usize = 16;
/// How often a source queue is compared that has fewer messages than were copied.
const SHORTER_PAUSE: Duration = Duration::from_secs(1);

/// What all queues are copied with.
pub(super) struct Copying<'a> {
    pub(super) cx: &'a Context,
    pub(super) producer: &'a Producer,
    pub(super) board: &'a Board,
    pub(super) standbys: &'a Standbys,
    pub(super) backlogs: Semaphore,
}

/// Copies one queue.
struct Copier<'a> {
    with: &'a Copying<'a>,
    from: &'a Queue,
    name: String,
    to: Assignment,
    queue: Queue,
    /// The source offset behind the last copy, if there is one, and the `gaps` of its mark.
    after_last: Option<u64>,
    gaps: u64,
    /// The end of the queue here after the last batch.
    end_here: u64,
}

impl Copying<'_> {
    /// Copies a queue until the source no longer has it; with `until_end`, up to its present end.
    pub(super) async fn copy(&self, from: &Queue, to: Assignment) -> anyhow::Result<()> {
        let (name, queue) = (copies::name(from), to.queue(from));
        let mut copier =
            Copier { with: self, from, name, to, queue, after_last: None, gaps: 0, end_here: 0 };
        let (mut outage, mut end) = (self.cx.outage(), None);
        loop {
            let is_listed =
                self.cx.brokers().iter().any(|on| on.queues(&from.topic).contains(from));
            let followed = match is_listed {
                true => copier.follow(&mut outage, &mut end).await,
                false => break,
            };
            match followed {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if code_of(&error) == Some(answer::TOPIC_NOT_EXIST) => break,
                Err(error) => {
                    let known = self.board.position(from).unwrap_or_default();
                    self.board.set(from, Some(Position { is_known: false, ..known }));
                    outage.after(error.context(format!("copying {from}"))).await?;
                }
            }
        }
        tracing::warn!("the source no longer has {from}, or lets nobody read it; its copies stay");
        self.board.set(from, None);
        Ok(())
    }
}

impl Copier<'_> {
    /// Copies over one connection. Returns whether it is done; otherwise it must begin again.
    async fn follow(&mut self, outage: &mut Outage, end: &mut Option<u64>) -> anyhow::Result<bool> {
        let (with, from) = (self.with, self.from);
        let (link, until_end) = (with.cx.link(&from.broker).await?, with.cx.options.until_end);
        let bounds = link.bounds(from).await?;
        let end = *end.get_or_insert(bounds.end);
        let mut at = self.resume(&link, bounds.clone()).await?;
        self.report(at, bounds.end, None);
        if at > bounds.end && !until_end {
            outage.end();
            tokio::time::sleep(SHORTER_PAUSE).await;
            return Ok(false);
        }
        let mut is_behind = at < bounds.end;
        while !until_end || at < end.min(bounds.end) {
            let cluster = with.cx.cluster();
            let master = cluster.brokers.get(&*from.broker).and_then(|on| on.master.as_ref().ok());
            if master.is_some_and(|master| *master != link.address) {
                return Ok(false);
            }
            let _turn = if is_behind { Some(with.backlogs.acquire().await?) } else { None };
            let mut pulled = gather(&link, from, at, !is_behind).await?;
            // A turn lasts for some batches, so that the next one is read while one is stored.
            for left in (0..BATCHES_A_TURN).rev() {
                if pulled.next < at {
                    return Ok(false);
                }
                let reads_on =
                    is_behind && left > 0 && pulled.next > at && pulled.next < pulled.max;
                let reading = async {
                    if reads_on {
                        Some(gather(&link, from, pulled.next, false).await)
                    } else {
                        None
                    }
                };
                // Both end before an error counts: a batch in flight must not be sent again.
                let (stored, read) = join(self.store(at, &pulled), reading).await;
                stored?;
                outage.end();
                anyhow::ensure!(
                    pulled.next > at || at >= pulled.max || !is_behind,
                    "the source cannot read offset {at}"
                );
                at = pulled.next;
                self.report(at, pulled.max, pulled.originals.last());
                let Some(read) = read else { break };
                pulled = read?;
            }
            is_behind = at < pulled.max;
        }
        Ok(true)
    }

    fn report(&self, next: u64, max: u64, last: Option<&Original>) {
        let behind = max.saturating_sub(next);
        let age_ms =
            last.filter(|_| behind > 0).map_or(0, |last| now_ms().saturating_sub(last.stored_ms));
        let position =
            Position { next, behind, lag: Duration::from_millis(age_ms), is_known: true };
        self.with.board.set(self.from, Some(position));
    }

    /// Returns the source offset at which copying continues. It is beyond `bounds` if the source has lost its
    /// last messages and has got no others yet.
    async fn resume(&mut self, link: &Link, bounds: std::ops::Range<u64>) -> anyhow::Result<u64> {
        let (cx, queue) = (self.with.cx, self.queue.clone());
        let mut records = Backwards::new(&cx.admin, &queue, self.to.floor).await?;
        let (mut newest, mut agreed, mut first_orphan) = (None, None, records.end);
        self.end_here = records.end;
        while let Some(record) = records.next().await? {
            let Some(mark) = Mark::of(&record).filter(|mark| mark.queue == self.name) else {
                continue;
            };
            // An orphan counts too: no later copy may look like its neighbour.
            newest.get_or_insert((mark.offset + 1, mark.gaps));
            if copies::own(&record, &self.name, &self.to).is_none() {
                continue;
            }
            let is_there = mark.offset < bounds.start
                || mark.offset < bounds.end
                    && link.message(self.from, mark.offset).await?.is_none_or(|it| it.is(&record));
            if is_there {
                agreed = Some(mark.offset + 1);
                break;
            }
            first_orphan = record.offset();
        }
        (self.after_last, self.gaps) =
            (newest.map(|(after, _)| after), newest.map_or(0, |(_, gaps)| gaps));
        let next = match agreed {
            Some(next) => next,
            None if newest.is_none() && records.min > self.to.floor => {
                self.after_expired(link).await?.max(bounds.start)
            }
            None => bounds.start,
        };
        if first_orphan < records.end {
            if next >= bounds.end {
                return Ok(bounds.end + 1);
            }
            tracing::warn!(
                "the source has lost messages of {} that were copied, from offset {next} on. Their copies \
                 stay, and the messages that took their place follow",
                self.from
            );
            self.to.orphans.push(first_orphan..records.end);
            cx.ledger.put(Key::Queue(self.from), &self.to).await?;
        }
        Ok(next)
    }

    /// Where a queue begins whose copies may all have expired: what is older than the rest counts as expired too.
    async fn after_expired(&self, link: &Link) -> anyhow::Result<u64> {
        let admin = &self.with.cx.admin;
        let oldest = match admin.pull(&self.queue, 0, 1).await?.records.first() {
            Some(first) => Some(first.stored_at()),
            None => {
                let stats = admin.topic_stats(&self.queue.topic).await?;
                stats
                    .into_iter()
                    .find(|stats| stats.queue == self.queue)
                    .and_then(|it| it.last_stored_at)
            }
        };
        match oldest {
            Some(oldest) => link.offset_at(self.from, unix_ms(oldest)).await,
            None => Ok(0),
        }
    }

    /// Stores what was pulled from `at` on.
    async fn store(&mut self, mut at: u64, pulled: &Pulled) -> anyhow::Result<()> {
        let (mut first, mut bytes) = (0, 0);
        let mut copies = Vec::with_capacity(pulled.originals.len());
        for (number, original) in pulled.originals.iter().enumerate() {
            self.note_deleted(at..original.offset).await?;
            at = original.offset + 1;
            if original.was_held() {
                self.with.standbys.recall(&self.with.cx.admin, &self.from.topic, original).await?;
            }
            let copy = original.copy(&self.queue, &[]);
            // The copy of a compressed body is larger.
            let size = original.bytes() + copy.as_ref().map_or(0, |copy| copy.body().len());
            if bytes + size > BATCH_BYTES {
                self.send(&pulled.originals[first..number], std::mem::take(&mut copies)).await?;
                (first, bytes) = (number, 0);
            }
            bytes += size;
            copies.push(copy);
        }
        self.send(&pulled.originals[first..], copies).await?;
        self.note_deleted(at..pulled.next).await
    }

    /// Stores the copies of these originals.
    async fn send(
        &mut self,
        originals: &[Original],
        copies: Vec<Result<Message, String>>,
    ) -> anyhow::Result<()> {
        let (mut all, mut rest) = (copies.into_iter(), originals);
        while !rest.is_empty() {
            let valid = all.as_slice().iter().take_while(|copy| copy.is_ok()).count();
            let (batch, after) = rest.split_at(valid);
            let copies: Vec<Message> = all.by_ref().take(valid).flatten().collect();
            if let Err(error) = self.send_batch(batch, copies).await {
                // Nothing of it was stored. Single sends find the message that is invalid.
                anyhow::ensure!(is_invalid(&error), error);
                for original in batch {
                    let copy = original.copy(&self.queue, &[]).into_iter().collect();
                    match self.send_batch(std::slice::from_ref(original), copy).await {
                        Err(error) if is_invalid(&error) => {
                            self.skip(original, &format!("{error:#}")).await?
                        }
                        sent => sent?,
                    }
                }
            }
            let (Some((invalid, after)), Some(Err(why))) = (after.split_first(), all.next()) else {
                break;
            };
            self.skip(invalid, &why).await?;
            rest = after;
        }
        Ok(())
    }

    async fn send_batch(
        &mut self,
        originals: &[Original],
        copies: Vec<Message>,
    ) -> anyhow::Result<()> {
        let (mut after_last, mut gaps) = (self.after_last, self.gaps);
        let marked = originals.iter().zip(copies).map(|(original, copy)| {
            let offset = original.offset;
            gaps += u64::from(
                after_last.replace(offset + 1).is_some_and(|expected| expected != offset),
            );
            copy.property(MIRRORED, Mark { queue: &self.name, offset, gaps }.text())
        });
        let receipts = match self.with.producer.send_batch(marked.collect::<Vec<_>>()).await {
            // It may still be stored, so only a new run can find out where to continue.
            Err(error) if error.kind() == ErrorKind::Unknown => {
                return Err(Permanent(error.to_string()).into());
            }
            sent => sent?,
        };
        (self.after_last, self.gaps) = (after_last, gaps);
        self.with.board.count(&self.from.topic, |of| of.copied += receipts.len() as u64);
        let Some(offset) = receipts.first().and_then(ringmq::SendReceipt::offset) else {
            return Ok(());
        };
        let expected = std::mem::replace(&mut self.end_here, offset + receipts.len() as u64);
        if offset > expected {
            self.check_alone(expected..offset).await?;
        }
        Ok(())
    }

    /// Others have sent to the queue. Fails if the last of their messages is a copy from the same source queue.
    async fn check_alone(&self, others: std::ops::Range<u64>) -> anyhow::Result<()> {
        let last = self.with.cx.admin.pull(&self.queue, others.end - 1, 1).await?.records.pop();
        if last.is_some_and(|last| Mark::of(&last).is_some_and(|mark| mark.queue == self.name)) {
            let text = format!("another mirror copies topic {} too: run only one", self.from.topic);
            return Err(Permanent(text).into());
        }
        Ok(())
    }

    /// A message cannot be stored here.
    async fn skip(&mut self, original: &Original, why: &str) -> anyhow::Result<()> {
        let text = format!("message {} of {} cannot be copied: {why}", original.offset, self.from);
        if self.to.skipped.contains(&original.offset) {
            return Ok(());
        }
        if !self.with.cx.options.skip_invalid {
            return Err(Permanent(format!("{text}. --skip-invalid skips such messages")).into());
        }
        tracing::warn!("{text}");
        self.to.skipped.insert(original.offset);
        self.note_missed(1).await
    }

    async fn note_deleted(&mut self, offsets: std::ops::Range<u64>) -> anyhow::Result<()> {
        if offsets.is_empty()
            || self.to.deleted.iter().any(|known| known.contains(&(offsets.end - 1)))
        {
            return Ok(());
        }
        let (first, last) = (offsets.start, offsets.end - 1);
        tracing::warn!(
            "{} is missing messages {first} to {last}: RocketMQ has deleted them",
            self.from
        );
        // After a restart, the same messages are found missing again, with more behind them.
        self.to.deleted.retain(|known| known.start != first);
        self.to.deleted.push(offsets);
        self.note_missed(last - first + 1).await
    }

    async fn note_missed(&self, messages: u64) -> anyhow::Result<()> {
        self.with.board.count(&self.from.topic, |of| of.missed += messages);
        self.with
            .cx
            .ledger
            .put(Key::Queue(self.from), &self.to)
            .await
            .context("noting a missed message")
    }
}

fn is_invalid(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ringmq::Error>().is_some_and(|error| error.kind() == ErrorKind::Invalid)
}
