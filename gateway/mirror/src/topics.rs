//! Creates the topics of the source in the target, and gives each source queue a queue for its
//! copies.
//!
//! Invariants:
//! - a new topic has as many queues as in the source, assigned in order. So a producer that chooses
//!   the queue by a key continues after the copies of that key;
//! - source queues share a queue only if the topic cannot grow.

use super::cluster::SourceCluster;
use super::context::MirrorContext;
use super::copies::{self, OriginMark, ReverseReader};
use super::errors::PermanentError;
use super::ledger::{LedgerKey, QueueMapping};
use super::targets::TargetKind;
use anyhow::Context as _;
use futures_util::future::try_join_all;
use ringmq::{ErrorKind, MessageType, Queue, SeekTo, TopicRoute, TopicSpec};
use ringmq_gateway_rocketmq::codec::configs::{MESSAGE_TYPE, message_type};
use std::collections::{BTreeMap, HashMap};

/// The type of a topic in the source. Without one, its producers may send any message.
pub(super) fn source_message_type(
    cluster: &SourceCluster,
    topic: &str,
) -> Result<MessageType, PermanentError> {
    let named =
        cluster.topic_configs(topic).find_map(|(_, config)| config.attributes.get(MESSAGE_TYPE));
    let kind = named.map_or(Ok(MessageType::Unspecified), |named| message_type(named));
    kind.map_err(|reason| {
        PermanentError(format!(
            "topic {topic} cannot be copied: {reason}. Choose the others with --topic"
        ))
    })
}

/// The writable queues of a route with their topic IDs, in the order over which RocketMQ's producers choose.
pub(super) fn topic_ids_by_writable_queue(route: &TopicRoute) -> BTreeMap<Queue, u32> {
    let route = &ringmq::gateway::by_name(route);
    let masters = route.brokers.iter().chain(&route.away).filter(|on| on.broker_id == 0);
    let queues_of = |on: &ringmq::BrokerRoute| {
        let topic = route.topic.clone();
        let broker = on.broker.clone();
        let topic_id = on.topic_id;
        (0..on.write_queues)
            .map(move |id| (Queue::new(topic.clone(), broker.clone(), id), topic_id))
    };
    masters.flat_map(queues_of).collect()
}

/// Returns the assignments of all readable queues of a source topic, and creates those that are
/// missing.
pub(super) async fn map_queues(
    cx: &MirrorContext,
    cluster: &SourceCluster,
    topic: &str,
) -> anyhow::Result<Vec<(Queue, QueueMapping)>> {
    let sources = cluster.queues(topic);
    let route = match cx.target_route(topic).await? {
        Some(route) => route,
        None => create_topic(cx, cluster, topic, sources.len()).await?,
    };
    let mut assigned = Vec::new();
    let mut new = Vec::new();
    let id_on =
        async |broker: &str| cx.targets.first_seen_id(broker, TargetKind::Topic, topic).await;
    for from in sources {
        match cx.ledger.get::<QueueMapping>(LedgerKey::QueueMapping(&from))? {
            Some(to) if id_on(&to.broker).await? == Some(to.topic_id) => assigned.push((from, to)),
            _ => new.push(from),
        }
    }
    if new.is_empty() {
        return Ok(assigned);
    }
    let is_priority = route
        .brokers
        .iter()
        .any(|on| on.message_type == ringmq_schema::admin::MessageType::Priority.0);
    let targets = topic_ids_by_writable_queue(
        &grow_to_queue_count(cx, route, assigned.len() + new.len()).await?,
    );
    let mut used: BTreeMap<&Queue, usize> = targets.keys().map(|queue| (queue, 0)).collect();
    let mut copied = find_mappings_not_in_ledger(cx, &new, &targets, &assigned).await?;
    for to in
        assigned.iter().map(|(from, to)| to.target_queue(from)).chain(copied.values().cloned())
    {
        used.get_mut(&to).into_iter().for_each(|count| *count += 1);
    }
    let mut created = Vec::new();
    for from in new {
        let was_found = copied.contains_key(&copies::queue_name(&from));
        if was_found && cx.ledger.has(LedgerKey::QueueMapping(&from)) {
            let text = format!(
                "topic {topic} was created again here while a mirror ran, and has only the later \
                 messages. Delete it once more, and then start the mirror"
            );
            return Err(PermanentError(text).into());
        }
        let (to, floor) = match copied.remove(&copies::queue_name(&from)) {
            Some(to) => (to, 0),
            None => {
                // The number of a queue is its priority, on every broker.
                let distance = |to: &Queue| if is_priority { to.id.abs_diff(from.id) } else { 0 };
                let least_used = used.iter_mut().min_by_key(|(to, count)| (distance(to), **count));
                let (to, count) = least_used
                    .with_context(|| format!("topic {topic} accepts no messages here"))?;
                *count += 1;
                ((*to).clone(), cx.admin.find_offset(to, SeekTo::Last).await?)
            }
        };
        let broker = to.broker.to_string();
        let id = to.id;
        let topic_id = targets[&to];
        anyhow::ensure!(id_on(&broker).await? == Some(topic_id), "its route is outdated");
        created.push((
            from,
            QueueMapping { broker, id, topic_id, floor, was_found, ..QueueMapping::default() },
        ));
    }
    // In order, so that a crash leaves the same choices for the rest.
    for (from, to) in &created {
        cx.ledger.put(LedgerKey::QueueMapping(from), to).await?;
    }
    assigned.extend(created);
    Ok(assigned)
}

async fn create_topic(
    cx: &MirrorContext,
    cluster: &SourceCluster,
    topic: &str,
    queues: usize,
) -> anyhow::Result<TopicRoute> {
    let kind = source_message_type(cluster, topic)?;
    let mut masters = cx.admin.brokers().await?;
    masters.retain(|broker| broker.broker_id == 0);
    masters.sort_by(|a, b| a.broker.cmp(&b.broker));
    // Each broker of a priority topic has a queue for each priority.
    let levels =
        cluster.topic_configs(topic).map(|(_, config)| config.read_queue_nums as usize).max();
    let levels = levels.filter(|_| kind == MessageType::Priority);
    let brokers =
        (1..=masters.len()).rev().find(|brokers| queues.is_multiple_of(*brokers)).unwrap_or(1);
    let mut spec = TopicSpec::new(topic)
        .queues(levels.unwrap_or(queues / brokers).max(1) as u32)
        .message_type(kind);
    if brokers < masters.len() && levels.is_none() {
        spec = masters[..brokers].iter().fold(spec, |spec, on| spec.on_broker(&*on.broker));
    }
    match cx.admin.create_topic(spec).await {
        Err(error) if error.kind() != ErrorKind::Exists => Err(error.into()),
        _ => Ok(cx.admin.route(topic).await?),
    }
}

/// Adds queues until the topic has this many, unless their number has a meaning.
async fn grow_to_queue_count(
    cx: &MirrorContext,
    route: TopicRoute,
    queues: usize,
) -> anyhow::Result<TopicRoute> {
    if topic_ids_by_writable_queue(&route).len() >= queues {
        return Ok(route);
    }
    let present = cx.admin.describe_topic(&route.topic).await?;
    if present
        .iter()
        .any(|on| on.fixed || on.latest_per_key || on.message_type == MessageType::Priority)
    {
        return Ok(route);
    }
    let each = queues.div_ceil(present.len().max(1)) as u32;
    for on in present.iter().filter(|on| on.write_queues < each) {
        let spec =
            TopicSpec::new(&*on.name).read_queues(each.max(on.read_queues)).write_queues(each);
        cx.admin.update_topic(spec.on_broker(&*on.broker)).await?;
    }
    Ok(cx.admin.route(&route.topic).await?)
}

/// The queues with copies of these source queues, by [`copies::queue_name`]. The ledger lacks them if it was deleted,
/// or if the copies are older than it. Messages that came after the first assignment are not read.
async fn find_mappings_not_in_ledger(
    cx: &MirrorContext,
    sources: &[Queue],
    targets: &BTreeMap<Queue, u32>,
    assigned: &[(Queue, QueueMapping)],
) -> anyhow::Result<HashMap<String, Queue>> {
    let mut floors = HashMap::new();
    for (from, to) in assigned {
        // A queue whose copies were found by this search may have more.
        floors.insert(to.target_queue(from), if to.was_found { u64::MAX } else { to.floor });
    }
    let source_names: Vec<String> = sources.iter().map(copies::queue_name).collect();
    let found = std::cell::RefCell::new(HashMap::new());
    let searching = targets.keys().map(async |queue| {
        let mut records = ReverseReader::new(&cx.admin, queue, 0).await?;
        records.skip_back_to(floors.get(queue).copied().unwrap_or(u64::MAX));
        while found.borrow().len() < source_names.len()
            && let Some(record) = records.next().await?
        {
            if let Some(mark) = OriginMark::from_record(&record)
                .filter(|mark| source_names.iter().any(|it| it == mark.queue))
            {
                found.borrow_mut().entry(mark.queue.to_owned()).or_insert_with(|| queue.clone());
            }
        }
        anyhow::Ok(())
    });
    try_join_all(searching).await?;
    Ok(found.into_inner())
}
