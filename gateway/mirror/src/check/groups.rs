//! Checks a consumer group: its order, its offsets, its retries and dead letters, and where its consumers are.

use super::super::context::Context;
use super::super::copies::{self, Consumed, Mark, translate};
use super::super::failures::{Failure, Kind};
use super::super::groups::{AllOffsets, committed};
use super::super::handover;
use super::super::ledger::Key;
use super::places::{self, SourcePlace, Verdict};
use super::report::{ANY, Comparison, GroupComparison, LATER, NONE, STOP, Step};
use super::topics::Topic;
use ringmq::{ErrorKind, Queue};
use std::collections::{BTreeSet, HashMap};

/// What a group has left in the source, on all brokers.
#[derive(Debug, Default)]
pub(super) struct Left {
    /// Retries by name and attempts, since one may be seen twice.
    pub(super) retries: HashMap<(String, u32), SourcePlace>,
    pub(super) letters: u64,
    /// Those that were skipped as invalid, or whose topic is not copied.
    pub(super) abandoned: HashMap<(String, u32), SourcePlace>,
    /// Popped messages on their way to a retry topic.
    pub(super) reviving: u64,
    /// Where it has had any.
    pub(super) used: BTreeSet<SourcePlace>,
}

impl Left {
    /// Counts a failure unless it has been copied. Returns whether it is settled.
    pub(super) async fn count(
        &mut self,
        cx: &Context,
        group: &str,
        topics: &BTreeSet<&str>,
        failure: &Failure,
    ) -> anyhow::Result<bool> {
        let id = failure.name();
        let key = handover::key(group, &id, failure);
        let copied = match failure.topic.as_deref() {
            Some(topic) if topics.contains(topic) => cx.is_copied(key).await?,
            // It belongs to an application that stays in the source.
            Some(_) if !cx.options.topics.is_empty() => return Ok(true),
            _ => cx.is_copied(key).await?.or(Some(false)),
        };
        let place = match failure.kind {
            Kind::Pop(_) => places::POPPED,
            Kind::Retry(_) => places::RETRIES,
            Kind::DeadLetter => places::DEAD_LETTERS,
        };
        self.used.insert(place);
        match (copied, key) {
            (Some(true), _) => {}
            (Some(false), _) => {
                _ = self.abandoned.insert((id.to_string(), failure.attempts), place)
            }
            (None, Key::Letter(..)) => self.letters += 1,
            (None, _) => _ = self.retries.insert((id.to_string(), failure.attempts), place),
        }
        Ok(copied.is_some())
    }

    pub(super) fn report(&self, row: &mut GroupComparison, out: &mut Comparison) {
        (row.retries_pending, row.dead_letters_pending) =
            (self.retries.len() as u64 + self.reviving, self.letters);
        let GroupComparison {
            group, retries_pending: retries, dead_letters_pending: letters, ..
        } = &*row;
        let text = format!(
            "{retries} retries of group {group} are only in the source. They are copied when its consumers have \
             moved here, or after the mirror's --idle-group"
        );
        out.add(STOP, "retries", *retries, text);
        out.add(
            STOP,
            "dead_letters",
            *letters,
            format!("{letters} dead letters of group {group} are not copied yet"),
        );
        out.mark(places::DEAD_LETTERS, Verdict::LeftBehind, *letters);
        out.mark(places::POPPED, Verdict::LeftBehind, self.reviving);
        self.retries.values().for_each(|place| out.mark(*place, Verdict::LeftBehind, 1));
        for &place in &self.used {
            out.mark(place, Verdict::Copied, 1);
            let count = self.abandoned.values().filter(|it| **it == place).count() as u64;
            let text = format!(
                "{count} retries or dead letters of group {group} are invalid here, or their topic was deleted or is not copied"
            );
            out.left_behind(place, "abandoned", count, text);
        }
        let text = format!(
            "group {group} pops in the source, and gets those retries only if it pops here too"
        );
        out.add(NONE, "pops", self.used.contains(&places::POPPED).into(), text);
        let text = format!(
            "group {group} has retries in %RETRY%{group}, which POP and gRPC consumers do not read here. Keep \
             its push consumers until they are consumed"
        );
        out.add(NONE, "retry_topic", self.used.contains(&places::RETRIES).into(), text);
    }
}

/// Checks a group that is orderly in the source.
pub(super) async fn orderly(cx: &Context, group: &str, out: &mut Comparison) -> anyhow::Result<()> {
    let remedy = match cx.admin.describe_group(group).await {
        Ok(here) if here.settings.orderly => return Ok(()),
        Ok(_) => format!("run `ringmq group alter {group} --orderly on`"),
        Err(error) if error.kind() == ErrorKind::NotFound => "start the mirror".to_owned(),
        Err(error) => return Err(error.into()),
    };
    let text = format!(
        "group {group} is orderly only in the source, so its gRPC consumers can get messages out of order here: {remedy}"
    );
    out.add(ANY, "order", 1, text);
    Ok(())
}

/// The source offset of each group and queue when the check began.
pub(super) type Goals = HashMap<(String, Queue), u64>;

/// Checks the offsets of a group in a topic.
pub(super) async fn offsets(
    cx: &Context,
    (name, topic): (&str, &Topic),
    (offsets, goals): (&AllOffsets<'_>, &mut Goals),
    row: &mut GroupComparison,
    out: &mut Comparison,
) -> anyhow::Result<()> {
    let group = row.group.clone();
    let source =
        |from: &Queue| offsets.get(&*from.broker).and_then(|it| it.get(&group, from)).unwrap_or(0);
    let assigned = topic.queues.iter().filter_map(|(from, to)| Some((from, to.as_ref()?)));
    let consumed: Consumed<'_> =
        assigned.map(|(from, to)| (copies::name(from), (source(from), to))).collect();
    let [mut old, mut late, mut ahead, mut behind, mut unread, mut missed] = [0; 6];
    for (from, to) in &topic.queues {
        row.queues += 1;
        let Some(to) = to else { continue };
        let (queue, now) = (to.queue(from), source(from));
        // An offset beyond the end of its queue is translated as that end.
        let now = now.min(cx.link(&from.broker).await?.end(from).await?);
        let goal = *goals.entry((group.clone(), from.clone())).or_insert(now);
        let translated = cx.ledger.get::<u64>(Key::Offset(&group, from, to.topic_id))?;
        let here = match translated {
            Some(_) => committed(cx, &group, &queue).await?,
            None => None,
        };
        let (Some(translated), Some(here)) = (translated, here) else {
            old += 1;
            continue;
        };
        if translated == now {
            row.offsets_current += 1;
        } else if row.is_in_source && translated >= goal {
            late += 1;
        } else {
            old += 1;
        }
        let around = cx.admin.pull(&queue, here.saturating_sub(1), 1).await?;
        // A group that is further has consumed here, so its offset in the source says nothing.
        if let Some(expired) = topic.expired.get(from).filter(|_| here <= around.min_offset) {
            missed += expired.end.saturating_sub(expired.start.max(now));
        }
        let last = around.records.first().filter(|last| last.offset() < here).and_then(Mark::of);
        let is_unconsumed = |mark: Mark<'_>| {
            consumed.get(mark.queue).is_some_and(|(it, to)| {
                mark.offset >= (*it).max(translated) && !to.is_orphan(here - 1)
            })
        };
        ahead += u64::from(last.is_some_and(is_unconsumed));
        if translated == now {
            // A message that was sent here, or copied from another queue, can hold the offset back.
            let end = topic.copies_ends.get(from).copied().unwrap_or(0).max(here + 1);
            let next = copies::first_original(&cx.admin, (from, to), here..end).await?;
            behind += u64::from(next.is_some_and(|next| next < now));
        }
        if topic.moves_keys {
            let all =
                consumed.iter().map(|(queue, (_, to))| (queue.clone(), (u64::MAX, *to))).collect();
            unread += u64::from(
                translate(&cx.admin, &queue, here, &all).await? > here.max(around.min_offset),
            );
        }
    }
    out.mark(places::OFFSETS, Verdict::Copied, row.offsets_current);
    out.mark(places::OFFSETS, Verdict::LeftBehind, row.queues - row.offsets_current);
    let text = format!(
        "group {group} has not consumed {missed} messages of topic {name} in the source whose copies have expired or \
         were purged here: let it consume them there"
    );
    out.left_behind(places::OFFSETS, "expired", missed, text);
    let what = |count: u64| format!("in {count} queues of topic {name}, group {group}");
    out.add(
        ANY,
        "offsets",
        old,
        format!("{} has no translated offset, or an old one: start the mirror", what(old)),
    );
    out.add(LATER, "offsets", late, format!("{} has moved on in the source", what(late)));
    let text = format!(
        "{} is further here than in the source, and would miss messages. If it has not consumed them here, stop the \
         mirror, run `ringmq group rm {group}`, and start the mirror",
        what(ahead)
    );
    out.add(ANY, "ahead", if row.is_in_source && !row.is_here { ahead } else { 0 }, text);
    out.add(
        NONE,
        "repeats",
        behind,
        format!("{} gets messages again that it has consumed in the source", what(behind)),
    );
    let text = format!(
        "{} has copies left to consume. New messages of a key may go to another queue and overtake them",
        what(unread)
    );
    out.add(&[Step::Producers], "order", unread, text);
    Ok(())
}
