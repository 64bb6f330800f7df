//! Decides from which backup each queue of a topic is restored, and on which broker.
//!
//! The backups can be of different times. Together they give the layout, and each queue's newest place.
//! A queue comes from the backup of that place, or else from the broker that it has moved there from.
//! If the former is from the middle of the move, the latter adds what it had not forwarded yet.
//!
//! Invariants:
//! - a queue that may lack more than what was stored after the backups is among the gaps;
//! - all hosts get the same layout and places, and none of these names a broker that has left.

use super::saved_topic::{SavedQueue, SavedTopic};
use crate::peer::{RegistryChange, RegistryOp};
use crate::state::records::write_change;
use crate::topic_moves::TopicMoves;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::limits::MOVED_QUEUES_MAX;
use ringmq_schema::moves::{Forwarded, Stage};
use ringmq_schema::places::{OriginalQueueId, QueuePlace, QueuePlaces};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// The brokers of the cluster into which a topic is restored.
#[derive(Debug, Clone, Default)]
pub struct RestoreBrokers {
    /// Those that are online, and have the topic or would create it.
    pub accepting: BTreeSet<String>,
    /// Those that are offline, and expected back.
    pub offline: BTreeSet<String>,
}

/// How one topic is restored from the backups of its brokers.
#[derive(Debug, Default)]
pub struct RestorePlan {
    /// By broker: the topic's record for `RestoreQueues`. Empty if the restore appends.
    pub definitions: BTreeMap<String, Vec<u8>>,
    /// The queues that no backup has completely, each with the reason.
    pub gaps: BTreeMap<OriginalQueueId, String>,
    /// Where the queues go, unless the topic exists.
    pub places: QueuePlaces,
    /// What the sources of moves have, and the chosen backups of their targets may lack. It is
    /// appended to those queues, after [`SavedTopic::leave_out_forwarded`].
    pub remainders: Vec<SavedTopic>,
}

/// How many queues were created under each broker's name.
type QueueCounts = BTreeMap<Arc<str>, u32>;
/// A queue as one backup has it.
type QueueCopy<'a> = (&'a SavedTopic, &'a SavedQueue);

impl RestorePlan {
    /// Makes the plan, and leaves in each backup only the used queues that are restored from it. A
    /// restore that `appends` concerns only the queues of the brokers whose backups it is given.
    pub fn new(
        backups: &mut [SavedTopic],
        brokers: &RestoreBrokers,
        appends: bool,
    ) -> Result<RestorePlan, String> {
        let places = backups
            .iter()
            .fold(QueuePlaces::default(), |all, it| all.merged(&it.settings.places()));
        let incarnations = BTreeSet::from_iter(backups.iter().map(|it| it.origin.created_stamp));
        if incarnations.len() > 1 && !places.is_empty() {
            return Err("the topic was created again between the backups".to_owned());
        }
        let mut layout = backups.iter().filter_map(|it| it.settings.layout.clone()).max();
        let counts = queue_counts(backups, layout.as_ref(), &places, brokers);
        let mut copies: BTreeMap<&OriginalQueueId, Vec<QueueCopy<'_>>> = BTreeMap::new();
        for backup in backups.iter() {
            for queue in &backup.queues {
                copies.entry(&queue.name).or_default().push((backup, queue));
            }
        }
        let mut gaps = BTreeMap::new();
        let mut chosen = BTreeSet::new();
        let mut remainders: Vec<SavedTopic> = Vec::new();
        for name in queue_names(&counts) {
            let place = places.place(&name.0, name.1);
            let held = copies.get(&name).map_or(&[][..], Vec::as_slice);
            let (mut source, gap) = choose_source(&name, &place, backups, held, appends);
            if let (Some((_, target)), Some(_)) = (source, &gap)
                && let Some((previous, end)) = unforwarded_copy(&place, target, held)
            {
                if has_all_of_target(previous.1, target, end) {
                    source = Some(previous);
                } else {
                    add_remainder(&mut remainders, previous, end);
                }
            }
            chosen.extend(source.map(|(backup, queue)| (Arc::clone(&backup.broker), queue.number)));
            gaps.extend(gap.map(|reason| (name, reason)));
        }
        for SavedTopic { broker, queues, .. } in backups.iter_mut() {
            queues.retain(|it| it.is_used() && chosen.contains(&(Arc::clone(broker), it.number)));
        }
        let mut plan = RestorePlan { definitions: BTreeMap::new(), gaps, places, remainders };
        if appends {
            return Ok(plan);
        }
        let is_stranded = |it: &SavedTopic| !it.queues.is_empty() && brokers.has_left(&it.broker);
        if layout.is_none() && backups.iter().any(is_stranded) {
            // Only the queues of a fixed topic can be on other brokers than their names say.
            let used = counts.iter().filter(|(_, count)| **count > 0);
            let used = used.map(|(broker, count)| (Arc::clone(broker), *count)).collect();
            layout = Some(TopicLayout::new(used).map_err(|error| error.to_string())?);
        }
        if layout.is_some() {
            plan.places = place_queues(backups, &plan.places, &counts, brokers)?;
        }
        for host in &brokers.accepting {
            let definition = definition_for(host, backups, layout.as_ref(), &plan.places);
            plan.definitions.extend(definition.map(|it| (host.clone(), it)));
        }
        Ok(plan)
    }
}

impl RestoreBrokers {
    /// Whether a broker is drained, retired or forgotten.
    fn has_left(&self, broker: &str) -> bool {
        !self.accepting.contains(broker) && !self.offline.contains(broker)
    }
}

fn queue_names(counts: &QueueCounts) -> impl Iterator<Item = OriginalQueueId> {
    counts.iter().flat_map(|(broker, count)| (0..*count).map(move |id| (Arc::clone(broker), id)))
}

/// How many queues a backup has under the name of its own broker.
fn own_queue_count(backup: &SavedTopic) -> u32 {
    let created = backup.settings.places().created_queue_count(&backup.broker);
    created.unwrap_or(backup.settings.read_queues)
}

fn queue_counts(
    backups: &[SavedTopic],
    layout: Option<&TopicLayout>,
    places: &QueuePlaces,
    brokers: &RestoreBrokers,
) -> QueueCounts {
    let own = backups.iter().map(|it| (Arc::clone(&it.broker), own_queue_count(it)));
    let laid_out = layout.into_iter().flat_map(|it| it.brokers().iter().cloned());
    let moved = places.moved().map(|((broker, id), _)| (Arc::clone(broker), id + 1));
    let mut counts = QueueCounts::new();
    for (broker, count) in own.chain(laid_out).chain(moved) {
        let known = counts.entry(broker).or_default();
        *known = count.max(*known);
    }
    if layout.is_some() {
        return counts;
    }
    // No backup lists the brokers of a topic that is not fixed. It had those that it was created on,
    // and may have been on any other if it belongs on every broker.
    let created_on = backups.iter().filter_map(|it| it.settings.ordering_layout.as_ref()).max();
    for (broker, count) in created_on.into_iter().flat_map(|it| it.occupied_brokers()) {
        counts.entry(Arc::clone(broker)).or_insert(*count);
    }
    if let Some(backup) = backups.iter().find(|it| it.origin.is_cluster_wide) {
        for broker in brokers.accepting.union(&brokers.offline) {
            counts.entry(broker.as_str().into()).or_insert(backup.settings.write_queues.max(1));
        }
    }
    counts
}

/// The best copy of a queue, and why it may lack messages.
fn choose_source<'a>(
    name: &OriginalQueueId,
    place: &QueuePlace,
    backups: &[SavedTopic],
    copies: &[QueueCopy<'a>],
    appends: bool,
) -> (Option<QueueCopy<'a>>, Option<String>) {
    let copy_at = |broker: &str, number: u32| {
        copies.iter().copied().find(|it| *it.0.broker == *broker && it.1.number == number)
    };
    let previous = place.arrival.as_ref().and_then(|it| copy_at(&it.source, it.number_on_source));
    let on = &place.host;
    if let Some(current) = copy_at(on, place.number_on_host) {
        let is_cut_off = !appends && lacks_forwarded(place, backups, current, previous);
        let gap = place.arrival.as_ref().filter(|_| is_cut_off).map(|it| {
            format!(
                "the backup of {on} may be from the middle of a move, and lack the delayed or \
                 committed messages that {} forwarded later",
                it.source
            )
        });
        return (Some(current), gap);
    }
    let usable = copies.iter().copied().filter(|it| !appends || it.1.outgoing_stage.is_none());
    let longest = usable.max_by_key(|it| it.1.offsets.end);
    match backups.iter().find(|it| it.broker == *on) {
        None if appends => (longest, None),
        None => (previous.or(longest), Some(format!("no backup of {on} is given"))),
        Some(_) if previous.is_some() => (previous, None),
        Some(host) if copies.is_empty() && is_created_after(name, place, host) => (None, None),
        Some(_) => (longest, Some(format!("neither the backup of {on} nor a trash has it"))),
    }
}

/// The source's copy of the queue that `target` has got by its last move, if that copy has anything
/// to forward. Also returns the end offset at the switch.
fn unforwarded_copy<'a>(
    place: &QueuePlace,
    target: &SavedQueue,
    copies: &[QueueCopy<'a>],
) -> Option<(QueueCopy<'a>, u64)> {
    let arrival = target.arrival.as_ref()?;
    let is_last_move = place.arrival.as_ref().is_some_and(|it| it.is_same_move(arrival));
    let source = copies.iter().copied().find(|(backup, queue)| {
        backup.broker == arrival.source && queue.number == arrival.number_on_source
    })?;
    let has_more = source.1.may_have_timers() || source.1.offsets.end > arrival.end_offset;
    (is_last_move && has_more).then_some((source, arrival.end_offset))
}

/// Whether the source of a move has every message of the target's queue. It then also keeps the
/// order of the delayed ones.
fn has_all_of_target(source: &SavedQueue, target: &SavedQueue, switch_end: u64) -> bool {
    target.offsets.end <= switch_end.min(source.offsets.end) && target.delayed + target.half == 0
}

/// Adds a queue's delayed messages, and those that its source has stored after the switch.
fn add_remainder(
    remainders: &mut Vec<SavedTopic>,
    (backup, queue): QueueCopy<'_>,
    switch_end: u64,
) {
    let Range { start, end } = queue.offsets;
    // In a compacted topic, an appended message would replace a newer value.
    let first = if backup.settings.latest_per_key { end } else { switch_end.max(start).min(end) };
    let queue = SavedQueue { offsets: first..end, ..queue.clone() };
    match remainders.iter_mut().find(|it| it.broker == backup.broker) {
        Some(known) => known.queues.push(queue),
        None => remainders.push(SavedTopic {
            broker: Arc::clone(&backup.broker),
            queues: vec![queue],
            id: backup.id,
            origin: backup.origin,
            settings: backup.settings.clone(),
            logs: Rc::clone(&backup.logs),
            handed_over_timers: BTreeMap::new(),
        }),
    }
}

/// Whether a queue was created on a broker after its backup.
fn is_created_after(name: &OriginalQueueId, place: &QueuePlace, host: &SavedTopic) -> bool {
    let is_known = match &host.settings.layout {
        Some(layout) => name.1 < layout.queue_count_on(&name.0),
        // Only a growth places a queue that has not moved, and that needs a fixed topic.
        None => place.generation > 0,
    };
    let is_own = name.0 == host.broker && name.1 < own_queue_count(host);
    place.arrival.is_none() && !is_known && !is_own
}

/// Whether the backup of a queue's host may be older than delayed or committed messages that the
/// source of its move forwards after the switch.
fn lacks_forwarded(
    place: &QueuePlace,
    backups: &[SavedTopic],
    (backup, queue): QueueCopy<'_>,
    previous: Option<QueueCopy<'_>>,
) -> bool {
    let (Some(newest), Some(own)) = (&place.arrival, &queue.arrival) else { return false };
    let is_refilling = backup.settings.moves().any(|it| it.is_restore() && it.name == queue.name);
    let source_backup = backups.iter().find(|it| it.broker == newest.source);
    let source_moves = source_backup.and_then(|it| it.settings.moves.as_deref());
    let stage = source_moves.and_then(|it| it.outgoing_stage(newest.number_on_source));
    let has_more_to_come = match (stage, previous) {
        (Some(Stage::Done), _) => false,
        (Some(stage), Some((_, source))) => {
            source.half > 0
                || source.offsets.end > own.end_offset
                || own.has_timers && stage < Stage::Forwarding
        }
        // The source keeps the delayed messages that are due soon, also after it has copied the others.
        _ => {
            let mut moves = backup.settings.moves.iter();
            // Without delayed messages, nothing shows that the source's transactions have ended.
            !own.has_timers && previous.is_some_and(|(_, source)| source.half > 0)
                || own.has_timers && own.forwarded == Forwarded::Nothing
                || moves.any(|it| it.awaits_forwarded_timers(queue.number))
        }
    };
    is_refilling
        || own.forwarded < newest.forwarded
        || own.forwarded < Forwarded::All && has_more_to_come
}

/// The places in the restored topic. The queues of brokers that have left go to the others, as in a
/// retirement.
fn place_queues(
    backups: &[SavedTopic],
    saved: &QueuePlaces,
    counts: &QueueCounts,
    brokers: &RestoreBrokers,
) -> Result<QueuePlaces, String> {
    // A broker hosts the queues that are placed on it only if the places have its own count.
    let with_count = |places: QueuePlaces, broker: &Arc<str>| {
        if places.created_queue_count(broker).is_some() {
            return places;
        }
        let placed = places.moved().filter(|(_, it)| it.host == *broker);
        let own = counts.get(broker).copied().unwrap_or(0);
        let count = placed.map(|(_, it)| it.number_on_host).fold(own, u32::min);
        let topic_id = backups.iter().find(|it| it.broker == *broker).map_or(0, |it| it.id);
        places.with_created_count(broker, count, topic_id)
    };
    let hosts = saved.moved().map(|(_, it)| &it.host);
    let mut places = hosts.fold(saved.without_arrivals(), with_count);
    let mut loads: BTreeMap<Arc<str>, u32> =
        brokers.accepting.iter().map(|it| (it.as_str().into(), 0)).collect();
    let mut stranded = Vec::new();
    for name in queue_names(counts) {
        let QueuePlace { generation, host, .. } = places.place(&name.0, name.1);
        // The layout can be from after a growth or a shrinking, and the places from before.
        let has_no_number =
            generation == 0 && places.created_queue_count(&host).is_some_and(|it| name.1 >= it);
        if has_no_number || brokers.has_left(&host) {
            stranded.push((name, generation.saturating_add(1)));
        } else if let Some(load) = loads.get_mut(&host) {
            *load += 1;
        }
    }
    let newly_placed = stranded.iter().filter(|(_, generation)| *generation == 1).count();
    if newly_placed > 0 && places.moved().count() + newly_placed > MOVED_QUEUES_MAX {
        return Err(format!("more than {MOVED_QUEUES_MAX} queues would be on other brokers"));
    }
    for (name, generation) in stranded {
        let (host, load) =
            loads.iter_mut().min_by_key(|(_, load)| **load).ok_or("every broker is drained")?;
        *load += 1;
        places = [&name.0, host].into_iter().fold(places, with_count);
        let placed = places.moved().filter(|(_, it)| it.host == *host);
        let own = places.created_queue_count(host).unwrap_or(0);
        let number_on_host = placed.map(|(_, it)| it.number_on_host + 1).fold(own, u32::max);
        let host = Arc::clone(host);
        places = places
            .with_place(&name, &QueuePlace { generation, host, number_on_host, arrival: None });
    }
    Ok(places)
}

/// The topic's record for one broker. It keeps the settings of its own backup.
fn definition_for(
    host: &str,
    backups: &[SavedTopic],
    layout: Option<&TopicLayout>,
    places: &QueuePlaces,
) -> Option<Vec<u8>> {
    let own = backups.iter().find(|it| *it.broker == *host);
    let newest = backups.iter().max_by_key(|it| it.origin.changed_stamp);
    let backup = own.or(newest.filter(|_| layout.is_some()))?;
    let mut settings = backup.settings.clone();
    settings.moves = None;
    if let Some(layout) = layout {
        (settings.read_queues, settings.first_closing_queue) = (own.map_or(0, own_queue_count), 0);
        let mut moves = TopicMoves::new(host);
        moves.places = places.clone();
        settings = settings.with_layout(layout.clone(), host).with_moves(moves);
    }
    let change = RegistryOp::Topic { id: backup.id, settings };
    Some(write_change(&RegistryChange::new(1, backup.origin, change)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::{DefinitionOrigin, TopicSettings};
    use crate::state::records::read_change;
    use crate::topic_moves::QueueMove;
    use ringmq_schema::places::QueueArrival;

    fn queue(origin: &str, number: u32) -> SavedQueue {
        SavedQueue { name: (origin.into(), 0), offsets: 0..10, number, ..SavedQueue::default() }
    }

    /// A backup of a topic with one queue on each of a and b, from before it was fixed.
    fn early_backup(broker: &str) -> SavedTopic {
        let settings = TopicSettings {
            name: "orders".to_owned(),
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            ..TopicSettings::default()
        };
        SavedTopic {
            broker: broker.into(),
            queues: vec![queue(broker, 0)],
            id: 1,
            origin: DefinitionOrigin { is_cluster_wide: true, ..DefinitionOrigin::default() },
            settings,
            logs: Vec::new().into(),
            handed_over_timers: BTreeMap::new(),
        }
    }

    /// A backup from after the queue of a has switched to b, with delayed messages.
    fn late_backup(broker: &str, forwarded: Forwarded) -> SavedTopic {
        let arrival = QueueArrival {
            source: "a".into(),
            number_on_source: 0,
            first_offset: 0,
            end_offset: 10,
            has_timers: true,
            forwarded,
            repairs: 0,
        };
        let mut backup = early_backup(broker);
        match broker {
            "a" => backup.queues[0].outgoing_stage = Some(Stage::Done),
            _ => backup.queues.push(SavedQueue { arrival: Some(arrival.clone()), ..queue("a", 1) }),
        }
        let arrival = Some(arrival);
        let place = QueuePlace { generation: 1, host: "b".into(), number_on_host: 1, arrival };
        let mut moves = TopicMoves::new(broker);
        moves.places =
            moves.places.with_created_count(&"a".into(), 1, 1).with_place(&("a".into(), 0), &place);
        let layout = TopicLayout::new(vec![("a".into(), 1), ("b".into(), 1)]).unwrap();
        backup.settings = backup.settings.with_layout(layout, broker).with_moves(moves);
        backup
    }

    /// A late backup of b, whose source has last told it of this stage.
    fn target_backup(stage: Stage) -> SavedTopic {
        let mut backup = late_backup("b", Forwarded::Timers);
        let mut moves = backup.settings.moves_or_new("b");
        let entry = QueueMove { stage, ..QueueMove::new(7, ("a".into(), 0), 0, "b".into()) };
        moves.record_arrival(1, &entry);
        let stored = TopicMoves::from_bytes(&moves.to_bytes()).unwrap();
        assert_eq!(stored, moves);
        backup.settings = backup.settings.with_moves(stored);
        backup
    }

    fn plan(backups: &mut [SavedTopic], accepting: &[&str]) -> RestorePlan {
        let accepting = accepting.iter().map(|it| (*it).to_owned()).collect();
        let brokers = RestoreBrokers { accepting, offline: BTreeSet::new() };
        RestorePlan::new(backups, &brokers, false).unwrap()
    }

    /// The backup that the queue of a comes from, and whether it has a gap.
    fn source_of_a(mut backups: Vec<SavedTopic>) -> (String, bool) {
        let plan = plan(&mut backups, &["a", "b"]);
        let name: OriginalQueueId = ("a".into(), 0);
        let sources = backups.iter().filter(|it| it.queues.iter().any(|queue| queue.name == name));
        (sources.map(|it| &*it.broker).collect(), plan.gaps.contains_key(&name))
    }

    #[test]
    fn a_queue_comes_from_its_newest_place_or_from_the_one_before() {
        let late = |broker| late_backup(broker, Forwarded::Timers);
        let freed = || SavedTopic { queues: Vec::new(), ..late("a") };
        let cases = [
            (vec![early_backup("a"), early_backup("b")], "a", false),
            (vec![late("a"), early_backup("b")], "a", false),
            (vec![early_backup("a"), target_backup(Stage::Done)], "b", false),
            (vec![early_backup("a"), target_backup(Stage::Given)], "b", true),
            (vec![late("a"), late("b")], "b", false),
            (vec![freed(), late("b")], "b", false),
            (vec![target_backup(Stage::Done)], "b", false),
            (vec![target_backup(Stage::Given)], "b", true),
            (vec![late("b")], "b", false),
            (vec![freed(), early_backup("b")], "", true),
            (vec![early_backup("b")], "", true),
            (vec![late("a")], "a", true),
            (vec![late("a"), late_backup("b", Forwarded::Nothing)], "b", true),
            (vec![late_backup("b", Forwarded::Nothing)], "b", true),
        ];
        for (case, (backups, source, has_gap)) in cases.into_iter().enumerate() {
            assert_eq!(source_of_a(backups), (source.to_owned(), has_gap), "case {case}");
        }
    }

    #[test]
    fn in_the_middle_of_a_move_the_delayed_messages_of_the_source_are_restored() {
        for (target_end, target_delayed, chosen) in [(10, 0, "a"), (11, 0, "b"), (10, 1, "b")] {
            let backups = || {
                let mut source = early_backup("a");
                source.queues[0].delayed = 3;
                let mut target = target_backup(Stage::Waiting);
                target.queues[1].offsets.end = target_end;
                target.queues[1].delayed = target_delayed;
                vec![source, target]
            };
            assert_eq!(source_of_a(backups()), (chosen.to_owned(), true));
            let remainders = plan(&mut backups(), &["a", "b"]).remainders;
            let added = remainders.iter().flat_map(|it| &it.queues);
            let added = Vec::from_iter(added.map(|it| (it.offsets.is_empty(), it.delayed)));
            assert_eq!(added, Vec::from_iter((chosen == "b").then_some((true, 3))));
        }
    }

    #[test]
    fn the_open_transactions_of_a_move_without_delayed_messages_are_a_gap() {
        let cases = [
            (1, Forwarded::Nothing, true),
            (0, Forwarded::Nothing, false),
            (1, Forwarded::All, false),
        ];
        for (half, forwarded, has_gap) in cases {
            let mut source = early_backup("a");
            source.queues[0].half = half;
            let mut target = late_backup("b", forwarded);
            target.queues[1].arrival.as_mut().unwrap().has_timers = false;
            assert_eq!(source_of_a(vec![source, target]), ("b".to_owned(), has_gap));
        }
    }

    #[test]
    fn the_queues_of_a_broker_that_has_left_go_to_another() {
        for a in [early_backup("a"), late_backup("a", Forwarded::Timers)] {
            let plan = plan(&mut [a, early_backup("b")], &["b"]);
            assert!(plan.gaps.is_empty(), "{plan:?}");
            let change = read_change(&plan.definitions["b"]).unwrap().change;
            let RegistryOp::Topic { settings, .. } = change else { panic!("{change:?}") };
            let (places, host) = (settings.places(), "b".into());
            let hosted = Vec::from_iter(places.hosted_queues(&host, settings.read_queues));
            assert_eq!(hosted, [(0, ("b".into(), 0)), (1, ("a".into(), 0))]);
            assert_eq!((settings.read_queues, settings.write_queues), (2, 2));
        }
    }

    #[test]
    fn too_many_queues_of_a_broker_that_has_left_are_refused() {
        let mut a = early_backup("a");
        a.settings.read_queues = MOVED_QUEUES_MAX as u32 + 1;
        let accepting = BTreeSet::from(["b".to_owned()]);
        let brokers = RestoreBrokers { accepting, offline: BTreeSet::new() };
        let error = RestorePlan::new(&mut [a], &brokers, false).unwrap_err();
        assert!(error.contains("would be on other brokers"), "{error}");
    }

    #[test]
    fn the_places_of_two_incarnations_are_not_mixed() {
        let mut backups = [late_backup("a", Forwarded::All), early_backup("b")];
        backups[1].origin.created_stamp += 1;
        assert!(RestorePlan::new(&mut backups, &RestoreBrokers::default(), true).is_err());
    }
}
