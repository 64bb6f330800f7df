//! Generated histories of operators' commands on simulated brokers. `RINGMQ_SIM_SEED` replays one, and
//! shrinks it if it fails.

use crate::seeds::{number, seeds};
use ringmq_operators::{
    BROKERS_MAX, Batch, Broker, Field, Group, History, Object, Rule, SHORT_RETENTION_S, Setup,
    Status, Step, Topic, shrink,
};
use ringmq_sim::cluster::operators::{Bug, draw, run};
use ringmq_sim::say;

/// Each bug, the rule that it breaks, and the seed at which the search begins. Some take hundreds of
/// seeds: after a change of the generator, enter those that the test prints.
const PLANTED: [(Bug, Rule, u64); 6] = [
    (Bug::WholeObjectMerge, Rule::Reverted, 15),
    (Bug::PlainDiff, Rule::Reverted, 79),
    (Bug::TombstoneTakesNewerMessages, Rule::Lost, 98),
    (Bug::RestampedTombstone, Rule::Lost, 10),
    (Bug::UngatedRetention, Rule::Lost, 158),
    (Bug::PinNeverFreed, Rule::Undeleted, 1),
];
const SEARCHED_MAX: u64 = 1_000;

#[test]
fn simulated_histories_are_clean() {
    let seeds = seeds(300, 20_000);
    let (mut steps, mut done, mut failed) = (0, 0, Vec::new());
    for seed in seeds.clone() {
        let verdict = run(&draw(seed), seed, None);
        steps += verdict.journal.len();
        done += verdict.journal.iter().filter(|it| it.1.status == Status::Done).count();
        let Some(violation) = verdict.violations.first() else { continue };
        say(format_args!("operators: seed {seed}: {:?}: {}", violation.rule, violation.detail));
        failed.push(seed);
        if number("RINGMQ_SIM_SEED").is_some() {
            let history = draw(seed);
            let kept = shrink(&history, |all| {
                all.iter().map(|it| run(it, seed, None).breaks(violation.rule)).collect()
            });
            let shrunk = run(&history.only(&kept), seed, None);
            say(format_args!("{}{:?}", shrunk.script(), shrunk.violations));
        }
    }
    let count = seeds.end - seeds.start;
    say(format_args!("operators: {count} seeds, {steps} steps, {done} succeeded"));
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    assert!(count < 100 || done * 10 > steps * 8, "too many steps fail");
    let journal = || run(&draw(seeds.start), seeds.start, None).journal;
    assert_eq!(journal(), journal(), "a seed replays");
}

#[test]
fn planted_bugs_of_metadata_are_caught() {
    let is_missed = |(bug, rule, first): &(Bug, Rule, u64)| {
        let found = (*first..first + SEARCHED_MAX).find(|seed| {
            let history = draw(*seed);
            run(&history, *seed, Some(*bug)).breaks(*rule)
                && run(&history, *seed, None).violations.is_empty()
        });
        found.inspect(|seed| say(format_args!("{bug:?} is caught by seed {seed}"))).is_none()
    };
    assert_eq!(Vec::from_iter(PLANTED.into_iter().filter(is_missed)), []);
}

#[test]
fn seeds_that_have_found_bugs_stay_clean() {
    let seeds = [
        (154, "an alter on a stale broker without queues"),
        (2096, "a restored target of a move"),
        (4651, "a topic that grows twice"),
        (7337, "a pop group on a broker that ran after its deletion"),
        (8209, "a repeated create right after an undrain"),
    ];
    for (seed, what) in seeds {
        assert_eq!(run(&draw(seed), seed, None).violations, [], "{what}");
    }
}

/// A search for these among generated histories takes too long.
#[test]
fn planted_bugs_that_need_a_rare_history_are_caught() {
    let cases = [
        (
            Bug::TombstoneTakesNewerAlters,
            "+a +b create-short -b rm create-short -a +b alter-long -b +a +b",
        ),
        (Bug::PinLostAtRestart, "+a +b create-long send backup-a rm -a restore-a +a -a"),
        (Bug::StartNotSpread, "+a create-long consume +b retire-a remove-a send wait"),
        (Bug::StrongCreate, "+a create-long -a +b create-short +a wait send wait"),
        (Bug::OnePeerSuffices, "+a +b +c create-short -a -b alter-long -c +a +b send wait"),
        // The topic outlives its deletion on a. So c skips its settings, and gets the successor from b.
        (
            Bug::OneRoundSuffices,
            "+a +b create-long -a rm -b +a alter-long +b wait -a create-short -b +a alter-long \
             +c wait -a +b wait -b send wait",
        ),
    ];
    let is_missed = |(bug, words): &(Bug, &str)| {
        let setup = Setup { shards: [1; BROKERS_MAX], ..Setup::default() };
        let history = History { setup, steps: words.split(' ').map(step).collect() };
        // The crashes of a seed can fail the step that matters.
        let found = (1..=10).find_map(|seed| {
            let clean = run(&history, seed, None);
            assert_eq!(clean.violations, [], "{}", clean.script());
            run(&history, seed, Some(*bug)).violations.pop()
        });
        found.inspect(|violation| say(format_args!("{bug:?} is caught: {violation:?}"))).is_none()
    };
    assert_eq!(Vec::from_iter(cases.into_iter().filter(is_missed)), []);
}

/// `+a` starts a broker, and `-a` stops it.
fn step(word: &str) -> Step {
    let topic = Topic::Normal;
    let object = Object::Topic(topic);
    let retention_s = if word.ends_with("short") { SHORT_RETENTION_S } else { 30 * 86_400 };
    let fields = vec![(Field::Retention, retention_s)];
    match word.as_bytes() {
        [b'+', name] => Step::Start { broker: Broker(name - b'a'), released: false },
        [b'-', name] => Step::Stop { broker: Broker(name - b'a'), kill: false },
        b"create-short" | b"create-long" => Step::Create { object, fields },
        b"alter-long" => Step::Alter { object, fields, only_on: None },
        b"rm" => Step::Delete { object, no_trash: false },
        b"send" => Step::Send(Batch {
            topic,
            numbers: 0..40,
            body_bytes: 16 << 10,
            keys: 1,
            pending: false,
        }),
        b"consume" => Step::Consume { group: Group::Latest, topic, max: 1, reject: false },
        b"backup-a" => Step::Backup(Broker(0)),
        b"restore-a" => Step::Restore(Broker(0)),
        b"retire-a" => Step::Retire { broker: Broker(0), to: None, wait: true },
        b"remove-a" => Step::Decommission(Broker(0)),
        b"wait" => Step::Wait { ms: 4_000 },
        _ => panic!("{word} is no step"),
    }
}
