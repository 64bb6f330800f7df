//! The clients of a fault run. Both remoting teams use the same client ids.

use super::super::remoting_faults::encode_properties;
use super::checker::{QueueLockInterval, TeamQueue};
use super::session::{
    BROKERS, FaultRunContext, QUEUES, RemotingSession, SimulatedGatewayBug, TIMEOUT,
};
use ringmq_tests::grpc::{GrpcTestClient, ProtoMessage};
use ringmq_tests::random::SeededRng;
use ringmq_tests::remoting::{RemotingFrame, decode_messages};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Scope;
use std::time::{Duration, Instant};

const PULL: i64 = 11;
const QUERY_OFFSET: i64 = 14;
const COMMIT: i64 = 15;
const MAX_OFFSET: i64 = 30;
const END_TRANSACTION: i64 = 37;
const CHECK_TRANSACTION: i64 = 39;
const LOCK: i64 = 41;
const UNLOCK: i64 = 42;
pub(super) const SEND: i64 = 310;
const REPLY: i64 = 325;
const PUSH_REPLY: i64 = 326;
const POP: i64 = 200_050;
const ACK: i64 = 200_051;
const GRPC_PORT: u16 = 8081;
const GRPC_OK: u64 = 20_000;
/// How long a client relies on a queue lock: half of the gateways' `lock_time`, as with RocketMQ's
/// clients.
const LOCK_VALIDITY: Duration = Duration::from_secs(3);

pub(super) fn start<'a>(
    scope: &'a Scope<'a, '_>,
    context: &'a FaultRunContext,
    random: &mut SeededRng,
) {
    for team in ["red", "blue"] {
        let mut session =
            |id, group: Option<&str>| RemotingSession::new(context, team, id, group, random.fork());
        let producer = session("host@1", None);
        let popper = session("host@1", None);
        scope.spawn(|| produce(producer));
        scope.spawn(|| pop(popper));
        for id in ["host@1", "host@2"] {
            let consumer = session(id, Some(&format!("{team}-orderly")));
            scope.spawn(|| consume_in_order(consumer));
        }
    }
    let random = random.fork();
    scope.spawn(|| run_grpc_client(context, random));
}

fn random_queue(session: &mut RemotingSession<'_>) -> TeamQueue {
    (session.team, *session.random.pick(&BROKERS), session.random.below(QUEUES.into()) as u32)
}

fn body_text(body: &[u8]) -> String {
    String::from_utf8_lossy(body).into_owned()
}

/// Responds to check-backs with a commit, and records pushed replies.
fn handle_server_requests(session: &mut RemotingSession<'_>) {
    for (broker, RemotingFrame { code, fields, body, .. }) in
        std::mem::take(&mut session.server_requests)
    {
        if code == PUSH_REPLY {
            session.context.ledger().record_operation(session.team, "reply", &body_text(&body));
        } else if code == CHECK_TRANSACTION {
            session.context.ledger().record_operation(
                session.team,
                "check",
                &body_text(&decode_messages(&body)[0].body),
            );
            let field = |name: &'static str| (name, fields[name].as_str().unwrap());
            session.call(
                broker,
                END_TRANSACTION,
                &[field("commitLogOffset"), field("bname"), ("commitOrRollback", "8")],
                b"",
            );
        }
    }
}

/// Sends each message once: plain ones, requests, and transactions that only a check-back resolves.
fn produce(mut session: RemotingSession<'_>) {
    let context = session.context;
    let team = session.team;
    for number in (1..).take_while(|_| context.sleep_then_is_running(100)) {
        let team_queue @ (_, broker, queue) = random_queue(&mut session);
        if !context.is_producing.load(Relaxed) {
            // Any request keeps the heartbeats going.
            session.call(broker, MAX_OFFSET, &[("topic", team), ("queueId", "0")], b"");
        } else {
            let body = format!("{team}:{number}");
            let queue = queue.to_string();
            let (flags, props) = match session.random.below(10) {
                0 => ("4", encode_properties(&[("TRAN_MSG", "true"), ("PGROUP", team)])),
                // On a busy machine, the consumer that replies is many seconds behind.
                1 => ("0", encode_properties(&[("REPLY_TO_CLIENT", session.id), ("TTL", "60000")])),
                _ => ("0", String::new()),
            };
            let fields = [
                ("a", team),
                ("b", team),
                ("e", &queue),
                ("f", flags),
                ("g", "1"),
                ("h", "0"),
                ("i", &props),
            ];
            if session.call_ok(broker, SEND, &fields, body.as_bytes()).is_some() {
                let mut ledger = context.ledger();
                ledger.record_operation(team, "send", &body);
                ledger.acknowledged.insert(body, (flags == "0").then_some(team_queue));
            }
        }
        handle_server_requests(&mut session);
    }
}

/// Pops, replies to requests, and acknowledges.
fn pop(mut session: RemotingSession<'_>) {
    let team = session.team;
    let group = format!("{}-pop", session.team);
    while session.context.sleep_then_is_running(200) {
        let broker = *session.random.pick(&BROKERS);
        let group_fields = [("consumerGroup", &*group), ("topic", team), ("queueId", "-1")];
        let limits = [("maxMsgNums", "32"), ("invisibleTime", "10000"), ("initMode", "0")];
        let popped = session.call_ok(broker, POP, &[group_fields, limits].concat(), b"");
        for message in popped.iter().flat_map(|popped| decode_messages(&popped.body)) {
            session.context.ledger().record_consumed_is_first(
                team,
                "pop",
                &body_text(&message.body),
            );
            if let Some(requester) = message.properties.get("REPLY_TO_CLIENT") {
                let props = encode_properties(&[("REPLY_TO_CLIENT", requester)]);
                session.call(
                    broker,
                    REPLY,
                    &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &props)],
                    &message.body,
                );
            }
            let receipt = [group_fields[0], ("extraInfo", &message.properties["POP_CK"])];
            if session.call_ok(broker, ACK, &receipt, b"").is_none() {
                break;
            }
        }
        handle_server_requests(&mut session);
    }
}

/// Competes for all queues with the other consumer, as both do while their lists of members differ.
fn consume_in_order(mut session: RemotingSession<'_>) {
    while session.context.sleep_then_is_running(100) {
        let team_queue @ (team, broker, queue) = random_queue(&mut session);
        let queue = json!({ "brokerName": broker, "queueId": queue, "topic": team });
        let lock = json!({ "consumerGroup": format!("{team}-orderly"), "clientId": session.id, "mqSet": [queue] });
        let lock = lock.to_string();
        let requested_at = Instant::now();
        let is_locked = session
            .call_ok(broker, LOCK, &[], lock.as_bytes())
            .is_some_and(|response| response.json()["lockOKMQSet"] != json!([]));
        if is_locked || session.context.trigger_bug_if_active(SimulatedGatewayBug::LocalLocks) {
            let from = Instant::now();
            let valid_until = requested_at + LOCK_VALIDITY;
            consume_locked_queue(&mut session, team_queue, valid_until);
            let client = session.id;
            let until = Instant::now().min(valid_until);
            session.context.ledger().lock_intervals.extend(
                (from < until).then_some(QueueLockInterval {
                    queue: team_queue,
                    client,
                    from,
                    until,
                }),
            );
            session.call(broker, UNLOCK, &[], lock.as_bytes());
        }
        handle_server_requests(&mut session);
    }
}

fn consume_locked_queue(
    session: &mut RemotingSession<'_>,
    team_queue @ (team, broker, queue): TeamQueue,
    valid_until: Instant,
) -> Option<()> {
    let group = format!("{team}-orderly");
    let queue = queue.to_string();
    let queue_fields = [("consumerGroup", &*group), ("topic", team), ("queueId", &queue)];
    let start = if session.context.trigger_bug_if_active(SimulatedGatewayBug::OfflineIsDeleted) {
        MAX_OFFSET
    } else {
        QUERY_OFFSET
    };
    let mut offset =
        session.call_ok(broker, start, &queue_fields, b"")?.numeric_field("offset").to_string();
    for _ in 0..session.random.between(1, 4) {
        let pull = [
            ("queueOffset", &*offset),
            ("sysFlag", "3"),
            ("commitOffset", &offset),
            ("suspendTimeoutMillis", "300"),
        ];
        let pulled = session.call(broker, PULL, &[&queue_fields[..], &pull].concat(), b"")?;
        (Instant::now() < valid_until && pulled.fields.contains_key("nextBeginOffset"))
            .then_some(())?;
        for message in decode_messages(&pulled.body) {
            let mut ledger = session.context.ledger();
            let body = body_text(&message.body);
            if ledger.record_consumed_is_first(team, "orderly", &body) {
                ledger.orderly_deliveries.entry(team_queue).or_default().push(body);
            }
        }
        offset = pulled.numeric_field("nextBeginOffset").to_string();
    }
    session
        .call(broker, COMMIT, &[&queue_fields[..], &[("commitOffset", &*offset)]].concat(), b"")
        .map(drop)
}

/// Sends, receives, and acknowledges, each at a random gateway.
fn run_grpc_client(context: &FaultRunContext, mut random: SeededRng) {
    let mut connections: [Option<GrpcTestClient>; 2] = [None, None];
    let mut call = |method: &str, request: &ProtoMessage| {
        let at = random.index(2);
        let address = SocketAddr::new(context.gateways[at].ip(), GRPC_PORT);
        let mut connection =
            connections[at].take().or_else(|| GrpcTestClient::try_connect(address, "host@1"))?;
        let response = connection.try_call(method, request, TIMEOUT)?;
        connections[at] = Some(connection);
        response.ok().filter(|parts| {
            parts.first().is_some_and(|first| first.nested_at(1).number_at(1) == GRPC_OK)
        })
    };
    let queue = ProtoMessage::new().with_resource(1, "grpc");
    let invisible = ProtoMessage::new().with_varint(1, 10);
    let receive = ProtoMessage::new()
        .with_resource(1, "grpc")
        .with_nested(2, &queue)
        .with_varint(4, 32)
        .with_nested(5, &invisible)
        .with_nested(7, &ProtoMessage::new());
    for number in (1..).take_while(|_| context.sleep_then_is_running(200)) {
        let body = format!("grpc:{number}");
        let message = ProtoMessage::new()
            .with_resource(1, "grpc")
            .with_nested(3, &ProtoMessage::new().with_bytes(3, &body))
            .with_bytes(4, &body);
        if context.is_producing.load(Relaxed)
            && call("SendMessage", &ProtoMessage::new().with_nested(1, &message)).is_some()
        {
            let mut ledger = context.ledger();
            ledger.record_operation("grpc", "send", &body);
            ledger.acknowledged.insert(body, None);
        }
        for message in
            call("ReceiveMessage", &receive).iter().flatten().flat_map(|part| part.repeated_at(2))
        {
            context.ledger().record_consumed_is_first("grpc", "receive", &message.text_at(4));
            let entry = ProtoMessage::new().with_bytes(2, message.nested_at(3).text_at(12));
            if call(
                "AckMessage",
                &ProtoMessage::new()
                    .with_resource(1, "grpc")
                    .with_resource(2, "grpc")
                    .with_nested(3, &entry),
            )
            .is_none()
            {
                break;
            }
        }
    }
}
