//! The split of a group: which messages go to its canary, and which steps a shard takes.

use crate::definitions::sync_definitions;
use crate::harness::{
    FilterSpec, TestResponse, TestShard, body_numbers, config, encode, fetch_from, topic_args,
};
use crate::pop::{PopSpec, committed_offset, make_fifo, numbers, parse_popped, pop_and_ack};
use crate::replicas::{TestSlave, client_response, open_master};
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::{
    AlterGroup, AlterGroupArgs, GroupAnswer, GroupSettingsArgs, MessageType, SplitStage, TopicArgs,
};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{
    CountMessages, CountMessagesAnswer, CountMessagesArgs, Fetch, FetchArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::tag_hash;
use ringmq_schema::split::{GroupSplit, SplitSelector};
use std::ops::Range;

const STABLE: &str = "billing";
const CANARY: &str = "billing-canary";
const FROM_LAST: i64 = -2;

/// Selects the messages of `orders` with odd numbers.
fn odd_split() -> GroupSplit {
    GroupSplit {
        id: 1,
        stage: SplitStage::Active,
        stable_group: STABLE.to_owned(),
        canary_group: CANARY.to_owned(),
        topics: vec!["orders".to_owned()],
        selector: SplitSelector::Condition("TAGS = 'odd'".to_owned()),
        bounds_ms: Vec::new(),
    }
}

fn send_split(shard: &mut TestShard, split: &GroupSplit) -> u64 {
    shard.send(Opcode::AlterGroup, &[], |fbb| {
        let name = Some(fbb.create_string(&split.stable_group));
        let split = Some(split.write(fbb));
        AlterGroup::create(fbb, &AlterGroupArgs { name, settings: None, split })
    })
}

fn try_split(shard: &mut TestShard, split: &GroupSplit) -> TestResponse {
    let sent = send_split(shard, split);
    shard.finish_call(sent)
}

#[track_caller]
fn assert_refused(response: TestResponse, status: Status, text: &str) {
    assert_eq!(response.status, status);
    assert!(response.error_message().contains(text), "{}", response.error_message());
}

/// A shard with a stable group and its canary.
struct Release {
    shard: TestShard,
    topic: u32,
    stable: u32,
    canary: u32,
    split: GroupSplit,
}

impl Release {
    fn new() -> Release {
        Release::with(config(), odd_split())
    }

    fn with(config: ShardConfig, split: GroupSplit) -> Release {
        let (mut shard, topic, stable) = TestShard::with_topic_and_group(config);
        shard.handle(Input::FunctionsConfirmed(true));
        assert_eq!(try_split(&mut shard, &split).status, Status::Ok);
        let canary = shard.create_group(CANARY);
        Release { shard, topic, stable, canary, split }
    }

    /// Takes the next step, with a bound between the messages stored so far and later ones.
    fn step(&mut self) {
        self.shard.advance(1);
        self.split = self.split.with_bound(self.shard.now.wall_ms);
        assert_eq!(try_split(&mut self.shard, &self.split).status, Status::Ok);
    }

    /// Opens or closes the window for both groups.
    fn switch(&mut self) {
        self.step();
        self.step();
    }

    fn advance_stage(&mut self, stage: SplitStage) {
        self.split.stage = stage;
        assert_eq!(try_split(&mut self.shard, &self.split).status, Status::Ok);
    }

    fn store(&mut self, numbers: Range<u64>) {
        self.shard.store_numbered(self.topic, 0, numbers.start, numbers.end - numbers.start, 100);
    }

    /// Stores four messages before each step of two windows, and after the last.
    fn store_around_two_windows(&mut self) {
        for step in 0..8 {
            self.store(4 * step..4 * step + 4);
            self.step();
        }
        self.store(32..36);
    }

    fn fetch_all(&mut self, group: u32, topic: u32, filters: &[FilterSpec<'_>]) -> Vec<u64> {
        let (mut all, mut next) = (Vec::new(), 0);
        loop {
            let mut queue = fetch_from(topic, 0, next);
            queue.set_filter(filters.len() as u16);
            let args = FetchArgs { group, ..FetchArgs::default() };
            let response = self.shard.call_fetch(&[queue], filters, args);
            assert_eq!(response.status, Status::Ok);
            all.extend(body_numbers(&response.records));
            match response.first_queue() {
                Some(queue) if queue.next_offset() > next => next = queue.next_offset(),
                _ => return all,
            }
        }
    }

    /// What the stable group and the canary fetch.
    fn fetched(&mut self) -> [Vec<u64>; 2] {
        [self.stable, self.canary].map(|group| self.fetch_all(group, self.topic, &[]))
    }

    fn pop_all(&mut self, spec: PopSpec<'_>) -> Vec<u64> {
        numbers(&pop_and_ack(&mut self.shard, spec))
    }

    fn popped(&mut self) -> [Vec<u64>; 2] {
        [self.stable, self.canary].map(|group| self.pop_all(PopSpec::new(group, self.topic)))
    }

    fn counted(&mut self, end: u64) -> [usize; 2] {
        [self.stable, self.canary].map(|group| {
            let args = CountMessagesArgs { topic: self.topic, end, group, ..Default::default() };
            let sent =
                self.shard.send(Opcode::CountMessages, &[], |it| CountMessages::create(it, &args));
            // Counts are paced.
            self.shard.advance_in_steps(10, 10);
            let response = self.shard.finish_call(sent);
            let counted = response.read_ok::<CountMessagesAnswer>();
            assert!(counted.complete());
            counted.matching() as usize
        })
    }

    fn reopen(self) -> Release {
        let mut shard = self.shard.reopen();
        shard.handle(Input::FunctionsConfirmed(true));
        Release { shard, ..self }
    }
}

/// What the groups get of [`Release::store_around_two_windows`].
fn shares_of_two_windows() -> [Vec<u64>; 2] {
    let is_selected = |n: u64, steps: Range<u64>| n % 2 == 1 && steps.contains(&(n / 4 % 4));
    [
        (0..36).filter(|n| !is_selected(*n, 2..3)).collect(),
        (0..36).filter(|n| is_selected(*n, 1..4)).collect(),
    ]
}

/// promise: canary
#[test]
fn after_any_step_each_message_reaches_a_group_and_between_two_steps_both() {
    let mut release = Release::new();
    release.store_around_two_windows();
    let shares = shares_of_two_windows();
    assert_eq!(release.fetched(), shares);
    assert_eq!(release.counted(36), shares.each_ref().map(Vec::len));
    // From the disk, with the split of the log.
    let mut release = release.reopen();
    assert_eq!(release.fetched(), shares);
    assert_eq!(release.popped(), shares);
    let others = release.shard.create_group("audit");
    for group in [0, others] {
        assert_eq!(release.fetch_all(group, release.topic, &[]), Vec::from_iter(0..36));
    }
}

#[test]
fn the_split_survives_a_snapshot_and_a_change_of_settings_without_it() {
    let snapshots = ShardConfig { snapshot_bytes: 16 << 10, snapshot_interval_ms: 0, ..config() };
    let mut release = Release::with(snapshots, odd_split());
    release.store_around_two_windows();
    let settings = GroupSettingsArgs { max_attempts: 3, ..Default::default() };
    let altered = release.shard.upsert_group(Opcode::AlterGroup, STABLE, Some(&settings));
    let split = altered.read_ok::<GroupAnswer>().group().unwrap().split().unwrap();
    assert_eq!(GroupSplit::read(split).unwrap(), release.split);
    let filler = release.shard.create_topic("filler", 1);
    for batch in 0..8 {
        release.shard.store_numbered(filler, 0, batch * 10, 10, 1000);
        release.shard.advance(100);
    }
    assert!(release.shard.core.metrics().snapshots > 0);
    assert_eq!(release.reopen().fetched(), shares_of_two_windows());
}

#[test]
fn a_subscription_filters_what_the_split_gives_its_group() {
    let odd = [tag_hash("odd")];
    for sql in [None, Some("TAGS = 'odd'")] {
        let selector = SplitSelector::Percent(100);
        let mut release = Release::with(config(), GroupSplit { selector, ..odd_split() });
        let tags: &[u32] = if sql.is_some() { &[] } else { &odd };
        // The shard learns the stable group's filter.
        PopSpec { tags, sql, ..PopSpec::new(release.stable, release.topic) }
            .pop(&mut release.shard);
        release.store(0..4);
        release.switch();
        release.store(4..8);
        // The canary comes first: afterwards, the stable group has a wider filter.
        for (group, expected) in [(release.canary, [5, 7]), (release.stable, [1, 3])] {
            let filter = sql.map_or(FilterSpec::TagHashes(&odd), FilterSpec::Sql);
            assert_eq!(release.fetch_all(group, release.topic, &[filter]), expected);
            // Other filters of the group get what this one leaves, and nothing of the other group.
            let all = PopSpec { keeps_unmatched: true, ..PopSpec::new(group, release.topic) };
            assert_eq!(release.pop_all(PopSpec { tags: &odd, ..all }), expected);
            assert_eq!(release.pop_all(all), expected.map(|number| number - 1));
        }
    }
}

/// promise: canary
#[test]
fn a_canary_with_a_filter_skips_nothing_while_the_stable_groups_filter_is_unknown_or_wider() {
    let odd = [tag_hash("odd")];
    let selector = SplitSelector::Percent(100);
    let mut release = Release::with(config(), GroupSplit { selector, ..odd_split() });
    let (topic, stable, canary) = (release.topic, release.stable, release.canary);
    let send_narrow = |shard: &mut TestShard| {
        let mut queue = fetch_from(topic, 0, 0);
        queue.set_filter(1);
        let args = FetchArgs { group: canary, wait_ms: 10_000, ..FetchArgs::default() };
        let fetch = shard.send_fetch(&[queue], &[FilterSpec::TagHashes(&odd)], args);
        [fetch, PopSpec { tags: &odd, wait_ms: 10_000, ..PopSpec::new(canary, topic) }.send(shard)]
    };
    release.switch();
    for sent in send_narrow(&mut release.shard) {
        assert_refused(release.shard.finish_call(sent), Status::NotReady, "billing is unknown");
    }
    // The stable group widens its filter while the canary's requests wait.
    PopSpec { tags: &odd, ..PopSpec::new(stable, topic) }.pop(&mut release.shard);
    let waiting = send_narrow(&mut release.shard);
    PopSpec::new(stable, topic).pop(&mut release.shard);
    assert!(waiting.iter().all(|sent| release.shard.take_response(*sent).is_none()));
    release.store(0..4);
    for sent in waiting {
        let response = release.shard.finish_call(sent);
        assert_refused(response, Status::SubscriptionMismatch, "neither group");
    }
    assert_eq!(release.popped(), [vec![], vec![0, 1, 2, 3]]);
}

#[test]
fn a_percentage_keeps_a_key_with_one_group_and_spreads_messages_without_one() {
    let selector = SplitSelector::Percent(20);
    let mut release = Release::with(config(), GroupSplit { selector, ..odd_split() });
    release.switch();
    for first in (0..1500u64).step_by(100) {
        let (mut builder, mut run) = (RecordBuilder::new(), Vec::new());
        for number in first..first + 100 {
            let (key, second) = ((number % 500).to_string(), number.to_string());
            let keys = [key.as_str(), second.as_str()];
            let spec = MessageSpec {
                body: &number.to_le_bytes(),
                keys: if number < 1000 { &keys } else { &[] },
                message_id: u128::from(number + 1).to_be_bytes(),
                ..MessageSpec::default()
            };
            builder.append(&mut run, release.topic, 0, &spec).unwrap();
        }
        release.shard.store(release.topic, 0, &run, 100);
    }
    let [stable, canary] = release.fetched();
    let mut all = [stable, canary.clone()].concat();
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(0..1500));
    let [first, second, keyless] = [0, 1, 2].map(|third| {
        Vec::from_iter(canary.iter().filter(|n| *n / 500 == third).map(|number| number % 500))
    });
    assert_eq!(first, second);
    // Brokers of all releases must select the same messages.
    assert_eq!((first.len(), keyless.len()), (120, 112));
}

#[test]
fn the_canary_begins_with_its_first_message_wherever_its_consumer_asks_to_begin() {
    let mut release = Release::new();
    release.store(0..4);
    release.switch();
    release.store(4..8);
    let (canary, topic) = (release.canary, release.topic);
    assert_eq!(committed_offset(&mut release.shard, canary, topic), 0);
    assert_eq!(committed_offset(&mut release.shard, release.stable, topic), -1);
    assert_eq!(
        release.pop_all(PopSpec { start: FROM_LAST, ..PopSpec::new(canary, topic) }),
        [5, 7]
    );
}

#[test]
fn other_topics_are_for_the_stable_group_and_a_recreated_topic_is_split_again() {
    let mut release = Release::new();
    release.switch();
    let other = release.shard.create_topic("refunds", 1);
    release.shard.store_numbered(other, 0, 0, 4, 100);
    assert_eq!(release.fetch_all(release.stable, other, &[]), [0, 1, 2, 3]);
    assert_eq!(release.fetch_all(release.canary, other, &[]), [0; 0]);
    release.shard.delete_topic("orders");
    release.topic = release.shard.create_topic("orders", 1);
    release.store(0..4);
    assert_eq!(release.fetched(), [[0, 2], [1, 3]]);
}

/// promise: canary
#[test]
fn a_request_that_waits_applies_the_steps_taken_meanwhile() {
    let mut release = Release::new();
    let (topic, groups) = (release.topic, [release.stable, release.canary]);
    let fetches = groups.map(|group| {
        let args = FetchArgs { group, wait_ms: 10_000, ..FetchArgs::default() };
        release.shard.send_fetch(&[fetch_from(topic, 0, 0)], &[], args)
    });
    let pops = groups.map(|group| {
        PopSpec { wait_ms: 10_000, ..PopSpec::new(group, topic) }.send(&mut release.shard)
    });
    release.switch();
    release.store(0..4);
    let fetched = fetches.map(|sent| body_numbers(&release.shard.finish_call(sent).records));
    assert_eq!(fetched, [[0, 2], [1, 3]]);
    let popped = pops.map(|sent| {
        Vec::from_iter(parse_popped(&release.shard.finish_call(sent)).iter().map(|it| it.0))
    });
    assert_eq!(popped, [[0, 2], [1, 3]]);
}

#[test]
fn a_fetch_that_has_skipped_messages_says_so_before_its_wait_ends() {
    let mut release = Release::new();
    release.switch();
    let args = FetchArgs { group: release.stable, wait_ms: 10_000, ..FetchArgs::default() };
    let sent = release.shard.send_fetch(&[fetch_from(release.topic, 0, 0)], &[], args);
    release.store(1..2);
    release.shard.advance(1_000);
    let response = release.shard.finish_call(sent);
    assert!(response.records.is_empty());
    assert_eq!(response.first_queue().unwrap().next_offset(), 1);
}

#[test]
fn a_clock_that_is_set_back_loses_no_message_and_a_delayed_one_counts_when_it_is_due() {
    let mut release = Release::new();
    let spec = MessageSpec {
        body: &101u64.to_le_bytes(),
        tag: Some("odd"),
        deliver_ms: release.shard.now.wall_ms + 2_000,
        message_id: [1; 16],
        ..MessageSpec::default()
    };
    release.shard.store(release.topic, 0, &encode(release.topic, 0, &spec), 1);
    release.switch();
    release.shard.advance_in_steps(30, 100);
    assert_eq!(release.fetched(), [vec![], vec![101]]);
    for (first, jump_ms) in [(0, -60_000), (4, 120_000), (8, -59_000)] {
        release.shard.now.wall_ms += jump_ms;
        release.store(first..first + 4);
    }
    let mut all = release.fetched().concat();
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter((0..12).chain([101])));
    assert_eq!(release.popped(), release.fetched());
}

#[test]
fn a_slave_applies_the_split() {
    let mut master = open_master();
    let topic = master.create_topic("orders", 1);
    let groups = [STABLE, CANARY].map(|name| master.create_group(name));
    master.store_numbered(topic, 0, 0, 4, 100);
    let mut slave = TestSlave::following(&mut master, 600);
    let sent = send_split(&mut master, &odd_split().with_bound(0).with_bound(0));
    master.handle(Input::TurnEnd);
    slave.pass_time(&mut master, 600);
    assert_eq!(client_response(&mut master, sent).unwrap().status, Status::Ok);
    let fetched = groups.map(|group| {
        slave.request(&mut master, Opcode::Fetch, |fbb| {
            let queues = Some(fbb.create_vector(&[fetch_from(topic, 0, 0)]));
            Fetch::create(fbb, &FetchArgs { group, queues, ..FetchArgs::default() })
        });
        body_numbers(&slave.take_response().unwrap().records)
    });
    assert_eq!(fetched, [[0, 2], [1, 3]]);
}

/// promise: canary
#[test]
fn a_broker_that_has_missed_steps_lets_the_canary_skip_nothing_and_merges_to_the_last_step() {
    let mut release = Release::new();
    let mut late = TestShard::empty(ShardConfig { log_id: 78, ..config() });
    sync_definitions(&mut release.shard, &mut late);
    let (topic, canary) = (late.create_topic("orders", 1), late.create_group(CANARY));
    release.switch();
    late.now = release.shard.now;
    late.store_numbered(topic, 0, 0, 4, 100);
    let args = FetchArgs { group: canary, ..FetchArgs::default() };
    let fetched = late.call_fetch(&[fetch_from(topic, 0, 0)], &[], args);
    assert_refused(fetched, Status::NotReady, "may have missed the start of the canary");
    let popped = PopSpec::new(canary, topic).send(&mut late);
    assert_eq!(late.finish_call(popped).status, Status::NotReady);

    // Its later change of the group does not bring the old split back.
    late.advance(1_000);
    let settings = GroupSettingsArgs { max_attempts: 3, ..Default::default() };
    assert_eq!(late.upsert_group(Opcode::AlterGroup, STABLE, Some(&settings)).status, Status::Ok);
    sync_definitions(&mut late, &mut release.shard);
    sync_definitions(&mut release.shard, &mut late);
    for shard in [&mut release.shard, &mut late] {
        let described = shard.upsert_group(Opcode::CreateGroup, STABLE, None);
        let group = described.read_ok::<GroupAnswer>().group().unwrap();
        assert_eq!(GroupSplit::read(group.split().unwrap()).unwrap(), release.split);
        assert_eq!(group.settings().unwrap().max_attempts(), 3);
    }
    let stable = late.create_group(STABLE);
    let mut late = Release { shard: late, topic, stable, canary, ..release };
    assert_eq!(late.fetched(), [[0, 2], [1, 3]]);
}

#[test]
fn a_shard_takes_one_step_at_a_time_and_none_while_a_broker_may_be_offline() {
    let Release { mut shard, split, .. } = Release::new();
    let opening = split.with_bound(10);
    let overtaken = "another command has changed the canary";
    assert_refused(try_split(&mut shard, &opening.with_bound(10)), Status::NotReady, overtaken);
    for _ in 0..2 {
        assert_eq!(try_split(&mut shard, &opening).status, Status::Ok);
    }
    for other in [split.clone(), split.with_bound(11)] {
        assert_refused(try_split(&mut shard, &other), Status::NotReady, overtaken);
    }
    let uncovered = try_split(&mut shard, &opening.with_bound(9));
    assert_refused(uncovered, Status::BadRequest, "does not cover");
    shard.handle(Input::CatchUp(MetadataSyncStatus::default()));
    let offline = try_split(&mut shard, &opening.with_bound(10));
    assert_refused(offline, Status::NotReady, "may be offline");
}

#[test]
fn a_split_is_refused_where_it_would_break_order_or_could_not_be_evaluated() {
    let (mut shard, _, _) = TestShard::with_topic_and_group(config());
    shard.create_topic("fifo", 1);
    make_fifo(&mut shard, "fifo");
    let orderly = GroupSettingsArgs { orderly: Some(true), ..Default::default() };
    shard.upsert_group(Opcode::CreateGroup, "ledger", Some(&orderly)).group_id();
    shard.create_group("audit");
    let matching = |text: &str| GroupSplit {
        selector: SplitSelector::Condition(text.to_owned()),
        ..odd_split()
    };
    let between = |stable: &str, canary: &str| GroupSplit {
        stable_group: stable.to_owned(),
        canary_group: canary.to_owned(),
        ..odd_split()
    };
    assert_eq!(try_split(&mut shard, &matching("lane =")).status, Status::BadFilter);
    assert_refused(try_split(&mut shard, &matching("f(lane)")), Status::BadFilter, "a function");
    for (split, text) in [
        (GroupSplit { topics: vec!["fifo".to_owned()], ..odd_split() }, "is a FIFO topic"),
        (between("ledger", CANARY), "ledger is orderly"),
        (between(STABLE, "ledger"), "ledger is orderly"),
        (between(STABLE, STABLE), "its own canary"),
    ] {
        assert_refused(try_split(&mut shard, &split), Status::BadRequest, text);
    }

    assert_eq!(try_split(&mut shard, &odd_split()).status, Status::Ok);
    shard.create_group(CANARY);
    for (split, text) in [
        (between(STABLE, "audit"), "has the canary billing-canary already"),
        (between("audit", CANARY), "only one split"),
        (between("audit", STABLE), "only one split"),
        (between(CANARY, "audit"), "only one split"),
    ] {
        assert_refused(try_split(&mut shard, &split), Status::BadRequest, text);
    }
    let fifo = TopicArgs { message_type: MessageType::Fifo, ..topic_args(1) };
    let altered = shard.upsert_topic(Opcode::AlterTopic, "orders", &fifo);
    assert_refused(altered, Status::BadRequest, "cannot be a FIFO topic");
    for group in [STABLE, CANARY] {
        let altered = shard.upsert_group(Opcode::AlterGroup, group, Some(&orderly));
        assert_refused(altered, Status::BadRequest, "neither can be orderly");
        assert_refused(shard.try_delete_group(group), Status::BadRequest, "canary rm billing");
    }
}

#[test]
fn a_removed_split_gives_the_stable_group_what_it_has_not_passed_and_frees_the_names() {
    let mut release = Release::new();
    release.switch();
    release.store(0..4);
    assert_eq!(release.popped(), [[0, 2], [1, 3]]);
    release.switch();
    release.advance_stage(SplitStage::Removing);
    assert_eq!(release.shard.try_delete_group(STABLE).status, Status::BadRequest);
    release.shard.delete_group(CANARY);
    release.advance_stage(SplitStage::Removed);
    let mut release = release.reopen();
    let (stable, topic) = (release.stable, release.topic);
    assert_eq!(release.pop_all(PopSpec::new(stable, topic)), [0; 0]);
    assert_eq!(release.fetch_all(stable, topic, &[]), [0, 1, 2, 3]);
    assert_eq!(try_split(&mut release.shard, &odd_split()).status, Status::NotReady);
    try_split(&mut release.shard, &GroupSplit { id: 2, ..odd_split() }).assert_ok();
}
