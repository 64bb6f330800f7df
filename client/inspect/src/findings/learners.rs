//! Findings on the learners that are connected to a master.

use super::Urgency::Warning;
use super::{Finding, FindingKind, age, bytes};
use crate::cluster::{BrokerProbe, LearnerSummary};
use crate::thresholds::SLAVE_LAG;

pub(super) fn check_learners(master: &BrokerProbe, findings: &mut Vec<Finding>) {
    let learners = LearnerSummary::of_shards(master.known_shards());
    for learner in learners.iter().filter(|learner| learner.behind > SLAVE_LAG) {
        let name = format!("{} learner at {}", master.status.broker, learner.address);
        let text = format!(
            "it is {} behind its master, by {}, which the loss of this site would lose",
            age(learner.behind),
            bytes(learner.behind_bytes)
        );
        let advice = "look at its log, its disk, and the network between the sites";
        findings.push(Finding::new(FindingKind::LearnerBehind, Warning, &name, text, advice));
    }
}
