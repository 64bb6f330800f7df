//! Consumers of one group whose subscriptions differ.

use crate::harness::{HeartbeatSpec, TestShard, config};
use crate::pop::{
    PopSpec, ack, attempts, committed_offset, parse_popped, produce, receipts, release,
};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::*;

/// A member that releases revoked queues at once.
#[derive(Default)]
struct TestMember {
    id: u64,
    /// The filter: SQL if it contains a quote, otherwise tags.
    filter: &'static str,
    version: u64,
    queues: Vec<OwnedQueue>,
}

impl TestMember {
    fn new(id: u64, filter: &'static str) -> TestMember {
        TestMember { id, filter, ..TestMember::default() }
    }

    /// Sends a heartbeat, and returns the response's `awaits_revocation`.
    fn heartbeat_awaits_revocation(&mut self, shard: &mut TestShard) -> bool {
        let kind = if self.filter.contains('\'') { FilterKind::Sql92 } else { FilterKind::Tags };
        let heartbeat = HeartbeatSpec {
            filter: Some((kind, self.filter)),
            known_version: self.version,
            held: Some(&self.queues),
            ..HeartbeatSpec::new("g", MemberId::new(0, self.id), &["t"])
        };
        let response = heartbeat.call(shard);
        let table = response.read_ok::<GroupHeartbeatAnswer>();
        self.version = table.version();
        self.queues = table.queues().unwrap().iter().copied().collect();
        table.awaits_revocation()
    }
}

fn with_topic() -> TestShard {
    let mut shard = TestShard::empty(config());
    shard.create_topic("t", 4);
    shard
}

/// The number of queues of each member after 2 s.
fn settled_queues_per_member(shard: &mut TestShard, members: &mut [TestMember]) -> Vec<usize> {
    for _ in 0..5 {
        members.iter_mut().for_each(|member| _ = member.heartbeat_awaits_revocation(shard));
        shard.advance(400);
    }
    members.iter().map(|member| member.queues.len()).collect()
}

#[test]
fn queues_go_to_the_filter_that_covers_the_others_whoever_came_first() {
    for (filters, expected) in [
        (["a || b", "a"], [4, 0]),
        (["*", "a"], [4, 0]),
        (["*", "region = 'eu'"], [4, 0]),
        (["TAGS = 'a' OR region = 'eu'", "a"], [4, 0]),
        (["a || b", "TAGS = 'b' OR TAGS = 'a'"], [2, 2]),
        (["region='eu' and n>5", "(region = 'eu') AND 5 < n"], [2, 2]),
        (["a || b", "b || c"], [0, 0]),
        (["region = 'eu'", "a"], [0, 0]),
    ] {
        for first in 0..2 {
            let mut shard = with_topic();
            let mut members = [TestMember::new(1, filters[0]), TestMember::new(2, filters[1])];
            assert_eq!(settled_queues_per_member(&mut shard, &mut members[first..=first]), [4]);
            assert_eq!(
                settled_queues_per_member(&mut shard, &mut members),
                expected,
                "{filters:?}"
            );
            // The other member's session ends. Its filter counts for 30 s more, as it may be restarting.
            for (rounds, has_all) in [(6, expected[first] > 0), (15, true)] {
                let stays = &mut members[first..=first];
                let last = (0..rounds).map(|_| settled_queues_per_member(&mut shard, stays)).last();
                assert_eq!(last, Some(vec![if has_all { 4 } else { 0 }]), "{filters:?}");
            }
        }
    }
}

#[test]
fn a_new_member_learns_when_the_old_one_has_stopped_fetching() {
    let mut shard = with_topic();
    let mut old = [TestMember::new(1, "a")];
    settled_queues_per_member(&mut shard, &mut old);
    for _ in ["the old member is told", "it confirms"] {
        assert!(TestMember::new(2, "*").heartbeat_awaits_revocation(&mut shard));
        old[0].heartbeat_awaits_revocation(&mut shard);
    }
    assert!(!TestMember::new(2, "*").heartbeat_awaits_revocation(&mut shard));
}

#[test]
fn after_a_restart_the_first_member_to_return_skips_nothing() {
    for (filter, expected) in [("b", [0, 0]), ("*", [0, 4])] {
        let mut shard = with_topic();
        let mut members = [TestMember::new(1, "a"), TestMember::new(2, filter)];
        assert_eq!(settled_queues_per_member(&mut shard, &mut members), expected);
        let mut shard = shard.reopen();
        assert_eq!(settled_queues_per_member(&mut shard, &mut members[..1]), [0]);
        assert_eq!(settled_queues_per_member(&mut shard, &mut members), expected);
    }
}

#[test]
fn pops_leave_messages_to_another_filter_until_it_has_long_been_idle() {
    for restarts in [true, false] {
        let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
        let group = shard.create_group("g");
        let old = PopSpec { sql: Some("TAGS = 'odd'"), ..PopSpec::new(group, topic) };
        let new = PopSpec { sql: Some("TAGS = 'even'"), ..old };
        shard.connection = 1;
        let waiting = PopSpec { wait_ms: 5000, ..old }.send(&mut shard);
        shard.connection = 2;
        assert!(new.pop(&mut shard).is_empty());
        produce(&mut shard, topic, 0, 2);
        shard.advance(0);
        let got = parse_popped(&shard.take_response(waiting).unwrap());
        ack(&mut shard, group, &receipts(topic, &got));
        let got = new.pop(&mut shard);
        assert_eq!(attempts(&got), [(0, 1)]);
        release(&mut shard, group, &receipts(topic, &got));
        shard.connection = 1;
        assert!(old.pop(&mut shard).is_empty(), "a released message is not for it either");
        shard.connection = 2;
        produce(&mut shard, topic, 2, 2);
        let got = new.pop(&mut shard);
        ack(&mut shard, group, &receipts(topic, &got));
        assert_eq!(committed_offset(&mut shard, group, topic), 3);
        shard.handle(Input::ConnectionClosed { connection: 1 });
        if restarts {
            // Time in which the broker does not run ends no filter.
            shard.now.wall_ms += 3_600_000;
            shard = shard.reopen();
        }
        for (idle_ms, committed) in [(590_000, 3), (70_000, 4)] {
            shard.advance(idle_ms);
            assert!(new.pop(&mut shard).is_empty());
            assert_eq!(committed_offset(&mut shard, group, topic), committed);
        }
        assert_eq!(shard.core.metrics().popped_unmatched_discarded, 1);
    }
}

#[test]
fn at_the_limit_pops_wait_until_an_idle_filter_returns_or_ends() {
    for returns in [true, false] {
        let config = ShardConfig { pop_unmatched: 5, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config, "t", 1);
        let group = shard.create_group("g");
        let wide = PopSpec::new(group, topic);
        let narrow = PopSpec { sql: Some("TAGS = 'even'"), ..wide };
        assert!(wide.pop(&mut shard).is_empty());
        produce(&mut shard, topic, 0, 40);
        let before = narrow.pop(&mut shard);
        ack(&mut shard, group, &receipts(topic, &before));
        for _ in 0..12 {
            assert!(narrow.pop(&mut shard).is_empty(), "the other consumer may return");
            shard.advance(50_000);
        }
        assert_eq!(shard.core.metrics().popped_unmatched_discarded, 0);
        if returns {
            assert_eq!(wide.pop(&mut shard)[0].0, 1);
        } else {
            shard.advance(50_000);
            assert!(!narrow.pop(&mut shard).is_empty());
        }
    }
}

#[test]
fn an_old_filter_that_restarts_does_not_displace_the_new_one() {
    let mut shard = with_topic();
    let mut members = [TestMember::new(1, "a"), TestMember::new(2, "a || b")];
    settled_queues_per_member(&mut shard, &mut members[..1]);
    assert_eq!(settled_queues_per_member(&mut shard, &mut members), [0, 4]);
    (0..6).for_each(|_| _ = settled_queues_per_member(&mut shard, &mut members[1..]));
    members[0] = TestMember::new(3, "a");
    assert_eq!(settled_queues_per_member(&mut shard, &mut members), [0, 4]);
    for _ in 0..8 {
        assert_eq!(settled_queues_per_member(&mut shard, &mut members[..1]), [0]);
    }
}
