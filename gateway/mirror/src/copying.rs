//! Copies the messages of one queue.
//!
//! Invariant: after a start, an error or a change of master, copying continues after the last copy
//! whose original the source still has. A master that was elected without the latest messages gives
//! their offsets to new messages, and those are copied too.

use super::context::MirrorContext;
use super::copies::{self, OriginMark, ReverseReader};
use super::delayed::DelayedCopyRecallHandles;
use super::errors::{OutageTracker, PermanentError, response_code};
use super::gather::pull_batch;
use super::ledger::{LedgerKey, QueueMapping};
use super::progress::{MirrorProgress, QueueProgress};
use super::records::SourceMessage;
use super::requests::SourcePullResult;
use super::source::SourceConnection;
use anyhow::Context as _;
use futures_util::future::join;
use ringmq::{ErrorKind, Message, Producer, Queue};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_gateway_rocketmq::codec::codes::response;
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A batch has at most 4 MiB with its headers.
const BATCH_BYTES: usize = 2 << 20;
/// Queues that read a backlog at the same time. Each holds two batches.
pub(super) const BACKLOG_CONCURRENCY: usize = 32;
/// Batches of a backlog that a queue copies before the next one has its turn.
const BATCHES_PER_PERMIT: usize = 16;
/// How often a source queue is compared that has fewer messages than were copied.
const TRUNCATED_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What the copiers of all queues share.
pub(super) struct CopyContext<'a> {
    pub(super) cx: &'a MirrorContext,
    pub(super) producer: &'a Producer,
    pub(super) progress: &'a MirrorProgress,
    pub(super) standbys: &'a DelayedCopyRecallHandles,
    pub(super) backlog_permits: Semaphore,
}

/// Copies one queue.
struct QueueCopier<'a> {
    shared: &'a CopyContext<'a>,
    source_queue: &'a Queue,
    source_queue_name: String,
    mapping: QueueMapping,
    target_queue: Queue,
    /// The source offset after the last copy, if there is one, and the `offset_gap_count` of its mark.
    copied_source_end: Option<u64>,
    offset_gap_count: u64,
    /// The end of the target queue after the last batch.
    target_end: u64,
}

impl CopyContext<'_> {
    /// Copies a queue until the source no longer has it; with `stop_at_initial_end`, up to its present end.
    pub(super) async fn copy_queue(&self, from: &Queue, to: QueueMapping) -> anyhow::Result<()> {
        let name = copies::queue_name(from);
        let queue = to.target_queue(from);
        let mut copier = QueueCopier {
            shared: self,
            source_queue: from,
            source_queue_name: name,
            mapping: to,
            target_queue: queue,
            copied_source_end: None,
            offset_gap_count: 0,
            target_end: 0,
        };
        let mut outage = self.cx.outage_tracker();
        let mut end = None;
        loop {
            let is_listed =
                self.cx.source_brokers().iter().any(|on| on.queues(&from.topic).contains(from));
            let followed = match is_listed {
                true => copier.resume_and_copy(&mut outage, &mut end).await,
                false => break,
            };
            match followed {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if response_code(&error) == Some(response::TOPIC_NOT_EXIST) => break,
                Err(error) => {
                    let known = self.progress.queue_progress(from).unwrap_or_default();
                    self.progress.set_queue_progress(
                        from,
                        Some(QueueProgress { last_request_succeeded: false, ..known }),
                    );
                    outage.back_off_or_give_up(error.context(format!("copying {from}"))).await?;
                }
            }
        }
        tracing::warn!("the source no longer has {from}, or lets nobody read it; its copies stay");
        self.progress.set_queue_progress(from, None);
        Ok(())
    }
}

impl QueueCopier<'_> {
    /// Copies over one connection. Returns whether it is done; otherwise it must begin again.
    async fn resume_and_copy(
        &mut self,
        outage: &mut OutageTracker,
        end: &mut Option<u64>,
    ) -> anyhow::Result<bool> {
        let shared = self.shared;
        let from = self.source_queue;
        let link = shared.cx.source_connection(&from.broker).await?;
        let until_end = shared.cx.options.stop_at_initial_end;
        let bounds = link.offset_range(from).await?;
        let end = *end.get_or_insert(bounds.end);
        let mut at = self.find_resume_offset(&link, bounds.clone()).await?;
        self.report_progress(at, bounds.end, None);
        if at > bounds.end && !until_end {
            outage.reset();
            tokio::time::sleep(TRUNCATED_RECHECK_INTERVAL).await;
            return Ok(false);
        }
        let mut is_behind = at < bounds.end;
        while !until_end || at < end.min(bounds.end) {
            let cluster = shared.cx.source_cluster();
            let master =
                cluster.brokers.get(&*from.broker).and_then(|on| on.master_address.as_ref().ok());
            if master.is_some_and(|master| *master != link.address) {
                return Ok(false);
            }
            let _permit =
                if is_behind { Some(shared.backlog_permits.acquire().await?) } else { None };
            let mut pulled = pull_batch(&link, from, at, !is_behind).await?;
            // A permit is held for some batches, so that the next one is read while one is stored.
            for left in (0..BATCHES_PER_PERMIT).rev() {
                if pulled.next_offset < at {
                    return Ok(false);
                }
                let should_prefetch = is_behind
                    && left > 0
                    && pulled.next_offset > at
                    && pulled.next_offset < pulled.max_offset;
                let reading = async {
                    if should_prefetch {
                        Some(pull_batch(&link, from, pulled.next_offset, false).await)
                    } else {
                        None
                    }
                };
                // Both finish before an error is returned: a batch in flight must not be sent
                // again.
                let (stored, read) = join(self.copy_pulled_messages(at, &pulled), reading).await;
                stored?;
                outage.reset();
                anyhow::ensure!(
                    pulled.next_offset > at || at >= pulled.max_offset || !is_behind,
                    "the source cannot read offset {at}"
                );
                at = pulled.next_offset;
                self.report_progress(at, pulled.max_offset, pulled.messages.last());
                let Some(read) = read else { break };
                pulled = read?;
            }
            is_behind = at < pulled.max_offset;
        }
        Ok(true)
    }

    fn report_progress(&self, next: u64, max: u64, last: Option<&SourceMessage>) {
        let behind = max.saturating_sub(next);
        let age_ms =
            last.filter(|_| behind > 0).map_or(0, |last| now_ms().saturating_sub(last.stored_ms));
        let position = QueueProgress {
            next_source_offset: next,
            lag_messages: behind,
            lag: Duration::from_millis(age_ms),
            last_request_succeeded: true,
        };
        self.shared.progress.set_queue_progress(self.source_queue, Some(position));
    }

    /// Returns the source offset at which copying continues. It is beyond `bounds` if the source has lost its
    /// last messages and has got no others yet.
    async fn find_resume_offset(
        &mut self,
        link: &SourceConnection,
        bounds: std::ops::Range<u64>,
    ) -> anyhow::Result<u64> {
        let cx = self.shared.cx;
        let queue = self.target_queue.clone();
        let mut records = ReverseReader::new(&cx.admin, &queue, self.mapping.floor).await?;
        let mut newest = None;
        let mut last_match_end = None;
        let mut first_orphan = records.end_offset;
        self.target_end = records.end_offset;
        while let Some(record) = records.next().await? {
            let Some(mark) = OriginMark::from_record(&record)
                .filter(|mark| mark.queue == self.source_queue_name)
            else {
                continue;
            };
            // An orphan counts too: no later copy may look like its neighbour.
            newest.get_or_insert((mark.offset + 1, mark.offset_gap_count));
            if copies::mark_if_copy_of(&record, &self.source_queue_name, &self.mapping).is_none() {
                continue;
            }
            let is_in_source = mark.offset < bounds.start
                || mark.offset < bounds.end
                    && link
                        .message_at(self.source_queue, mark.offset)
                        .await?
                        .is_none_or(|it| it.matches_record(&record));
            if is_in_source {
                last_match_end = Some(mark.offset + 1);
                break;
            }
            first_orphan = record.offset();
        }
        (self.copied_source_end, self.offset_gap_count) =
            (newest.map(|(after, _)| after), newest.map_or(0, |(_, gaps)| gaps));
        let next = match last_match_end {
            Some(next) => next,
            None if newest.is_none() && records.min_offset > self.mapping.floor => {
                self.start_after_expired(link).await?.max(bounds.start)
            }
            None => bounds.start,
        };
        if first_orphan < records.end_offset {
            if next >= bounds.end {
                return Ok(bounds.end + 1);
            }
            tracing::warn!(
                "the source has lost messages of {} that were copied, from offset {next} on. Their copies \
                 stay, and the messages that took their place follow",
                self.source_queue
            );
            self.mapping.orphans.push(first_orphan..records.end_offset);
            cx.ledger.put(LedgerKey::QueueMapping(self.source_queue), &self.mapping).await?;
        }
        Ok(next)
    }

    /// The source offset to start from if all copies may have expired. Messages older than the
    /// oldest one in the target count as expired too.
    async fn start_after_expired(&self, link: &SourceConnection) -> anyhow::Result<u64> {
        let admin = &self.shared.cx.admin;
        let oldest = match admin.pull(&self.target_queue, 0, 1).await?.records.first() {
            Some(first) => Some(first.stored_at()),
            None => {
                let stats = admin.topic_stats(&self.target_queue.topic).await?;
                stats
                    .into_iter()
                    .find(|stats| stats.queue == self.target_queue)
                    .and_then(|it| it.last_stored_at)
            }
        };
        match oldest {
            Some(oldest) => link.offset_at_time(self.source_queue, unix_ms(oldest)).await,
            None => Ok(0),
        }
    }

    /// Stores what was pulled from `source_offset` on.
    async fn copy_pulled_messages(
        &mut self,
        mut source_offset: u64,
        pulled: &SourcePullResult,
    ) -> anyhow::Result<()> {
        let mut first = 0;
        let mut bytes = 0;
        let mut copies = Vec::with_capacity(pulled.messages.len());
        for (number, original) in pulled.messages.iter().enumerate() {
            self.record_deleted_in_source(source_offset..original.offset).await?;
            source_offset = original.offset + 1;
            if original.was_delayed_or_transactional() {
                self.shared
                    .standbys
                    .recall_copy_of_delivered(
                        &self.shared.cx.admin,
                        &self.source_queue.topic,
                        original,
                    )
                    .await?;
            }
            let copy = original.to_message(&self.target_queue, &[]);
            // The copy of a compressed body is larger.
            let size =
                original.estimated_bytes() + copy.as_ref().map_or(0, |copy| copy.body().len());
            if bytes + size > BATCH_BYTES {
                self.send(&pulled.messages[first..number], std::mem::take(&mut copies)).await?;
                (first, bytes) = (number, 0);
            }
            bytes += size;
            copies.push(copy);
        }
        self.send(&pulled.messages[first..], copies).await?;
        self.record_deleted_in_source(source_offset..pulled.next_offset).await
    }

    /// Stores the copies of these originals.
    async fn send(
        &mut self,
        originals: &[SourceMessage],
        copies: Vec<Result<Message, String>>,
    ) -> anyhow::Result<()> {
        let mut all = copies.into_iter();
        let mut rest = originals;
        while !rest.is_empty() {
            let valid = all.as_slice().iter().take_while(|copy| copy.is_ok()).count();
            let (batch, after) = rest.split_at(valid);
            let copies: Vec<Message> = all.by_ref().take(valid).flatten().collect();
            if let Err(error) = self.send_batch(batch, copies).await {
                // Nothing of the batch was stored. Single sends find the message that is invalid.
                anyhow::ensure!(is_invalid(&error), error);
                for original in batch {
                    let copy = original.to_message(&self.target_queue, &[]).into_iter().collect();
                    match self.send_batch(std::slice::from_ref(original), copy).await {
                        Err(error) if is_invalid(&error) => {
                            self.skip_invalid(original, &format!("{error:#}")).await?
                        }
                        sent => sent?,
                    }
                }
            }
            let (Some((invalid, after)), Some(Err(reason))) = (after.split_first(), all.next())
            else {
                break;
            };
            self.skip_invalid(invalid, &reason).await?;
            rest = after;
        }
        Ok(())
    }

    async fn send_batch(
        &mut self,
        originals: &[SourceMessage],
        copies: Vec<Message>,
    ) -> anyhow::Result<()> {
        let mut after_last = self.copied_source_end;
        let mut gaps = self.offset_gap_count;
        let marked = originals.iter().zip(copies).map(|(original, copy)| {
            let offset = original.offset;
            gaps += u64::from(
                after_last.replace(offset + 1).is_some_and(|expected| expected != offset),
            );
            copy.property(
                MIRRORED,
                OriginMark { queue: &self.source_queue_name, offset, offset_gap_count: gaps }
                    .encode(),
            )
        });
        let sent = self.shared.producer.send_batch(marked.collect::<Vec<_>>()).await;
        let receipts = sent.map_err(|error| failed_copy(error.kind(), error.into()))?;
        (self.copied_source_end, self.offset_gap_count) = (after_last, gaps);
        self.shared.progress.update_topic(&self.source_queue.topic, |counts| {
            counts.copied += receipts.len() as u64
        });
        let Some(offset) = receipts.first().and_then(ringmq::SendReceipt::offset) else {
            return Ok(());
        };
        let expected = std::mem::replace(&mut self.target_end, offset + receipts.len() as u64);
        if offset > expected {
            self.check_no_other_mirror(expected..offset).await?;
        }
        Ok(())
    }

    /// Others have sent to the queue. Fails if the last of their messages is a copy from the same source queue.
    async fn check_no_other_mirror(&self, others: std::ops::Range<u64>) -> anyhow::Result<()> {
        let last =
            self.shared.cx.admin.pull(&self.target_queue, others.end - 1, 1).await?.records.pop();
        if last.is_some_and(|last| {
            OriginMark::from_record(&last).is_some_and(|mark| mark.queue == self.source_queue_name)
        }) {
            let text = format!(
                "another mirror copies topic {} too: run only one",
                self.source_queue.topic
            );
            return Err(PermanentError(text).into());
        }
        Ok(())
    }

    /// Skips a message that the target cannot store, or fails without `--skip-invalid`.
    async fn skip_invalid(&mut self, original: &SourceMessage, reason: &str) -> anyhow::Result<()> {
        let text = format!(
            "message {} of {} cannot be copied: {reason}",
            original.offset, self.source_queue
        );
        if self.mapping.skipped.contains(&original.offset) {
            return Ok(());
        }
        self.shared.cx.skip_or_fail(&text)?;
        self.mapping.skipped.insert(original.offset);
        self.record_missed(1).await
    }

    async fn record_deleted_in_source(
        &mut self,
        offsets: std::ops::Range<u64>,
    ) -> anyhow::Result<()> {
        if offsets.is_empty()
            || self.mapping.deleted.iter().any(|known| known.contains(&(offsets.end - 1)))
        {
            return Ok(());
        }
        let first = offsets.start;
        let last = offsets.end - 1;
        tracing::warn!(
            "{} is missing messages {first} to {last}: RocketMQ has deleted them",
            self.source_queue
        );
        // After a restart, the same messages are found missing again, with more after them.
        self.mapping.deleted.retain(|known| known.start != first);
        self.mapping.deleted.push(offsets);
        self.record_missed(last - first + 1).await
    }

    async fn record_missed(&self, messages: u64) -> anyhow::Result<()> {
        self.shared
            .progress
            .update_topic(&self.source_queue.topic, |counts| counts.missed += messages);
        self.shared
            .cx
            .ledger
            .put(LedgerKey::QueueMapping(self.source_queue), &self.mapping)
            .await
            .context("noting a missed message")
    }
}

fn is_invalid(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ringmq::Error>().is_some_and(|error| error.kind() == ErrorKind::Invalid)
}

/// The error of a batch that has failed. If the batch may or may not stay, the mirror stops: only a
/// new run can find out where to continue.
fn failed_copy(kind: ErrorKind, error: anyhow::Error) -> anyhow::Error {
    match kind {
        ErrorKind::Unknown | ErrorKind::StoredWeaker => PermanentError(error.to_string()).into(),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::errors::is_permanent;

    #[test]
    fn an_under_replicated_copy_stops_the_mirror_and_a_rejected_one_does_not() {
        let stops = |kind| is_permanent(&failed_copy(kind, anyhow::anyhow!("no slave")));
        assert!(stops(ErrorKind::StoredWeaker) && stops(ErrorKind::Unknown));
        assert!(!stops(ErrorKind::Busy));
    }
}
