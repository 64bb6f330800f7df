//! Finds where copying continues: after the last copy of each queue.

use super::routes::Route;
use super::source::{Servers, check};
use crate::base::time::unix_ms;
use crate::rocketmq::codec::codes::{answer, request};
use crate::rocketmq::codec::fields::Fields;
use crate::rocketmq::codec::stored::MIRRORED;
use ringmq::{Admin, Client, Queue, Record};
use std::collections::{BTreeMap, HashMap};

/// Messages that are looked at in one step.
const STEP: u64 = 1024;

/// A queue there.
#[derive(Debug, Clone)]
pub(super) struct From {
    pub(super) queue: Queue,
    /// Address of its broker.
    pub(super) address: String,
    /// Its place in the route.
    pub(super) index: usize,
}

/// Where its next message goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    /// The queue here.
    pub(super) to: Queue,
    /// Offset of the next message there.
    pub(super) offset: u64,
}

/// What a copy says of its original.
pub(super) fn mark(queue: &Queue, offset: u64) -> String {
    format!("{}/{offset}", name(queue))
}

fn name(queue: &Queue) -> String {
    format!("{}/{}", queue.broker, queue.id)
}

/// The queue of the original, and its offset.
fn read_mark(text: &str) -> Option<(&str, u64)> {
    let (name, offset) = text.rsplit_once('/')?;
    Some((name, offset.parse().ok()?))
}

/// Returns all queues of a topic with their places.
pub(super) async fn places(
    client: &Client,
    servers: &Servers,
    from: &Route,
    to: &[Queue],
) -> anyhow::Result<Vec<(From, Place)>> {
    let admin = client.admin();
    let found = last_copies(&admin, to, from.queues.iter().map(name)).await?;
    let mut used: BTreeMap<usize, usize> = (0..to.len()).map(|at| (at, 0)).collect();
    for place in found.values() {
        let at = to.iter().position(|queue| *queue == place.to).unwrap_or_default();
        *used.entry(at).or_default() += 1;
    }
    let mut places = Vec::new();
    for (index, queue) in from.queues.iter().enumerate() {
        let address = from.masters[&*queue.broker].clone();
        let from = From { queue: queue.clone(), address, index };
        let known = found.get(&name(queue)).cloned();
        let place = match known {
            Some(place) => place,
            None => {
                let least = used.iter().min_by_key(|(_, count)| **count).map(|(at, _)| *at);
                let at = least.unwrap_or_default();
                *used.entry(at).or_default() += 1;
                Place { to: to[at].clone(), offset: begin(&admin, servers, &from, &to[at]).await? }
            }
        };
        places.push((from, place));
    }
    Ok(places)
}

/// Looks from the end of each queue here, until the last copy of every queue there is found.
async fn last_copies(
    admin: &Admin,
    to: &[Queue],
    names: impl Iterator<Item = String>,
) -> anyhow::Result<HashMap<String, Place>> {
    let mut wanted: HashMap<String, Option<Place>> = names.map(|name| (name, None)).collect();
    let mut rest = Vec::new();
    for queue in to {
        let end = admin.pull(queue, u64::MAX, 1).await?;
        rest.push((queue, end.min_offset, end.max_offset));
    }
    while wanted.values().any(Option::is_none) {
        rest.retain(|(_, min, end)| min < end);
        if rest.is_empty() {
            break;
        }
        for (queue, min, end) in &mut rest {
            let begin = end.saturating_sub(STEP).max(*min);
            let records = read(admin, queue, begin, *end).await?;
            for record in records.iter().rev() {
                let Some((name, offset)) = record.property(MIRRORED).and_then(read_mark) else {
                    continue;
                };
                if let Some(place @ None) = wanted.get_mut(name) {
                    *place = Some(Place { to: (*queue).clone(), offset: offset + 1 });
                }
            }
            *end = begin;
        }
    }
    Ok(wanted.into_iter().filter_map(|(name, place)| Some((name, place?))).collect())
}

async fn read(admin: &Admin, queue: &Queue, begin: u64, end: u64) -> ringmq::Result<Vec<Record>> {
    let (mut records, mut at) = (Vec::new(), begin);
    while at < end {
        let pulled = admin.pull(queue, at, (end - at) as usize).await?;
        records.extend(pulled.records.into_iter().filter(|record| record.offset() < end));
        if pulled.next_offset <= at {
            break;
        }
        at = pulled.next_offset;
    }
    Ok(records)
}

/// Where a queue without a copy begins. If messages have expired here, they may have been copies: then what
/// is older than the rest counts as expired, too.
async fn begin(admin: &Admin, servers: &Servers, from: &From, to: &Queue) -> anyhow::Result<u64> {
    let here = admin.pull(to, 0, 1).await?;
    let oldest = match here.records.first() {
        _ if here.min_offset == 0 => return Ok(0),
        Some(first) => Some(first.stored_at()),
        None => {
            let stats = admin.topic_stats(&to.topic).await?;
            stats.into_iter().find(|stats| stats.queue == *to).and_then(|s| s.last_stored_at)
        }
    };
    let Some(oldest) = oldest else { return Ok(0) };
    let fields = Fields::default()
        .with("topic", &*from.queue.topic)
        .with("queueId", from.queue.id)
        .with("timestamp", unix_ms(oldest));
    let found = servers.ask(&from.address, request::SEARCH_OFFSET_BY_TIMESTAMP, fields).await?;
    check(&found, &[answer::SUCCESS])?;
    found.header.fields.number("offset").map_err(|error| anyhow::anyhow!("{error:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_names_its_original() {
        let queue = Queue::new("t", "a/b", 7);
        assert_eq!(read_mark(&mark(&queue, 12)), Some(("a/b/7", 12)));
        for wrong in ["", "a", "a/1/x"] {
            assert_eq!(read_mark(wrong), None, "{wrong}");
        }
    }
}
