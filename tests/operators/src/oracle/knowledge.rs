//! What each broker must know. Without a quorum, some guarantees hold only on brokers that could
//! have learned of a command.
//!
//! A broker knows of a command if it was online then, or has started since while one that knew was
//! online. Gossip between running brokers takes time, so it counts only after all brokers have been
//! online together for [`ClusterTopology::settle_ms`]. Then they have *caught up*, which ends every
//! doubt that this module keeps about a broker.

use super::JournaledStep;
use crate::driver::{ClusterSetup, StepStatus};
use crate::step::{HistoryBroker, HistoryStep, HistoryTopic, MetadataObject};
use crate::topology::{ClusterTopology, HistoryBrokers};
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct BrokerKnowledge {
    pub(super) topology: ClusterTopology,
    /// For each step, the brokers that know of it.
    informed_brokers_by_step: Vec<HistoryBrokers>,
    /// The last step that may have deleted each object, or offsets of a group.
    last_deletion_step: BTreeMap<MetadataObject, usize>,
    /// The steps that may have begun an incarnation of each topic or group that is not deleted.
    creation_steps: BTreeMap<MetadataObject, Vec<usize>>,
    /// The number of steps so far that have taken a broker's disk, or a part of it.
    pub(super) lost_disks: usize,
    /// The brokers that the name servers remember.
    known_to_name_servers: HistoryBrokers,
    /// The brokers that each one waits for before it applies retention.
    peers_awaited_for_retention: BTreeMap<HistoryBroker, HistoryBrokers>,
    /// Brokers that apply retention without waiting for another, which they do not know or were told
    /// to forget.
    with_unknown_peers: HistoryBrokers,
    /// Brokers that were restored, and may not know what the others have done since the backup. Each
    /// has the topics whose moves it may have missed.
    restored: BTreeMap<HistoryBroker, BTreeSet<HistoryTopic>>,
    /// The last release has run, so a backup may be of a directory that is not finalized.
    has_released_broker: bool,
    /// Brokers that are or were drained, and so may have taken no new topics.
    maybe_without_new_topics: HistoryBrokers,
    /// How long the history has waited with all brokers online, since its last other step.
    settled_ms: u64,
    /// The topics whose moves may still be in progress. No command has reported their end.
    pub(super) moving_topics: BTreeSet<HistoryTopic>,
    /// No broker has listed a move after the last step.
    have_moves_ended: bool,
    /// For each broker, the topics whose queues may have moved since its backup.
    moved_since_backup: BTreeMap<HistoryBroker, BTreeSet<HistoryTopic>>,
    /// The topics whose queues may have moved.
    pub(super) maybe_moved_topics: BTreeSet<HistoryTopic>,
}

impl BrokerKnowledge {
    pub(super) fn new(setup: &ClusterSetup) -> BrokerKnowledge {
        BrokerKnowledge { topology: ClusterTopology::new(setup), ..BrokerKnowledge::default() }
    }

    pub(super) fn apply(&mut self, event: &JournaledStep<'_>) {
        let online = self.topology.online.clone();
        self.record_incarnations(event);
        self.lost_disks += usize::from(matches!(
            event.step,
            HistoryStep::Restore(_)
                | HistoryStep::Salvage { .. }
                | HistoryStep::RunOnEmptyDirectory { .. }
                | HistoryStep::Decommission(_)
        ));
        self.moving_topics.retain(|_| !self.have_moves_ended);
        match *event.step {
            HistoryStep::Start { broker, released } => {
                self.has_released_broker |= released;
                self.inform(&HistoryBrokers::from([broker]));
                self.known_to_name_servers.insert(broker);
                let peers = self.peers_awaited_for_retention.entry(broker).or_default();
                peers.extend(&self.known_to_name_servers);
                if self.topology.existing().is_subset(peers) {
                    self.with_unknown_peers.remove(&broker);
                } else {
                    self.with_unknown_peers.insert(broker);
                }
            }
            HistoryStep::Restore(broker) => {
                let missed = self.moved_since_backup.remove(&broker).unwrap_or_default();
                // The backup may be from the middle of a move.
                self.moving_topics.extend(&missed);
                self.restored.entry(broker).or_default().extend(missed);
                self.peers_awaited_for_retention.remove(&broker);
                for informed in &mut self.informed_brokers_by_step {
                    informed.remove(&broker);
                }
            }
            HistoryStep::LoseFirstSite { .. } => self.known_to_name_servers.clone_from(&online),
            HistoryStep::Forget(broker) if self.topology.stopped.contains(&broker) => {
                self.known_to_name_servers.remove(&broker);
                self.peers_awaited_for_retention.values_mut().for_each(|it| _ = it.remove(&broker));
                self.with_unknown_peers.extend(&online);
            }
            HistoryStep::Delete { object, .. } => {
                _ = self.last_deletion_step.insert(object, event.index)
            }
            HistoryStep::DeleteOffsets { group, .. } => {
                _ = self.last_deletion_step.insert(MetadataObject::Group(group), event.index)
            }
            HistoryStep::Backup(broker) => {
                _ = self.moved_since_backup.insert(broker, self.moving_topics.clone())
            }
            HistoryStep::Rebalance { topic, wait } => self.record_moves(&[topic], wait, event),
            HistoryStep::Retire { wait, .. } => self.record_moves(&HistoryTopic::ALL, wait, event),
            _ => {}
        }
        self.informed_brokers_by_step.push(if event.has_surely_applied {
            online
        } else {
            HistoryBrokers::new()
        });
        self.topology.apply(event.step, &event.outcome.status);
        self.have_moves_ended =
            event.outcome.have_moves_ended && self.all_online() && self.restored.is_empty();
        self.settled_ms = match *event.step {
            HistoryStep::Wait { ms } if self.all_online() => self.settled_ms + ms,
            _ => 0,
        };
        if self.settled_ms >= self.topology.settle_ms() {
            self.catch_up();
        }
        self.maybe_without_new_topics.extend(&self.topology.drained);
    }

    fn record_moves(&mut self, topics: &[HistoryTopic], wait: bool, event: &JournaledStep<'_>) {
        self.maybe_moved_topics.extend(topics);
        self.moved_since_backup.values_mut().for_each(|moved| moved.extend(topics));
        if !wait || event.outcome.status != StepStatus::Done {
            self.moving_topics.extend(topics);
        }
    }

    /// Whether a restored broker that has not caught up is from before a move of the topic.
    pub(super) fn has_missed_move(&self, broker: HistoryBroker, topic: HistoryTopic) -> bool {
        self.restored.get(&broker).is_some_and(|missed| missed.contains(&topic))
    }

    /// Lets `brokers` learn what the online brokers know.
    fn inform(&mut self, brokers: &HistoryBrokers) {
        // A drained broker does not pass on topics that it does not have.
        let sources = &self.topology.online - &self.topology.drained;
        for informed in
            self.informed_brokers_by_step.iter_mut().filter(|it| !it.is_disjoint(&sources))
        {
            informed.extend(brokers);
        }
    }

    fn catch_up(&mut self) {
        self.inform(&self.topology.online.clone());
        self.with_unknown_peers.clear();
        self.restored.clear();
        self.maybe_without_new_topics.clear();
    }

    /// The online brokers that apply their retention during a step, without waiting for a peer that
    /// may have a longer one.
    pub(super) fn brokers_not_waiting_for_peers(&self) -> HistoryBrokers {
        &self.with_unknown_peers & &self.topology.online
    }

    fn record_incarnations(&mut self, event: &JournaledStep<'_>) {
        for object in event.step.objects() {
            let creates = match (event.step, object) {
                (_, MetadataObject::User | MetadataObject::Function) => continue,
                (HistoryStep::Delete { .. }, _) if event.has_surely_applied => {
                    self.creation_steps.remove(&object);
                    continue;
                }
                (HistoryStep::Create { .. } | HistoryStep::RestoreTopic { .. }, _)
                | (_, MetadataObject::Group(_)) => true,
                _ => false,
            };
            // An object that outlives its deletion is another incarnation too.
            if creates && !self.incarnations_known(object).any(|it| it)
                || self.has_unpropagated_deletion(object)
            {
                self.creation_steps.entry(object).or_default().push(event.index);
            }
        }
    }

    /// For each incarnation of an object, whether an online broker knows it.
    fn incarnations_known(&self, object: MetadataObject) -> impl Iterator<Item = bool> {
        let steps = self.creation_steps.get(&object).into_iter().flatten();
        steps.map(|index| !self.informed_brokers_by_step[*index].is_disjoint(&self.topology.online))
    }

    /// Whether a step creates a topic that all online brokers have, or deletes one that none has.
    pub(super) fn is_no_op(&self, step: &HistoryStep) -> bool {
        let [object @ MetadataObject::Topic(_)] = step.objects()[..] else { return false };
        let incarnations = self.creation_steps.get(&object).map_or(&[][..], Vec::as_slice);
        let is_repeated = match (step, incarnations) {
            (HistoryStep::Create { .. }, [only]) => {
                self.brokers_unaware_of_step(*only).is_empty()
                    && self.maybe_without_new_topics.is_empty()
            }
            (HistoryStep::Delete { .. }, []) => true,
            _ => false,
        };
        is_repeated
            && !self.has_unpropagated_deletion(object)
            && self.restored.is_empty()
            && !self.has_skew()
    }

    /// Whether this step may have begun an incarnation of the object.
    pub(super) fn may_start_incarnation(&self, object: MetadataObject, index: usize) -> bool {
        self.creation_steps.get(&object).is_some_and(|steps| steps.contains(&index))
    }

    pub(super) fn all_online(&self) -> bool {
        self.topology.stopped.is_empty()
    }

    pub(super) fn has_skew(&self) -> bool {
        self.topology.setup.clock_skew
    }

    /// The online brokers that may not know of a step.
    pub(super) fn brokers_unaware_of_step(&self, index: usize) -> HistoryBrokers {
        &self.topology.online - &self.informed_brokers_by_step[index]
    }

    /// Whether an online broker may still have an incarnation of the object that was deleted.
    pub(super) fn has_unpropagated_deletion(&self, object: MetadataObject) -> bool {
        self.last_deletion_step
            .get(&object)
            .is_some_and(|index| !self.brokers_unaware_of_step(*index).is_empty())
    }

    /// Why an earlier deletion or move may still remove what is sent to the topic now. A restored
    /// broker accepts nothing before it has read the brokers that it knows.
    pub(super) fn risk_of_new_writes(&self, topic: HistoryTopic) -> Option<SafetyException> {
        let all_wait = !self.has_released_broker
            && self.restored.keys().all(|it| !self.with_unknown_peers.contains(it));
        self.risk_of_move(topic).filter(|it| !all_wait || *it != SafetyException::RestoredMove)
    }

    /// Why an earlier deletion or move may still remove the messages that move now.
    pub(super) fn risk_of_move(&self, topic: HistoryTopic) -> Option<SafetyException> {
        let has_moved = self.maybe_moved_topics.contains(&topic);
        let is_dropped_entirely = topic == HistoryTopic::Compacted || has_moved || self.has_skew();
        if is_dropped_entirely && self.has_unpropagated_deletion(MetadataObject::Topic(topic)) {
            return Some(SafetyException::MissedDeletion);
        }
        let is_missed = self.restored.values().any(|missed| missed.contains(&topic));
        is_missed.then_some(SafetyException::RestoredMove)
    }
}
