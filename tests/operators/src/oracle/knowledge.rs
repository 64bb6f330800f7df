//! What each broker must know. Without a quorum, some guarantees hold only on brokers that could have
//! heard of a command.
//!
//! A broker knows of a command if it was online then, or has started since beside one that knew.
//! Gossip between running brokers takes time, and so does not count.

use super::Event;
use crate::driver::Setup;
use crate::step::{Broker, Object, Step, Topic};
use crate::topology::{Brokers, Topology};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Knowledge {
    pub(super) topology: Topology,
    /// For each step, the brokers that know of it.
    informed: Vec<Brokers>,
    /// The last step that may have deleted each object, or offsets of a group.
    deletions: BTreeMap<Object, usize>,
    /// The steps that may have begun an incarnation of each topic or group that is not deleted.
    incarnations: BTreeMap<Object, Vec<usize>>,
    /// The brokers that the name servers remember.
    listed: Brokers,
    /// The brokers that each one waits for before it applies retention.
    peers: BTreeMap<Broker, Brokers>,
    /// A broker may have run without waiting for another, which it did not know or was told to forget.
    pub(super) has_unknown_peers: bool,
    pub(super) has_restored: bool,
    /// A drained broker takes no new topics.
    has_drained: bool,
    /// The topics whose queues may have moved.
    pub(super) moved: BTreeSet<Topic>,
}

impl Knowledge {
    pub(super) fn new(setup: &Setup) -> Knowledge {
        Knowledge { topology: Topology::new(setup), ..Knowledge::default() }
    }

    pub(super) fn apply(&mut self, event: &Event<'_>) {
        let online = self.topology.online.clone();
        self.note_incarnations(event);
        match *event.step {
            Step::Start { broker, .. } => {
                // A drained broker does not pass on topics that it lacks.
                let sources = &online - &self.topology.drained;
                for informed in self.informed.iter_mut().filter(|it| !it.is_disjoint(&sources)) {
                    informed.insert(broker);
                }
                self.listed.insert(broker);
                let peers = self.peers.entry(broker).or_default();
                peers.extend(&self.listed);
                self.has_unknown_peers |= !self.topology.existing().is_subset(peers);
            }
            Step::Restore(broker) => {
                self.has_restored = true;
                self.peers.remove(&broker);
                for informed in &mut self.informed {
                    informed.remove(&broker);
                }
            }
            Step::RestartNameServers => self.listed.clone_from(&online),
            Step::Forget(broker) => {
                self.has_unknown_peers |= self.topology.stopped.contains(&broker)
            }
            Step::Delete { object, .. } => _ = self.deletions.insert(object, event.index),
            Step::DeleteOffsets { group, .. } => {
                _ = self.deletions.insert(Object::Group(group), event.index)
            }
            Step::Rebalance { topic, .. } => _ = self.moved.insert(topic),
            Step::Retire { .. } => self.moved.extend(Topic::ALL),
            _ => {}
        }
        self.informed.push(if event.is_certain { online } else { Brokers::new() });
        self.topology.apply(event.step, &event.outcome.status);
        self.has_drained |= !self.topology.drained.is_empty();
    }

    fn note_incarnations(&mut self, event: &Event<'_>) {
        for object in event.step.objects() {
            let creates = match (event.step, object) {
                (_, Object::User | Object::Function) => continue,
                (Step::Delete { .. }, _) if event.is_certain => {
                    self.incarnations.remove(&object);
                    continue;
                }
                (Step::Create { .. }, _) | (_, Object::Group(_)) => true,
                _ => false,
            };
            // What outlives its deletion is another incarnation too.
            if creates && !self.are_known(object).any(|it| it) || self.is_stale(object) {
                self.incarnations.entry(object).or_default().push(event.index);
            }
        }
    }

    /// For each incarnation of an object, whether an online broker knows it.
    fn are_known(&self, object: Object) -> impl Iterator<Item = bool> {
        let steps = self.incarnations.get(&object).into_iter().flatten();
        steps.map(|index| !self.informed[*index].is_disjoint(&self.topology.online))
    }

    /// Whether a step creates a topic that all online brokers have, or deletes one that none has.
    pub(super) fn changes_nothing(&self, step: &Step) -> bool {
        let [object @ Object::Topic(_)] = step.objects()[..] else { return false };
        let incarnations = self.incarnations.get(&object).map_or(&[][..], Vec::as_slice);
        let is_repeated = match (step, incarnations) {
            (Step::Create { .. }, [only]) => self.unaware_of(*only).is_empty() && !self.has_drained,
            (Step::Delete { .. }, []) => true,
            _ => false,
        };
        is_repeated
            && !self.is_stale(object)
            && !self.has_restored
            && !self.has_skew()
            && !self.topology.setup.full_disks
    }

    /// Whether this step may have begun an incarnation of the object.
    pub(super) fn may_begin(&self, object: Object, index: usize) -> bool {
        self.incarnations.get(&object).is_some_and(|steps| steps.contains(&index))
    }

    pub(super) fn all_online(&self) -> bool {
        self.topology.stopped.is_empty()
    }

    pub(super) fn has_skew(&self) -> bool {
        self.topology.setup.clock_skew
    }

    /// The online brokers that may not know of a step.
    pub(super) fn unaware_of(&self, index: usize) -> Brokers {
        &self.topology.online - &self.informed[index]
    }

    /// Whether an online broker may still have an incarnation of the object that was deleted.
    pub(super) fn is_stale(&self, object: Object) -> bool {
        self.deletions.get(&object).is_some_and(|index| !self.unaware_of(*index).is_empty())
    }

    /// Whether an earlier deletion or move may still take what is written to the topic now.
    pub(super) fn is_in_conflict(&self, topic: Topic) -> bool {
        let has_moved = self.moved.contains(&topic);
        let goes_whole = topic == Topic::Compacted || has_moved || self.has_skew();
        goes_whole && self.is_stale(Object::Topic(topic)) || has_moved && self.has_restored
    }
}
