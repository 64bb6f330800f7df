//! Generates a history in which each broker has a learner, and the first site is lost once or twice.
//!
//! The losses are inserted into a history of another kind, so that the learners follow whatever its
//! steps do to their masters.

use super::HistoryGenerator;
use crate::driver::StepStatus;
use crate::history::OperatorHistory;
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryStep, HistoryTopic, LearnerFault, MessageNumber,
    MetadataObject, TRAFFIC_TOPIC,
};
use crate::topology::ClusterTopology;
use ringmq_test_support::random::SeededRng;

/// The batches of the losses are numbered from here on, above those of the other steps.
const NUMBER_BASE: MessageNumber = 50_000;
const BATCH_MESSAGES: MessageNumber = 16;

impl OperatorHistory {
    /// The history of a seed, with learners at a second site.
    pub fn with_learners_from_seed(seed: u64) -> OperatorHistory {
        let mut generator = HistoryGenerator::new(seed);
        let mut random = generator.random.fork();
        let setup = &mut generator.topology.setup;
        setup.has_learners = true;
        setup.replica_set = random.percent(40).then_some(HistoryBroker(0));
        setup.controller = setup.replica_set.is_some() && random.percent(50);
        let mut history = match random.percent(40) {
            true => generator.generate_under_traffic(),
            false => generator.generate(),
        };
        for count in 0..random.between(1, 2) as MessageNumber {
            history.insert_loss(NUMBER_BASE + count * BATCH_MESSAGES, &mut random);
        }
        history
    }

    fn insert_loss(&mut self, first: MessageNumber, random: &mut SeededRng) {
        let places = self.places_for_loss();
        // The later of two draws, because little has happened early in a history.
        let (at, topic) = *random.pick(&places).max(random.pick(&places));
        let numbers = first..first + BATCH_MESSAGES;
        let batch = HistoryBatch { topic, numbers, body_bytes: 32, keys: 7, pending: false };
        let fault = *random.pick(&[LearnerFault::None, LearnerFault::Freeze, LearnerFault::Kill]);
        self.steps.insert(at, HistoryStep::LoseFirstSite { batch, fault });
    }

    /// The indices before which all brokers are online, each with the topic that was created last.
    fn places_for_loss(&self) -> Vec<(usize, HistoryTopic)> {
        let mut topology = ClusterTopology::new(&self.setup);
        let mut last_topic = None;
        let mut places = Vec::new();
        for (index, step) in self.steps.iter().enumerate() {
            topology.apply(step, &StepStatus::Done);
            if let HistoryStep::Create { object: MetadataObject::Topic(topic), .. } = *step
                && !(self.setup.has_traffic && topic == TRAFFIC_TOPIC)
            {
                last_topic = Some(topic);
            }
            // A decommissioning must directly follow its retirement.
            let is_free = !matches!(self.steps.get(index + 1), Some(HistoryStep::Decommission(_)));
            if is_free && topology.stopped.is_empty() {
                places.extend(last_topic.map(|topic| (index + 1, topic)));
            }
        }
        places
    }
}
