//! Checks the topics: their messages, their delayed messages, and whether keys stay in their queues.

use super::super::cluster::Cluster;
use super::super::context::Context;
use super::super::copies::{self, Backwards};
use super::super::delayed::Standbys;
use super::super::ledger::{Assignment, Key};
use super::super::system::TIMER_TOPIC;
use super::super::topics::{kind, writable};
use super::super::waiting::Waiting;
use super::messages::Compared;
use super::places::{self, Verdict};
use super::report::{ANY, Comparison, LATER, NONE, STOP, TopicComparison};
use futures_util::{StreamExt, TryStreamExt, stream};
use ringmq::{MessageType, Queue, TopicRoute};
use std::collections::BTreeMap;
use std::ops::Range;

/// Queues that are compared at the same time.
const AT_ONCE: usize = 8;
/// The search for queues beyond the readable ones ends after this many empty ones.
const EMPTY_QUEUES: u32 = 16;
const AGAIN: &str = "stop the mirror, delete the topic here, and start the mirror";

/// A topic as one round has found it.
#[derive(Debug, Default)]
pub(super) struct Topic {
    /// Its source queues on brokers that respond, and where their copies are.
    pub(super) queues: Vec<(Queue, Option<Assignment>)>,
    /// For each of them, [`Compared::copies_end`].
    pub(super) copies_ends: BTreeMap<Queue, u64>,
    /// For each of them, the source offsets whose copies have expired.
    pub(super) expired: BTreeMap<Queue, Range<u64>>,
    /// A producer that moves here may send a key to another queue than the one with its copies.
    pub(super) moves_keys: bool,
}

/// Compares a topic. `compared` has the state of its queues, and `waiting` that of the brokers that respond.
pub(super) async fn check(
    (cx, cluster, topic): (&Context, &Cluster, &str),
    compared: &mut BTreeMap<Queue, Compared>,
    waiting: &BTreeMap<&str, &Waiting>,
    out: &mut Comparison,
) -> anyhow::Result<Topic> {
    let (route, mut queues) = (cx.route(topic).await?, Vec::new());
    for from in cluster.queues(topic).into_iter().filter(|from| waiting.contains_key(&*from.broker))
    {
        let to = route.as_ref().map(|route| cx.assignment(&from, route)).transpose()?.flatten();
        compared.entry(from.clone()).or_default();
        queues.push((from, to));
    }
    let assigned: BTreeMap<_, _> = queues.iter().map(|(from, to)| (from, to.as_ref())).collect();
    compared.retain(|from, _| assigned.contains_key(from));
    let comparing = stream::iter(compared.iter_mut())
        .map(|(from, state)| state.advance(cx, from, assigned[from]));
    comparing.buffer_unordered(AT_ONCE).try_collect::<()>().await?;

    let sum = |value: fn(&Compared) -> u64| compared.values().map(value).sum::<u64>();
    let mut row = TopicComparison {
        topic: topic.to_owned(),
        queues: cluster.queues(topic).len() as u64,
        messages: sum(|it| it.bounds.end.max(it.next).saturating_sub(it.bounds.start)),
        equal: sum(|it| it.equal),
        behind: sum(|it| it.bounds.end.saturating_sub(it.next)),
        newest_ms: compared.values().filter_map(|it| it.newest_ms).max(),
        ..TopicComparison::default()
    };
    let closed = cluster.configs(topic).filter(|(_, config)| !config.is_readable()).count() as u64;
    out.add(ANY, "unreadable", closed, format!("topic {topic} is not readable on {closed} brokers of the source: set its `perm` to 4 or 6"));
    let new = queues.iter().filter(|(_, to)| to.is_none()).count() as u64;
    out.add(
        ANY,
        "queues",
        new,
        format!("{new} queues of topic {topic} are not mirrored: start the mirror"),
    );
    let purged = match compared.values().any(|it| it.has_expired) {
        true => format!(", or their copies have expired or were purged. In that case, {AGAIN}"),
        false => String::new(),
    };
    // Under traffic the mirror is always a little behind, which consumers can wait for.
    let blocks = if sum(|it| it.goal.unwrap_or(0).min(it.bounds.end).saturating_sub(it.next)) > 0 {
        ANY
    } else {
        LATER
    };
    out.add(
        blocks,
        "behind",
        row.behind,
        format!("{} messages of topic {topic} are not copied yet{purged}", row.behind),
    );
    out.mark(places::MESSAGES, Verdict::Copied, row.messages);
    out.mark(places::MESSAGES, Verdict::CannotTell, closed);
    out.mark(
        places::MESSAGES,
        Verdict::LeftBehind,
        row.behind + sum(|it| it.missing.count + it.different.count),
    );
    let count = sum(|it| it.dispatched);
    let text = format!(
        "{count} messages of topic {topic} are in light message queues too, which are not copied"
    );
    out.left_behind(places::LIGHT_QUEUES, "excluded", count, text);
    hidden((cx, cluster, topic), (route.as_ref(), waiting), out).await?;
    losses(topic, &queues, compared, out);
    delayed(cx, waiting, route.is_some(), &mut row, out).await?;
    out.topics.push(row);
    let is_split = |route: &TopicRoute| {
        route.brokers.iter().any(|on| on.latest_per_key) && writable(route).len() > 1
    };
    let text = format!(
        "topic {topic} is compacted here, and its keys stay in the queues that the source had. Producers other than \
         RocketMQ's choose other queues, where new values do not replace them. For those, create it with one queue"
    );
    out.add(NONE, "compacted_queues", route.as_ref().is_some_and(is_split).into(), text);
    let is_hashed = kind(cluster, topic).is_ok_and(|kind| kind == MessageType::Fifo)
        || compared.values().any(|it| it.has_sharding_keys);
    let moves_keys =
        is_hashed || !route.is_some_and(|route| keeps_places(cluster, &route, &queues));
    let copies_ends = compared.iter().map(|(from, it)| (from.clone(), it.copies_end)).collect();
    let expired =
        compared.iter().map(|(from, it)| (from.clone(), it.bounds.start..it.expired_end)).collect();
    Ok(Topic { queues, copies_ends, expired, moves_keys })
}

/// Reports messages without a copy in queues that the source lets nobody read, as after it has got fewer queues.
async fn hidden(
    (cx, cluster, topic): (&Context, &Cluster, &str),
    (route, waiting): (Option<&TopicRoute>, &BTreeMap<&str, &Waiting>),
    out: &mut Comparison,
) -> anyhow::Result<()> {
    for (broker, config) in cluster.configs(topic).filter(|(on, _)| waiting.contains_key(&*on.name))
    {
        let link = broker.link(&cx.servers).await?;
        let (mut id, mut count, mut needed) = (config.read_queue_nums, 0, 0);
        // A gateway refuses requests for queues that it does not list.
        let unlisted = if link.is_gateway.get() { 0 } else { EMPTY_QUEUES };
        let mut end = id.max(config.write_queue_nums).saturating_add(unlisted);
        while id < end {
            let from = Queue::new(topic, &*broker.name, id);
            id += 1;
            let to = route.map(|route| cx.assignment(&from, route)).transpose()?.flatten();
            if link.end(&from).await? == 0 && to.is_none() {
                continue;
            }
            end = end.max(id.saturating_add(unlisted));
            let mut left = link.bounds(&from).await?;
            if let Some(to) = to {
                let (queue, name) = (to.queue(&from), copies::name(&from));
                let mut records = Backwards::new(&cx.admin, &queue, to.floor).await?;
                while let Some(record) = records.next().await? {
                    let Some(mark) = copies::own(&record, &name, &to) else { continue };
                    left.start = left.start.max(mark.offset + 1);
                    break;
                }
            }
            if !left.is_empty() {
                (count, needed) = (count + left.end - left.start, id);
            }
        }
        let text = format!(
            "{count} messages of topic {topic} are in queues that nobody can read on broker {}: set its `readQueueNums` \
             to {needed}",
            broker.name
        );
        out.left_behind(places::HIDDEN_QUEUES, "unreadable", count, text);
    }
    Ok(())
}

/// Reports messages without an equal copy.
fn losses(
    topic: &str,
    queues: &[(Queue, Option<Assignment>)],
    compared: &BTreeMap<Queue, Compared>,
    out: &mut Comparison,
) {
    for (from, Compared { missing, different, .. }) in compared {
        let (count, first) = (missing.count, missing.first);
        out.add(
            ANY,
            "missing",
            count,
            format!("{count} messages of {from} have no copy, from offset {first} on: {AGAIN}"),
        );
        let (count, first) = (different.count, different.first);
        let text = format!(
            "{count} messages of {from} differ from their copies, from offset {first} on: let the mirror run for a minute. If that does not help, {AGAIN}"
        );
        out.add(ANY, "different", count, text);
    }
    let assigned = || queues.iter().filter_map(|(_, to)| to.as_ref());
    let length = |ranges: &[Range<u64>]| ranges.iter().map(|it| it.end - it.start).sum::<u64>();
    let count = assigned().map(|to| to.skipped.len() as u64).sum();
    let text = format!("{count} messages of topic {topic} were skipped as invalid");
    out.left_behind(places::MESSAGES, "skipped", count, text);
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
            compared.values().map(|it| it.expired).sum(),
            "have expired or were purged here",
        ),
        ("repeated", compared.values().map(|it| it.repeated).sum(), "were copied twice"),
    ];
    for (kind, count, what) in all {
        out.add(NONE, kind, count, format!("{count} messages of topic {topic} {what}"));
    }
}

async fn delayed(
    cx: &Context,
    waiting: &BTreeMap<&str, &Waiting>,
    is_here: bool,
    row: &mut TopicComparison,
    out: &mut Comparison,
) -> anyhow::Result<()> {
    let topic = &*row.topic;
    let held: Vec<_> =
        waiting.values().flat_map(|it| &it.held).filter(|(due, _)| *due.topic == *topic).collect();
    let recalled: Vec<_> =
        waiting.values().flat_map(|it| &it.recalled).filter(|due| *due.topic == *topic).collect();
    if held.is_empty() && recalled.is_empty() {
        return Ok(());
    }
    let standbys = Standbys::default();
    if is_here {
        standbys.load(&cx.admin, topic, &[]).await?;
    }
    for place in [places::DELAY_LEVELS, places::TIMERS] {
        let [mut all, mut copied, mut pending] = [0; 3];
        for (due, held) in &held {
            if (&*held.place.topic == TIMER_TOPIC) != (place == places::TIMERS) {
                continue;
            }
            all += held.bodies.len() as u64;
            match standbys.of(due) {
                Some(_) => copied += 1,
                None => pending += u64::from(!cx.ledger.has(Key::SkippedDelayed(due))),
            }
        }
        row.delayed += all;
        row.delayed_copied += copied;
        out.mark(place, Verdict::Copied, copied);
        out.mark(place, Verdict::LeftBehind, pending);
        let text = |count: u64| {
            format!("{count} delayed messages of topic {topic} wait only in the source")
        };
        out.add(STOP, "delayed", pending, text(pending));
        let count = all - copied - pending;
        out.left_behind(
            place,
            "delayed",
            count,
            text(count) + ": they are invalid here, or have the ID and time of another",
        );
    }
    let count = recalled.iter().filter(|due| standbys.of(due).is_some()).count() as u64;
    out.add(STOP, "recalled", count, format!("{count} delayed messages of topic {topic} were recalled in the source, and still wait here"));
    Ok(())
}

/// Whether each writable queue of the source has its copies at the same place in the list of queues here.
fn keeps_places(
    cluster: &Cluster,
    route: &TopicRoute,
    queues: &[(Queue, Option<Assignment>)],
) -> bool {
    let is_writable = |from: &Queue| {
        let config =
            cluster.brokers.get(&*from.broker).and_then(|on| on.has.topics.get(&*from.topic));
        config.is_some_and(|config| from.id < config.write_queue_nums)
    };
    let there = queues.iter().filter(|(from, _)| is_writable(from));
    there
        .map(|(from, to)| to.as_ref().map(|to| to.queue(from)))
        .eq(writable(route).into_keys().map(Some))
}
