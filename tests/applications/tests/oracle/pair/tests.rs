//! Short journals, each of which breaks one rule or just keeps it.

use super::*;
use crate::oracle::check_journal;
use AppEvent::*;

fn began_event(number: u64) -> AppEvent {
    Began(vec![number])
}

fn processed_event(number: u64) -> AppEvent {
    Ended(vec![number], HandlerOutcome::Processed)
}

/// The rules that orderly listeners of one queue break, if the second instance acts in between.
fn broken_rules(
    fault: InstanceFault,
    before: &[AppEvent],
    second: &[AppEvent],
    after: &[AppEvent],
) -> Vec<AppViolationKind> {
    let plain = AppPlan::from_seed(0).for_second_instance();
    let plan = AppPlan {
        kind: AppKind::Orderly,
        messages: 2,
        message_groups: 1,
        batch: 1,
        fault,
        ..plain
    };
    let positions = [0, 1].map(|offset| InputPosition { queue: 0, offset });
    let mut entries = Vec::new();
    for (instance, events) in
        [(FIRST_INSTANCE, before), (SECOND_INSTANCE, second), (FIRST_INSTANCE, after)]
    {
        entries.extend(events.iter().map(|event| (instance, event.clone())));
    }
    check_journal(&plan, &positions, &entries).0.iter().map(|it| it.rule).collect()
}

#[test]
fn the_last_entry_of_each_journal_breaks_its_rule() {
    for (rule, events) in [
        (AppViolationKind::Lost, vec![Sent(0), Stored(vec![])]),
        (AppViolationKind::Lost, vec![Enqueued(0), Closed(Ok(())), Stored(vec![])]),
        (AppViolationKind::Phantom, vec![Recalled(0), Stored(vec![vec![0]])]),
        (AppViolationKind::Skipped, vec![began_event(0), Offsets(vec![1])]),
        (AppViolationKind::Skipped, vec![Acked(0)]),
        (
            AppViolationKind::Skipped,
            vec![began_event(0), Ended(vec![0], HandlerOutcome::Failed), Offsets(vec![1])],
        ),
        (AppViolationKind::FalseCommit, vec![Committed(vec![0]), Querying, Offsets(vec![0])]),
        (AppViolationKind::Reordered, vec![began_event(1)]),
        (AppViolationKind::Overlap, vec![began_event(0), began_event(0)]),
        (AppViolationKind::NotPaused, vec![Paused(0), Polled(vec![1])]),
        (
            AppViolationKind::Unfinished,
            vec![began_event(0), processed_event(0), Exited, Querying, Offsets(vec![0])],
        ),
        (AppViolationKind::Unfinished, vec![Enqueued(0), Exited, Stored(vec![])]),
        (AppViolationKind::Failed, vec![Closed(Err(String::new()))]),
        (AppViolationKind::Repeated, vec![began_event(0), processed_event(0), began_event(0)]),
    ] {
        assert_eq!(broken_rules(InstanceFault::None, &events, &[], &[]), [rule]);
        assert_eq!(broken_rules(InstanceFault::None, &events[..events.len() - 1], &[], &[]), []);
    }
}

#[test]
fn a_slow_call_excuses_repeats_only_in_its_own_queue() {
    let plain = AppPlan::from_seed(0).for_second_instance();
    let plan = AppPlan {
        kind: AppKind::Concurrent,
        joins: true,
        mishap: HandlerFault::Lingers,
        fault: InstanceFault::None,
        concurrency: 4,
        ..plain
    };
    let positions = [(0, 0), (0, 1), (1, 0)].map(|(queue, offset)| InputPosition { queue, offset });
    let repeating = |number| {
        let first =
            [began_event(0), Lingers(vec![0]), began_event(number), processed_event(number)];
        let mut entries = first.map(|event| (FIRST_INSTANCE, event)).to_vec();
        entries.push((SECOND_INSTANCE, began_event(number)));
        let (violations, excused) = check_journal(&plan, &positions, &entries);
        (Vec::from_iter(violations.iter().map(|it| it.rule)), excused.of(SafetyException::SlowCall))
    };
    assert_eq!(repeating(1), (vec![], 1));
    assert_eq!(repeating(2), (vec![AppViolationKind::Repeated], 0));
}

#[test]
fn a_fault_excuses_no_repeat_in_a_queue_that_has_recovered() {
    let repeats = |committed| {
        let events =
            [FaultBegan, FaultEnding, began_event(0), processed_event(0), Offsets(vec![committed])];
        let repeat = [began_event(1), processed_event(1), began_event(1)];
        broken_rules(InstanceFault::Partition, &events, &[], &repeat)
    };
    assert_eq!(repeats(0), []);
    assert_eq!(repeats(1), [AppViolationKind::Repeated]);
}

#[test]
fn a_freeze_excuses_only_the_messages_that_were_in_hand() {
    let second = [0, 1].map(|it| [began_event(it), processed_event(it)]).concat();
    let second = [&[FaultBegan], &second[..], &[Offsets(vec![2]), FaultEnding]].concat();
    let late = [began_event(0), processed_event(0), began_event(1)];
    assert_eq!(broken_rules(InstanceFault::Freeze, &[], &second, &late[..2]), []);
    assert_eq!(
        broken_rules(InstanceFault::Freeze, &[], &second, &late),
        [AppViolationKind::Stale, AppViolationKind::Repeated]
    );
}

#[test]
fn a_fault_excuses_repeats_but_no_call_after_a_takeover() {
    assert_eq!(
        broken_rules(InstanceFault::None, &[began_event(0)], &[began_event(0)], &[]),
        [AppViolationKind::TwoOwners]
    );
    let before = [began_event(0), FaultBegan, processed_event(0)];
    let second = [began_event(0), processed_event(0)];
    assert_eq!(
        broken_rules(InstanceFault::Partition, &before, &second, &[began_event(1)]),
        [AppViolationKind::Stale]
    );
    assert_eq!(
        broken_rules(InstanceFault::Partition, &before, &second, &[FaultEnding, began_event(1)]),
        []
    );
}
