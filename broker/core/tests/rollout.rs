//! Consumers of one group whose subscriptions differ.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::desk::{Desk, Files, config};
use crate::pop::{Asked, ack, attempts, committed, give_back, group, popped, produce, receipts};
use ringmq_core::Input;
use ringmq_schema::consume::*;
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;

/// A member that releases revoked queues at once.
#[derive(Default)]
struct TestMember {
    id: u64,
    /// SQL if it has a quote.
    filter: &'static str,
    version: u64,
    queues: Vec<OwnedQueue>,
}

impl TestMember {
    fn new(id: u64, filter: &'static str) -> TestMember {
        TestMember { id, filter, ..TestMember::default() }
    }

    /// Returns `awaits_revocation`.
    fn heartbeat(&mut self, desk: &mut Desk) -> bool {
        let answer = desk.call(Opcode::GroupHeartbeat, &[], |fbb| {
            let args = SubscriptionArgs {
                topic: Some(fbb.create_string("t")),
                kind: if self.filter.contains('\'') { FilterKind::Sql92 } else { FilterKind::Tags },
                expression: Some(fbb.create_string(self.filter)),
            };
            let subscription = Subscription::create(fbb, &args);
            let args = GroupHeartbeatArgs {
                group: Some(fbb.create_string("g")),
                member: Some(&MemberId::new(0, self.id)),
                subscriptions: Some(fbb.create_vector(&[subscription])),
                known_version: self.version,
                held: Some(fbb.create_vector(&self.queues)),
                ..GroupHeartbeatArgs::default()
            };
            GroupHeartbeat::create(fbb, &args)
        });
        assert_eq!(answer.status, Status::Ok);
        let table = read_table::<GroupHeartbeatAnswer<'_>>(&answer.table).unwrap();
        self.version = table.version();
        self.queues = table.queues().unwrap().iter().copied().collect();
        table.awaits_revocation()
    }
}

fn with_topic() -> Desk {
    let mut desk = Desk::open(config(), Files::default());
    desk.create_topic("t", 4);
    desk
}

/// The number of queues of each member after 2 s.
fn shares(desk: &mut Desk, members: &mut [TestMember]) -> Vec<usize> {
    for _ in 0..5 {
        members.iter_mut().for_each(|member| _ = member.heartbeat(desk));
        desk.advance(400);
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
            let mut desk = with_topic();
            let mut members = [TestMember::new(1, filters[0]), TestMember::new(2, filters[1])];
            assert_eq!(shares(&mut desk, &mut members[first..=first]), [4]);
            assert_eq!(shares(&mut desk, &mut members), expected, "{filters:?}");
            // The other member's session ends.
            (0..5).for_each(|_| _ = shares(&mut desk, &mut members[first..=first]));
            assert_eq!(shares(&mut desk, &mut members[first..=first]), [4]);
        }
    }
}

#[test]
fn a_new_member_learns_when_the_old_one_has_stopped_fetching() {
    let mut desk = with_topic();
    let mut old = [TestMember::new(1, "a")];
    shares(&mut desk, &mut old);
    for _ in ["the old member is told", "it confirms"] {
        assert!(TestMember::new(2, "*").heartbeat(&mut desk));
        old[0].heartbeat(&mut desk);
    }
    assert!(!TestMember::new(2, "*").heartbeat(&mut desk));
}

#[test]
fn after_a_restart_the_first_member_to_return_skips_nothing() {
    for (filter, expected) in [("b", [0, 0]), ("*", [0, 4])] {
        let mut desk = with_topic();
        let mut members = [TestMember::new(1, "a"), TestMember::new(2, filter)];
        assert_eq!(shares(&mut desk, &mut members), expected);
        let mut desk = desk.reopened();
        assert_eq!(shares(&mut desk, &mut members[..1]), [0]);
        assert_eq!(shares(&mut desk, &mut members), expected);
    }
}

#[test]
fn pops_leave_messages_to_another_filter_until_its_consumers_are_gone() {
    for closes in [true, false] {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("t", 1);
        let group = group(&mut desk, "g");
        let old = Asked { sql: Some("TAGS = 'odd'"), ..Asked::new(group, topic) };
        let new = Asked { sql: Some("TAGS = 'even'"), ..old };
        desk.connection = 1;
        let waiting = Asked { wait_ms: 5000, ..old }.send(&mut desk);
        desk.connection = 2;
        assert!(new.take(&mut desk).is_empty());
        produce(&mut desk, topic, 0, 2);
        desk.advance(0);
        let got = popped(&desk.take(waiting).unwrap());
        ack(&mut desk, group, &receipts(topic, &got));
        let got = new.take(&mut desk);
        assert_eq!(attempts(&got), [(0, 1)]);
        give_back(&mut desk, group, &receipts(topic, &got));
        desk.connection = 1;
        assert!(old.take(&mut desk).is_empty(), "a released message is not for it either");
        desk.connection = 2;
        produce(&mut desk, topic, 2, 2);
        let got = new.take(&mut desk);
        ack(&mut desk, group, &receipts(topic, &got));
        assert_eq!(committed(&mut desk, group, topic), 3);
        if closes {
            desk.handle(Input::ConnectionClosed { connection: 1 });
        } else {
            desk.advance(36_000);
        }
        assert!(new.take(&mut desk).is_empty());
        assert_eq!(committed(&mut desk, group, topic), 4);
    }
}
