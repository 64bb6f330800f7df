//! promise: keeps-unread. The default retention spares what a group has not finished, until space
//! runs low. Every unread message that expires is counted and reported.

use crate::acls::{administrator, change_user};
use crate::harness::{TestShard, XorShiftRng, tiny_segments};
use crate::lag::commit;
use crate::pop::{PopSpec, ack, receipts};
use ringmq_access::{User, UserLimits};
use ringmq_core::{HostStats, ShardConfig};
use ringmq_schema::admin::{
    CreateGroup, CreateGroupArgs, QueryQueues, QueryQueuesAnswer, QueryQueuesArgs, TopicArgs,
};
use ringmq_schema::names::TRACE_TOPIC;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeSet;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const RESERVE: u64 = 1 << 20;

fn config() -> ShardConfig {
    ShardConfig { clock_hold_ms: 0, scrub_rate: 0, ..tiny_segments() }
}

/// Lets time pass, and then a few rounds of retention and of the lag's computation.
pub(crate) fn pass(shard: &mut TestShard, ms: u64) {
    shard.advance(ms);
    shard.advance_in_steps(8, 500);
}

pub(crate) fn set_free_space(shard: &mut TestShard, disk_free: u64) {
    shard.core.set_host_stats(HostStats { disk_free, disk_reserve: RESERVE, ..Default::default() });
}

pub(crate) fn first_offset(shard: &mut TestShard, topic: u32) -> u64 {
    let mut query = || {
        let response = shard.call(Opcode::QueryQueues, &[], |fbb| {
            QueryQueues::create(fbb, &QueryQueuesArgs { topic })
        });
        response.read_ok::<QueryQueuesAnswer>().queues().unwrap().get(0).min_offset()
    };
    // A round of retention that was requested runs in the turn of a query, after its response.
    let mut first = query();
    loop {
        match query() {
            again if again == first => return first,
            later => first = later,
        }
    }
}

/// Sends messages of which about 15 fill a segment.
fn fill(shard: &mut TestShard, topic: u32, count: u64) {
    (0..count).for_each(|number| shard.store_numbered(topic, 0, number, 1, 3_500));
}

/// A shard on which `billing` has committed 20 of the 100 messages of `orders`.
fn with_backlog(config: ShardConfig, args: TopicArgs<'_>) -> (TestShard, u32, u32) {
    let mut shard = TestShard::empty(config);
    let args = TopicArgs { read_queues: 1, write_queues: 1, permission: 6, ..args };
    let topic = shard.upsert_topic(Opcode::CreateTopic, "orders", &args).topic().id();
    let group = shard.create_group("billing");
    fill(&mut shard, topic, 20);
    commit(&mut shard, group, topic, 20, 0);
    pass(&mut shard, 0);
    fill(&mut shard, topic, 80);
    pass(&mut shard, 0);
    (shard, topic, group)
}

/// The time left in whole hours, and the loss, of the only group that the shard reports.
fn report(shard: &TestShard) -> Option<(Option<u64>, u64)> {
    let all = shard.core.unread_expiries();
    assert!(all.iter().all(|it| (&*it.group, &*it.topic) == ("billing", "orders")), "{all:?}");
    all.first().map(|it| (it.time_left_ms.map(|ms| ms / HOUR_MS), it.expired))
}

#[test]
fn unread_messages_outlast_the_default_retention_until_their_group_reads_them_or_is_deleted() {
    let (mut shard, topic, group) = with_backlog(config(), TopicArgs::default());
    pass(&mut shard, 30 * DAY_MS);
    let mut shard = shard.reopen();
    pass(&mut shard, DAY_MS);
    assert!((1..=20).contains(&first_offset(&mut shard, topic)));
    commit(&mut shard, group, topic, 60, 0);
    pass(&mut shard, 0);
    assert!((40..=60).contains(&first_offset(&mut shard, topic)));
    let audit = shard.create_group("audit");
    commit(&mut shard, audit, topic, 100, 0);
    pass(&mut shard, 0);
    shard.delete_group("billing");
    pass(&mut shard, 0);
    assert_eq!(first_offset(&mut shard, topic), 100);
    assert_eq!((shard.core.metrics().expired_unread, report(&shard)), (0, None));
}

/// A shard with 100 messages of a topic that no group reads.
fn without_group(name: &str, args: TopicArgs<'_>) -> (TestShard, u32) {
    let mut shard = TestShard::empty(config());
    let args = TopicArgs { read_queues: 1, write_queues: 1, permission: 6, ..args };
    let topic = shard.upsert_topic(Opcode::CreateTopic, name, &args).topic().id();
    fill(&mut shard, topic, 100);
    pass(&mut shard, 0);
    (shard, topic)
}

/// Reads a topic without a group, once an hour.
fn read_hourly(shard: &mut TestShard, topic: u32, times: u32) {
    for _ in 0..times {
        let first = first_offset(shard, topic);
        shard.read_queue(topic, 0, first);
        pass(shard, HOUR_MS);
    }
}

#[test]
fn a_topic_keeps_its_messages_for_its_first_group_although_somebody_looks_at_them() {
    let (mut shard, topic) = without_group("orders", TopicArgs::default());
    let group = shard.create_group("billing");
    // A pause of 72 hours begins the count again.
    for _ in 0..2 {
        pass(&mut shard, 4 * DAY_MS);
        read_hourly(&mut shard, topic, 23);
    }
    let mut shard = shard.reopen();
    pass(&mut shard, 30 * DAY_MS);
    assert_eq!((first_offset(&mut shard, topic), report(&shard)), (0, None));
    commit(&mut shard, group, topic, 60, 0);
    pass(&mut shard, 0);
    assert!((40..=60).contains(&first_offset(&mut shard, topic)));
    assert_eq!(shard.core.metrics().expired_unread, 0);
}

#[test]
fn a_reset_makes_a_topic_wait_for_a_group_that_has_had_no_consumer() {
    let (mut shard, topic, billing) = with_backlog(config(), TopicArgs::default());
    let group = shard.create_group("audit");
    shard.reset_offset(group, topic, 0);
    commit(&mut shard, billing, topic, 100, 0);
    pass(&mut shard, 0);
    pass(&mut shard, 4 * DAY_MS);
    assert_eq!(first_offset(&mut shard, topic), 0);
}

#[test]
fn a_declared_group_holds_every_topic_until_it_joins_one_or_is_abandoned_or_space_runs_low() {
    let ends: [fn(&mut TestShard, u32); 3] = [
        |shard, group| {
            let other = shard.create_topic("other", 1);
            fill(shard, other, 1);
            commit(shard, group, other, 1, 0);
        },
        |shard, _| shard.advance(DAY_MS),
        |shard, _| set_free_space(shard, 2 * RESERVE),
    ];
    for end_hold in ends {
        let (mut shard, topic, billing) = with_backlog(config(), TopicArgs::default());
        commit(&mut shard, billing, topic, 100, 0);
        pass(&mut shard, 2 * DAY_MS);
        let response = shard.call(Opcode::CreateGroup, &[], |fbb| {
            let name = Some(fbb.create_string("audit"));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: true })
        });
        let group = response.group_id();
        pass(&mut shard, 13 * DAY_MS);
        let mut shard = shard.reopen();
        pass(&mut shard, 0);
        assert_eq!(first_offset(&mut shard, topic), 0);
        end_hold(&mut shard, group);
        (0..2).for_each(|_| pass(&mut shard, 0));
        assert_eq!(first_offset(&mut shard, topic), 100);
    }
}

#[test]
fn a_low_disk_is_announced_for_a_topic_without_a_group_and_its_loss_is_counted() {
    let (mut shard, topic) = without_group("orders", TopicArgs::default());
    let reported = |shard: &TestShard| {
        let all = shard.core.unread_expiries();
        assert!(all.iter().all(|it| (&*it.group, &*it.topic) == ("", "orders")), "{all:?}");
        all.first().map(|it| (it.time_left_ms.map(|ms| ms / HOUR_MS), it.expired))
    };
    set_free_space(&mut shard, 2 * RESERVE);
    pass(&mut shard, 55 * HOUR_MS);
    assert_eq!(reported(&shard), Some((Some(16), 0)));
    pass(&mut shard, DAY_MS);
    assert_eq!(reported(&shard), Some((Some(0), 0)));
    set_free_space(&mut shard, 2 * RESERVE - 1);
    shard.advance_in_steps(2, 1000);
    set_free_space(&mut shard, 3 * RESERVE);
    pass(&mut shard, 0);
    let first = first_offset(&mut shard, topic);
    assert!((1..60).contains(&first), "{first}");
    assert_eq!(reported(&shard), Some((None, first)));
    assert_eq!(shard.core.metrics().expired_unread, first);
}

#[test]
fn regular_readers_without_a_group_end_the_hold_for_as_long_as_they_read() {
    let (mut shard, topic) = without_group("orders", TopicArgs::default());
    read_hourly(&mut shard, topic, 24);
    pass(&mut shard, 50 * HOUR_MS);
    assert_eq!(first_offset(&mut shard, topic), 100);
    fill(&mut shard, topic, 50);
    pass(&mut shard, 0);
    pass(&mut shard, 30 * DAY_MS);
    assert_eq!(first_offset(&mut shard, topic), 100, "nobody has read these");
    assert_eq!((shard.core.metrics().expired_unread, report(&shard)), (0, None));
}

#[test]
fn system_topics_and_limits_that_are_set_wait_for_no_first_group_and_raise_no_alert() {
    for (name, args, expired) in [
        (TRACE_TOPIC, TopicArgs::default(), 100..=100),
        ("orders", TopicArgs { retention_ms: DAY_MS, ..TopicArgs::default() }, 100..=100),
        ("orders", TopicArgs { retention_bytes: 100_000, ..TopicArgs::default() }, 50..=99),
    ] {
        let (mut shard, topic) = without_group(name, args);
        pass(&mut shard, 4 * DAY_MS);
        assert!(expired.contains(&first_offset(&mut shard, topic)), "{expired:?}");
        assert_eq!((shard.core.metrics().expired_unread, report(&shard)), (0, None));
    }
}

#[test]
fn a_low_disk_is_announced_and_takes_only_the_oldest_unread_messages() {
    let (mut shard, topic, _) = with_backlog(config(), TopicArgs::default());
    set_free_space(&mut shard, 3 * RESERVE);
    pass(&mut shard, 4 * DAY_MS);
    assert_eq!(report(&shard), None);
    set_free_space(&mut shard, 2 * RESERVE);
    pass(&mut shard, 0);
    assert_eq!(report(&shard), Some((Some(0), 0)));
    set_free_space(&mut shard, 2 * RESERVE - 1);
    shard.advance_in_steps(2, 1000);
    set_free_space(&mut shard, 3 * RESERVE);
    pass(&mut shard, 0);
    let first = first_offset(&mut shard, topic);
    assert!((21..60).contains(&first), "{first}");
    assert_eq!(report(&shard), Some((None, first - 20)));
}

#[test]
fn a_quota_is_announced_at_60_percent_and_takes_the_oldest_unread_messages_at_75() {
    let (mut shard, topic, _) = with_backlog(config(), TopicArgs::default());
    pass(&mut shard, 4 * DAY_MS);
    let held_from = first_offset(&mut shard, topic);
    // A record takes a few percent more than its body.
    let stored_bytes = (100 - held_from) * 3_600;
    let mut use_quota = |percent: u64, creates| {
        let limits =
            UserLimits { stored_bytes: stored_bytes * 100 / percent, ..Default::default() };
        change_user(&mut shard, &User { limits, ..administrator("ann") }, creates);
        (0..3).for_each(|_| pass(&mut shard, 0));
        (first_offset(&mut shard, topic), report(&shard))
    };
    assert_eq!(use_quota(55, true), (held_from, None));
    assert_eq!(use_quota(68, false), (held_from, Some((Some(0), 0))));
    let (first, reported) = use_quota(80, false);
    assert!((21..80).contains(&first), "{first}");
    assert_eq!(reported.map(|(_, expired)| expired), Some(first - 20));
}

#[test]
fn a_retention_that_is_set_is_a_hard_limit_and_its_loss_stays_reported() {
    let on_broker = (ShardConfig { is_retention_set: true, ..config() }, TopicArgs::default());
    let on_topic = (config(), TopicArgs { retention_ms: 3 * DAY_MS, ..TopicArgs::default() });
    for (config, args) in [on_broker, on_topic] {
        let (mut shard, topic, group) = with_backlog(config, args);
        pass(&mut shard, 53 * HOUR_MS);
        assert_eq!(report(&shard), None);
        pass(&mut shard, 2 * HOUR_MS);
        assert_eq!(report(&shard), Some((Some(16), 0)));
        pass(&mut shard, DAY_MS);
        assert_eq!(first_offset(&mut shard, topic), 100);
        assert_eq!((shard.core.metrics().expired_unread, report(&shard)), (80, Some((None, 80))));
        let mut restarted =
            TestShard::open_at(shard.core.config().clone(), shard.files.deep_copy(), shard.now);
        pass(&mut restarted, 30 * DAY_MS);
        assert_eq!(report(&restarted), Some((None, 80)), "the group has not moved on");
        commit(&mut shard, group, topic, 100, 0);
        pass(&mut shard, 23 * HOUR_MS);
        assert_eq!(report(&shard), Some((None, 80)));
        pass(&mut shard, HOUR_MS);
        assert_eq!(report(&shard), None);
    }
}

#[test]
fn a_size_limit_takes_unread_messages_and_counts_them() {
    let args = TopicArgs { retention_bytes: 100_000, ..TopicArgs::default() };
    let (mut shard, topic, _) = with_backlog(config(), args);
    let first = first_offset(&mut shard, topic);
    assert!(first > 50, "{first}");
    assert_eq!(report(&shard), Some((None, first - 20)));
    pass(&mut shard, 4 * DAY_MS);
    assert_eq!(first_offset(&mut shard, topic), first, "the default time takes no more");
}

/// Runs a group that commits and one that pops, through outages, restarts and times of low disk
/// space. Returns the unread messages that expired while the disk had space.
fn unexcused_losses(seed: u64, config: ShardConfig) -> u64 {
    let mut random = XorShiftRng(seed + 1);
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let [committing, popping] = ["committing", "popping"].map(|name| shard.create_group(name));
    fill(&mut shard, topic, 1);
    commit(&mut shard, committing, topic, 0, 0);
    PopSpec { max: 1, ..PopSpec::new(popping, topic) }.pop(&mut shard);
    pass(&mut shard, 0);
    let (mut end, mut first, mut committed, mut acked) = (1, 0, 0, BTreeSet::new());
    let (mut is_low, mut counted, mut unexcused) = (false, 0, 0);
    for _ in 0..30 {
        let mut time_ms = 0;
        match random.below(8) {
            0 | 1 => {
                let count = random.below(30);
                fill(&mut shard, topic, count);
                end += count;
            }
            2 => {
                committed += random.below(end - committed + 1);
                commit(&mut shard, committing, topic, committed, 0);
            }
            3 => {
                let mut popped = PopSpec::new(popping, topic).pop(&mut shard);
                popped.retain(|_| random.below(20) > 0);
                acked.extend(popped.iter().map(|(_, it)| it.offset()));
                if !popped.is_empty() {
                    ack(&mut shard, popping, &receipts(topic, &popped));
                }
            }
            4 if !is_low => (shard, counted) = (shard.reopen(), 0),
            5 => is_low = !is_low && random.below(2) == 0,
            _ => time_ms = random.below(4 * DAY_MS),
        }
        set_free_space(&mut shard, if is_low { RESERVE } else { 10 * RESERVE });
        pass(&mut shard, time_ms);
        let expired = first..first_offset(&mut shard, topic);
        first = expired.end;
        let unread = |at: u64| u64::from(at >= committed) + u64::from(!acked.contains(&at));
        let lost: u64 = expired.map(unread).sum();
        counted += lost;
        assert_eq!(shard.core.metrics().expired_unread, counted, "seed {seed}");
        unexcused += if is_low { 0 } else { lost };
    }
    unexcused
}

#[test]
fn generated_groups_lose_unread_messages_only_on_a_low_disk() {
    for seed in 0..40 {
        assert_eq!(unexcused_losses(seed, config()), 0, "seed {seed}");
    }
    let hard_limit = ShardConfig { is_retention_set: true, ..config() };
    assert!((0..5).any(|seed| unexcused_losses(seed, hard_limit.clone()) > 0), "a loss is found");
}
