//! Generated files over generated earlier states.
//!
//! Each object exists twice in one cluster of two brokers, with the same earlier state: `apply` changes
//! `file-NAME`, and single commands change `single-NAME`. Both must end with the same settings.

use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Admin, Flush, GroupSpec, MessageType, TopicSpec};
use ringmq_test_kit::{Cluster, eventually_ok};
use ringmq_test_support::extent::{print_replay, seeds_or};
use ringmq_test_support::output::print_uncaptured;
use ringmq_test_support::random::SeededRng;

use super::apply;
use crate::support::VersionedJson as _;

/// A cluster is replaced after this many seeds, so that its lists stay short.
const SEEDS_PER_CLUSTER: usize = 42;
/// Clusters that run at once. A seed mostly waits.
const LANES: usize = 8;
const DAY: Duration = Duration::from_secs(86_400);

/// A flag without its dashes, and its values. One that takes none has `true`.
type Flag = (&'static str, Vec<&'static str>);

const TOPIC_FLAGS: [(&str, &[&str]); 7] = [
    ("type", &["normal", "fifo", "delay", "transaction", "priority", "unspecified"]),
    ("permission", &["read-write", "write", "read", "none"]),
    ("retention", &["broker", "1h 30m", "1d", "24h", "30d"]),
    ("retention-bytes", &["0", "1GiB", "1500000000"]),
    ("flush", &["sync", "async"]),
    ("max-send-rate", &["0", "50", "1000"]),
    ("max-consume-rate", &["0", "70"]),
];
const GROUP_FLAGS: [(&str, &[&str]); 5] = [
    ("consume", &["on", "off"]),
    ("max-consume-rate", &["0", "70"]),
    ("max-attempts", &["1", "3", "16"]),
    ("orderly", &["on", "off"]),
    ("shortest-invisible", &["1s", "10s", "12h"]),
];
const USER_FLAGS: [(&str, &[&str]); 8] = [
    ("administrator", &["yes", "no"]),
    ("max-connections", &["none", "9"]),
    ("max-bytes-in", &["none", "1MiB", "1000"]),
    ("max-bytes-out", &["none", "2MB"]),
    ("max-topics", &["none", "5", "6"]),
    ("max-groups", &["none", "7"]),
    ("max-stored-bytes", &["none", "1GiB"]),
    ("max-delayed", &["none", "100"]),
];

/// The ACLs of files, each also as the rule of an earlier state.
fn acl(number: usize) -> (Vec<Flag>, Rule) {
    match number {
        0 => (
            vec![("allow", vec!["publish", "get"]), ("topic", vec!["orders*"])],
            Rule::allow([Action::Get, Action::Publish]).topics("orders*"),
        ),
        1 => (
            vec![("deny", vec!["all"]), ("group", vec!["g"]), ("from", vec!["10.0.0.0/8"])],
            Rule::deny(Action::ALL).groups("g").from_network("10.0.0.0/8").unwrap(),
        ),
        2 => {
            (vec![("allow", vec!["list"]), ("cluster", vec!["true"])], Rule::allow([Action::List]))
        }
        _ => (
            vec![("allow", vec!["all"]), ("mqtt-topic", vec!["cars/#"])],
            Rule::allow([Action::Publish, Action::Subscribe]).mqtt_topics("cars/#"),
        ),
    }
}
const ACLS: usize = 4;

/// One seed: its file, and the single commands that should do the same.
struct Case<'a> {
    random: SeededRng,
    cluster: &'a Cluster,
    /// The end of each object's name.
    suffix: String,
    file: String,
    commands: Vec<Vec<String>>,
    /// The earlier states, for a failure's report.
    earlier: String,
    /// Topics that may have surplus queues, which brokers close at a time of their own.
    shrinking: Vec<String>,
}

fn words(flags: &[Flag]) -> impl Iterator<Item = String> {
    let word = |name, value| {
        if value == "true" { format!("--{name}") } else { format!("--{name}={value}") }
    };
    flags.iter().flat_map(move |(name, values)| values.iter().map(move |value| word(name, *value)))
}

impl Case<'_> {
    fn draw(&mut self, from: &[(&'static str, &[&'static str])]) -> Vec<Flag> {
        let percent = *self.random.pick(&[0, 30, 30, 80]);
        let mut drawn = Vec::new();
        for (name, values) in from {
            if self.random.percent(percent) {
                drawn.push((*name, vec![*self.random.pick(values)]));
            }
        }
        drawn
    }

    /// The flags as keys, each in one of its spellings.
    fn keys(&mut self, flags: &[Flag]) -> Vec<String> {
        let key = |(name, values): &Flag| {
            let is_plain = self.random.percent(70);
            let value = |text: &&str| match *text {
                "true" => "true".to_owned(),
                "on" | "yes" if is_plain => "true".to_owned(),
                "off" | "no" if is_plain => "false".to_owned(),
                number if is_plain && number.parse::<u64>().is_ok() => number.to_owned(),
                text => format!("{text:?}"),
            };
            let list = Vec::from_iter(values.iter().map(value)).join(", ");
            let name = if is_plain { name.replace('-', "_") } else { (*name).to_owned() };
            if values.len() > 1 { format!("{name} = [{list}]") } else { format!("{name} = {list}") }
        };
        flags.iter().map(key).collect()
    }

    fn add_table(&mut self, kind: &str, name: &str, flags: &[Flag]) {
        let keys = self.keys(flags).join("\n");
        writeln!(self.file, "[{kind}.file-{name}]\n{keys}").unwrap();
    }

    fn add_command(&mut self, command: &str, name: &str, flags: &[Flag]) {
        let command = command.split(' ').map(str::to_owned).chain([format!("single-{name}")]);
        self.commands.push(command.chain(words(flags)).collect());
    }

    /// Gives both copies of an object their earlier state.
    fn prepare(&self, name: &str, create: impl AsyncFn(&Admin, String) -> ringmq::Result<()>) {
        let admin = self.cluster.client().admin();
        self.cluster.block_on(async {
            let [file, single] =
                ["file", "single"].map(|copy| create(&admin, format!("{copy}-{name}")));
            tokio::try_join!(file, single).unwrap();
        });
    }

    fn add_topic(&mut self, number: u64) {
        let name = format!("t{number}{}", self.suffix);
        let mut flags = self.draw(&TOPIC_FLAGS);
        let brokers = self.random.pick(&[&[][..], &[], &[], &["a"], &["b"], &["a", "b"]]).to_vec();
        let queues = ("queues", vec![*self.random.pick(&["1", "2", "4", "8"])]);
        let mut sizes = Vec::from_iter(self.random.percent(50).then_some(queues));
        sizes.extend(self.random.percent(15).then(|| ("read-queues", vec!["12"])));
        let is_writable = flags.iter().all(|it| it.0 != "permission" || it.1[0].contains("write"));
        let fixed = Vec::from_iter(
            (is_writable && self.random.percent(15)).then(|| ("fixed", vec!["true"])),
        );
        if self.random.percent(35) {
            flags.extend(sizes.into_iter().chain(fixed));
            flags.extend(self.random.percent(10).then(|| ("latest-per-key", vec!["true"])));
            flags.extend((!brokers.is_empty()).then_some(("broker", brokers)));
            self.add_command("topic create", &name, &flags);
            return self.add_table("topics", &name, &flags);
        }
        let (hosts, is_fixed, mut present) = self.prepare_topic(&name);
        let mut brokers = brokers;
        if is_fixed {
            sizes = Vec::from_iter(self.random.percent(50).then(|| ("queues", vec!["4"])));
            brokers.retain(|broker| hosts.contains(broker));
        }
        let (having, lacking): (Vec<_>, Vec<_>) = brokers.iter().partition(|it| hosts.contains(it));
        let on = |brokers: Vec<&'static str>| vec![("broker", brokers)];
        if brokers.is_empty() || !having.is_empty() {
            // `topic alter` takes the two numbers of queues one after the other.
            let (first, second) = sizes.split_at(sizes.len().min(1));
            for flags in
                [[&flags[..], first].concat(), second.to_vec()].iter().filter(|it| !it.is_empty())
            {
                self.add_command(
                    "topic alter",
                    &name,
                    &[flags.clone(), on(having.clone())].concat(),
                );
            }
        }
        if sizes.iter().all(|(flag, _)| *flag != "read-queues") {
            self.shrinking.push(name.clone());
        }
        flags.extend(sizes);
        let spreads = brokers.is_empty() && hosts.len() == 1 && !is_fixed && fixed.is_empty();
        if spreads || !lacking.is_empty() {
            present.retain(|(name, _)| flags.iter().all(|(named, _)| named != name));
            let flags = [flags.clone(), present, on(lacking)].concat();
            self.add_command("topic create", &name, &flags);
        }
        if !fixed.is_empty() {
            self.add_command("topic alter", &name, &fixed);
        }
        flags.extend(fixed.into_iter().chain((!brokers.is_empty()).then_some(("broker", brokers))));
        self.add_table("topics", &name, &flags);
    }

    /// Creates a topic with 4 queues. Returns its brokers, whether it is fixed, and its settings on `a`.
    fn prepare_topic(&mut self, name: &str) -> (Vec<&'static str>, bool, Vec<Flag>) {
        let [is_on_a, is_fifo, has_settings, disagrees] =
            [20, 25, 60, 25].map(|it| self.random.percent(it));
        writeln!(self.earlier, "{name}: only on a {is_on_a}, FIFO {is_fifo}, settings {has_settings}, other on a {disagrees}").unwrap();
        self.prepare(name, async |admin, name| {
            let mut spec = TopicSpec::new(&name).queues(4);
            if is_on_a {
                spec = spec.on_broker("a");
            }
            if is_fifo {
                spec = spec.message_type(MessageType::Fifo);
            }
            if has_settings {
                spec = spec
                    .retention(DAY)
                    .retention_bytes(1 << 30)
                    .flush(Flush::Async)
                    .max_send_rate(50);
            }
            admin.create_topic(spec).await?;
            if disagrees {
                let local = TopicSpec::new(name).retention(30 * DAY).max_consume_rate(70);
                admin.update_topic(local.on_broker("a")).await?;
            }
            Ok(())
        });
        let settings = [
            (true, "queues", "4"),
            (has_settings && !disagrees, "retention", "1d"),
            (has_settings, "retention-bytes", "1GiB"),
            (has_settings, "flush", "async"),
            (has_settings, "max-send-rate", "50"),
            (disagrees, "retention", "30d"),
            (disagrees, "max-consume-rate", "70"),
        ];
        let settings = settings.into_iter().filter(|it| it.0).map(|it| (it.1, vec![it.2]));
        (if is_on_a { vec!["a"] } else { vec!["a", "b"] }, is_fifo, settings.collect())
    }

    fn add_group(&mut self) {
        let name = format!("g{}", self.suffix);
        let mut flags = self.draw(&GROUP_FLAGS);
        let growing = [
            ("retry-first", vec!["2s"]),
            ("retry-longest", vec![*self.random.pick(&["1s", "1h"])]),
        ];
        match self.random.below(6) {
            0 => flags.push(("retry-pauses", vec!["1s", "1m"])),
            1 => flags.push(("retry-pauses", vec!["0s,5s"])),
            2 => flags.extend(growing),
            3 => flags.extend(growing.into_iter().chain([("retry-factor", vec!["150"])])),
            _ => {}
        }
        let state = self.random.below(3);
        writeln!(self.earlier, "{name}: state {state}").unwrap();
        self.prepare(&name, async |admin, name| match (state, GroupSpec::new(name)) {
            (0, _) => Ok(()),
            (1, spec) => admin.create_group(spec).await,
            (_, spec) => {
                let spec = spec
                    .max_attempts(3)
                    .orderly(true)
                    .max_consume_rate(70)
                    .note("of an application");
                admin.create_group(spec.retry_pauses([1, 60].map(Duration::from_secs))).await
            }
        });
        self.add_command(if state == 0 { "group create" } else { "group alter" }, &name, &flags);
        self.add_table("groups", &name, &flags);
    }

    fn add_user(&mut self) {
        let name = format!("u{}", self.suffix);
        let mut flags = self.draw(&USER_FLAGS);
        let [exists, has_limits, has_acls] = [60, 50, 70].map(|it| self.random.percent(it));
        let mut subset = || Vec::from_iter((0..ACLS).filter(|_| self.random.percent(35)));
        let (mut before, after) = (subset(), subset());
        writeln!(self.earlier, "{name}: exists {exists}, limits {has_limits}, ACLs {before:?}")
            .unwrap();
        if exists {
            self.prepare(&name, async |admin, name| {
                let mut spec = UserSpec::new(name).password("earlier");
                if has_limits {
                    spec = spec.administrator(true).max_topics(5).max_bytes_in(1 << 20);
                }
                admin
                    .create_user(before.iter().map(|it| acl(*it).1).fold(spec, UserSpec::rule))
                    .await
            });
            self.add_command("user alter", &name, &flags);
        } else {
            before.clear();
        }
        flags.push(("no-password", vec!["true"]));
        if !exists {
            self.add_command("user create", &name, &flags);
        }
        self.add_table("users", &name, &flags);
        if !has_acls {
            return;
        }
        let tables = after.iter().map(|it| format!("{{ {} }}", self.keys(&acl(*it).0).join(", ")));
        let tables = Vec::from_iter(tables).join(",\n");
        writeln!(self.file, "acls = [{tables}]").unwrap();
        for (index, _) in before.iter().enumerate().rev().filter(|(_, it)| !after.contains(it)) {
            self.add_command("acl rm", &name, &[]);
            self.commands.last_mut().unwrap().push((index + 1).to_string());
        }
        for number in after.iter().filter(|it| !before.contains(it)) {
            self.add_command("acl create", &name, &acl(*number).0);
        }
    }

    /// The settings of one copy of the objects, on each broker. Only those that must be equal.
    fn state(&self, copy: &str) -> String {
        let admin = self.cluster.client().admin();
        let own = |name: &str| {
            Some(name.strip_prefix(copy).filter(|it| it.ends_with(&self.suffix))?.to_owned())
        };
        let mut lines = String::new();
        for on in self.cluster.block_on(admin.definitions()).unwrap() {
            for mut topic in on.topics.into_values().filter(|it| it.read_queues > 0) {
                let Some(name) = own(&topic.name) else { continue };
                if self.shrinking.contains(&name) {
                    topic.read_queues = topic.write_queues;
                }
                (topic.name, topic.id, topic.version) = (name, 0, 0);
                writeln!(lines, "{topic:?}").unwrap();
            }
            for (name, group) in on.groups.iter().filter_map(|(name, it)| Some((own(name)?, it))) {
                writeln!(lines, "{name} on {}: {group:?}", on.broker).unwrap();
            }
            for mut user in self.cluster.block_on(admin.users_of(&on.broker)).unwrap() {
                let Some(name) = own(&user.name) else { continue };
                user.name = name;
                user.rules.sort_by_key(|rule| format!("{rule:?}"));
                writeln!(lines, "{}: {user:?}", on.broker).unwrap();
            }
        }
        lines
    }
}

/// Returns the number of changes that the first `apply` made.
fn run_seed(cluster: &Cluster, seed: u64) -> usize {
    let (file, commands, earlier, shrinking) = Default::default();
    let (random, suffix) = (SeededRng::new(seed), format!("-{seed}"));
    let mut case = Case { random, cluster, suffix, file, commands, earlier, shrinking };
    let topics = if case.random.percent(25) { 2 } else { 1 };
    (0..topics).for_each(|number| case.add_topic(number));
    if case.random.percent(50) {
        case.add_group();
    }
    if case.random.percent(40) {
        case.add_user();
    }
    if case.random.percent(20) {
        case.file = format!("\u{feff}{}", case.file.replace('\n', "\r\n"));
    }
    // The test prints this only if it fails.
    println!("seed {seed}\n{}{}\n{:?}", case.earlier, case.file, case.commands);
    let first = apply(cluster, &case.file).arg("--yes").document();
    let second = apply(cluster, &case.file).document();
    assert_eq!(second["changes"], serde_json::json!([]), "seed {seed}");
    // An `alter` without flags changes nothing, and each process costs time.
    for command in case.commands.iter().filter(|words| words[1] != "alter" || words.len() > 3) {
        cluster.cli("--yes --timeout 60s").args(command).succeeds();
    }
    // Brokers exchange their definitions in the background.
    eventually_ok(&format!("seed {seed}"), || {
        let (file, single) = (case.state("file-"), case.state("single-"));
        assert!(!file.is_empty());
        if file == single { Ok(()) } else { Err(format!("\nfile:\n{file}single:\n{single}")) }
    });
    first["changes"].as_array().unwrap().len()
}

/// For each seed, its number of changes, or the seed if it has failed.
fn run_seeds(seeds: &[u64]) -> Vec<Result<usize, u64>> {
    let cluster = Cluster::builder()
        .brokers(&["a", "b"])
        .broker_flags(&["--shards=1", "--busy-poll-us=0"])
        .start();
    cluster.cli("user create root --administrator yes --no-password").succeeds();
    let run = |seed: &u64| {
        catch_unwind(AssertUnwindSafe(|| run_seed(&cluster, *seed))).map_err(|_| *seed)
    };
    seeds.iter().map(run).collect()
}

#[test]
fn a_file_does_what_single_commands_do_and_a_second_run_changes_nothing() {
    let seeds = seeds_or(1..=12);
    let results: Vec<Result<usize, u64>> = std::thread::scope(|scope| {
        let lane = |lane| {
            let batches = seeds.chunks(SEEDS_PER_CLUSTER).skip(lane).step_by(LANES);
            scope.spawn(move || Vec::from_iter(batches.flat_map(run_seeds)))
        };
        Vec::from_iter((0..LANES).map(lane)).into_iter().flat_map(|it| it.join().unwrap()).collect()
    });
    let failed = Vec::from_iter(results.iter().filter_map(|result| result.err()));
    failed.iter().copied().for_each(print_replay);
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    let changes: usize = results.iter().flatten().sum();
    print_uncaptured(format_args!("apply: {} generated files made {changes} changes", seeds.len()));
    assert!(changes >= seeds.len() / 2 || seeds.len() == 1, "most files should change something");
}
