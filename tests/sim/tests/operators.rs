//! Generated histories of operators' commands on simulated brokers. A replayed seed is shrunk if it fails.

use ringmq_operators::{
    ClusterSetup, HistoryBatch, HistoryBroker, HistoryGroup, HistoryStep, HistoryTopic,
    HistoryViolationKind, MAX_BROKERS, MetadataObject, ObjectField, OperatorHistory,
    SHORT_RETENTION_S, StepStatus, shrink,
};
use ringmq_sim::cluster::operators::{MetadataBug, generate_history, run, run_with_loss};
use ringmq_sim::print_uncaptured;
use ringmq_test_support::extent::{print_replay, replayed_seed, seeds_or};
use ringmq_test_support::safety::ExcuseCounts;

/// Each bug, the rule that it breaks, and the seed at which the search begins. Some take hundreds of
/// seeds: after a change of the generator, enter those that the test prints.
const PLANTED_BUGS: [(MetadataBug, HistoryViolationKind, u64); 6] = [
    (MetadataBug::WholeObjectMerge, HistoryViolationKind::Reverted, 15),
    (MetadataBug::PlainDiff, HistoryViolationKind::Reverted, 79),
    (MetadataBug::TombstoneTakesNewerMessages, HistoryViolationKind::Lost, 98),
    (MetadataBug::RestampedTombstone, HistoryViolationKind::Lost, 10),
    (MetadataBug::UngatedRetention, HistoryViolationKind::Lost, 158),
    (MetadataBug::PinNeverFreed, HistoryViolationKind::Undeleted, 1),
];
const MAX_SEEDS_PER_BUG: u64 = 1_000;

#[test]
fn simulated_histories_are_clean() {
    let seeds = seeds_or(1..=300);
    let mut steps = 0;
    let mut done = 0;
    let mut failed = Vec::new();
    let mut excused = ExcuseCounts::default();
    for &seed in &seeds {
        let verdict = run(&generate_history(seed), seed, None);
        excused += verdict.excused;
        steps += verdict.journal.len();
        done += verdict.journal.iter().filter(|it| it.1.status == StepStatus::Done).count();
        let Some(violation) = verdict.violations.first() else { continue };
        print_uncaptured(format_args!(
            "operators: seed {seed}: {:?}: {}",
            violation.rule, violation.detail
        ));
        print_replay(seed);
        failed.push(seed);
        if replayed_seed().is_some() {
            let history = generate_history(seed);
            let kept = shrink(&history, |all| {
                all.iter().map(|it| run(it, seed, None).breaks(violation.rule)).collect()
            });
            let shrunk = run(&history.subsequence(&kept), seed, None);
            print_uncaptured(format_args!("{}{:?}", shrunk.to_shell_script(), shrunk.violations));
        }
    }
    let count = seeds.len();
    print_uncaptured(format_args!(
        "operators: {count} seeds, {steps} steps, {done} succeeded; {excused}"
    ));
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    assert!(count < 100 || done * 10 > steps * 8, "too many steps fail");
    let journal = || run(&generate_history(seeds[0]), seeds[0], None).journal;
    assert_eq!(journal(), journal(), "a seed replays");
}

#[test]
fn one_lost_message_fails_a_history_unless_an_exception_names_it() {
    let mut planted = 0;
    let mut found = 0;
    for seed in 1..=60 {
        let (verdict, Some(_)) = run_with_loss(&generate_history(seed), seed) else { continue };
        let is_found = verdict.breaks(HistoryViolationKind::Lost);
        assert!(is_found || verdict.excused != ExcuseCounts::default(), "seed {seed}");
        planted += 1;
        found += u32::from(is_found);
    }
    print_uncaptured(format_args!("one lost message is found in {found} of {planted} histories"));
    assert!(3 * found > planted);
}

#[test]
fn planted_bugs_of_metadata_are_caught() {
    let is_missed = |(bug, rule, first): &(MetadataBug, HistoryViolationKind, u64)| {
        let found = (*first..first + MAX_SEEDS_PER_BUG).find(|seed| {
            let history = generate_history(*seed);
            run(&history, *seed, Some(*bug)).breaks(*rule)
                && run(&history, *seed, None).violations.is_empty()
        });
        found
            .inspect(|seed| print_uncaptured(format_args!("{bug:?} is caught by seed {seed}")))
            .is_none()
    };
    assert_eq!(Vec::from_iter(PLANTED_BUGS.into_iter().filter(is_missed)), []);
}

#[test]
fn seeds_that_have_found_bugs_stay_clean() {
    let seeds = [
        (154, "an alter on a stale broker without queues"),
        (780, "the report of a restored target whose source is retired"),
        (2096, "a restored target of a move"),
        (2102, "offsets that a restore has lost count as corruption"),
        (4651, "a topic that grows twice"),
        (5017, "a slow clock dates messages before a missed deletion, and the disk fills up"),
        (7337, "a pop group on a broker that ran after its deletion"),
        (8209, "a repeated create right after an undrain"),
        (18821, "a full disk frees a deleted topic that a restore has put into the trash"),
    ];
    for (seed, what) in seeds {
        assert_eq!(run(&generate_history(seed), seed, None).violations, [], "{what}");
    }
}

/// These histories are scripted, because finding them among generated ones takes too long.
#[test]
fn planted_bugs_that_need_a_rare_history_are_caught() {
    let cases = [
        (
            MetadataBug::TombstoneTakesNewerAlters,
            "+a +b create-short -b rm create-short -a +b alter-long -b +a +b",
        ),
        (MetadataBug::PinLostAtRestart, "+a +b create-long send backup-a rm -a restore-a +a -a"),
        (MetadataBug::StartNotSpread, "+a create-long consume +b retire-a remove-a send wait"),
        (MetadataBug::StrongCreate, "+a create-long -a +b create-short +a wait send wait"),
        (MetadataBug::OnePeerSuffices, "+a +b +c create-short -a -b alter-long -c +a +b send wait"),
        // The topic outlives its deletion on a. So c skips its settings, and gets the successor from b.
        (
            MetadataBug::OneRoundSuffices,
            "+a +b create-long -a rm -b +a alter-long +b wait -a create-short -b +a alter-long \
             +c wait -a +b wait -b send wait",
        ),
    ];
    let is_missed = |(bug, words): &(MetadataBug, &str)| {
        let setup = ClusterSetup { shards: [1; MAX_BROKERS], ..ClusterSetup::default() };
        let history = OperatorHistory { setup, steps: words.split(' ').map(parse_step).collect() };
        // The crashes of a seed can fail the step that matters.
        let found = (1..=10).find_map(|seed| {
            let clean = run(&history, seed, None);
            assert_eq!(clean.violations, [], "{}", clean.to_shell_script());
            run(&history, seed, Some(*bug)).violations.pop()
        });
        found
            .inspect(|violation| print_uncaptured(format_args!("{bug:?} is caught: {violation:?}")))
            .is_none()
    };
    assert_eq!(Vec::from_iter(cases.into_iter().filter(is_missed)), []);
}

/// Parses one word of a scripted history: `+a` starts a broker, and `-a` stops it.
fn parse_step(word: &str) -> HistoryStep {
    let topic = HistoryTopic::Normal;
    let object = MetadataObject::Topic(topic);
    let retention_s = if word.ends_with("short") { SHORT_RETENTION_S } else { 30 * 86_400 };
    let fields = vec![(ObjectField::Retention, retention_s)];
    match word.as_bytes() {
        [b'+', name] => HistoryStep::Start { broker: HistoryBroker(name - b'a'), released: false },
        [b'-', name] => HistoryStep::Stop { broker: HistoryBroker(name - b'a'), kill: false },
        b"create-short" | b"create-long" => HistoryStep::Create { object, fields },
        b"alter-long" => HistoryStep::Alter { object, fields, only_on: None },
        b"rm" => HistoryStep::Delete { object, no_trash: false },
        b"send" => HistoryStep::Send(HistoryBatch {
            topic,
            numbers: 0..40,
            body_bytes: 16 << 10,
            keys: 1,
            pending: false,
        }),
        b"consume" => {
            HistoryStep::Consume { group: HistoryGroup::Latest, topic, max: 1, reject: false }
        }
        b"backup-a" => HistoryStep::Backup(HistoryBroker(0)),
        b"restore-a" => HistoryStep::Restore(HistoryBroker(0)),
        b"retire-a" => HistoryStep::Retire { broker: HistoryBroker(0), to: None, wait: true },
        b"remove-a" => HistoryStep::Decommission(HistoryBroker(0)),
        b"wait" => HistoryStep::Wait { ms: 4_000 },
        _ => panic!("{word} is no step"),
    }
}
