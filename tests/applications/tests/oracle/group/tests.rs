//! Short journals of deployments, each of which breaks one rule or just keeps it.

use super::*;
use crate::deployment::Poison;
use crate::oracle::check_journal;
use AppEvent::*;
use AppViolationKind::*;

/// Two messages of one queue and message group, with three attempts.
fn plan() -> AppPlan {
    let plan = AppPlan::replacement(AppKind::Orderly, AppKind::Orderly);
    AppPlan { messages: 2, message_groups: 1, ..plan }
}

fn start(instance: usize, kind: AppKind) -> Vec<JournalEntry> {
    vec![(instance, Started(Member::plain(kind)))]
}

fn call(instance: usize, number: u64, outcome: HandlerOutcome) -> Vec<JournalEntry> {
    vec![(instance, Began(vec![number])), (instance, Ended(vec![number], outcome))]
}

fn process(instance: usize, number: u64) -> Vec<JournalEntry> {
    call(instance, number, HandlerOutcome::Processed)
}

fn fail(instance: usize, number: u64) -> Vec<JournalEntry> {
    call(instance, number, HandlerOutcome::Failed)
}

fn event(event: AppEvent) -> Vec<JournalEntry> {
    vec![(0, event)]
}

fn broken_rules(plan: AppPlan, parts: &[Vec<JournalEntry>]) -> Vec<AppViolationKind> {
    let positions = [0, 1].map(|offset| InputPosition { queue: 0, offset });
    check_journal(&plan, &positions, &parts.concat()).0.iter().map(|it| it.rule).collect()
}

#[test]
fn the_last_part_of_each_journal_breaks_its_rule() {
    let dead = || event(DeadLetters(vec![0]));
    let successor = |kind| start(1, kind);
    for (rule, parts) in [
        (Missing, vec![process(0, 0), event(Drained)]),
        (
            Missing,
            vec![
                fail(0, 0),
                process(0, 1),
                dead(),
                event(Drained),
                event(Retrying(vec![0])),
                event(Drained),
            ],
        ),
        (UnseenDeadLetter, vec![dead()]),
        (EarlyDeadLetter, vec![event(Began(vec![0])), event(Crashing), dead()]),
        (TooManyCalls, vec![fail(0, 0); 4]),
        (Repeated, vec![process(0, 0), event(Closing), successor(AppKind::Orderly), process(1, 0)]),
        (Repeated, vec![process(0, 0), successor(AppKind::SimpleReceive), process(1, 0)]),
        (
            Repeated,
            vec![
                process(0, 0),
                event(Offsets(vec![1])),
                event(Killing),
                successor(AppKind::Orderly),
                process(1, 0),
            ],
        ),
        (Reordered, vec![process(0, 1)]),
        (Reordered, vec![fail(0, 0), process(0, 1), process(0, 0)]),
        (Reordered, vec![event(Sent(0)), event(Sent(1)), event(Stored(vec![vec![1, 0]]))]),
        (Repeated, vec![event(FaultBegan), event(Stored(vec![vec![0, 0]]))]),
    ] {
        let parts = [vec![start(0, AppKind::Orderly)], parts].concat();
        assert_eq!(broken_rules(plan(), &parts), [rule], "{parts:?}");
        assert_eq!(broken_rules(plan(), &parts[..parts.len() - 1]), [], "{parts:?}");
    }
}

#[test]
fn a_kill_excuses_the_repeat_of_what_was_not_committed() {
    let kind = AppKind::Orderly;
    let parts = [start(0, kind), process(0, 0), event(Killing), start(1, kind), process(1, 0)];
    assert_eq!(broken_rules(plan(), &parts), []);
}

#[test]
fn no_failure_makes_a_dead_letter_with_the_default_backoff() {
    let parts = [start(0, AppKind::Orderly), fail(0, 0), event(DeadLetters(vec![0]))];
    assert_eq!(broken_rules(plan(), &parts), []);
    assert_eq!(broken_rules(AppPlan { has_defaults: true, ..plan() }, &parts), [EarlyDeadLetter]);
}

#[test]
fn a_message_may_kill_a_push_consumer_twice_for_each_queue_beyond_its_attempts() {
    let mut plan = plan();
    plan.deployment.as_mut().unwrap().poison =
        Some(Poison { number: 0, effect: PoisonEffect::Kills });
    let crash =
        |it| [start(it, AppKind::Orderly), vec![(it, Began(vec![0])), (it, Crashing)]].concat();
    let crashes: Vec<_> = (0..8).map(crash).collect();
    assert_eq!(broken_rules(plan, &crashes[..7]), []);
    assert_eq!(broken_rules(plan, &crashes), [TooManyCalls]);
}
