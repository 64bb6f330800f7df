//! Consumer groups whose queues are divided between native members and consumers behind gateways.

use crate::harness::{HeartbeatSpec, TestResponse, TestShard, config, fetch_from};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{
    FetchArgs, GroupHeartbeatAnswer, KeptQueues, KeptQueuesArgs, MemberId, OwnedQueue, ShareGroup,
    ShareGroupAnswer, ShareGroupArgs,
};
use ringmq_schema::error::Status;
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
    let table = response.read_ok::<ShareGroupAnswer>();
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
    let held: Vec<_> = held.iter().map(|queue| OwnedQueue::new(topic, *queue, 1, 0)).collect();
    let heartbeat = HeartbeatSpec::new("billing", MEMBER, &["orders"]);
    let response = HeartbeatSpec { known_version: version, held: Some(&held), ..heartbeat }
        .call_and_wait(shard);
    let table = response.read_ok::<GroupHeartbeatAnswer>();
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
    let response = HeartbeatSpec::new("billing", MEMBER, &["orders"]).call(shard);
    let group = response.read::<GroupHeartbeatAnswer>().group();
    let args = FetchArgs { group, unowned, ..FetchArgs::default() };
    let response = shard.call_fetch(&[fetch_from(topic, queue, 0)], &[], args);
    response.first_queue().map(|fetched| fetched.status())
}

#[test]
fn a_member_is_assigned_queues_once_gateway_consumers_know_of_it() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 5);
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
    let mut shard = TestShard::empty(limits);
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
