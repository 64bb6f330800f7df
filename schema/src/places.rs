//! Which brokers host the moved queues of a fixed topic.
//!
//! A queue's *name* is the broker and the id with which it was created, for ever. Its *place* is the
//! broker that hosts it, and its number there. Requests have numbers; applications see names.
//!
//! Invariants:
//! - only the host of a queue gives it another place, with a higher generation. So copies of the
//!   table are merged in any order, and the highest generation wins;
//! - a broker never gives a number to two queues of a topic. So a stale route reaches the right queue
//!   or a closed one;
//! - when a topic grows, a broker's count of created queues passes only names that have a place. So
//!   a number that another queue has, or had, is never taken for one of them.

use crate::frame::read_table;
use crate::limits::{MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use crate::moves as wire;
use flatbuffers::{FlatBufferBuilder, Vector, WIPOffset};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// No queue reaches this offset, and sums of lower ones do not overflow.
pub const OFFSET_MAX: u64 = 1 << 62;
/// The position in the cursor of a restore that is complete.
pub const RESTORED_POSITION: u64 = u64::MAX;

/// The broker and the id with which a queue was created.
pub type OriginalQueueId = (Arc<str>, u32);

/// The current location of a queue.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePlace {
    /// Rises with each move, also with a cancelled one.
    pub generation: u32,
    /// The broker that hosts the queue.
    pub host: Arc<str>,
    /// The queue's number on its host.
    pub number_on_host: u32,
    /// What the queue had when it came to its host. `None`: it was created there, or an earlier
    /// release has moved it.
    pub arrival: Option<QueueArrival>,
}

/// What a queue had when it switched to its host, and where that came from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueArrival {
    /// The source of the move.
    pub source: Arc<str>,
    /// The queue's number on the source.
    pub number_on_source: u32,
    /// The offset of its first message.
    pub first_offset: u64,
    /// Its host never gives a lower offset to a new message.
    pub end_offset: u64,
    /// Whether it had delayed messages.
    pub has_timers: bool,
    /// What its host has got from the source since.
    pub forwarded: wire::Forwarded,
    /// Rises when the host finds messages missing, and again when it has them back.
    pub repairs: u8,
}

impl QueueArrival {
    /// Whether the host is missing messages, so that only the source's trash may have them.
    pub fn is_incomplete(&self) -> bool {
        self.repairs % 2 == 1
    }

    /// Whether both are of the same move.
    pub fn is_same_move(&self, other: &QueueArrival) -> bool {
        (&self.source, self.number_on_source, self.end_offset)
            == (&other.source, other.number_on_source, other.end_offset)
    }

    /// The arrival after its host has found that it is incomplete, or no longer is.
    pub fn with_incomplete(self, is_incomplete: bool) -> QueueArrival {
        let step = u8::from(self.is_incomplete() != is_incomplete);
        QueueArrival { repairs: self.repairs.saturating_add(step), ..self }
    }
}

/// Where the moved queues of a topic are. It is cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueuePlaces(Option<Arc<PlaceTable>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PlaceTable {
    /// By broker: how many queues were created there, and the id of the topic.
    count_and_topic_id_by_broker: BTreeMap<Arc<str>, (u32, u32)>,
    places: BTreeMap<OriginalQueueId, QueuePlace>,
    /// The reverse of `places`.
    queues_by_place: BTreeMap<(Arc<str>, u32), OriginalQueueId>,
}

/// Error: the encoded places of a topic's queues are malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the places of its queues are malformed")]
pub struct MalformedPlaces;

impl QueuePlaces {
    /// Whether no move of the topic has begun.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The queues that have moved.
    pub fn moved(&self) -> impl Iterator<Item = (&OriginalQueueId, &QueuePlace)> {
        self.0.iter().flat_map(|table| &table.places)
    }

    /// How many queues were created on a broker that has taken part in a move.
    pub fn created_queue_count(&self, broker: &str) -> Option<u32> {
        Some(self.0.as_ref()?.count_and_topic_id_by_broker.get(broker)?.0)
    }

    /// The id that the topic had on a broker that has taken part in a move. Clients use it to
    /// recognise a moved queue.
    pub fn topic_id(&self, broker: &str) -> Option<u32> {
        Some(self.0.as_ref()?.count_and_topic_id_by_broker.get(broker)?.1)
    }

    /// The current location of the queue that was created as `id` on `broker`.
    pub fn place(&self, broker: &Arc<str>, id: u32) -> QueuePlace {
        let moved = self.0.as_ref().and_then(|table| table.places.get(&(Arc::clone(broker), id)));
        moved.cloned().unwrap_or_else(|| QueuePlace {
            generation: 0,
            host: Arc::clone(broker),
            number_on_host: id,
            arrival: None,
        })
    }

    /// The queue that has this number on a broker with `read_queues` read queues. `None`: it has left, or not
    /// arrived.
    pub fn original_queue_id(
        &self,
        host: &Arc<str>,
        read_queues: u32,
        number: u32,
    ) -> Option<OriginalQueueId> {
        let at = (Arc::clone(host), number);
        let Some(table) = &self.0 else { return (number < read_queues).then_some(at) };
        let is_own = number < self.created_queue_count(host).unwrap_or(read_queues)
            && !table.places.contains_key(&at);
        table.queues_by_place.get(&at).cloned().or(is_own.then_some(at))
    }

    /// The queues on a broker with `read_queues` read queues, by number.
    pub fn hosted_queues<'a>(
        &'a self,
        host: &'a Arc<str>,
        read_queues: u32,
    ) -> impl Iterator<Item = (u32, OriginalQueueId)> + 'a {
        let own = self.created_queue_count(host).unwrap_or(read_queues);
        let moved_in = self.0.iter().flat_map(move |table| {
            table.queues_by_place.range((Arc::clone(host), own)..=(Arc::clone(host), u32::MAX))
        });
        let numbers = (0..own).chain(moved_in.map(|((_, number), _)| *number));
        numbers.filter_map(move |number| {
            Some((number, self.original_queue_id(host, read_queues, number)?))
        })
    }

    /// Records how many queues were created on a broker, unless that is already known.
    pub fn with_created_count(&self, broker: &Arc<str>, count: u32, topic_id: u32) -> QueuePlaces {
        self.with_change(|table| {
            _ = table
                .count_and_topic_id_by_broker
                .entry(Arc::clone(broker))
                .or_insert((count, topic_id))
        })
    }

    /// Gives a queue a place, unless it has a newer one.
    pub fn with_place(&self, name: &OriginalQueueId, place: &QueuePlace) -> QueuePlaces {
        self.with_change(|table| table.insert_if_newer(name, place))
    }

    /// Gives several queues their places, except those that have a newer one.
    pub fn with_places(
        &self,
        all: impl Iterator<Item = (OriginalQueueId, QueuePlace)>,
    ) -> QueuePlaces {
        self.with_change(|table| all.for_each(|(name, place)| table.insert_if_newer(&name, &place)))
    }

    /// The table without what the queues had when they moved.
    pub fn without_arrivals(&self) -> QueuePlaces {
        if self.is_empty() {
            return self.clone();
        }
        self.with_change(|table| table.places.values_mut().for_each(|it| it.arrival = None))
    }

    /// The subset of the table that is needed to name these queue numbers of `host`.
    pub fn subset_for(&self, host: &str, numbers: impl Iterator<Item = u32>) -> QueuePlaces {
        let Some(all) = &self.0 else { return QueuePlaces::default() };
        QueuePlaces::default().with_change(|part| {
            for name in numbers.filter_map(|number| all.queues_by_place.get(&(host.into(), number)))
            {
                let place = QueuePlace { arrival: None, ..self.place(&name.0, name.1) };
                part.insert_if_newer(name, &place);
                part.count_and_topic_id_by_broker.extend(
                    all.count_and_topic_id_by_broker
                        .get(&name.0)
                        .map(|own| (Arc::clone(&name.0), *own)),
                );
            }
        })
    }

    /// Merges two tables. For each queue, the highest generation wins.
    pub fn merged(&self, other: &QueuePlaces) -> QueuePlaces {
        match &other.0 {
            _ if self.is_empty() => other.clone(),
            Some(theirs) if self != other => self.with_change(|table| {
                for (broker, count) in &theirs.count_and_topic_id_by_broker {
                    let known = table
                        .count_and_topic_id_by_broker
                        .entry(Arc::clone(broker))
                        .or_insert(*count);
                    *known = (*count).max(*known);
                }
                theirs.places.iter().for_each(|(name, place)| table.insert_if_newer(name, place));
            }),
            _ => self.clone(),
        }
    }

    fn with_change(&self, change: impl FnOnce(&mut PlaceTable)) -> QueuePlaces {
        let mut table = self.0.as_deref().cloned().unwrap_or_default();
        change(&mut table);
        for (broker, (count, _)) in &mut table.count_and_topic_id_by_broker {
            while *count < QUEUES_PER_TOPIC_MAX
                && table.places.contains_key(&(Arc::clone(broker), *count))
            {
                *count += 1;
            }
        }
        let at = |place: &QueuePlace| (Arc::clone(&place.host), place.number_on_host);
        table.queues_by_place =
            table.places.iter().map(|(name, place)| (at(place), name.clone())).collect();
        if self.0.as_deref() == Some(&table) {
            self.clone()
        } else {
            QueuePlaces(Some(Arc::new(table)))
        }
    }

    /// Reads a field that [`QueuePlaces::write`] wrote.
    pub fn read(field: Option<Vector<'_, u8>>) -> Result<QueuePlaces, MalformedPlaces> {
        field.map_or(Ok(QueuePlaces::default()), |bytes| QueuePlaces::from_bytes(bytes.bytes()))
    }

    /// Decodes the bytes of a field that [`QueuePlaces::write`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<QueuePlaces, MalformedPlaces> {
        let table = read_table::<wire::Places<'_>>(bytes).map_err(|_| MalformedPlaces)?;
        let names = table.brokers().unwrap_or_default();
        let queues = table.queues().unwrap_or_default();
        // Several brokers can reach the limit at the same time. Strings can share their bytes.
        let text: usize = names.iter().map(str::len).sum();
        if queues.len() > 16 * MOVED_QUEUES_MAX || text > bytes.len() {
            return Err(MalformedPlaces);
        }
        let brokers: Vec<Arc<str>> = names.iter().map(Arc::from).collect();
        let broker = |at: u16| brokers.get(usize::from(at)).cloned().ok_or(MalformedPlaces);
        let bounded = |n: u32| if n <= QUEUES_PER_TOPIC_MAX { Ok(n) } else { Err(MalformedPlaces) };
        let mut read = PlaceTable::default();
        let own = table.own().into_iter().flatten().zip(table.topic_ids().unwrap_or_default());
        for (name, (count, topic_id)) in brokers.iter().zip(own) {
            if count != u32::MAX {
                read.count_and_topic_id_by_broker
                    .insert(Arc::clone(name), (bounded(count)?, topic_id));
            }
        }
        let mut arrivals = BTreeMap::new();
        for arrival in table.arrivals().into_iter().flatten() {
            if arrival.first() > arrival.end() || arrival.end() >= OFFSET_MAX {
                return Err(MalformedPlaces);
            }
            let read = QueueArrival {
                source: broker(arrival.source())?,
                number_on_source: bounded(arrival.number())?,
                first_offset: arrival.first(),
                end_offset: arrival.end(),
                has_timers: arrival.has_timers() != 0,
                forwarded: arrival.forwarded().min(wire::Forwarded::All),
                repairs: arrival.repairs(),
            };
            arrivals.insert(arrival.place(), read);
        }
        for (index, queue) in (0..).zip(queues) {
            let place = QueuePlace {
                generation: queue.generation(),
                host: broker(queue.host())?,
                number_on_host: bounded(queue.number())?,
                arrival: arrivals.remove(&index),
            };
            read.insert_if_newer(&(broker(queue.broker())?, bounded(queue.id())?), &place);
        }
        Ok(QueuePlaces::default().with_change(|table| *table = read))
    }

    /// Encodes the places as a FlatBuffers field. `None` if no move has begun.
    pub fn write<'a>(&self, fbb: &mut FlatBufferBuilder<'a>) -> Option<WIPOffset<Vector<'a, u8>>> {
        Some(fbb.create_vector(&self.0.as_ref()?.to_bytes()))
    }

    /// Approximate size of the encoded field.
    pub fn encoded_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |table| {
            let brokers: usize = table.brokers().iter().map(|name| 20 + name.len()).sum();
            let arrivals = table.places.values().filter(|it| it.arrival.is_some()).count();
            80 + brokers
                + size_of::<wire::PlacedQueue>() * table.places.len()
                + size_of::<wire::Arrival>() * arrivals
        })
    }
}

impl PlaceTable {
    fn insert_if_newer(&mut self, name: &OriginalQueueId, place: &QueuePlace) {
        if self.places.get(name).is_none_or(|known| known < place) {
            self.places.insert(name.clone(), place.clone());
        }
    }

    fn brokers(&self) -> Vec<&Arc<str>> {
        let named = self.places.iter().flat_map(|((broker, _), place)| [broker, &place.host]);
        named
            .chain(self.places.values().flat_map(|it| &it.arrival).map(|it| &it.source))
            .chain(self.count_and_topic_id_by_broker.keys())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let brokers = self.brokers();
        let at = |name: &Arc<str>| brokers.partition_point(|other| *other < name) as u16;
        let queues = self.places.iter().map(|((broker, id), place)| {
            wire::PlacedQueue::new(
                at(broker),
                at(&place.host),
                *id,
                place.number_on_host,
                place.generation,
            )
        });
        let arrivals = (0..).zip(self.places.values()).filter_map(|(index, place)| {
            let it = place.arrival.as_ref()?;
            Some(wire::Arrival::new(
                it.first_offset,
                it.end_offset,
                index,
                it.number_on_source,
                at(&it.source),
                it.repairs,
                it.has_timers.into(),
                it.forwarded,
            ))
        });
        let arrivals: Vec<_> = arrivals.collect();
        let own = brokers.iter().map(|name| {
            self.count_and_topic_id_by_broker.get(*name).copied().unwrap_or((u32::MAX, 0))
        });
        let names: Vec<_> = brokers.iter().map(|name| fbb.create_string(name)).collect();
        let args = wire::PlacesArgs {
            brokers: Some(fbb.create_vector(&names)),
            own: Some(fbb.create_vector_from_iter(own.clone().map(|(count, _)| count))),
            topic_ids: Some(fbb.create_vector_from_iter(own.map(|(_, id)| id))),
            queues: Some(fbb.create_vector_from_iter(queues)),
            arrivals: (!arrivals.is_empty()).then(|| fbb.create_vector(&arrivals)),
        };
        let table = wire::Places::create(&mut fbb, &args);
        fbb.finish_minimal(table);
        fbb.finished_data().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::mix_bits;

    fn with_move(
        from: &QueuePlaces,
        id: u32,
        generation: u32,
        host: &str,
        number: u32,
    ) -> QueuePlaces {
        let arrival = Some(QueueArrival {
            source: "a".into(),
            number_on_source: id,
            first_offset: 3,
            end_offset: 9,
            has_timers: true,
            forwarded: wire::Forwarded::Timers,
            repairs: 0,
        });
        from.with_place(
            &("a".into(), id),
            &QueuePlace { generation, host: host.into(), number_on_host: number, arrival },
        )
    }

    fn sample() -> QueuePlaces {
        with_move(
            &QueuePlaces::default().with_created_count(&"a".into(), 3, 7).with_created_count(
                &"b".into(),
                1,
                8,
            ),
            1,
            1,
            "b",
            2,
        )
    }

    fn hosted(places: &QueuePlaces, host: &str) -> Vec<String> {
        places
            .hosted_queues(&host.into(), 9)
            .map(|(at, (broker, id))| format!("{at}={broker}{id}"))
            .collect()
    }

    #[test]
    fn a_queue_that_returns_has_another_number() {
        assert_eq!(hosted(&sample(), "a"), ["0=a0", "2=a2"]);
        assert_eq!(hosted(&sample(), "b"), ["0=b0", "2=a1"]);
        let back = with_move(&sample(), 1, 2, "a", 3);
        assert_eq!(hosted(&back, "a"), ["0=a0", "2=a2", "3=a1"]);
        assert_eq!(hosted(&back, "b"), ["0=b0"]);
    }

    #[test]
    fn copies_merge_in_any_order() {
        let one = with_move(&sample(), 1, 2, "c", 0);
        let other = with_move(&sample(), 2, 1, "b", 3);
        assert_eq!(one.merged(&other), other.merged(&one));
        assert_eq!(hosted(&one.merged(&other), "b"), ["0=b0", "3=a2"]);
        assert_eq!(one.merged(&sample()), one);
    }

    #[test]
    fn an_arrival_outlasts_a_copy_without_it_and_its_last_state_wins() {
        assert_eq!(sample().without_arrivals().merged(&sample()), sample());
        assert_eq!(sample().merged(&sample().without_arrivals()), sample());
        let name = ("a".into(), 1);
        let mut places = sample();
        for is_incomplete in [true, false, true] {
            let mut place = places.place(&name.0, name.1);
            place.arrival = place.arrival.map(|it| it.with_incomplete(is_incomplete));
            places = places.merged(&places.with_place(&name, &place)).merged(&sample());
            let arrival = places.place(&name.0, name.1).arrival.unwrap();
            assert_eq!(arrival.is_incomplete(), is_incomplete);
        }
    }

    #[test]
    fn corrupt_bytes_are_rejected_or_round_trip() {
        let bytes = sample().0.unwrap().to_bytes();
        assert_eq!(QueuePlaces::from_bytes(&bytes), Ok(sample()));
        assert!(bytes.len() <= sample().encoded_bytes());
        for seed in 0..5_000 {
            let mut altered = bytes.clone();
            let random = mix_bits(seed);
            altered[random as usize % bytes.len()] = (random >> 32) as u8;
            if let Ok(read) = QueuePlaces::from_bytes(&altered) {
                assert_eq!(QueuePlaces::from_bytes(&read.0.as_ref().unwrap().to_bytes()), Ok(read));
            }
        }
    }
}
