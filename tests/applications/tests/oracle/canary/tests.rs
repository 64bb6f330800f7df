//! Short journals of canary releases, each of which breaks one rule or just keeps it.

use super::*;
use crate::canary::CanarySelection;
use crate::deployment::Member;
use crate::oracle::check_journal;
use AppEvent::*;
use AppViolationKind::*;
use CanaryCommand::{Return, Start, Stop};

const STABLE: usize = 0;
const CANARY: usize = 1;

/// The numbers of the messages with this lane.
fn with_lane(lane: Option<&str>) -> impl Iterator<Item = u64> {
    (0..).filter(move |it| CanaryRelease::PLAIN.message(*it).lane == lane)
}

fn send(number: u64) -> Vec<JournalEntry> {
    vec![(0, Enqueued(number)), (0, Sent(number))]
}

fn process(instance: usize, number: u64) -> Vec<JournalEntry> {
    let numbers = || vec![number];
    vec![(instance, Began(numbers())), (instance, Ended(numbers(), HandlerOutcome::Processed))]
}

fn command(command: CanaryCommand, succeeds: bool) -> Vec<JournalEntry> {
    vec![(0, CanaryBegan(command)), (0, CanaryEnded(command, succeeds))]
}

fn broken_rules(release: CanaryRelease, parts: &[Vec<JournalEntry>]) -> Vec<AppViolationKind> {
    let plan = AppPlan::replacement(AppKind::Concurrent, AppKind::Concurrent);
    let plan = AppPlan { messages: 120, canary: Some(release), ..plan };
    let stable = Member::plain(AppKind::Concurrent);
    let starts =
        vec![(STABLE, Started(stable)), (CANARY, Started(Member { is_canary: true, ..stable }))];
    check_journal(&plan, &[], &[starts, parts.concat()].concat())
        .0
        .iter()
        .map(|it| it.rule)
        .collect()
}

#[test]
fn the_last_part_of_each_journal_breaks_its_rule() {
    let [marked, plain] = [Some("canary"), None].map(|it| with_lane(it).next().unwrap());
    let (start, stop) = (|| command(Start, true), || command(Stop, true));
    let around = |it| [vec![(0, CanaryBegan(it))], send(marked), vec![(0, CanaryEnded(it, true))]];
    let [by_stable, by_canary] = [STABLE, CANARY].map(|it| move || process(it, marked));
    let closed = || vec![(CANARY, Closing), (CANARY, Exited)];
    for (rule, parts) in [
        (Missing, vec![start(), send(marked), stop(), vec![(0, Drained)]]),
        (Missing, vec![command(Start, false), send(marked), stop(), vec![(0, Drained)]]),
        (WrongGroup, vec![send(marked), start(), by_canary()]),
        (WrongGroup, vec![start(), send(plain), process(CANARY, plain)]),
        (WrongGroup, vec![start(), send(marked), stop(), by_stable()]),
        (WrongGroup, vec![start(), stop(), send(marked), by_canary()]),
        (WrongGroup, vec![start(), command(Return, true), start(), send(marked), by_stable()]),
        (BothGroups, vec![around(Start).concat(), by_canary(), by_stable()]),
        (BothGroups, vec![start(), around(Stop).concat(), by_stable(), by_canary()]),
        (
            BothGroups,
            vec![start(), send(marked), by_canary(), closed(), command(Return, true), by_stable()],
        ),
        (Repeated, vec![start(), send(marked), by_canary(), by_canary()]),
    ] {
        assert_eq!(broken_rules(CanaryRelease::PLAIN, &parts), [rule], "{parts:?}");
        assert_eq!(broken_rules(CanaryRelease::PLAIN, &parts[..parts.len() - 1]), [], "{parts:?}");
    }
}

#[test]
fn both_groups_may_get_a_message_after_a_failed_command_or_from_a_killed_canary() {
    let marked = with_lane(Some("canary")).next().unwrap();
    let [by_stable, by_canary] = [STABLE, CANARY].map(|it| move || process(it, marked));
    let (start, killed) = (|| command(Start, true), vec![(CANARY, Killing), (CANARY, Exited)]);
    for parts in [
        vec![command(Start, false), send(marked), start(), by_canary(), by_stable()],
        vec![start(), send(marked), by_canary(), killed, command(Return, true), by_stable()],
    ] {
        assert_eq!(broken_rules(CanaryRelease::PLAIN, &parts), [], "{parts:?}");
    }
}

#[test]
fn a_percentage_keeps_a_key_in_one_group() {
    let release = CanaryRelease { selection: CanarySelection::Percent(50), ..CanaryRelease::PLAIN };
    let mut numbers = (0..).filter(|it| release.message(*it).key == Some(0));
    let [first, second] = [(); 2].map(|()| numbers.next().unwrap());
    for (instance, rules) in [(CANARY, vec![]), (STABLE, vec![WrongGroup])] {
        let calls = [process(CANARY, first), process(instance, second)].concat();
        let parts = [command(Start, true), send(first), send(second), calls];
        assert_eq!(broken_rules(release, &parts), rules);
    }
}
