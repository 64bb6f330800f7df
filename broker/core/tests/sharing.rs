//! Groups whose queues are shared by members and by consumers of gateways.

use crate::desk::{Answer, Desk, Files, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{
    Fetch, FetchAnswer, FetchArgs, FetchQueue, GroupHeartbeat, GroupHeartbeatAnswer,
    GroupHeartbeatArgs, KeptQueues, KeptQueuesArgs, MemberId, OwnedQueue, ShareGroup,
    ShareGroupAnswer, ShareGroupArgs, Subscription, SubscriptionArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;

const MEMBER: MemberId = MemberId([0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
/// The same, as consumers know it.
const MEMBER_TEXT: &str = "00000000000000000000000000000001";

/// Asks for the group as a gateway with these consumers, one of which has locked some queues.
fn share(
    desk: &mut Desk,
    (gateway, group): (u64, &str),
    consumers: &[&str],
    kept: &[u32],
    (known_version, wait_ms): (u64, u32),
) -> u64 {
    let sent = desk.send(Opcode::ShareGroup, &[], |fbb| {
        let ids: Vec<_> = consumers.iter().map(|id| fbb.create_string(id)).collect();
        let topic = Some(fbb.create_string("orders"));
        let queues = Some(fbb.create_vector(kept));
        let kept = KeptQueues::create(fbb, &KeptQueuesArgs { topic, queues });
        let args = ShareGroupArgs {
            group: Some(fbb.create_string(group)),
            gateway: Some(&MemberId::new(0, gateway)),
            consumers: Some(fbb.create_vector(&ids)),
            kept: Some(fbb.create_vector(&[kept])),
            known_version,
            wait_ms,
        };
        ShareGroup::create(fbb, &args)
    });
    desk.handle(Input::TurnEnd);
    sent
}

/// Version, consumers, members, and how often queues were returned.
fn read(answer: Answer) -> (u64, Vec<String>, u32, u64) {
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<ShareGroupAnswer<'_>>(&answer.table).unwrap();
    let consumers = table.consumers().into_iter().flatten().map(str::to_owned).collect();
    (table.version(), consumers, table.members(), table.returned())
}

/// The member's queues of the topic after a heartbeat that holds these. Returns the version, too.
pub(crate) fn beat(desk: &mut Desk, (version, held): (u64, &[u32]), topic: u32) -> (u64, Vec<u32>) {
    let sent = desk.send(Opcode::GroupHeartbeat, &[], |fbb| {
        let name = Some(fbb.create_string("orders"));
        let one =
            Subscription::create(fbb, &SubscriptionArgs { topic: name, ..Default::default() });
        let held: Vec<_> = held.iter().map(|queue| OwnedQueue::new(topic, *queue, 1, 0)).collect();
        let args = GroupHeartbeatArgs {
            group: Some(fbb.create_string("billing")),
            member: Some(&MEMBER),
            subscriptions: Some(fbb.create_vector(&[one])),
            known_version: version,
            held: Some(fbb.create_vector(&held)),
            ..Default::default()
        };
        GroupHeartbeat::create(fbb, &args)
    });
    desk.handle(Input::TurnEnd);
    let answer = loop {
        match desk.take(sent) {
            Some(answer) => break answer,
            None => desk.advance(100),
        }
    };
    assert_eq!(answer.status, Status::Ok);
    let table = read_table::<GroupHeartbeatAnswer<'_>>(&answer.table).unwrap();
    let queues = table.queues().into_iter().flatten().map(|owned| owned.queue()).collect();
    (table.version(), queues)
}

/// What a reader that is no member hears of a queue.
fn status(desk: &mut Desk, topic: u32, queue: u32, unowned: bool) -> Option<u16> {
    let group = {
        let answer = desk.call(Opcode::GroupHeartbeat, &[], |fbb| {
            let name = Some(fbb.create_string("orders"));
            let one =
                Subscription::create(fbb, &SubscriptionArgs { topic: name, ..Default::default() });
            let args = GroupHeartbeatArgs {
                group: Some(fbb.create_string("billing")),
                member: Some(&MEMBER),
                subscriptions: Some(fbb.create_vector(&[one])),
                ..Default::default()
            };
            GroupHeartbeat::create(fbb, &args)
        });
        read_table::<GroupHeartbeatAnswer<'_>>(&answer.table).unwrap().group()
    };
    let answer = desk.call(Opcode::Fetch, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, queue, 0, 0, 0, 0)]));
        Fetch::create(fbb, &FetchArgs { group, queues, unowned, ..FetchArgs::default() })
    });
    let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
    table.queues().into_iter().flatten().next().map(|fetched| fetched.status())
}

#[test]
fn a_member_gets_its_share_when_the_others_know_of_it() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 5);
    let gateway = (7, "billing");
    let sent = share(&mut desk, gateway, &["b", "a"], &[], (0, 0));
    let (version, consumers, members, _) = read(desk.take(sent).unwrap());
    assert_eq!((consumers, members), (vec!["a".to_owned(), "b".to_owned()], 0));
    let waiting = share(&mut desk, gateway, &["a", "b"], &[], (version, 60_000));
    assert!(desk.take(waiting).is_none(), "nothing is new");

    let (_, queues) = beat(&mut desk, (0, &[]), topic);
    assert!(queues.is_empty(), "the others may still read all of them");
    let (version, consumers, members, _) = read(desk.take(waiting).unwrap());
    assert_eq!((&*consumers, members), (&[MEMBER_TEXT, "a", "b"].map(str::to_owned)[..], 1));
    // They know it now, but one of them has locked a queue.
    share(&mut desk, gateway, &["a", "b"], &[1], (version, 60_000));
    assert_eq!(beat(&mut desk, (0, &[]), topic).1, [0]);
    share(&mut desk, gateway, &["a", "b"], &[], (version, 60_000));
    let (known, queues) = beat(&mut desk, (0, &[0]), topic);
    assert_eq!(queues, [0, 1], "two of five queues, for the first of three");

    // Only their own queues are open to them.
    assert_eq!(status(&mut desk, topic, 0, true), Some(Status::Fenced.code()));
    assert_eq!(
        (status(&mut desk, topic, 0, false), status(&mut desk, topic, 2, true)),
        (None, None)
    );

    // One more comes, whose id is before that of the member: that loses its queues, and gets another.
    let waiting = share(&mut desk, gateway, &["!", "a", "b"], &[], (version, 0));
    let (version, ..) = read(desk.take(waiting).unwrap());
    let waiting = share(&mut desk, gateway, &["!", "a", "b"], &[], (version, 60_000));
    let (known, queues) = beat(&mut desk, (known, &[0, 1]), topic);
    assert_eq!(queues, [2]);
    beat(&mut desk, (known, &[2]), topic);
    let (.., returned) = read(desk.take(waiting).unwrap());
    assert!(returned > 0, "they are told that they may read it");
    assert_eq!(beat(&mut desk, (0, &[]), topic).1, [2]);

    // The gateway has gone: everything is the member's.
    let connection = desk.connection;
    desk.connection = connection + 1;
    beat(&mut desk, (0, &[2]), topic);
    desk.handle(Input::ConnectionClosed { connection });
    desk.advance(3000);
    assert_eq!(beat(&mut desk, (0, &[2]), topic).1, [0, 1, 2, 3, 4]);
}

#[test]
fn consumers_of_gateways_and_their_groups_are_limited() {
    let limits = ShardConfig { members: 2, groups: 1, ..config() };
    let mut desk = Desk::open(limits, Files::default());
    let mut ask = |gateway: u64, group: &str, consumers: &[&str]| {
        let sent = share(&mut desk, (gateway, group), consumers, &[], (0, 0));
        let answer = desk.take(sent).unwrap();
        (answer.status, String::from_utf8_lossy(&answer.table).into_owned())
    };
    let refused = |(status, text): (Status, String), setting: &str| {
        assert!(status == Status::TooMany && text.contains(setting), "{status:?} {text}");
    };
    refused(ask(1, "g", &["a", "b", "c"]), "max_members");
    assert_eq!(ask(1, "g", &["a", "b"]).0, Status::Ok);
    // Another gateway may know them, too.
    assert_eq!(ask(2, "g", &["a", "b"]).0, Status::Ok);
    refused(ask(2, "g", &["c"]), "max_members");
    refused(ask(1, "h", &["a"]), "max_groups");
    assert_eq!((ask(1, "g", &[]).0, ask(2, "g", &[]).0), (Status::Ok, Status::Ok));
    assert_eq!(ask(1, "h", &["a"]).0, Status::Ok, "there is room again");
    for id in ["", &"i".repeat(256)] {
        assert_eq!(ask(1, "h", &[id]).0, Status::BadRequest);
    }
    assert_eq!(ask(0, "h", &["a"]).0, Status::BadRequest);
}
