//! Tests of the oracle and the shrinker, on stub clusters with a fixed state.

use ringmq_operators::{
    ClusterDriver, ClusterObservation, ClusterSetup, HistoryBatch, HistoryBroker, HistoryGroup,
    HistoryStep, HistoryTopic, HistoryViolationKind, LearnerFault, MetadataObject, ObjectField,
    OperatorHistory, StepOutcome, StepStatus, TrafficReceipt, run_history, shrink,
};
use std::collections::VecDeque;

const A: HistoryBroker = HistoryBroker(0);
const B: HistoryBroker = HistoryBroker(1);
const TOPIC: HistoryTopic = HistoryTopic::Normal;
const OBJECT: MetadataObject = MetadataObject::Topic(TOPIC);
const START: HistoryStep = HistoryStep::Start { broker: A, released: false };
const SEND: HistoryStep = HistoryStep::Send(HistoryBatch {
    topic: TOPIC,
    numbers: 0..1,
    body_bytes: 32,
    keys: 1,
    pending: false,
});
const DELETE: HistoryStep = HistoryStep::Delete { object: OBJECT, no_trash: false };
const CONSUME: HistoryStep =
    HistoryStep::Consume { group: HistoryGroup::Latest, topic: TOPIC, max: 1, reject: false };

/// A driver with a fixed state, whose only message is number 0.
#[derive(Default)]
struct StubCluster {
    /// `None`: the topic does not exist.
    retention: Option<u64>,
    is_readable: bool,
    is_trashed: bool,
    delivers: bool,
    rejected_step: Option<HistoryStep>,
    /// This broker has a full disk during the send.
    full_disk: Option<HistoryBroker>,
    /// The message was acknowledged after the time that a promotion prints.
    is_after_printed_time: bool,
    /// The offsets that the sends get, one each.
    offsets: VecDeque<u64>,
}

impl ClusterDriver for StubCluster {
    fn apply(&mut self, step: &HistoryStep) -> StepOutcome {
        if self.rejected_step.as_ref() == Some(step) {
            return StepStatus::Failed(String::new()).into();
        }
        let reports = *step == SEND || self.delivers && matches!(step, HistoryStep::Consume { .. });
        let receipt = match step {
            HistoryStep::Send(batch) => self.offsets.pop_front().map(|offset| TrafficReceipt {
                number: batch.numbers.start,
                host: A,
                queue: (A, 0),
                offset,
            }),
            _ => None,
        };
        StepOutcome {
            receipts: Vec::from_iter(receipt),
            reported_messages: Vec::from_iter(reports.then_some((0, Some(A)))),
            full_disks: self.full_disk.filter(|_| *step == SEND).into_iter().collect(),
            after_printed_time: self.is_after_printed_time.then_some(0).into_iter().collect(),
            ..StepStatus::Done.into()
        }
    }

    fn observe(&mut self) -> Result<ClusterObservation, String> {
        let mut observation = ClusterObservation::default();
        observation.readable.extend(self.is_readable.then_some(0));
        observation.trash.extend(self.is_trashed.then_some(0));
        observation
            .definitions
            .extend(self.retention.map(|it| ((OBJECT, A), [(ObjectField::Retention, it)].into())));
        Ok(observation)
    }
}

fn broken_rules(steps: &[HistoryStep], mut cluster: StubCluster) -> Vec<HistoryViolationKind> {
    let steps =
        [&[START, HistoryStep::Create { object: OBJECT, fields: Vec::new() }], steps].concat();
    let has_learners = steps.iter().any(|it| matches!(it, HistoryStep::LoseFirstSite { .. }));
    let setup = ClusterSetup { has_learners, ..ClusterSetup::default() };
    let verdict = run_history(&OperatorHistory { setup, steps }, &mut cluster);
    verdict.violations.iter().map(|violation| violation.rule).collect()
}

fn alter_retention(seconds: u64) -> HistoryStep {
    HistoryStep::Alter {
        object: OBJECT,
        fields: vec![(ObjectField::Retention, seconds)],
        only_on: None,
    }
}

fn empty_cluster(retention: u64) -> StubCluster {
    StubCluster { retention: Some(retention), ..StubCluster::default() }
}

fn intact_cluster() -> StubCluster {
    StubCluster { is_readable: true, ..empty_cluster(0) }
}

#[test]
fn only_a_later_command_or_a_current_retention_excuses_a_loss() {
    assert_eq!(broken_rules(&[SEND], intact_cluster()), []);
    assert_eq!(broken_rules(&[SEND, HistoryStep::Purge(TOPIC)], empty_cluster(0)), []);
    assert_eq!(
        broken_rules(&[HistoryStep::Purge(TOPIC), SEND], empty_cluster(0)),
        [HistoryViolationKind::Lost]
    );
    assert_eq!(
        broken_rules(&[alter_retention(1), SEND, alter_retention(999)], empty_cluster(999)),
        []
    );
    assert_eq!(
        broken_rules(&[alter_retention(1), alter_retention(999), SEND], empty_cluster(999)),
        [HistoryViolationKind::Lost]
    );
}

#[test]
fn a_former_retention_excuses_a_loss_only_on_a_stale_broker_that_does_not_wait() {
    let start_b = HistoryStep::Start { broker: B, released: false };
    let stop = |broker| HistoryStep::Stop { broker, kill: false };
    let a_is_stale =
        [start_b.clone(), alter_retention(1), stop(A), alter_retention(999), stop(B), START];
    let is_excused = |steps: &[HistoryStep], full_disk| {
        let cluster = StubCluster { full_disk, ..empty_cluster(999) };
        !broken_rules(&[&a_is_stale, steps].concat(), cluster).contains(&HistoryViolationKind::Lost)
    };
    assert!(!is_excused(&[SEND], None));
    assert!(!is_excused(&[SEND], Some(A)) && !is_excused(&[SEND], Some(B)));
    assert!(is_excused(&[HistoryStep::Forget(B), SEND], None));
    let caught_up = [HistoryStep::Forget(B), start_b, HistoryStep::Wait { ms: 5000 }, SEND];
    assert!(!is_excused(&caught_up, None) && !is_excused(&caught_up, Some(A)));
}

#[test]
fn a_move_excuses_a_loss_only_if_a_restore_goes_back_before_it() {
    let moved = HistoryStep::Rebalance { topic: TOPIC, wait: true };
    let is_excused = |middle: [HistoryStep; 2]| {
        let before = [SEND, HistoryStep::Start { broker: B, released: false }];
        let after = [HistoryStep::Stop { broker: B, kill: false }, HistoryStep::Restore(B)];
        !broken_rules(&[before, middle, after].concat(), empty_cluster(0))
            .contains(&HistoryViolationKind::Lost)
    };
    assert!(is_excused([HistoryStep::Backup(B), moved.clone()]));
    assert!(!is_excused([moved, HistoryStep::Backup(B)]));
}

#[test]
fn a_failed_alter_may_have_applied_but_a_failed_repeated_create_has_not() {
    let create = HistoryStep::Create { object: OBJECT, fields: vec![(ObjectField::Retention, 1)] };
    let rejecting =
        |step: &HistoryStep| StubCluster { rejected_step: Some(step.clone()), ..empty_cluster(0) };
    assert_eq!(broken_rules(&[SEND, alter_retention(1)], rejecting(&alter_retention(1))), []);
    assert_eq!(
        broken_rules(&[SEND, create.clone()], rejecting(&create)),
        [HistoryViolationKind::Lost]
    );
}

#[test]
fn the_trash_counts_only_after_a_restore() {
    let trashed = || StubCluster { is_trashed: true, ..empty_cluster(0) };
    let stop = HistoryStep::Stop { broker: A, kill: false };
    let restored = [SEND, HistoryStep::Backup(A), DELETE, stop, HistoryStep::Restore(A)];
    assert_eq!(broken_rules(&restored, trashed()), []);
    assert_eq!(broken_rules(&restored, empty_cluster(0)), [HistoryViolationKind::Lost]);
    assert_eq!(broken_rules(&[SEND], trashed()), [HistoryViolationKind::Lost]);
}

#[test]
fn a_restored_broker_must_not_give_the_offset_of_a_lost_message() {
    let stop = HistoryStep::Stop { broker: A, kill: false };
    let batch =
        HistoryBatch { topic: TOPIC, numbers: 1..2, body_bytes: 32, keys: 1, pending: false };
    let steps = [
        HistoryStep::Backup(A),
        SEND,
        stop,
        HistoryStep::Restore(A),
        START,
        HistoryStep::Send(batch),
    ];
    let is_reused = |next_offset| {
        let cluster = StubCluster { offsets: [0, next_offset].into(), ..empty_cluster(0) };
        broken_rules(&steps, cluster).contains(&HistoryViolationKind::ReusedOffset)
    };
    assert!(is_reused(0) && !is_reused(1));
}

#[test]
fn a_lost_site_excuses_only_the_messages_after_the_printed_time() {
    let batch =
        HistoryBatch { topic: TOPIC, numbers: 1..3, body_bytes: 32, keys: 1, pending: false };
    let loss = HistoryStep::LoseFirstSite { batch, fault: LearnerFault::Kill };
    let lagging = || StubCluster { is_after_printed_time: true, ..empty_cluster(0) };
    assert_eq!(broken_rules(&[SEND, loss.clone()], lagging()), []);
    assert_eq!(broken_rules(&[SEND, loss.clone()], empty_cluster(0)), [HistoryViolationKind::Lost]);
    assert_eq!(broken_rules(&[loss, SEND], lagging()), [HistoryViolationKind::Lost]);
}

#[test]
fn commands_must_have_their_effect() {
    assert_eq!(
        broken_rules(&[SEND, HistoryStep::Purge(TOPIC)], intact_cluster()),
        [HistoryViolationKind::Undeleted]
    );
    assert_eq!(broken_rules(&[DELETE], empty_cluster(0)), [HistoryViolationKind::Undeleted]);
    assert_eq!(
        broken_rules(&[alter_retention(888), alter_retention(999)], empty_cluster(888)),
        [HistoryViolationKind::Reverted]
    );
    assert_eq!(broken_rules(&[], StubCluster::default()), [HistoryViolationKind::Reverted]);
}

#[test]
fn a_group_gets_each_later_message_once() {
    assert_eq!(broken_rules(&[SEND, CONSUME], intact_cluster()), []);
    assert_eq!(broken_rules(&[CONSUME, SEND], intact_cluster()), [HistoryViolationKind::Skipped]);
    assert_eq!(
        broken_rules(&[SEND, CONSUME], StubCluster { delivers: true, ..intact_cluster() }),
        [HistoryViolationKind::Repeated]
    );
}

#[test]
fn shrinking_keeps_only_what_the_failure_needs() {
    let fails = |history: &OperatorHistory| {
        let mut steps = history.steps.iter();
        steps.any(|it| matches!(it, HistoryStep::Stop { .. }))
            && steps.any(|it| matches!(it, HistoryStep::Send(_)))
    };
    for history in (0..50).map(OperatorHistory::from_seed).filter(fails) {
        let shrunk = history.subsequence(&shrink(&history, |all| all.iter().map(fails).collect()));
        assert!(fails(&shrunk) && shrunk.steps.len() == 2, "{shrunk:?}");
    }
}
