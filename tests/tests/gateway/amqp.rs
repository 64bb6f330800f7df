//! `docs/internals/guarantees.md`, "JMS": queues and transactions of AMQP clients on real processes. Apache Qpid JMS itself is
//! tested in `interop.rs`.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use crate::access::users::{Guarded, password};
use ringmq::{ConsumeFrom, Filter, Message};
use ringmq_gateway_base::compacted::Table;
use ringmq_schema::names::AMQP_COMMIT_TOPIC;
use ringmq_tests::amqp::{ACCEPTED, Amqp, REJECTED, RELEASED, Value, list, symbol, text};
use ringmq_tests::remoting::gateway;
use ringmq_tests::rounds;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::eventually;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn connect(site: &Site, client: &str) -> Amqp {
    Amqp::connect(site.gateway().value("amqp").parse().unwrap(), client)
}

pub(super) fn is(state: &Value, kind: u64) -> bool {
    matches!(state, Value::Of(found, _) if *found == kind)
}

#[test]
fn a_queue_is_a_topic_for_other_programs() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let orders = client.producer("orders.eu");
    let properties = [("amount", Value::Long(12)), ("region", text("eu"))];
    let stored = client.send(orders, "from JMS", &properties, None).unwrap();
    assert!(is(&stored, ACCEPTED), "{stored:?}");
    site.run(async |service| {
        // A dot is escaped, because topics have none.
        let consumer = service.pull_consumer("service").from(ConsumeFrom::First);
        let wanted = Filter::sql("amount > 11 AND region = 'eu'");
        let mut consumer = consumer.subscribe("orders%2Eeu", wanted).build().await.unwrap();
        let records = consumer.poll(PATIENCE).await.unwrap();
        assert_eq!(records[0].body(), b"from JMS");
        let producer = service.producer("service").build().await.unwrap();
        let answer = Message::new("orders%2Eeu", "from Rust").property("by", "ann");
        let _ = producer.send(answer).await.unwrap();
    });
    client.consumer("orders.eu", 10);
    let mut bodies = Vec::new();
    for _ in 0..2 {
        let message = client.receive().unwrap();
        if message.body == text("from JMS") {
            assert_eq!(message.properties.named("amount"), Some(&Value::Long(12)));
        } else {
            assert_eq!(message.properties.named("by"), Some(&text("ann")));
        }
        client.settle(message.delivery, ACCEPTED, None);
        bodies.push(message.body);
    }
    assert!(bodies.contains(&text("from JMS")) && bodies.contains(&text("from Rust")));
    client.close();
    site.end();
}

#[test]
fn a_queue_is_fifo_although_each_send_has_its_own_connection() {
    is_fifo(gateway_site(&[]));
    is_fifo(gateway_site(&["--created-queues=8"]));
}

fn is_fifo(site: Site) {
    let bodies: Vec<_> = (0..20).map(|number| number.to_string()).collect();
    for body in &bodies {
        let mut client = connect(&site, &format!("template-{body}"));
        let queue = client.producer("work");
        assert!(is(&client.send(queue, body, &[], None).unwrap(), ACCEPTED));
        client.close();
    }
    let mut client = connect(&site, "listener");
    client.consumer("work", 20);
    bodies.iter().for_each(|body| assert_eq!(client.receive().unwrap().body, text(body)));
    client.close();
    site.end();
}

#[test]
fn a_message_group_stays_with_one_consumer_at_any_gateway_until_that_leaves() {
    let site = gateway_site(&[]).with_gateway(&[]);
    let mut listeners: Vec<_> = (0..4)
        .map(|number| {
            let address = site.gateways[number % 2].value("amqp").parse().unwrap();
            let mut listener = Amqp::connect(address, &format!("listener-{number}"));
            let link = listener.consumer("work", u32::from(number == 0));
            (listener, link)
        })
        .collect();
    let mut sender = connect(&site, "sender");
    let queue = sender.producer("work");
    let mut send = |number: u32| {
        assert!(is(&sender.send_in_group(queue, &number.to_string(), "a").unwrap(), ACCEPTED));
    };
    let (mut first, link) = listeners.remove(0);
    send(0);
    let mut got = vec![first.receive().unwrap()];
    // The others wait for messages before it does.
    listeners.iter_mut().for_each(|(other, link)| other.flow(*link, 0, 100, false));
    (1..20).for_each(&mut send);
    first.flow(link, 1, 100, false);
    // It acknowledges none of them, as in a transaction.
    got.extend((1..20).map(|_| first.receive().unwrap()));
    (0..).zip(&got).for_each(|(number, one)| assert_eq!(one.body, text(&number.to_string())));
    got[..10].iter().for_each(|one| first.settle(one.delivery, ACCEPTED, None));
    let (mut next, _) = listeners.remove(0);
    listeners.into_iter().for_each(|(other, _)| other.close());
    (20..60).for_each(&mut send);
    first.close();
    (10..60).for_each(|number| assert_eq!(next.receive().unwrap().body, text(&number.to_string())));
    site.end();
}

#[test]
fn a_dynamic_receiver_gets_its_replies_through_any_gateway() {
    let site = gateway_site(&[]).with_gateway(&[]);
    let mut requester = connect(&site, "requester");
    let address = requester.dynamic(1);
    let mut replier = Amqp::connect(site.gateways[1].value("amqp").parse().unwrap(), "replier");
    assert!(replier.filtered(&address, 1, Value::Null).is_err(), "it is the requester's own");
    let replies = replier.producer(&address);
    assert!(is(&replier.send(replies, "pong", &[], None).unwrap(), ACCEPTED));
    assert_eq!(requester.receive().unwrap().body, text("pong"));
    requester.close();
    replier.close();
    site.end();
}

#[test]
fn messages_come_again_until_a_client_accepts_or_rejects_them() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let queue = client.producer("work");
    client.send(queue, "x", &[], None).unwrap();
    let consumer = client.consumer("work", 1);
    let mut came = 0;
    for state in [RELEASED, RELEASED, REJECTED] {
        let message = client.receive().unwrap();
        came += 1;
        assert_eq!(message.body, text("x"));
        client.settle(message.delivery, state, None);
        client.flow(consumer, came, 1, false);
    }
    client.flow(consumer, came, 1, true);
    assert!(client.receive().is_none(), "a rejected message came again");
    client.close();
    site.run(async |service| {
        let dead = service.pull_consumer("operator").from(ConsumeFrom::First);
        let mut dead = dead.subscribe("%DLQ%work", Filter::all()).build().await.unwrap();
        assert_eq!(dead.poll(PATIENCE).await.unwrap()[0].body(), b"x");
    });
    site.end();
}

#[test]
fn a_declined_message_goes_to_another_consumer_or_to_the_dead_letters() {
    let site = gateway_site(&[]);
    let [mut picky, mut other, mut operator] =
        ["picky", "other", "operator"].map(|id| connect(&site, id));
    // There is no dead letter yet.
    operator.consumer("%DLQ%work", 1);
    let queue = picky.producer("work");
    picky.consumer("work", 10);
    picky.send(queue, "for another", &[], None).unwrap();
    let declined = picky.receive().unwrap();
    other.consumer("work", 1);
    picky.decline(declined.delivery, false);
    let taken = other.receive().unwrap();
    assert_eq!(taken.body, text("for another"));
    other.settle(taken.delivery, ACCEPTED, None);
    other.close();
    picky.send(queue, "for nobody", &[], None).unwrap();
    let declined = picky.receive().unwrap();
    picky.decline(declined.delivery, false);
    assert_eq!(operator.receive().unwrap().body, text("for nobody"));
    picky.send(queue, "next", &[], None).unwrap();
    assert_eq!(picky.receive().unwrap().body, text("next"));
    site.end();
}

#[test]
fn a_message_that_a_redelivery_policy_gives_up_goes_to_no_other_consumer() {
    let site = gateway_site(&[]);
    let [mut tired, mut other, mut operator] =
        ["tired", "other", "operator"].map(|id| connect(&site, id));
    operator.consumer("%DLQ%work", 1);
    let queue = tired.producer("work");
    tired.consumer("work", 1);
    tired.send(queue, "given up", &[], None).unwrap();
    let declined = tired.receive().unwrap();
    other.consumer("work", 1);
    tired.decline(declined.delivery, true);
    assert_eq!(operator.receive().unwrap().body, text("given up"));
    tired.send(queue, "next", &[], None).unwrap();
    assert_eq!(other.receive().unwrap().body, text("next"));
    site.end();
}

#[test]
fn a_drain_finds_a_stored_message_although_the_broker_is_slow() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "worker");
    let queue = client.producer("work");
    client.send(queue, "first", &[], None).unwrap();
    let link = client.consumer("work", 1);
    let first = client.receive().unwrap();
    client.settle(first.delivery, ACCEPTED, None);
    client.send(queue, "stored", &[], None).unwrap();
    site.broker().freeze();
    client.flow(link, 1, 1, true);
    let found = std::thread::scope(|scope| {
        scope.spawn(|| {
            // The fault: longer than a consumer waits for one shard before it asks the next.
            std::thread::sleep(Duration::from_secs(1));
            site.broker().thaw();
        });
        client.receive()
    });
    assert_eq!(found.map(|message| message.body), Some(text("stored")));
    client.flow(link, 2, 1, true);
    assert!(client.receive().is_none());
    site.end();
}

#[test]
fn a_message_that_kills_its_consumers_becomes_the_only_dead_letter() {
    let site = gateway_site(&[]);
    site.run(async |service| {
        let group = ringmq::GroupSpec::new("work").max_attempts(6);
        service.admin().create_group(group).await.unwrap();
    });
    let mut producer = connect(&site, "producer");
    let queue = producer.producer("work");
    for body in ["poison", "a", "b"] {
        producer.send(queue, body, &[], None).unwrap();
    }
    let (mut attempts, mut consumed) = (Vec::new(), Vec::new());
    while consumed.len() < 2 || attempts.len() < 6 {
        let mut client = connect(&site, "worker");
        client.consumer("work", 10);
        while consumed.len() < 2 || attempts.len() < 6 {
            let message = client.receive().unwrap();
            if message.body == text("poison") {
                assert_eq!(message.attempts as usize, attempts.len());
                attempts.push(message.attempts);
                break;
            }
            client.settle(message.delivery, ACCEPTED, None);
            consumed.extend(Some(message.body).filter(|body| !consumed.contains(body)));
        }
    }
    site.run(async |service| {
        ringmq_tests::site::wait_for_topic(&service, "%DLQ%work").await;
        let dead = service.pull_consumer("operator").from(ConsumeFrom::First);
        let mut dead = dead.subscribe("%DLQ%work", Filter::all()).build().await.unwrap();
        let dead = dead.poll(PATIENCE).await.unwrap();
        assert_eq!(dead.iter().map(|letter| letter.body()).collect::<Vec<_>>(), [b"poison"]);
    });
    site.end();
}

#[test]
fn a_selector_counts_under_any_key_and_an_unknown_filter_is_refused() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let queue = client.producer("work");
    for colour in ["red", "blue"] {
        client.send(queue, colour, &[("colour", text(colour))], None).unwrap();
    }
    let filter = |descriptor| {
        let selector = Value::Of(descriptor, Box::new(text("colour = 'blue'")));
        Value::Map(vec![symbol("selector"), selector])
    };
    assert!(client.filtered("work", 2, filter(0x468c_0000_0007)).is_err());
    client.filtered("work", 2, filter(0x468c_0000_0004)).unwrap();
    assert_eq!(client.receive().unwrap().body, text("blue"));
    site.end();
}

pub(super) fn selector(selector: Value) -> Value {
    Value::Map(vec![symbol("selector"), Value::Of(0x468c_0000_0004, Box::new(selector))])
}

/// Sends a durable message with these fields of the properties section, by their numbers.
pub(super) fn send_fields(
    client: &mut Amqp,
    link: u32,
    body: &str,
    fields: &[(usize, Value)],
) -> Value {
    let mut all = vec![Value::Null; 6];
    fields.iter().for_each(|(at, value)| all[*at] = value.clone());
    let sections = [list(0x70, &[Value::Bool(true)]), list(0x73, &all)];
    client.send_with(link, body, &sections, None).unwrap()
}

const MESSAGE_ID: usize = 0;
const USER_ID: usize = 1;
pub(super) const TO: usize = 2;
const SUBJECT: usize = 3;
const CORRELATION_ID: usize = 5;

/// The bodies that a new consumer with this selector gets, separated by spaces.
fn selected(client: &mut Amqp, queue: &str, expression: &str) -> String {
    let link = client.filtered(queue, 0, selector(text(expression))).unwrap();
    client.flow(link, 0, 100, true);
    let bodies = std::iter::from_fn(|| client.receive()).map(|message| match message.body {
        Value::Text(body) => body,
        other => panic!("no text: {other:?}"),
    });
    bodies.collect::<Vec<_>>().join(" ")
}

#[track_caller]
pub(super) fn says(error: &Value, part: &str) {
    assert!(matches!(error, Value::Text(text) if text.contains(part)), "{error:?}");
}

#[test]
fn selectors_see_what_a_jms_consumer_sees() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let queue = client.producer("work");
    client.send(queue, "null", &[("a", Value::Null), ("n", Value::Long(8))], None).unwrap();
    client.send(queue, "empty", &[("a", text("")), ("n", Value::Long(10))], None).unwrap();
    let ids = [Value::Uuid([0x11; 16]), Value::Bytes(vec![0, 255]), text("plain")];
    for (body, id) in ["uuid", "binary", "string"].into_iter().zip(ids) {
        send_fields(&mut client, queue, body, &[(MESSAGE_ID, id.clone()), (CORRELATION_ID, id)]);
    }
    send_fields(&mut client, queue, "untitled", &[(SUBJECT, text(""))]);
    site.run(async |service| {
        let producer = service.producer("service").build().await.unwrap();
        let _ = producer.send(Message::new("work", "rust").property("by", "ann")).await.unwrap();
    });
    let expected = [
        ("a IS NULL AND n > 0", "null"),
        ("a <> 'x'", "empty"),
        ("n = 010", "null"),
        ("JMSMessageID = 'ID:AMQP_UUID:11111111-1111-1111-1111-111111111111'", "uuid"),
        ("JMSMessageID IN ('ID:AMQP_BINARY:00FF', 'ID:AMQP_NO_PREFIX:plain')", "binary string"),
        ("JMSCorrelationID <> 'ID:AMQP_BINARY:00FF'", "uuid string"),
        ("JMSType = ''", "untitled"),
        ("by = 'ann' AND JMSPriority = 4 AND JMSDeliveryMode = 'PERSISTENT'", "rust"),
        ("n = 8 AND JMSExpiration = 0", "null"),
    ];
    let mut wrong = Vec::new();
    for (number, (expression, bodies)) in expected.into_iter().enumerate() {
        let found = selected(&mut client, &format!("work::group-{number}"), expression);
        wrong.extend((found != bodies).then_some((expression, found)));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    site.end();
}

#[test]
fn a_selector_on_the_delivery_count_is_refused() {
    let site = gateway_site(&[]);
    let refused = connect(&site, "a").filtered("work", 1, selector(text("JMSXDeliveryCount > 1")));
    says(&refused.unwrap_err(), "JMSXDeliveryCount is not supported");
    site.end();
}

#[test]
fn a_selector_on_a_temporary_queue_sees_the_type_and_no_other_queue() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let [own, other] = [client.dynamic(0), client.dynamic(0)];
    for (address, body) in [(&other, "other"), (&own, "own")] {
        let link = client.producer(address);
        send_fields(&mut client, link, body, &[(SUBJECT, text("reply"))]);
    }
    let unbalanced = client.filtered(&own, 1, selector(text("FALSE) OR (TRUE")));
    assert!(unbalanced.is_err(), "it got {:?}", client.receive());
    assert_eq!(selected(&mut client, &own, "JMSType = 'reply'"), "own");
    site.end();
}

#[test]
fn null_properties_arrive_in_their_places() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let queue = client.producer("work");
    client.send(queue, "new", &[("a", Value::Null), ("b", text(""))], None).unwrap();
    site.run(async |service| {
        let producer = service.producer("service").build().await.unwrap();
        let old = Message::new("work", "of 0.2.0").property("a", "").property("b", "");
        let _ = producer.send(old.property("amqp.types", "a:n")).await.unwrap();
    });
    client.consumer("work", 2);
    let expected = Value::Map(vec![text("a"), Value::Null, text("b"), text("")]);
    (0..2).for_each(|_| assert_eq!(client.receive().unwrap().properties, expected));
    site.end();
}

#[test]
fn a_binary_user_id_an_empty_subject_and_a_uuid_arrive_unchanged() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "a");
    let queue = client.producer("work");
    let sent = [
        (MESSAGE_ID, Value::Uuid([7; 16])),
        (USER_ID, Value::Bytes(vec![0xff, 0])),
        (SUBJECT, text("")),
    ];
    send_fields(&mut client, queue, "x", &sent);
    client.consumer("work", 1);
    let came = client.receive().unwrap();
    assert_eq!([MESSAGE_ID, USER_ID, SUBJECT].map(|at| (at, came.fields.field(at).clone())), sent);
    assert_eq!(came.properties, Value::Map(Vec::new()));
    site.end();
}

#[test]
fn the_error_for_a_missing_dotted_queue_names_its_topic() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=1", "--auto-create-topics=false"]);
    site.run(async |_| {});
    let site = site.with_gateway(&[]);
    let mut client = connect(&site, "a");
    let hint = "\"shop.orders\" is the RingMQ topic shop%2Eorders";
    says(&client.try_producer(Some("shop.orders")).unwrap_err(), hint);
    says(&client.filtered("shop.orders::billing", 1, Value::Null).unwrap_err(), hint);
    let anonymous = client.try_producer(None).unwrap();
    let rejected = send_fields(&mut client, anonymous, "x", &[(TO, text("shop.orders"))]);
    says(rejected.field(0).field(1), hint);
    site.end();
}

#[test]
fn the_error_for_a_binary_selector_asks_for_a_string() {
    let site = gateway_site(&[]);
    let refused = connect(&site, "a").filtered("work", 1, selector(Value::Bytes(b"a = 1".into())));
    says(&refused.unwrap_err(), "must be an AMQP string, not binary");
    site.end();
}

#[test]
fn a_password_that_cannot_be_checked_is_not_called_wrong() {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    let key = format!("--cluster-key-file={}", cluster.site.folder().join("key").display());
    let gateway = gateway(&cluster.site.namesrv(), &["--access=on", &key, "--send-timeout=2s"]);
    let code =
        |password: &str| Amqp::sasl(gateway.value("amqp").parse().unwrap(), "root", password);
    let [ok, auth, sys_temp] = [0, 1, 4].map(Value::Uint);
    eventually("it is admitted", || code(&password("root")) == ok);
    assert_eq!(code("wrong"), auth);
    broker.kill();
    let mut last = ok.clone();
    eventually("the cached answer is old", || {
        last = code(&password("root"));
        last != ok
    });
    assert_eq!(last, sys_temp);
}

/// Everything in a queue at the moment.
pub(super) fn all(site: &Site, queue: &str) -> Vec<Value> {
    let mut client = connect(site, "reader");
    let consumer = client.consumer(queue, 0);
    client.flow(consumer, 0, 1_000, true);
    let mut bodies = Vec::new();
    while let Some(message) = client.receive() {
        client.settle(message.delivery, ACCEPTED, None);
        bodies.push(message.body);
    }
    client.close();
    bodies
}

#[test]
fn a_transaction_counts_as_a_whole_if_its_gateway_is_killed() {
    let mut site = gateway_site(&[]);
    let (mut committed, mut consumed) = (0, HashSet::new());
    for round in 0..rounds("AMQP_KILLS", 6, 60) {
        let mut client = connect(&site, "worker");
        let [left, right, input] = ["left", "right", "input"].map(|queue| client.producer(queue));
        for number in 0..2 {
            client.send(input, &format!("{round}-{number}"), &[], None).unwrap();
        }
        client.consumer("input", 2);
        let coordinator = client.coordinator();
        let id = client.declare(coordinator);
        let mut taken = Vec::new();
        for _ in 0..2 {
            let message = client.receive().unwrap();
            client.settle(message.delivery, ACCEPTED, Some(&id));
            let Value::Text(body) = message.body else { panic!("no text: {message:?}") };
            assert!(!consumed.contains(&body), "{body} came again after its commit");
            taken.push(body);
        }
        for number in 0..3 {
            let body = format!("{round}-{number}");
            client.send(left, &body, &[], Some(&id)).unwrap();
            client.send(right, &body, &[], Some(&id)).unwrap();
        }
        let gateway = site.gateways.remove(0);
        let killing = std::thread::spawn(move || {
            // Somewhere in the commit, which has several steps.
            std::thread::sleep(Duration::from_micros(round * 7_000 % 45_000));
            gateway.kill();
        });
        let answer = client.discharge(coordinator, &id, false);
        killing.join().unwrap();
        // It first finishes what the other one decided.
        site = site.with_gateway(&[]);
        let parts = ["left", "right"].map(|queue| all(&site, queue).len());
        assert!(matches!(parts, [0, 0] | [3, 3]), "a part of round {round} is missing: {parts:?}");
        assert!(answer != Some(true) || parts == [3, 3], "an answered commit is lost");
        if parts == [3, 3] {
            committed += 1;
            consumed.extend(taken);
        }
    }
    ringmq_tests::say(format!("{committed} transactions were committed"));
    site.end();
}

#[test]
fn a_message_that_a_committed_transaction_consumed_reaches_no_other_consumer() {
    let mut site = gateway_site(&[]);
    let mut client = connect(&site, "worker");
    let input = client.producer("input");
    client.send(input, "consumed", &[], None).unwrap();
    // A gateway has decided, and died. The broker was away until the message was available again.
    site.run(async |service| {
        let consumer = service.simple_consumer("input").subscribe("input", Filter::all());
        let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        let message = consumer.receive(1, PATIENCE).await.unwrap().remove(0);
        let decision =
            format!(r#"{{"id":"1","messages":[],"receipts":[["input","{}"]]}}"#, message.handle());
        let table: Arc<Table> = Table::open(&service, AMQP_COMMIT_TOPIC, PATIENCE).await.unwrap();
        table.put("transaction", decision).await.unwrap();
        message.retry_after(Duration::ZERO).await.unwrap();
    });
    client.send(input, "next", &[], None).unwrap();
    client.close();
    site.gateways.remove(0).kill();
    let site = site.with_gateway(&[]);
    assert_eq!(all(&site, "input"), [text("next")]);
    site.end();
}

#[test]
fn a_consumer_with_all_messages_that_it_may_have_hears_that_there_are_no_more() {
    let mut site = gateway_site(&[]);
    site.gateways[0] = gateway(&site.namesrv(), &["--amqp-unsettled-max=2"]);
    let mut client = connect(&site, "worker");
    let queue = client.producer("queue");
    (0..3).for_each(|_| drop(client.send(queue, "x", &[], None)));
    let consumer = client.consumer("queue", 0);
    client.flow(consumer, 0, 10, true);
    assert_eq!(std::iter::from_fn(|| client.receive()).count(), 2);
    site.end();
}

#[test]
fn transactions_use_the_keys_of_their_decisions_again() {
    let site = gateway_site(&[]);
    let mut client = connect(&site, "worker");
    let (queue, coordinator) = (client.producer("queue"), client.coordinator());
    for _ in 0..20 {
        let id = client.declare(coordinator);
        (0..2).for_each(|_| drop(client.send(queue, "x", &[], Some(&id))));
        assert_eq!(client.discharge(coordinator, &id, false), Some(true));
    }
    let records = site.run(async |service| read_topic(&service, AMQP_COMMIT_TOPIC).await);
    let keys: HashSet<_> = records.values().flatten().map(|one| one.keys().concat()).collect();
    assert_eq!(keys.len(), 1, "brokers remember each key for a day");
    site.end();
}

#[test]
fn released_messages_come_before_those_that_are_asked_for_afterwards() {
    let site = gateway_site(&[]);
    for is_temporary in [false, true] {
        let mut client = connect(&site, &format!("client-{is_temporary}"));
        let queue = if is_temporary { client.dynamic(0) } else { "orders".to_owned() };
        let producer = client.producer(&queue);
        let consumer = if is_temporary { 0 } else { client.consumer(&queue, 0) };
        for number in 0..12 {
            client.send_in_group(producer, &number.to_string(), "g").unwrap();
        }
        let mut count = 0;
        for credit in [1, 3, 6, 12] {
            client.flow(consumer, count, credit, false);
            count += credit;
            let received: Vec<_> = (0..credit).map(|_| client.receive().unwrap()).collect();
            for (number, message) in received.iter().enumerate() {
                assert_eq!(message.body, text(&number.to_string()), "{queue}, credit {credit}");
                client.settle(message.delivery, RELEASED, None);
            }
        }
    }
    site.end();
}
