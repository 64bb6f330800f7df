//! Consumer groups whose queues are divided between native members and consumers behind gateways.

use crate::harness::{MemoryFiles, TestResponse, TestShard, config};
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
/// `MEMBER` as the client ID that gateway consumers see.
const MEMBER_CLIENT_ID: &str = "00000000000000000000000000000001";

/// Sends `ShareGroup` as a gateway with these consumers, which have locked the queues `locked`.
/// Returns the correlation ID.
fn send_share_group_as_gateway(
    shard: &mut TestShard,
    gateway: u64,
    group: &str,
    consumers: &[&str],
    locked: &[u32],
    known_version: u64,
    wait_ms: u32,
) -> u64 {
    let sent = shard.send(Opcode::ShareGroup, &[], |fbb| {
        let ids: Vec<_> = consumers.iter().map(|id| fbb.create_string(id)).collect();
        let topic = Some(fbb.create_string("orders"));
        let queues = Some(fbb.create_vector(locked));
        let locked = KeptQueues::create(fbb, &KeptQueuesArgs { topic, queues });
        let args = ShareGroupArgs {
            group: Some(fbb.create_string(group)),
            gateway: Some(&MemberId::new(0, gateway)),
            consumers: Some(fbb.create_vector(&ids)),
            kept: Some(fbb.create_vector(&[locked])),
            known_version,
            wait_ms,
            subscriptions: None,
        };
        ShareGroup::create(fbb, &args)
    });
    shard.handle(Input::TurnEnd);
    sent
}

/// Decodes a `ShareGroup` response: version, consumer IDs, member count, and how often queues were
/// released.
fn decode_share_response(response: TestResponse) -> (u64, Vec<String>, u32, u64) {
    assert_eq!(response.status, Status::Ok);
    let table = read_table::<ShareGroupAnswer<'_>>(&response.table).unwrap();
    let consumers = table.consumers().into_iter().flatten().map(str::to_owned).collect();
    (table.version(), consumers, table.members(), table.returned())
}

/// Sends a heartbeat of the member that holds the queues `held`. Returns the version and the queues
/// of its assignment.
pub(crate) fn member_heartbeat(
    shard: &mut TestShard,
    version: u64,
    held: &[u32],
    topic: u32,
) -> (u64, Vec<u32>) {
    let sent = shard.send(Opcode::GroupHeartbeat, &[], |fbb| {
        let name = Some(fbb.create_string("orders"));
        let subscription =
            Subscription::create(fbb, &SubscriptionArgs { topic: name, ..Default::default() });
        let held: Vec<_> = held.iter().map(|queue| OwnedQueue::new(topic, *queue, 1, 0)).collect();
        let args = GroupHeartbeatArgs {
            group: Some(fbb.create_string("billing")),
            member: Some(&MEMBER),
            subscriptions: Some(fbb.create_vector(&[subscription])),
            known_version: version,
            held: Some(fbb.create_vector(&held)),
            ..Default::default()
        };
        GroupHeartbeat::create(fbb, &args)
    });
    shard.handle(Input::TurnEnd);
    let response = loop {
        match shard.take_response(sent) {
            Some(response) => break response,
            None => shard.advance(100),
        }
    };
    assert_eq!(response.status, Status::Ok);
    let table = read_table::<GroupHeartbeatAnswer<'_>>(&response.table).unwrap();
    let queues = table.queues().into_iter().flatten().map(|owned| owned.queue()).collect();
    (table.version(), queues)
}

/// Fetches a queue for the group as a non-member. Returns the queue's status code, if the response
/// lists it.
fn non_member_fetch_status(
    shard: &mut TestShard,
    topic: u32,
    queue: u32,
    unowned: bool,
) -> Option<u16> {
    let group = {
        let response = shard.call(Opcode::GroupHeartbeat, &[], |fbb| {
            let name = Some(fbb.create_string("orders"));
            let subscription =
                Subscription::create(fbb, &SubscriptionArgs { topic: name, ..Default::default() });
            let args = GroupHeartbeatArgs {
                group: Some(fbb.create_string("billing")),
                member: Some(&MEMBER),
                subscriptions: Some(fbb.create_vector(&[subscription])),
                ..Default::default()
            };
            GroupHeartbeat::create(fbb, &args)
        });
        read_table::<GroupHeartbeatAnswer<'_>>(&response.table).unwrap().group()
    };
    let response = shard.call(Opcode::Fetch, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, queue, 0, 0, 0, 0)]));
        Fetch::create(fbb, &FetchArgs { group, queues, unowned, ..FetchArgs::default() })
    });
    let table = read_table::<FetchAnswer<'_>>(&response.table).unwrap();
    table.queues().into_iter().flatten().next().map(|fetched| fetched.status())
}

#[test]
fn a_member_is_assigned_queues_once_gateway_consumers_know_of_it() {
    let mut shard = TestShard::open(config(), MemoryFiles::default());
    let topic = shard.create_topic("orders", 5);
    let gateway = 7;
    let group = "billing";
    let sent = send_share_group_as_gateway(&mut shard, gateway, group, &["b", "a"], &[], 0, 0);
    let (version, consumers, members, _) =
        decode_share_response(shard.take_response(sent).unwrap());
    assert_eq!((consumers, members), (vec!["a".to_owned(), "b".to_owned()], 0));
    let waiting =
        send_share_group_as_gateway(&mut shard, gateway, group, &["a", "b"], &[], version, 60_000);
    assert!(shard.take_response(waiting).is_none(), "nothing is new");

    let (_, queues) = member_heartbeat(&mut shard, 0, &[], topic);
    assert!(queues.is_empty(), "the others may still read all of them");
    let (version, consumers, members, _) =
        decode_share_response(shard.take_response(waiting).unwrap());
    assert_eq!((&*consumers, members), (&[MEMBER_CLIENT_ID, "a", "b"].map(str::to_owned)[..], 1));
    // The gateway's consumers now know of the member, but one of them has locked a queue.
    send_share_group_as_gateway(&mut shard, gateway, group, &["a", "b"], &[1], version, 60_000);
    assert_eq!(member_heartbeat(&mut shard, 0, &[], topic).1, [0]);
    send_share_group_as_gateway(&mut shard, gateway, group, &["a", "b"], &[], version, 60_000);
    let (known, queues) = member_heartbeat(&mut shard, 0, &[0], topic);
    assert_eq!(queues, [0, 1], "two of five queues, for the first of three");

    // The gateway's consumers cannot fetch from the member's queues.
    assert_eq!(non_member_fetch_status(&mut shard, topic, 0, true), Some(Status::Fenced.code()));
    assert_eq!(
        (
            non_member_fetch_status(&mut shard, topic, 0, false),
            non_member_fetch_status(&mut shard, topic, 2, true)
        ),
        (None, None)
    );

    // A consumer joins whose ID sorts before the member's. The member loses its queues and gets
    // another one.
    let waiting =
        send_share_group_as_gateway(&mut shard, gateway, group, &["!", "a", "b"], &[], version, 0);
    let (version, ..) = decode_share_response(shard.take_response(waiting).unwrap());
    let waiting = send_share_group_as_gateway(
        &mut shard,
        gateway,
        group,
        &["!", "a", "b"],
        &[],
        version,
        60_000,
    );
    let (known, queues) = member_heartbeat(&mut shard, known, &[0, 1], topic);
    assert_eq!(queues, [2]);
    member_heartbeat(&mut shard, known, &[2], topic);
    let (.., returned) = decode_share_response(shard.take_response(waiting).unwrap());
    assert!(returned > 0, "they are told that they may read it");
    assert_eq!(member_heartbeat(&mut shard, 0, &[], topic).1, [2]);

    // The gateway disconnects, so the member gets all queues.
    let connection = shard.connection;
    shard.connection = connection + 1;
    member_heartbeat(&mut shard, 0, &[2], topic);
    shard.handle(Input::ConnectionClosed { connection });
    shard.advance(3000);
    assert_eq!(member_heartbeat(&mut shard, 0, &[2], topic).1, [0, 1, 2, 3, 4]);
}

#[test]
fn consumers_of_gateways_and_their_groups_are_limited() {
    let limits = ShardConfig { members: 2, groups: 1, ..config() };
    let mut shard = TestShard::open(limits, MemoryFiles::default());
    let mut register = |gateway: u64, group: &str, consumers: &[&str]| {
        let sent = send_share_group_as_gateway(&mut shard, gateway, group, consumers, &[], 0, 0);
        let response = shard.take_response(sent).unwrap();
        (response.status, String::from_utf8_lossy(&response.table).into_owned())
    };
    let assert_rejected = |(status, text): (Status, String), setting: &str| {
        assert!(status == Status::TooMany && text.contains(setting), "{status:?} {text}");
    };
    assert_rejected(register(1, "g", &["a", "b", "c"]), "max_members");
    assert_eq!(register(1, "g", &["a", "b"]).0, Status::Ok);
    // A second gateway may report the same consumers.
    assert_eq!(register(2, "g", &["a", "b"]).0, Status::Ok);
    assert_rejected(register(2, "g", &["c"]), "max_members");
    assert_rejected(register(1, "h", &["a"]), "max_groups");
    assert_eq!((register(1, "g", &[]).0, register(2, "g", &[]).0), (Status::Ok, Status::Ok));
    assert_eq!(register(1, "h", &["a"]).0, Status::Ok, "there is room again");
    for id in ["", &"i".repeat(256)] {
        assert_eq!(register(1, "h", &[id]).0, Status::BadRequest);
    }
    assert_eq!(register(0, "h", &["a"]).0, Status::BadRequest);
}
