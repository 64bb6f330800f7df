//! The oracle and the shrinker, on clusters whose state is given.

use ringmq_operators::{
    Batch, Broker, Driver, Field, Group, History, Object, Observation, Outcome, Rule, Setup,
    Status, Step, Topic, run, shrink,
};

const A: Broker = Broker(0);
const TOPIC: Topic = Topic::Normal;
const OBJECT: Object = Object::Topic(TOPIC);
const START: Step = Step::Start { broker: A, released: false };
const SEND: Step =
    Step::Send(Batch { topic: TOPIC, numbers: 0..1, body_bytes: 32, keys: 1, pending: false });
const DELETE: Step = Step::Delete { object: OBJECT, no_trash: false };
const CONSUME: Step = Step::Consume { group: Group::Latest, topic: TOPIC, max: 1, reject: false };

/// There is only message 0.
#[derive(Default)]
struct GivenCluster {
    /// `None`: the topic does not exist.
    retention: Option<u64>,
    is_readable: bool,
    is_trashed: bool,
    delivers: bool,
    refuses: Option<Step>,
}

impl Driver for GivenCluster {
    fn apply(&mut self, step: &Step) -> Outcome {
        if self.refuses.as_ref() == Some(step) {
            return Status::Failed(String::new()).into();
        }
        let reports = *step == SEND || self.delivers && matches!(step, Step::Consume { .. });
        Outcome { status: Status::Done, messages: Vec::from_iter(reports.then_some((0, Some(A)))) }
    }

    fn observe(&mut self) -> Result<Observation, String> {
        let mut seen = Observation::default();
        seen.readable.extend(self.is_readable.then_some(0));
        seen.trash.extend(self.is_trashed.then_some(0));
        seen.definitions
            .extend(self.retention.map(|it| ((OBJECT, A), [(Field::Retention, it)].into())));
        Ok(seen)
    }
}

fn broken(steps: &[Step], mut cluster: GivenCluster) -> Vec<Rule> {
    let steps = [&[START, Step::Create { object: OBJECT, fields: Vec::new() }], steps].concat();
    let verdict = run(&History { setup: Setup::default(), steps }, &mut cluster);
    verdict.violations.iter().map(|violation| violation.rule).collect()
}

fn retain(seconds: u64) -> Step {
    Step::Alter { object: OBJECT, fields: vec![(Field::Retention, seconds)], only_on: None }
}

fn empty(retention: u64) -> GivenCluster {
    GivenCluster { retention: Some(retention), ..GivenCluster::default() }
}

fn whole() -> GivenCluster {
    GivenCluster { is_readable: true, ..empty(0) }
}

#[test]
fn only_a_later_command_or_a_current_retention_excuses_a_loss() {
    assert_eq!(broken(&[SEND], whole()), []);
    assert_eq!(broken(&[SEND, Step::Purge(TOPIC)], empty(0)), []);
    assert_eq!(broken(&[Step::Purge(TOPIC), SEND], empty(0)), [Rule::Lost]);
    assert_eq!(broken(&[retain(1), SEND, retain(999)], empty(999)), []);
    assert_eq!(broken(&[retain(1), retain(999), SEND], empty(999)), [Rule::Lost]);
}

#[test]
fn a_failed_alter_may_have_applied_but_a_failed_repeated_create_has_not() {
    let create = Step::Create { object: OBJECT, fields: vec![(Field::Retention, 1)] };
    let refusing = |step: &Step| GivenCluster { refuses: Some(step.clone()), ..empty(0) };
    assert_eq!(broken(&[SEND, retain(1)], refusing(&retain(1))), []);
    assert_eq!(broken(&[SEND, create.clone()], refusing(&create)), [Rule::Lost]);
}

#[test]
fn the_trash_counts_only_after_a_restore() {
    let trashed = || GivenCluster { is_trashed: true, ..empty(0) };
    let stop = Step::Stop { broker: A, kill: false };
    let restored = [SEND, Step::Backup(A), DELETE, stop, Step::Restore(A)];
    assert_eq!(broken(&restored, trashed()), []);
    assert_eq!(broken(&restored, empty(0)), [Rule::Lost]);
    assert_eq!(broken(&[SEND], trashed()), [Rule::Lost]);
}

#[test]
fn commands_must_have_their_effect() {
    assert_eq!(broken(&[SEND, Step::Purge(TOPIC)], whole()), [Rule::Undeleted]);
    assert_eq!(broken(&[DELETE], empty(0)), [Rule::Undeleted]);
    assert_eq!(broken(&[retain(888), retain(999)], empty(888)), [Rule::Reverted]);
    assert_eq!(broken(&[], GivenCluster::default()), [Rule::Reverted]);
}

#[test]
fn a_group_gets_each_later_message_once() {
    assert_eq!(broken(&[SEND, CONSUME], whole()), []);
    assert_eq!(broken(&[CONSUME, SEND], whole()), [Rule::Skipped]);
    assert_eq!(
        broken(&[SEND, CONSUME], GivenCluster { delivers: true, ..whole() }),
        [Rule::Repeated]
    );
}

#[test]
fn shrinking_keeps_only_what_the_failure_needs() {
    let fails = |history: &History| {
        let mut steps = history.steps.iter();
        steps.any(|it| matches!(it, Step::Stop { .. }))
            && steps.any(|it| matches!(it, Step::Send(_)))
    };
    for history in (0..50).map(History::draw).filter(fails) {
        let shrunk = history.only(&shrink(&history, |all| all.iter().map(fails).collect()));
        assert!(fails(&shrunk) && shrunk.steps.len() == 2, "{shrunk:?}");
    }
}
