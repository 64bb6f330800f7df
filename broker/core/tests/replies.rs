//! Request-reply: inboxes, and the replies in them.

use crate::harness::{TestResponse, TestShard, body_numbers, build_batch, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::reply::{AwaitReplies, AwaitRepliesAnswer, AwaitRepliesArgs, Reply, ReplyArgs};

/// Longer than the time for which a shard counts as starting.
const STARTED_MS: u64 = 3_000;

fn open(config: ShardConfig) -> TestShard {
    let mut shard = TestShard::empty(config);
    shard.advance(STARTED_MS);
    shard
}

fn send_await_replies(shard: &mut TestShard, inboxes: &[&str], args: &AwaitRepliesArgs<'_>) -> u64 {
    shard.send(Opcode::AwaitReplies, &[], |fbb| {
        let names: Vec<_> = inboxes.iter().map(|name| fbb.create_string(name)).collect();
        let inboxes = Some(fbb.create_vector(&names));
        let AwaitRepliesArgs { received, wait_ms, max_bytes, unwanted, .. } = *args;
        let args = AwaitRepliesArgs { inboxes, received, wait_ms, max_bytes, unwanted };
        AwaitReplies::create(fbb, &args)
    })
}

fn wait_args(wait_ms: u32) -> AwaitRepliesArgs<'static> {
    AwaitRepliesArgs { wait_ms, ..AwaitRepliesArgs::default() }
}

/// Polls without waiting, and confirms the replies up to `received`.
fn poll(shard: &mut TestShard, inboxes: &[&str], received: u64) -> (u64, Vec<u64>) {
    let sent = send_await_replies(shard, inboxes, &AwaitRepliesArgs { received, ..wait_args(0) });
    let response = shard.take_response(sent).expect("answered at once");
    parse_replies(&response)
}

/// Number of the last reply, and the bodies of all.
fn parse_replies(response: &TestResponse) -> (u64, Vec<u64>) {
    let last = response.read_ok::<AwaitRepliesAnswer>().last();
    (last, body_numbers(&response.records))
}

fn reply(shard: &mut TestShard, inbox: &str, run: &[u8]) -> Status {
    let response = shard.call(Opcode::Reply, run, |fbb| {
        let inbox = Some(fbb.create_string(inbox));
        Reply::create(fbb, &ReplyArgs { inbox })
    });
    response.status
}

fn body(number: u64) -> Vec<u8> {
    build_batch(0, 0, number, 1, 8)
}

#[test]
fn a_reply_goes_to_the_request_that_waits_for_its_inbox() {
    let mut shard = open(config());
    let waiting = send_await_replies(&mut shard, &["a", "b"], &wait_args(10_000));
    let other = send_await_replies(&mut shard, &["c"], &wait_args(10_000));
    assert_eq!(reply(&mut shard, "b", &body(7)), Status::Ok);
    let (last, bodies) = parse_replies(&shard.take_response(waiting).expect("answered"));
    assert_eq!(bodies, [7]);
    // A reply is sent again until it is confirmed, because the response may have been lost.
    assert_eq!(poll(&mut shard, &["a", "b"], 0), (last, vec![7]));
    assert_eq!(poll(&mut shard, &["a", "b"], last), (0, vec![]));
    assert!(shard.take_response(other).is_none());
    shard.advance(10_000);
    assert_eq!(parse_replies(&shard.take_response(other).expect("its time is over")), (0, vec![]));
}

#[test]
fn replies_of_several_inboxes_come_in_order_and_none_is_confirmed_unseen() {
    let mut shard = open(config());
    poll(&mut shard, &["a", "b"], 0);
    for (inbox, number) in [("a", 1), ("b", 2), ("a", 3)] {
        assert_eq!(reply(&mut shard, inbox, &body(number)), Status::Ok);
    }
    let first = send_await_replies(
        &mut shard,
        &["a", "b"],
        &AwaitRepliesArgs { max_bytes: 1, ..wait_args(0) },
    );
    assert_eq!(parse_replies(&shard.take_response(first).unwrap()).1, [1], "one always fits");
    let (last, bodies) = poll(&mut shard, &["a"], 0);
    assert_eq!(bodies, [1, 3]);
    // The reply in b is older than the last one of a, and was never sent.
    assert_eq!(poll(&mut shard, &["a", "b"], last).1, [2]);
}

#[test]
fn the_latest_request_keeps_its_inbox_when_an_earlier_connection_closes() {
    let mut shard = open(config());
    let earlier = send_await_replies(&mut shard, &["a"], &wait_args(10_000));
    shard.connection = 10;
    let latest = send_await_replies(&mut shard, &["a"], &wait_args(10_000));
    assert_eq!(parse_replies(&shard.take_response(earlier).expect("ended")), (0, vec![]));
    shard.handle(Input::ConnectionClosed { connection: 9 });
    reply(&mut shard, "a", &body(1));
    assert_eq!(parse_replies(&shard.take_response(latest).expect("answered")).1, [1]);
    // Replies wait for a requester whose connection broke.
    send_await_replies(&mut shard, &["b"], &wait_args(10_000));
    shard.handle(Input::ConnectionClosed { connection: 10 });
    assert_eq!(reply(&mut shard, "b", &body(2)), Status::Ok);
    assert_eq!(poll(&mut shard, &["b"], 0).1, [2]);
}

#[test]
fn an_inbox_expires_when_no_request_names_it_and_late_replies_are_counted() {
    let mut shard = open(ShardConfig { inbox_expiry_ms: 500, ..config() });
    let waiting = send_await_replies(&mut shard, &["a"], &wait_args(1_000));
    shard.advance(999);
    shard.advance(1);
    assert!(shard.take_response(waiting).is_some());
    shard.advance(499);
    assert_eq!(reply(&mut shard, "a", &body(1)), Status::Ok);
    assert_eq!(shard.core.metrics().waiting_replies, 1);
    shard.advance(1);
    let metrics = shard.core.metrics();
    assert_eq!((metrics.inboxes, metrics.waiting_replies, metrics.replies_dropped), (0, 0, 1));
    assert_eq!(reply(&mut shard, "a", &body(2)), Status::NotFound);
    send_await_replies(&mut shard, &["a"], &AwaitRepliesArgs { unwanted: 3, ..wait_args(0) });
    assert_eq!((shard.core.metrics().replies, shard.core.metrics().replies_dropped), (1, 5));
}

#[test]
fn replies_to_unknown_inboxes_are_retriable_just_after_a_start() {
    let mut shard = open(config());
    poll(&mut shard, &["a"], 0);
    reply(&mut shard, "a", &body(1));
    let (last, _) = poll(&mut shard, &["a"], 0);
    let mut shard = shard.reopen();
    assert_eq!(reply(&mut shard, "a", &body(2)), Status::NotReady);
    poll(&mut shard, &["a"], last);
    assert_eq!(reply(&mut shard, "a", &body(2)), Status::Ok);
    assert_eq!(poll(&mut shard, &["a"], last).1, [2], "numbers go on after a restart");
}

#[test]
fn inboxes_replies_and_their_bytes_are_limited() {
    let bytes = body(1).len();
    let limits = ShardConfig { inboxes: 2, waiting_replies: 2, ..config() };
    let mut shard = open(ShardConfig { reply_bytes: 3 * bytes, ..limits });
    poll(&mut shard, &["a", "b"], 0);
    let rejected = send_await_replies(&mut shard, &["b", "c"], &wait_args(0));
    assert_eq!(shard.take_response(rejected).unwrap().status, Status::TooMany);
    assert_eq!(reply(&mut shard, "a", &body(1)), Status::Ok);
    assert_eq!(
        reply(&mut shard, "b", &build_batch(0, 0, 2, 1, 8 + 2 * bytes)),
        Status::Busy,
        "bytes"
    );
    assert_eq!(reply(&mut shard, "b", &body(2)), Status::Ok);
    assert_eq!(reply(&mut shard, "b", &body(3)), Status::Busy, "replies");
    let (last, _) = poll(&mut shard, &["a", "b"], 0);
    poll(&mut shard, &["a", "b"], last);
    assert_eq!(reply(&mut shard, "b", &body(3)), Status::Ok);
}

#[test]
fn bad_requests_are_rejected_and_change_nothing() {
    let mut shard = open(config());
    let long = "n".repeat(65);
    let many: Vec<String> = (0..1025).map(|number| number.to_string()).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    for inboxes in [&[][..], &[""], &[&long], &many] {
        let rejected = send_await_replies(&mut shard, inboxes, &wait_args(0));
        assert_eq!(shard.take_response(rejected).unwrap().status, Status::BadRequest);
    }
    assert_eq!(shard.core.metrics().inboxes, 0);
    poll(&mut shard, &["a"], 0);
    let mut corrupt = body(1);
    corrupt[128] ^= 1;
    assert_eq!(reply(&mut shard, "a", &corrupt), Status::BadChecksum);
    assert_eq!(
        reply(&mut shard, "a", &build_batch(0, 0, 0, 2, 8)),
        Status::BadRecord,
        "two records"
    );
    assert_eq!(reply(&mut shard, "a", &[]), Status::BadRecord);
    assert_eq!(poll(&mut shard, &["a"], 0), (0, vec![]));
}

#[test]
fn a_shard_that_stops_completes_waiting_polls() {
    let mut shard = open(config());
    let waiting = send_await_replies(&mut shard, &["a"], &wait_args(10_000));
    shard.handle(Input::Stop);
    assert_eq!(parse_replies(&shard.take_response(waiting).expect("answered")), (0, vec![]));
}
