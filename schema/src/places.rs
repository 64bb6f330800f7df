//! Where the queues of a fixed topic are that have moved.
//!
//! A queue's *name* is the broker and the id with which it was created, for ever. Its *place* is the
//! broker that hosts it, and its number there. Requests have numbers; applications see names.
//!
//! Invariants:
//! - only the host of a queue gives it another place, with a higher generation. So copies of the
//!   table are merged in any order, and the highest generation counts;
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

/// The broker and the id with which a queue was created.
pub type QueueName = (Arc<str>, u32);

/// Where a queue is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// Rises with each move, also with a cancelled one.
    pub generation: u32,
    /// The broker that has the queue.
    pub host: Arc<str>,
    /// The queue's number there.
    pub number: u32,
}

/// Where the moved queues of a topic are. It is cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Places(Option<Arc<Table>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Table {
    /// By broker: how many queues were created there, and the id of the topic.
    own: BTreeMap<Arc<str>, (u32, u32)>,
    places: BTreeMap<QueueName, Place>,
    /// The reverse of `places`.
    names: BTreeMap<(Arc<str>, u32), QueueName>,
}

/// Bytes that are not a table of places.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the places of its queues are malformed")]
pub struct MalformedPlaces;

impl Places {
    /// Whether no move of the topic has begun.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The queues that have moved.
    pub fn moved(&self) -> impl Iterator<Item = (&QueueName, &Place)> {
        self.0.iter().flat_map(|table| &table.places)
    }

    /// How many queues were created on a broker that has taken part in a move.
    pub fn own(&self, broker: &str) -> Option<u32> {
        Some(self.0.as_ref()?.own.get(broker)?.0)
    }

    /// The id that the topic had on such a broker. Clients know by it that a moved queue is still the same.
    pub fn topic_id(&self, broker: &str) -> Option<u32> {
        Some(self.0.as_ref()?.own.get(broker)?.1)
    }

    /// Where a queue is.
    pub fn place(&self, broker: &Arc<str>, id: u32) -> Place {
        let moved = self.0.as_ref().and_then(|table| table.places.get(&(Arc::clone(broker), id)));
        moved.cloned().unwrap_or_else(|| Place {
            generation: 0,
            host: Arc::clone(broker),
            number: id,
        })
    }

    /// The queue that has this number on a broker with `count` read queues. `None`: it has left, or not
    /// arrived.
    pub fn name(&self, host: &Arc<str>, count: u32, number: u32) -> Option<QueueName> {
        let at = (Arc::clone(host), number);
        let Some(table) = &self.0 else { return (number < count).then_some(at) };
        let is_own = number < self.own(host).unwrap_or(count) && !table.places.contains_key(&at);
        table.names.get(&at).cloned().or(is_own.then_some(at))
    }

    /// The queues on a broker with `count` read queues, by number.
    pub fn hosted<'a>(
        &'a self,
        host: &'a Arc<str>,
        count: u32,
    ) -> impl Iterator<Item = (u32, QueueName)> + 'a {
        let own = self.own(host).unwrap_or(count);
        let guests = self.0.iter().flat_map(move |table| {
            table.names.range((Arc::clone(host), own)..=(Arc::clone(host), u32::MAX))
        });
        let numbers = (0..own).chain(guests.map(|((_, number), _)| *number));
        numbers.filter_map(move |number| Some((number, self.name(host, count, number)?)))
    }

    /// Notes how many queues were created on a broker, unless that is known.
    pub fn with_own(&self, broker: &Arc<str>, count: u32, topic_id: u32) -> Places {
        self.changed(|table| _ = table.own.entry(Arc::clone(broker)).or_insert((count, topic_id)))
    }

    /// Gives a queue a place, unless it has a newer one.
    pub fn with_place(&self, name: &QueueName, place: &Place) -> Places {
        self.changed(|table| table.put(name, place))
    }

    /// The same for several queues.
    pub fn with_places(&self, all: impl Iterator<Item = (QueueName, Place)>) -> Places {
        self.changed(|table| all.for_each(|(name, place)| table.put(&name, &place)))
    }

    /// Only what names these queues of a broker.
    pub fn naming(&self, host: &str, numbers: impl Iterator<Item = u32>) -> Places {
        let Some(all) = &self.0 else { return Places::default() };
        Places::default().changed(|part| {
            for name in numbers.filter_map(|number| all.names.get(&(host.into(), number))) {
                part.put(name, &self.place(&name.0, name.1));
                part.own.extend(all.own.get(&name.0).map(|own| (Arc::clone(&name.0), *own)));
            }
        })
    }

    /// What two copies know together.
    pub fn merged(&self, other: &Places) -> Places {
        match &other.0 {
            _ if self.is_empty() => other.clone(),
            Some(theirs) if self != other => self.changed(|table| {
                for (broker, count) in &theirs.own {
                    let known = table.own.entry(Arc::clone(broker)).or_insert(*count);
                    *known = (*count).max(*known);
                }
                theirs.places.iter().for_each(|(name, place)| table.put(name, place));
            }),
            _ => self.clone(),
        }
    }

    fn changed(&self, change: impl FnOnce(&mut Table)) -> Places {
        let mut table = self.0.as_deref().cloned().unwrap_or_default();
        change(&mut table);
        for (broker, (count, _)) in &mut table.own {
            while *count < QUEUES_PER_TOPIC_MAX
                && table.places.contains_key(&(Arc::clone(broker), *count))
            {
                *count += 1;
            }
        }
        let at = |place: &Place| (Arc::clone(&place.host), place.number);
        table.names = table.places.iter().map(|(name, place)| (at(place), name.clone())).collect();
        if self.0.as_deref() == Some(&table) { self.clone() } else { Places(Some(Arc::new(table))) }
    }

    /// Reads a field that [`Places::write`] wrote.
    pub fn read(field: Option<Vector<'_, u8>>) -> Result<Places, MalformedPlaces> {
        field.map_or(Ok(Places::default()), |bytes| Places::from_bytes(bytes.bytes()))
    }

    /// Reads the bytes of that field.
    pub fn from_bytes(bytes: &[u8]) -> Result<Places, MalformedPlaces> {
        let table = read_table::<wire::Places<'_>>(bytes).map_err(|_| MalformedPlaces)?;
        let (names, queues) =
            (table.brokers().unwrap_or_default(), table.queues().unwrap_or_default());
        // Several brokers can reach the limit at the same time. Strings can share their bytes.
        let text: usize = names.iter().map(str::len).sum();
        if queues.len() > 16 * MOVED_QUEUES_MAX || text > bytes.len() {
            return Err(MalformedPlaces);
        }
        let brokers: Vec<Arc<str>> = names.iter().map(Arc::from).collect();
        let broker = |at: u16| brokers.get(usize::from(at)).cloned().ok_or(MalformedPlaces);
        let bounded = |n: u32| if n <= QUEUES_PER_TOPIC_MAX { Ok(n) } else { Err(MalformedPlaces) };
        let mut read = Table::default();
        let own = table.own().into_iter().flatten().zip(table.topic_ids().unwrap_or_default());
        for (name, (count, topic_id)) in brokers.iter().zip(own) {
            if count != u32::MAX {
                read.own.insert(Arc::clone(name), (bounded(count)?, topic_id));
            }
        }
        for queue in queues {
            let (host, number) = (broker(queue.host())?, bounded(queue.number())?);
            let place = Place { generation: queue.generation(), host, number };
            read.put(&(broker(queue.broker())?, bounded(queue.id())?), &place);
        }
        Ok(Places::default().changed(|table| *table = read))
    }

    /// Writes them as a field of a table.
    pub fn write<'a>(&self, fbb: &mut FlatBufferBuilder<'a>) -> Option<WIPOffset<Vector<'a, u8>>> {
        Some(fbb.create_vector(&self.0.as_ref()?.to_bytes()))
    }

    /// About how many bytes that field takes.
    pub fn encoded_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |table| {
            let brokers: usize = table.brokers().iter().map(|name| 20 + name.len()).sum();
            64 + brokers + size_of::<wire::PlacedQueue>() * table.places.len()
        })
    }
}

impl Table {
    fn put(&mut self, name: &QueueName, place: &Place) {
        if self.places.get(name).is_none_or(|known| known < place) {
            self.places.insert(name.clone(), place.clone());
        }
    }

    fn brokers(&self) -> Vec<&Arc<str>> {
        let named = self.places.iter().flat_map(|((broker, _), place)| [broker, &place.host]);
        named.chain(self.own.keys()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let (mut fbb, brokers) = (FlatBufferBuilder::new(), self.brokers());
        let at = |name: &Arc<str>| brokers.partition_point(|other| *other < name) as u16;
        let queues = self.places.iter().map(|((broker, id), place)| {
            wire::PlacedQueue::new(at(broker), at(&place.host), *id, place.number, place.generation)
        });
        let own = brokers.iter().map(|name| self.own.get(*name).copied().unwrap_or((u32::MAX, 0)));
        let names: Vec<_> = brokers.iter().map(|name| fbb.create_string(name)).collect();
        let args = wire::PlacesArgs {
            brokers: Some(fbb.create_vector(&names)),
            own: Some(fbb.create_vector_from_iter(own.clone().map(|(count, _)| count))),
            topic_ids: Some(fbb.create_vector_from_iter(own.map(|(_, id)| id))),
            queues: Some(fbb.create_vector_from_iter(queues)),
        };
        let table = wire::Places::create(&mut fbb, &args);
        fbb.finish_minimal(table);
        fbb.finished_data().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::mix;

    fn moved(from: &Places, id: u32, generation: u32, host: &str, number: u32) -> Places {
        from.with_place(&("a".into(), id), &Place { generation, host: host.into(), number })
    }

    fn sample() -> Places {
        moved(
            &Places::default().with_own(&"a".into(), 3, 7).with_own(&"b".into(), 1, 8),
            1,
            1,
            "b",
            2,
        )
    }

    fn hosted(places: &Places, host: &str) -> Vec<String> {
        places
            .hosted(&host.into(), 9)
            .map(|(at, (broker, id))| format!("{at}={broker}{id}"))
            .collect()
    }

    #[test]
    fn a_queue_that_returns_has_another_number() {
        assert_eq!(hosted(&sample(), "a"), ["0=a0", "2=a2"]);
        assert_eq!(hosted(&sample(), "b"), ["0=b0", "2=a1"]);
        let back = moved(&sample(), 1, 2, "a", 3);
        assert_eq!(hosted(&back, "a"), ["0=a0", "2=a2", "3=a1"]);
        assert_eq!(hosted(&back, "b"), ["0=b0"]);
    }

    #[test]
    fn copies_merge_in_any_order() {
        let (one, other) = (moved(&sample(), 1, 2, "c", 0), moved(&sample(), 2, 1, "b", 3));
        assert_eq!(one.merged(&other), other.merged(&one));
        assert_eq!(hosted(&one.merged(&other), "b"), ["0=b0", "3=a2"]);
        assert_eq!(one.merged(&sample()), one);
    }

    #[test]
    fn altered_bytes_are_refused_or_read_as_a_table_that_can_be_written() {
        let bytes = sample().0.unwrap().to_bytes();
        assert_eq!(Places::from_bytes(&bytes), Ok(sample()));
        assert!(bytes.len() <= sample().encoded_bytes());
        for seed in 0..5_000 {
            let (mut altered, random) = (bytes.clone(), mix(seed));
            altered[random as usize % bytes.len()] = (random >> 32) as u8;
            if let Ok(read) = Places::from_bytes(&altered) {
                assert_eq!(Places::from_bytes(&read.0.as_ref().unwrap().to_bytes()), Ok(read));
            }
        }
    }
}
