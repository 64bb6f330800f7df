//! Checks a consumer group: its order, its offsets, its retries and dead letters, and where its consumers are.

use super::super::context::MirrorContext;
use super::super::copies::{self, ConsumedOffsets, OriginMark, translate_offset};
use super::super::failures::{FailedMessage, FailureKind};
use super::super::groups::{OffsetsByBroker, target_committed_offset};
use super::super::handover;
use super::super::ledger::LedgerKey;
use super::places::{self, PlaceVerdict, SourcePlace};
use super::report::{
    ALL_STEPS, ClusterComparison, GroupComparison, LATER_STEPS, MigrationStep, NO_STEPS, STOP_STEP,
};
use super::topics::CheckedTopic;
use ringmq::{ErrorKind, Queue};
use std::collections::{BTreeSet, HashMap};

/// The retries and dead letters of a group that are only in the source, on all brokers.
#[derive(Debug, Default)]
pub(super) struct UncopiedFailedMessages {
    /// Retries by name and attempts, since one may be seen twice.
    pub(super) retries: HashMap<(String, u32), SourcePlace>,
    pub(super) dead_letters: u64,
    /// Retries and dead letters that were skipped as invalid, or whose topic is not copied.
    pub(super) abandoned: HashMap<(String, u32), SourcePlace>,
    /// Popped messages in flight to a retry topic.
    pub(super) pops_being_revived: u64,
    /// The source places in which the group has had retries or dead letters.
    pub(super) used_places: BTreeSet<SourcePlace>,
}

impl UncopiedFailedMessages {
    /// Counts a retry or dead letter unless it has been copied. Returns whether it needs no further
    /// visit.
    pub(super) async fn count_if_uncopied(
        &mut self,
        cx: &MirrorContext,
        group: &str,
        topics: &BTreeSet<&str>,
        failure: &FailedMessage,
    ) -> anyhow::Result<bool> {
        let id = failure.deduplication_key();
        let key = handover::ledger_key(group, &id, failure);
        let copied = match failure.topic.as_deref() {
            Some(topic) if topics.contains(topic) => cx.is_copied(key).await?,
            // The message belongs to an application that stays in the source.
            Some(_) if !cx.options.topics.is_empty() => return Ok(true),
            _ => cx.is_copied(key).await?.or(Some(false)),
        };
        let place = match failure.kind {
            FailureKind::PopVisibleAtMs(_) => places::POPPED,
            FailureKind::RetryDueAtMs(_) => places::RETRIES,
            FailureKind::DeadLetter => places::DEAD_LETTERS,
        };
        self.used_places.insert(place);
        match (copied, key) {
            (Some(true), _) => {}
            (Some(false), _) => {
                _ = self.abandoned.insert((id.to_string(), failure.delivery_attempts), place)
            }
            (None, LedgerKey::DeadLetter(..)) => self.dead_letters += 1,
            (None, _) => {
                _ = self.retries.insert((id.to_string(), failure.delivery_attempts), place)
            }
        }
        Ok(copied.is_some())
    }

    pub(super) fn report(&self, row: &mut GroupComparison, out: &mut ClusterComparison) {
        (row.retries_pending, row.dead_letters_pending) =
            (self.retries.len() as u64 + self.pops_being_revived, self.dead_letters);
        let GroupComparison {
            group, retries_pending: retries, dead_letters_pending: letters, ..
        } = &*row;
        let text = format!(
            "{retries} retries of group {group} are only in the source. They are copied when its consumers have \
             moved here, or after the mirror's --idle-group"
        );
        out.add_finding(STOP_STEP, "retries", *retries, text);
        out.add_finding(
            STOP_STEP,
            "dead_letters",
            *letters,
            format!("{letters} dead letters of group {group} are not copied yet"),
        );
        out.raise_verdict(places::DEAD_LETTERS, PlaceVerdict::LeftBehind, *letters);
        out.raise_verdict(places::POPPED, PlaceVerdict::LeftBehind, self.pops_being_revived);
        self.retries
            .values()
            .for_each(|place| out.raise_verdict(*place, PlaceVerdict::LeftBehind, 1));
        for &place in &self.used_places {
            out.raise_verdict(place, PlaceVerdict::Copied, 1);
            let count = self.abandoned.values().filter(|it| **it == place).count() as u64;
            let text = format!(
                "{count} retries or dead letters of group {group} are invalid here, or their topic was deleted or is not copied"
            );
            out.add_left_behind(place, "abandoned", count, text);
        }
        let text = format!(
            "group {group} pops in the source, and gets those retries only if it pops here too"
        );
        out.add_finding(NO_STEPS, "pops", self.used_places.contains(&places::POPPED).into(), text);
        let text = format!(
            "group {group} has retries in %RETRY%{group}, which pull consumers do not read. Give it \
             push, POP or gRPC consumers until they are consumed"
        );
        out.add_finding(
            NO_STEPS,
            "retry_topic",
            self.used_places.contains(&places::RETRIES).into(),
            text,
        );
    }
}

/// Checks a group that is orderly in the source.
pub(super) async fn check_orderly(
    cx: &MirrorContext,
    group: &str,
    out: &mut ClusterComparison,
) -> anyhow::Result<()> {
    let remedy = match cx.admin.describe_group(group).await {
        Ok(target) if target.settings.orderly => return Ok(()),
        Ok(_) => format!("run `ringmq group alter {group} --orderly on`"),
        Err(error) if error.kind() == ErrorKind::NotFound => "start the mirror".to_owned(),
        Err(error) => return Err(error.into()),
    };
    let text = format!(
        "group {group} is orderly only in the source, so its gRPC consumers can get messages out of order here: {remedy}"
    );
    out.add_finding(ALL_STEPS, "order", 1, text);
    Ok(())
}

/// The source offset of each group and queue when the check began.
pub(super) type GroupOffsetsAtCheckStart = HashMap<(String, Queue), u64>;

/// Checks the offsets of a group in a topic.
pub(super) async fn check_offsets(
    cx: &MirrorContext,
    name: &str,
    topic: &CheckedTopic,
    offsets: &OffsetsByBroker<'_>,
    initial_offsets: &mut GroupOffsetsAtCheckStart,
    row: &mut GroupComparison,
    out: &mut ClusterComparison,
) -> anyhow::Result<()> {
    let group = row.group.clone();
    let source =
        |from: &Queue| offsets.get(&*from.broker).and_then(|it| it.get(&group, from)).unwrap_or(0);
    let assigned = topic.queues.iter().filter_map(|(from, to)| Some((from, to.as_ref()?)));
    let consumed: ConsumedOffsets<'_> =
        assigned.map(|(from, to)| (copies::queue_name(from), (source(from), to))).collect();
    let [mut stale, mut lagging, mut ahead, mut behind, mut unread, mut missed] = [0; 6];
    for (from, to) in &topic.queues {
        row.queues += 1;
        let Some(to) = to else { continue };
        let queue = to.target_queue(from);
        let source_offset = source(from);
        // An offset beyond the end of its queue is translated as that end.
        let source_offset =
            source_offset.min(cx.source_connection(&from.broker).await?.max_offset(from).await?);
        let initial =
            *initial_offsets.entry((group.clone(), from.clone())).or_insert(source_offset);
        let translated =
            cx.ledger.get::<u64>(LedgerKey::TranslatedOffset(&group, from, to.topic_id))?;
        let target_offset = match translated {
            Some(_) => target_committed_offset(cx, &group, &queue).await?,
            None => None,
        };
        let (Some(translated), Some(target_offset)) = (translated, target_offset) else {
            stale += 1;
            continue;
        };
        if translated == source_offset {
            row.queues_with_synced_offset += 1;
        } else if row.has_source_consumers && translated >= initial {
            lagging += 1;
        } else {
            stale += 1;
        }
        let around = cx.admin.pull(&queue, target_offset.saturating_sub(1), 1).await?;
        // A group beyond the queue's start has consumed in the target, so its source offset is
        // irrelevant.
        if let Some(expired) =
            topic.expired_source_offsets.get(from).filter(|_| target_offset <= around.min_offset)
        {
            missed += expired.end.saturating_sub(expired.start.max(source_offset));
        }
        let last = around
            .records
            .first()
            .filter(|last| last.offset() < target_offset)
            .and_then(OriginMark::from_record);
        let is_unconsumed = |mark: &OriginMark<'_>| {
            consumed.get(mark.queue).is_some_and(|(it, to)| {
                mark.offset >= (*it).max(translated) && !to.is_original_lost(target_offset - 1)
            })
        };
        if let Some(mark) = last.filter(is_unconsumed) {
            // The mirror commits before it writes the ledger, and the source's offsets are from the
            // start of this round. Only a source offset that is read after the target's is conclusive.
            let mut origins = topic.queues.iter().map(|(origin, _)| origin);
            let origin = origins.find(|it| copies::queue_name(it) == mark.queue).unwrap_or(from);
            let current = cx.source_connection(&origin.broker).await?.committed_offsets().await?;
            ahead += u64::from(mark.offset >= current.get(&group, origin).unwrap_or(0));
        }
        if translated == source_offset {
            // A message that was sent here, or copied from another queue, can hold the offset back.
            let end =
                topic.compared_target_ends.get(from).copied().unwrap_or(0).max(target_offset + 1);
            let next =
                copies::first_copy_source_offset(&cx.admin, from, to, target_offset..end).await?;
            behind += u64::from(next.is_some_and(|next| next < source_offset));
        }
        if topic.may_remap_keys {
            let all =
                consumed.iter().map(|(queue, (_, to))| (queue.clone(), (u64::MAX, *to))).collect();
            unread += u64::from(
                translate_offset(&cx.admin, &queue, target_offset, &all).await?
                    > target_offset.max(around.min_offset),
            );
        }
    }
    out.raise_verdict(places::OFFSETS, PlaceVerdict::Copied, row.queues_with_synced_offset);
    out.raise_verdict(
        places::OFFSETS,
        PlaceVerdict::LeftBehind,
        row.queues - row.queues_with_synced_offset,
    );
    let text = format!(
        "group {group} has not consumed {missed} messages of topic {name} in the source whose copies have expired or \
         were purged here: let it consume them there"
    );
    out.add_left_behind(places::OFFSETS, "expired", missed, text);
    let what = |count: u64| format!("in {count} queues of topic {name}, group {group}");
    out.add_finding(
        ALL_STEPS,
        "offsets",
        stale,
        format!("{} has no translated offset, or an old one: start the mirror", what(stale)),
    );
    out.add_finding(
        LATER_STEPS,
        "offsets",
        lagging,
        format!("{} has moved on in the source", what(lagging)),
    );
    let text = format!(
        "{} is further here than in the source, and would miss messages. If it has not consumed them here, stop the \
         mirror, run `ringmq group rm {group}`, and start the mirror",
        what(ahead)
    );
    out.add_finding(
        ALL_STEPS,
        "ahead",
        if row.has_source_consumers && !row.has_target_consumers { ahead } else { 0 },
        text,
    );
    out.add_finding(
        NO_STEPS,
        "repeats",
        behind,
        format!("{} gets messages again that it has consumed in the source", what(behind)),
    );
    let text = format!(
        "{} has copies left to consume. New messages of a key may go to another queue and overtake them",
        what(unread)
    );
    out.add_finding(&[MigrationStep::Producers], "order", unread, text);
    Ok(())
}
