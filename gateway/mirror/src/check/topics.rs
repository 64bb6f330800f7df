//! Checks the topics: their messages, their delayed messages, and whether keys stay in their queues.

use super::super::cluster::SourceCluster;
use super::super::context::MirrorContext;
use super::super::copies::{self, ReverseReader};
use super::super::delayed::DelayedCopyRecallHandles;
use super::super::ledger::{LedgerKey, QueueMapping};
use super::super::pending::PendingMessages;
use super::super::system::TIMER_TOPIC;
use super::super::topics::{source_message_type, topic_ids_by_writable_queue};
use super::messages::QueueComparison;
use super::places::{self, PlaceVerdict};
use super::report::{
    ALL_STEPS, ClusterComparison, LATER_STEPS, NO_STEPS, STOP_STEP, TopicComparison,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use ringmq::{MessageType, Queue, TopicRoute};
use std::collections::BTreeMap;
use std::ops::Range;

/// Queues that are compared at the same time.
const COMPARE_CONCURRENCY: usize = 8;
/// The search for queues beyond the readable ones ends after this many empty ones.
const EMPTY_QUEUES_MAX: u32 = 16;
const RECOPY_ADVICE: &str = "stop the mirror, delete the topic here, and start the mirror";

/// A topic as one round has found it.
#[derive(Debug, Default)]
pub(super) struct CheckedTopic {
    /// Its source queues on brokers that respond, and where their copies are.
    pub(super) queues: Vec<(Queue, Option<QueueMapping>)>,
    /// For each source queue, [`QueueComparison::copies_end`].
    pub(super) compared_target_ends: BTreeMap<Queue, u64>,
    /// For each source queue, the source offsets whose copies have expired.
    pub(super) expired_source_offsets: BTreeMap<Queue, Range<u64>>,
    /// A producer that moves here may send a key to another queue than the one with its copies.
    pub(super) may_remap_keys: bool,
}

/// Compares a topic. `compared` has the state of its queues, and `pending_by_broker` that of the brokers that respond.
pub(super) async fn check_topic(
    cx: &MirrorContext,
    cluster: &SourceCluster,
    topic: &str,
    compared: &mut BTreeMap<Queue, QueueComparison>,
    pending_by_broker: &BTreeMap<&str, &PendingMessages>,
    out: &mut ClusterComparison,
) -> anyhow::Result<CheckedTopic> {
    let route = cx.target_route(topic).await?;
    let mut queues = Vec::new();
    for from in cluster
        .queues(topic)
        .into_iter()
        .filter(|from| pending_by_broker.contains_key(&*from.broker))
    {
        let to = route
            .as_ref()
            .map(|route| cx.current_queue_mapping(&from, route))
            .transpose()?
            .flatten();
        compared.entry(from.clone()).or_default();
        queues.push((from, to));
    }
    let assigned: BTreeMap<_, _> = queues.iter().map(|(from, to)| (from, to.as_ref())).collect();
    compared.retain(|from, _| assigned.contains_key(from));
    let comparing = stream::iter(compared.iter_mut())
        .map(|(from, state)| state.compare_new_messages(cx, from, assigned[from]));
    comparing.buffer_unordered(COMPARE_CONCURRENCY).try_collect::<()>().await?;

    let sum = |value: fn(&QueueComparison) -> u64| compared.values().map(value).sum::<u64>();
    let mut row = TopicComparison {
        topic: topic.to_owned(),
        queues: cluster.queues(topic).len() as u64,
        messages: sum(|it| {
            it.source_offsets.end.max(it.next_source_offset).saturating_sub(it.source_offsets.start)
        }),
        identical_copies: sum(|it| it.equal_count),
        uncopied_messages: sum(|it| it.source_offsets.end.saturating_sub(it.next_source_offset)),
        newest_ms: compared.values().filter_map(|it| it.newest_ms).max(),
        ..TopicComparison::default()
    };
    let unreadable =
        cluster.topic_configs(topic).filter(|(_, config)| !config.is_readable()).count() as u64;
    out.add_finding(ALL_STEPS, "unreadable", unreadable, format!("topic {topic} is not readable on {unreadable} brokers of the source: set its `perm` to 4 or 6"));
    let new = queues.iter().filter(|(_, to)| to.is_none()).count() as u64;
    out.add_finding(
        ALL_STEPS,
        "queues",
        new,
        format!("{new} queues of topic {topic} are not mirrored: start the mirror"),
    );
    let purged = match compared.values().any(|it| it.has_expired) {
        true => {
            format!(", or their copies have expired or were purged. In that case, {RECOPY_ADVICE}")
        }
        false => String::new(),
    };
    // Under traffic the mirror is always a little behind, which consumers can wait for.
    let blocks = if sum(|it| {
        it.initial_end.unwrap_or(0).min(it.source_offsets.end).saturating_sub(it.next_source_offset)
    }) > 0
    {
        ALL_STEPS
    } else {
        LATER_STEPS
    };
    out.add_finding(
        blocks,
        "behind",
        row.uncopied_messages,
        format!("{} messages of topic {topic} are not copied yet{purged}", row.uncopied_messages),
    );
    out.raise_verdict(places::MESSAGES, PlaceVerdict::Copied, row.messages);
    out.raise_verdict(places::MESSAGES, PlaceVerdict::CannotTell, unreadable);
    out.raise_verdict(
        places::MESSAGES,
        PlaceVerdict::LeftBehind,
        row.uncopied_messages + sum(|it| it.missing.count + it.different.count),
    );
    let count = sum(|it| it.light_queue_messages);
    let text = format!(
        "{count} messages of topic {topic} are in light message queues too, which are not copied"
    );
    out.add_left_behind(places::LIGHT_QUEUES, "excluded", count, text);
    report_hidden_queues(cx, cluster, topic, route.as_ref(), pending_by_broker, out).await?;
    report_losses(topic, &queues, compared, out);
    report_delayed(cx, pending_by_broker, route.is_some(), &mut row, out).await?;
    out.topics.push(row);
    let is_split = |route: &TopicRoute| {
        route.brokers.iter().any(|on| on.latest_per_key)
            && topic_ids_by_writable_queue(route).len() > 1
    };
    let text = format!(
        "topic {topic} is compacted here, and its keys stay in the queues that the source had. Producers other than \
         RocketMQ's choose other queues, where new values do not replace them. For those, create it with one queue"
    );
    out.add_finding(
        NO_STEPS,
        "compacted_queues",
        route.as_ref().is_some_and(is_split).into(),
        text,
    );
    let is_hashed = source_message_type(cluster, topic).is_ok_and(|kind| kind == MessageType::Fifo)
        || compared.values().any(|it| it.has_sharding_keys);
    let moves_keys =
        is_hashed || !route.is_some_and(|route| preserves_queue_indexes(cluster, &route, &queues));
    let copies_ends = compared.iter().map(|(from, it)| (from.clone(), it.copies_end)).collect();
    let expired = compared
        .iter()
        .map(|(from, it)| (from.clone(), it.source_offsets.start..it.expired_end))
        .collect();
    Ok(CheckedTopic {
        queues,
        compared_target_ends: copies_ends,
        expired_source_offsets: expired,
        may_remap_keys: moves_keys,
    })
}

/// Reports messages without a copy in queues that are not readable in the source, as after its
/// queue count was reduced.
async fn report_hidden_queues(
    cx: &MirrorContext,
    cluster: &SourceCluster,
    topic: &str,
    route: Option<&TopicRoute>,
    pending_by_broker: &BTreeMap<&str, &PendingMessages>,
    out: &mut ClusterComparison,
) -> anyhow::Result<()> {
    for (broker, config) in
        cluster.topic_configs(topic).filter(|(on, _)| pending_by_broker.contains_key(&*on.name))
    {
        let link = broker.connection(&cx.source_connections).await?;
        let mut id = config.read_queue_nums;
        let mut count = 0;
        let mut needed = 0;
        // A gateway rejects requests for queues that it does not list.
        let unlisted = if link.is_gateway.get() { 0 } else { EMPTY_QUEUES_MAX };
        let mut end = id.max(config.write_queue_nums).saturating_add(unlisted);
        while id < end {
            let from = Queue::new(topic, &*broker.name, id);
            id += 1;
            let to =
                route.map(|route| cx.current_queue_mapping(&from, route)).transpose()?.flatten();
            if link.max_offset(&from).await? == 0 && to.is_none() {
                continue;
            }
            end = end.max(id.saturating_add(unlisted));
            let mut uncopied = link.offset_range(&from).await?;
            if let Some(to) = to {
                let queue = to.target_queue(&from);
                let name = copies::queue_name(&from);
                let mut records = ReverseReader::new(&cx.admin, &queue, to.floor).await?;
                while let Some(record) = records.next().await? {
                    let Some(mark) = copies::mark_if_copy_of(&record, &name, &to) else { continue };
                    uncopied.start = uncopied.start.max(mark.offset + 1);
                    break;
                }
            }
            if !uncopied.is_empty() {
                (count, needed) = (count + uncopied.end - uncopied.start, id);
            }
        }
        let text = format!(
            "{count} messages of topic {topic} are in queues that nobody can read on broker {}: set its `readQueueNums` \
             to {needed}",
            broker.name
        );
        out.add_left_behind(places::HIDDEN_QUEUES, "unreadable", count, text);
    }
    Ok(())
}

/// Reports messages without an equal copy.
fn report_losses(
    topic: &str,
    queues: &[(Queue, Option<QueueMapping>)],
    compared: &BTreeMap<Queue, QueueComparison>,
    out: &mut ClusterComparison,
) {
    for (from, QueueComparison { missing, different, .. }) in compared {
        let count = missing.count;
        let first = missing.first_source_offset;
        out.add_finding(
            ALL_STEPS,
            "missing",
            count,
            format!(
                "{count} messages of {from} have no copy, from offset {first} on: {RECOPY_ADVICE}"
            ),
        );
        let count = different.count;
        let first = different.first_source_offset;
        let text = format!(
            "{count} messages of {from} differ from their copies, from offset {first} on: let the mirror run for a minute. If that does not help, {RECOPY_ADVICE}"
        );
        out.add_finding(ALL_STEPS, "different", count, text);
    }
    let assigned = || queues.iter().filter_map(|(_, to)| to.as_ref());
    let length = |ranges: &[Range<u64>]| ranges.iter().map(|it| it.end - it.start).sum::<u64>();
    let count = assigned().map(|to| to.skipped.len() as u64).sum();
    let text = format!("{count} messages of topic {topic} were skipped as invalid");
    out.add_left_behind(places::MESSAGES, "skipped", count, text);
    let all: [(_, u64, _); 4] = [
        (
            "deleted",
            assigned().map(|to| length(&to.deleted)).sum(),
            "were deleted in the source before they were copied",
        ),
        (
            "orphans",
            assigned().map(|to| length(&to.orphans)).sum(),
            "are here, and the source has lost them",
        ),
        (
            "expired",
            compared.values().map(|it| it.expired_copies).sum(),
            "have expired or were purged here",
        ),
        ("repeated", compared.values().map(|it| it.duplicate_copies).sum(), "were copied twice"),
    ];
    for (kind, count, what) in all {
        out.add_finding(NO_STEPS, kind, count, format!("{count} messages of topic {topic} {what}"));
    }
}

async fn report_delayed(
    cx: &MirrorContext,
    pending_by_broker: &BTreeMap<&str, &PendingMessages>,
    is_in_target: bool,
    row: &mut TopicComparison,
    out: &mut ClusterComparison,
) -> anyhow::Result<()> {
    let topic = &*row.topic;
    let held: Vec<_> = pending_by_broker
        .values()
        .flat_map(|it| &it.delayed)
        .filter(|(due, _)| *due.topic == *topic)
        .collect();
    let recalled: Vec<_> = pending_by_broker
        .values()
        .flat_map(|it| &it.recalled)
        .filter(|due| *due.topic == *topic)
        .collect();
    if held.is_empty() && recalled.is_empty() {
        return Ok(());
    }
    let standbys = DelayedCopyRecallHandles::default();
    if is_in_target {
        standbys.load(&cx.admin, topic, &[]).await?;
    }
    for place in [places::DELAY_LEVELS, places::TIMERS] {
        let [mut all, mut copied, mut pending] = [0; 3];
        for (due, held) in &held {
            if (&*held.internal_queue.topic == TIMER_TOPIC) != (place == places::TIMERS) {
                continue;
            }
            all += held.body_checksums.len() as u64;
            match standbys.standby_for(due) {
                Some(_) => copied += 1,
                None => pending += u64::from(!cx.ledger.has(LedgerKey::SkippedDelayed(due))),
            }
        }
        row.delayed += all;
        row.delayed_copied += copied;
        out.raise_verdict(place, PlaceVerdict::Copied, copied);
        out.raise_verdict(place, PlaceVerdict::LeftBehind, pending);
        let text = |count: u64| {
            format!("{count} delayed messages of topic {topic} wait only in the source")
        };
        out.add_finding(STOP_STEP, "delayed", pending, text(pending));
        let count = all - copied - pending;
        out.add_left_behind(
            place,
            "delayed",
            count,
            text(count) + ": they are invalid here, or have the ID and time of another",
        );
    }
    let count = recalled.iter().filter(|due| standbys.standby_for(due).is_some()).count() as u64;
    out.add_finding(STOP_STEP, "recalled", count, format!("{count} delayed messages of topic {topic} were recalled in the source, and still wait here"));
    Ok(())
}

/// Whether each writable queue of the source has its copies at the same index in the target's list
/// of queues.
fn preserves_queue_indexes(
    cluster: &SourceCluster,
    route: &TopicRoute,
    queues: &[(Queue, Option<QueueMapping>)],
) -> bool {
    let is_writable = |from: &Queue| {
        let config =
            cluster.brokers.get(&*from.broker).and_then(|on| on.metadata.topics.get(&*from.topic));
        config.is_some_and(|config| from.id < config.write_queue_nums)
    };
    let source_queues = queues.iter().filter(|(from, _)| is_writable(from));
    source_queues
        .map(|(from, to)| to.as_ref().map(|to| to.target_queue(from)))
        .eq(topic_ids_by_writable_queue(route).into_keys().map(Some))
}
