//! The clients of a fault run. Both remoting teams use the same client ids.

use super::super::remoting_faults::properties;
use super::judge::{Place, Tenure};
use super::session::{BROKERS, Planted, QUEUES, Session, TIMEOUT, World};
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::random::Random;
use ringmq_tests::remoting::{Answer, stored};
use ringmq_tests::replica_set::GRPC_PORT;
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
const CHECK: i64 = 39;
const LOCK: i64 = 41;
const UNLOCK: i64 = 42;
pub(super) const SEND: i64 = 310;
const REPLY: i64 = 325;
const PUSH_REPLY: i64 = 326;
const POP: i64 = 200_050;
const ACK: i64 = 200_051;
const GRPC_OK: u64 = 20_000;
/// Half of the gateways' `lock_time`, as with RocketMQ's clients.
const TRUSTED: Duration = Duration::from_secs(3);

pub(super) fn start<'a>(scope: &'a Scope<'a, '_>, world: &'a World, random: &mut Random) {
    for team in ["red", "blue"] {
        let mut session =
            |id, group: Option<&str>| Session::new(world, (team, id), group, random.fork());
        let (producer, popper) = (session("host@1", None), session("host@1", None));
        scope.spawn(|| produce(producer));
        scope.spawn(|| pop(popper));
        for id in ["host@1", "host@2"] {
            let consumer = session(id, Some(&format!("{team}-orderly")));
            scope.spawn(|| consume_in_order(consumer));
        }
    }
    let random = random.fork();
    scope.spawn(|| use_grpc(world, random));
}

fn any_place(session: &mut Session<'_>) -> Place {
    (session.team, *session.random.pick(&BROKERS), session.random.below(QUEUES.into()) as u32)
}

fn text(body: &[u8]) -> String {
    String::from_utf8_lossy(body).into_owned()
}

/// Commits the transactions that gateways ask for, and takes replies.
fn serve_gateways(session: &mut Session<'_>) {
    for (broker, Answer { code, fields, body, .. }) in std::mem::take(&mut session.asked) {
        if code == PUSH_REPLY {
            session.world.ledger().saw(session.team, "reply", &text(&body));
        } else if code == CHECK {
            session.world.ledger().saw(session.team, "check", &text(&stored(&body)[0].body));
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

/// Sends each message once: plain ones, requests, and transactions that only a check-back ends.
fn produce(mut session: Session<'_>) {
    let (world, team) = (session.world, session.team);
    for number in (1..).take_while(|_| world.goes_on_after(100)) {
        let place @ (_, broker, queue) = any_place(&mut session);
        if !world.produces.load(Relaxed) {
            // Its heartbeats go on.
            session.call(broker, MAX_OFFSET, &[("topic", team), ("queueId", "0")], b"");
        } else {
            let (body, queue) = (format!("{team}:{number}"), queue.to_string());
            let (flags, own) = match session.random.below(10) {
                0 => ("4", properties(&[("TRAN_MSG", "true"), ("PGROUP", team)])),
                // On a busy machine, the consumer that replies is many seconds behind.
                1 => ("0", properties(&[("REPLY_TO_CLIENT", session.id), ("TTL", "60000")])),
                _ => ("0", String::new()),
            };
            let fields = [
                ("a", team),
                ("b", team),
                ("e", &queue),
                ("f", flags),
                ("g", "1"),
                ("h", "0"),
                ("i", &own),
            ];
            if session.ok(broker, SEND, &fields, body.as_bytes()).is_some() {
                let mut ledger = world.ledger();
                ledger.saw(team, "send", &body);
                ledger.acknowledged.insert(body, (flags == "0").then_some(place));
            }
        }
        serve_gateways(&mut session);
    }
}

/// Pops, replies to requests, and acknowledges.
fn pop(mut session: Session<'_>) {
    let (team, group) = (session.team, format!("{}-pop", session.team));
    while session.world.goes_on_after(200) {
        let broker = *session.random.pick(&BROKERS);
        let of_group = [("consumerGroup", &*group), ("topic", team), ("queueId", "-1")];
        let limits = [("maxMsgNums", "32"), ("invisibleTime", "10000"), ("initMode", "0")];
        let popped = session.ok(broker, POP, &[of_group, limits].concat(), b"");
        for message in popped.iter().flat_map(|popped| stored(&popped.body)) {
            session.world.ledger().consume(team, "pop", &text(&message.body));
            if let Some(waiting) = message.properties.get("REPLY_TO_CLIENT") {
                let own = properties(&[("REPLY_TO_CLIENT", waiting)]);
                session.call(
                    broker,
                    REPLY,
                    &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &own)],
                    &message.body,
                );
            }
            let receipt = [of_group[0], ("extraInfo", &message.properties["POP_CK"])];
            if session.ok(broker, ACK, &receipt, b"").is_none() {
                break;
            }
        }
        serve_gateways(&mut session);
    }
}

/// Competes for all queues with the other consumer, as both do while their lists of members differ.
fn consume_in_order(mut session: Session<'_>) {
    while session.world.goes_on_after(100) {
        let place @ (team, broker, queue) = any_place(&mut session);
        let queue = json!({ "brokerName": broker, "queueId": queue, "topic": team });
        let lock = json!({ "consumerGroup": format!("{team}-orderly"), "clientId": session.id, "mqSet": [queue] });
        let (lock, asked_at) = (lock.to_string(), Instant::now());
        let is_locked = session
            .ok(broker, LOCK, &[], lock.as_bytes())
            .is_some_and(|answer| answer.json()["lockOKMQSet"] != json!([]));
        if is_locked || session.world.strikes(Planted::LocalLocks) {
            let (from, trusted) = (Instant::now(), asked_at + TRUSTED);
            consume_locked(&mut session, place, trusted);
            let (client, until) = (session.id, Instant::now().min(trusted));
            session.world.ledger().tenures.extend((from < until).then_some(Tenure {
                place,
                client,
                from,
                until,
            }));
            session.call(broker, UNLOCK, &[], lock.as_bytes());
        }
        serve_gateways(&mut session);
    }
}

fn consume_locked(
    session: &mut Session<'_>,
    place @ (team, broker, queue): Place,
    trusted: Instant,
) -> Option<()> {
    let (group, queue) = (format!("{team}-orderly"), queue.to_string());
    let of_queue = [("consumerGroup", &*group), ("topic", team), ("queueId", &queue)];
    let start =
        if session.world.strikes(Planted::OfflineIsDeleted) { MAX_OFFSET } else { QUERY_OFFSET };
    let mut offset = session.ok(broker, start, &of_queue, b"")?.number("offset").to_string();
    for _ in 0..session.random.between(1, 4) {
        let pull = [
            ("queueOffset", &*offset),
            ("sysFlag", "3"),
            ("commitOffset", &offset),
            ("suspendTimeoutMillis", "300"),
        ];
        let pulled = session.call(broker, PULL, &[&of_queue[..], &pull].concat(), b"")?;
        (Instant::now() < trusted && pulled.fields.contains_key("nextBeginOffset")).then_some(())?;
        for message in stored(&pulled.body) {
            let (mut ledger, body) = (session.world.ledger(), text(&message.body));
            if ledger.consume(team, "orderly", &body) {
                ledger.ordered.entry(place).or_default().push(body);
            }
        }
        offset = pulled.number("nextBeginOffset").to_string();
    }
    session
        .call(broker, COMMIT, &[&of_queue[..], &[("commitOffset", &*offset)]].concat(), b"")
        .map(drop)
}

/// Sends, receives, and acknowledges, each at any gateway.
fn use_grpc(world: &World, mut random: Random) {
    let mut connections: [Option<Grpc>; 2] = [None, None];
    let mut call = |method: &str, request: &Fields| {
        let at = random.index(2);
        let address = SocketAddr::new(world.gateways[at].ip(), GRPC_PORT);
        let mut connection =
            connections[at].take().or_else(|| Grpc::try_connect(address, "host@1"))?;
        let answer = connection.try_call(method, request, TIMEOUT)?;
        connections[at] = Some(connection);
        answer.ok().filter(|parts| {
            parts.first().is_some_and(|first| first.get_part(1).get_number(1) == GRPC_OK)
        })
    };
    let queue = Fields::new().name(1, "grpc");
    let invisible = Fields::new().number(1, 10);
    let receive = Fields::new()
        .name(1, "grpc")
        .part(2, &queue)
        .number(4, 32)
        .part(5, &invisible)
        .part(7, &Fields::new());
    for number in (1..).take_while(|_| world.goes_on_after(200)) {
        let body = format!("grpc:{number}");
        let message =
            Fields::new().name(1, "grpc").part(3, &Fields::new().text(3, &body)).text(4, &body);
        if world.produces.load(Relaxed)
            && call("SendMessage", &Fields::new().part(1, &message)).is_some()
        {
            let mut ledger = world.ledger();
            ledger.saw("grpc", "send", &body);
            ledger.acknowledged.insert(body, None);
        }
        for message in
            call("ReceiveMessage", &receive).iter().flatten().flat_map(|part| part.get_parts(2))
        {
            world.ledger().consume("grpc", "receive", &message.get_text(4));
            let entry = Fields::new().text(2, message.get_part(3).get_text(12));
            if call("AckMessage", &Fields::new().name(1, "grpc").name(2, "grpc").part(3, &entry))
                .is_none()
            {
                break;
            }
        }
    }
}
