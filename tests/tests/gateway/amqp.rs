//! JMS: queues and transactions of AMQP clients on real processes. Apache Qpid JMS itself is
//! tested in `interop.rs`.

use super::clients::{connect_amqp, produce, stored_records};
use super::{gateway_cluster, secured_gateway, two_gateways};
use crate::access::secured_cluster;
use ringmq::{ConsumeFrom, Filter, Message};
use ringmq_gateway_base::compacted::CompactedTable;
use ringmq_schema::names::AMQP_COMMIT_TOPIC;
use ringmq_test_kit::messages::{body_text, pop_from_first, wait_for_topic};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually};
use ringmq_test_support::extent::scaled;
use ringmq_tests::amqp::{
    ACCEPTED, AmqpValue, REJECTED, RELEASED, RawAmqpClient, described_list, symbol, text,
};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn connect(site: &Cluster, client: &str) -> RawAmqpClient {
    connect_amqp(site.gateway(), client)
}

pub(super) fn has_descriptor(state: &AmqpValue, descriptor: u64) -> bool {
    matches!(state, AmqpValue::Described(found, _) if *found == descriptor)
}

/// Sends a message outside a transaction, and returns whether it is accepted.
pub(super) fn is_accepted(client: &mut RawAmqpClient, link: u32, body: &str) -> bool {
    has_descriptor(&client.send(link, body, &[], None).unwrap(), ACCEPTED)
}

/// The bodies of the first dead letters of the queue `work`.
fn dead_letters(site: &Cluster) -> Vec<String> {
    site.run(async |native| {
        wait_for_topic(&native, "%DLQ%work").await;
        let dead = native.pull_consumer("operator").from(ConsumeFrom::First);
        let mut dead = dead.subscribe("%DLQ%work", Filter::all()).build().await.unwrap();
        dead.poll(WAIT_TIMEOUT).await.unwrap().iter().map(body_text).collect()
    })
}

#[test]
fn the_first_send_to_a_jms_queue_starts_its_group_unless_another_reads_the_topic() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    client.attach_receiver("read::billing", 0);
    for (address, kind) in [("news", 1), ("read", 0), ("orders", 0)] {
        let link = client.attach_sender(address);
        let pairs = vec![symbol("x-opt-jms-dest"), AmqpValue::Long(kind)];
        let annotations = AmqpValue::Described(0x72, Box::new(AmqpValue::Map(pairs)));
        let stored = client.send_with(link, "first", &[annotations], None).unwrap();
        assert!(has_descriptor(&stored, ACCEPTED), "{stored:?}");
    }
    site.run(async |native| {
        ringmq_test_kit::until("the group lags", async || {
            let lag = native.admin().lag("orders").await.unwrap_or_default();
            lag.iter().map(|it| it.messages).sum::<u64>() == 1
        })
        .await;
        let groups = native.admin().groups("").await.unwrap();
        assert!(!groups.iter().any(|it| it == "news" || it == "read"), "{groups:?}");
    });
}

#[test]
fn a_jms_queue_is_a_topic_for_native_clients() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let orders = client.attach_sender("orders.eu");
    let properties = [("amount", AmqpValue::Long(12)), ("region", text("eu"))];
    let stored = client.send(orders, "from JMS", &properties, None).unwrap();
    assert!(has_descriptor(&stored, ACCEPTED), "{stored:?}");
    site.run(async |native| {
        // A dot is escaped, because topic names cannot contain one.
        let consumer = native.pull_consumer("service").from(ConsumeFrom::First);
        let filter = Filter::sql("amount > 11 AND region = 'eu'");
        let mut consumer = consumer.subscribe("orders%2Eeu", filter).build().await.unwrap();
        let records = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(records[0].body(), b"from JMS");
        let producer = native.producer("service").build().await.unwrap();
        let reply = Message::new("orders%2Eeu", "from Rust").property("by", "ann");
        let _ = producer.send(reply).await.unwrap();
    });
    client.attach_receiver("orders.eu", 10);
    let mut bodies = Vec::new();
    for _ in 0..2 {
        let message = client.receive().unwrap();
        if message.body == text("from JMS") {
            assert_eq!(
                message.application_properties.map_value("amount"),
                Some(&AmqpValue::Long(12))
            );
        } else {
            assert_eq!(message.application_properties.map_value("by"), Some(&text("ann")));
        }
        client.settle(message.delivery_id, ACCEPTED, None);
        bodies.push(message.body);
    }
    assert!(bodies.contains(&text("from JMS")) && bodies.contains(&text("from Rust")));
    client.close();
    site.shut_down();
}

#[test]
fn a_queue_is_fifo_although_each_send_has_its_own_connection() {
    assert_fifo(gateway_cluster(&[]));
    assert_fifo(gateway_cluster(&["--created-queues=8"]));
}

fn assert_fifo(site: Cluster) {
    let bodies: Vec<_> = (0..20).map(|number| number.to_string()).collect();
    for body in &bodies {
        let mut client = connect(&site, &format!("template-{body}"));
        let queue = client.attach_sender("work");
        assert!(is_accepted(&mut client, queue, body));
        client.close();
    }
    let mut client = connect(&site, "listener");
    client.attach_receiver("work", 20);
    bodies.iter().for_each(|body| assert_eq!(client.receive().unwrap().body, text(body)));
    client.close();
    site.shut_down();
}

#[test]
fn a_message_group_stays_with_one_consumer_at_any_gateway_until_that_leaves() {
    let site = two_gateways(&[]);
    let mut listeners: Vec<_> = (0..4)
        .map(|number| {
            let mut listener =
                connect_amqp(&site.gateways()[number % 2], &format!("listener-{number}"));
            let link = listener.attach_receiver("work", u32::from(number == 0));
            (listener, link)
        })
        .collect();
    let mut sender = connect(&site, "sender");
    let queue = sender.attach_sender("work");
    let mut send = |number: u32| {
        assert!(has_descriptor(
            &sender.send_in_group(queue, &number.to_string(), "a").unwrap(),
            ACCEPTED
        ));
    };
    let (mut first, link) = listeners.remove(0);
    send(0);
    let mut got = vec![first.receive().unwrap()];
    // The other consumers grant credit before the first one does.
    listeners.iter_mut().for_each(|(other, link)| other.flow(*link, 0, 100, false));
    (1..20).for_each(&mut send);
    first.flow(link, 1, 100, false);
    // The first consumer acknowledges none of the messages, as in a transaction.
    got.extend((1..20).map(|_| first.receive().unwrap()));
    (0..).zip(&got).for_each(|(number, one)| assert_eq!(one.body, text(&number.to_string())));
    got[..10].iter().for_each(|one| first.settle(one.delivery_id, ACCEPTED, None));
    let (mut next, _) = listeners.remove(0);
    listeners.into_iter().for_each(|(other, _)| other.close());
    (20..60).for_each(&mut send);
    first.close();
    (10..60).for_each(|number| assert_eq!(next.receive().unwrap().body, text(&number.to_string())));
    site.shut_down();
}

#[test]
fn a_dynamic_receiver_gets_its_replies_through_any_gateway() {
    let site = two_gateways(&[]);
    let mut requester = connect(&site, "requester");
    let address = requester.attach_dynamic_receiver(1);
    let mut replier = connect_amqp(&site.gateways()[1], "replier");
    assert!(
        replier.attach_filtered_receiver(&address, 1, AmqpValue::Null).is_err(),
        "it is the requester's own"
    );
    let replies = replier.attach_sender(&address);
    assert!(is_accepted(&mut replier, replies, "pong"));
    assert_eq!(requester.receive().unwrap().body, text("pong"));
    requester.close();
    replier.close();
    site.shut_down();
}

#[test]
fn messages_are_redelivered_until_a_client_accepts_or_rejects_them() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    client.send(queue, "x", &[], None).unwrap();
    let consumer = client.attach_receiver("work", 1);
    let mut delivered = 0;
    for state in [RELEASED, RELEASED, REJECTED] {
        let message = client.receive().unwrap();
        delivered += 1;
        assert_eq!(message.body, text("x"));
        client.settle(message.delivery_id, state, None);
        client.flow(consumer, delivered, 1, false);
    }
    client.flow(consumer, delivered, 1, true);
    assert!(client.receive().is_none(), "a rejected message came again");
    client.close();
    assert_eq!(dead_letters(&site)[0], "x");
    site.shut_down();
}

#[test]
fn a_declined_message_goes_to_another_consumer_or_to_the_dead_letters() {
    let site = gateway_cluster(&[]);
    let [mut decliner, mut other, mut operator] =
        ["picky", "other", "operator"].map(|id| connect(&site, id));
    // Subscribe to the dead-letter queue before it has a message.
    operator.attach_receiver("%DLQ%work", 1);
    let queue = decliner.attach_sender("work");
    decliner.attach_receiver("work", 10);
    decliner.send(queue, "for another", &[], None).unwrap();
    let declined = decliner.receive().unwrap();
    other.attach_receiver("work", 1);
    decliner.settle_undeliverable_here(declined.delivery_id, false);
    let taken = other.receive().unwrap();
    assert_eq!(taken.body, text("for another"));
    other.settle(taken.delivery_id, ACCEPTED, None);
    other.close();
    decliner.send(queue, "for nobody", &[], None).unwrap();
    let declined = decliner.receive().unwrap();
    decliner.settle_undeliverable_here(declined.delivery_id, false);
    assert_eq!(operator.receive().unwrap().body, text("for nobody"));
    decliner.send(queue, "next", &[], None).unwrap();
    assert_eq!(decliner.receive().unwrap().body, text("next"));
    site.shut_down();
}

#[test]
fn a_message_that_a_redelivery_policy_gives_up_goes_to_no_other_consumer() {
    let site = gateway_cluster(&[]);
    let [mut decliner, mut other, mut operator] =
        ["tired", "other", "operator"].map(|id| connect(&site, id));
    operator.attach_receiver("%DLQ%work", 1);
    let queue = decliner.attach_sender("work");
    decliner.attach_receiver("work", 1);
    decliner.send(queue, "given up", &[], None).unwrap();
    let declined = decliner.receive().unwrap();
    other.attach_receiver("work", 1);
    decliner.settle_undeliverable_here(declined.delivery_id, true);
    assert_eq!(operator.receive().unwrap().body, text("given up"));
    decliner.send(queue, "next", &[], None).unwrap();
    assert_eq!(other.receive().unwrap().body, text("next"));
    site.shut_down();
}

#[test]
fn a_drain_finds_a_stored_message_although_the_broker_is_slow() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "worker");
    let queue = client.attach_sender("work");
    client.send(queue, "first", &[], None).unwrap();
    let link = client.attach_receiver("work", 1);
    let first = client.receive().unwrap();
    client.settle(first.delivery_id, ACCEPTED, None);
    client.send(queue, "stored", &[], None).unwrap();
    site.first_broker().freeze();
    client.flow(link, 1, 1, true);
    let found = std::thread::scope(|scope| {
        scope.spawn(|| {
            // Stay frozen for longer than a consumer waits for one shard before it polls the next.
            std::thread::sleep(Duration::from_secs(1));
            site.first_broker().thaw();
        });
        client.receive()
    });
    assert_eq!(found.map(|message| message.body), Some(text("stored")));
    client.flow(link, 2, 1, true);
    assert!(client.receive().is_none());
    site.shut_down();
}

#[test]
fn a_message_that_kills_its_consumers_becomes_the_only_dead_letter() {
    let site = gateway_cluster(&[]);
    site.run(async |native| {
        let group = ringmq::GroupSpec::new("work").max_attempts(6);
        native.admin().create_group(group).await.unwrap();
    });
    let mut producer = connect(&site, "producer");
    let queue = producer.attach_sender("work");
    for body in ["poison", "a", "b"] {
        producer.send(queue, body, &[], None).unwrap();
    }
    let mut attempts = Vec::new();
    let mut consumed = Vec::new();
    while consumed.len() < 2 || attempts.len() < 6 {
        let mut client = connect(&site, "worker");
        client.attach_receiver("work", 10);
        while consumed.len() < 2 || attempts.len() < 6 {
            let message = client.receive().unwrap();
            if message.body == text("poison") {
                assert_eq!(message.delivery_count as usize, attempts.len());
                attempts.push(message.delivery_count);
                break;
            }
            client.settle(message.delivery_id, ACCEPTED, None);
            consumed.extend(Some(message.body).filter(|body| !consumed.contains(body)));
        }
    }
    assert_eq!(dead_letters(&site), ["poison"]);
    site.shut_down();
}

#[test]
fn a_selector_applies_under_any_key_and_an_unknown_filter_is_rejected() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    for colour in ["red", "blue"] {
        client.send(queue, colour, &[("colour", text(colour))], None).unwrap();
    }
    let filter = |descriptor| {
        let selector = AmqpValue::Described(descriptor, Box::new(text("colour = 'blue'")));
        AmqpValue::Map(vec![symbol("selector"), selector])
    };
    assert!(client.attach_filtered_receiver("work", 2, filter(0x468c_0000_0007)).is_err());
    client.attach_filtered_receiver("work", 2, filter(0x468c_0000_0004)).unwrap();
    assert_eq!(client.receive().unwrap().body, text("blue"));
    site.shut_down();
}

pub(super) fn selector_filter(selector: AmqpValue) -> AmqpValue {
    AmqpValue::Map(vec![
        symbol("selector"),
        AmqpValue::Described(0x468c_0000_0004, Box::new(selector)),
    ])
}

/// Sends a durable message with these fields of the properties section, by their numbers.
pub(super) fn send_fields(
    client: &mut RawAmqpClient,
    link: u32,
    body: &str,
    fields: &[(usize, AmqpValue)],
) -> AmqpValue {
    let mut all = vec![AmqpValue::Null; 6];
    fields.iter().for_each(|(at, value)| all[*at] = value.clone());
    let sections = [described_list(0x70, &[AmqpValue::Bool(true)]), described_list(0x73, &all)];
    client.send_with(link, body, &sections, None).unwrap()
}

const MESSAGE_ID: usize = 0;
const USER_ID: usize = 1;
pub(super) const TO: usize = 2;
const SUBJECT: usize = 3;
const CORRELATION_ID: usize = 5;

/// The bodies that a new consumer with this selector gets, separated by spaces.
fn bodies_matching_selector(client: &mut RawAmqpClient, queue: &str, expression: &str) -> String {
    let link =
        client.attach_filtered_receiver(queue, 0, selector_filter(text(expression))).unwrap();
    client.flow(link, 0, 100, true);
    let bodies = std::iter::from_fn(|| client.receive()).map(|message| match message.body {
        AmqpValue::Text(body) => body,
        other => panic!("no text: {other:?}"),
    });
    bodies.collect::<Vec<_>>().join(" ")
}

#[track_caller]
pub(super) fn assert_error_contains(error: &AmqpValue, part: &str) {
    assert!(matches!(error, AmqpValue::Text(text) if text.contains(part)), "{error:?}");
}

#[test]
fn selectors_see_what_a_jms_consumer_sees() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    client.send(queue, "null", &[("a", AmqpValue::Null), ("n", AmqpValue::Long(8))], None).unwrap();
    client.send(queue, "empty", &[("a", text("")), ("n", AmqpValue::Long(10))], None).unwrap();
    let ids = [AmqpValue::Uuid([0x11; 16]), AmqpValue::Bytes(vec![0, 255]), text("plain")];
    for (body, id) in ["uuid", "binary", "string"].into_iter().zip(ids) {
        send_fields(&mut client, queue, body, &[(MESSAGE_ID, id.clone()), (CORRELATION_ID, id)]);
    }
    send_fields(&mut client, queue, "untitled", &[(SUBJECT, text(""))]);
    produce(&site, [Message::new("work", "rust").property("by", "ann")]);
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
        let found =
            bodies_matching_selector(&mut client, &format!("work::group-{number}"), expression);
        wrong.extend((found != bodies).then_some((expression, found)));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    site.shut_down();
}

#[test]
fn a_selector_on_the_delivery_count_is_rejected() {
    let site = gateway_cluster(&[]);
    let filter = selector_filter(text("JMSXDeliveryCount > 1"));
    let rejected = connect(&site, "a").attach_filtered_receiver("work", 1, filter);
    assert_error_contains(&rejected.unwrap_err(), "JMSXDeliveryCount is not supported");
    site.shut_down();
}

#[test]
fn a_selector_on_a_temporary_queue_sees_the_type_and_no_other_queue() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let [own, other] = [client.attach_dynamic_receiver(0), client.attach_dynamic_receiver(0)];
    for (address, body) in [(&other, "other"), (&own, "own")] {
        let link = client.attach_sender(address);
        send_fields(&mut client, link, body, &[(SUBJECT, text("reply"))]);
    }
    let unbalanced =
        client.attach_filtered_receiver(&own, 1, selector_filter(text("FALSE) OR (TRUE")));
    assert!(unbalanced.is_err(), "it got {:?}", client.receive());
    assert_eq!(bodies_matching_selector(&mut client, &own, "JMSType = 'reply'"), "own");
    site.shut_down();
}

#[test]
fn null_properties_keep_their_positions() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    client.send(queue, "new", &[("a", AmqpValue::Null), ("b", text(""))], None).unwrap();
    let old = Message::new("work", "of 0.2.0").property("a", "").property("b", "");
    produce(&site, [old.property("amqp.types", "a:n")]);
    client.attach_receiver("work", 2);
    let expected = AmqpValue::Map(vec![text("a"), AmqpValue::Null, text("b"), text("")]);
    (0..2).for_each(|_| assert_eq!(client.receive().unwrap().application_properties, expected));
    site.shut_down();
}

#[test]
fn a_binary_user_id_an_empty_subject_and_a_uuid_arrive_unchanged() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    let sent = [
        (MESSAGE_ID, AmqpValue::Uuid([7; 16])),
        (USER_ID, AmqpValue::Bytes(vec![0xff, 0])),
        (SUBJECT, text("")),
    ];
    send_fields(&mut client, queue, "x", &sent);
    client.attach_receiver("work", 1);
    let received = client.receive().unwrap();
    assert_eq!(
        [MESSAGE_ID, USER_ID, SUBJECT]
            .map(|at| (at, received.standard_properties.field(at).clone())),
        sent
    );
    assert_eq!(received.application_properties, AmqpValue::Map(Vec::new()));
    site.shut_down();
}

#[test]
fn the_error_for_a_missing_dotted_queue_names_its_topic() {
    let site = Cluster::single()
        .broker_flags(&["--shards=1", "--auto-create-topics=false"])
        .gateway()
        .start();
    let mut client = connect(&site, "a");
    let hint = "\"shop.orders\" is the RingMQ topic shop%2Eorders";
    assert_error_contains(&client.try_attach_sender(Some("shop.orders")).unwrap_err(), hint);
    assert_error_contains(
        &client.attach_filtered_receiver("shop.orders::billing", 1, AmqpValue::Null).unwrap_err(),
        hint,
    );
    let anonymous = client.try_attach_sender(None).unwrap();
    let rejected = send_fields(&mut client, anonymous, "x", &[(TO, text("shop.orders"))]);
    assert_error_contains(rejected.field(0).field(1), hint);
    site.shut_down();
}

#[test]
fn the_error_for_a_binary_selector_asks_for_a_string() {
    let site = gateway_cluster(&[]);
    let filter = selector_filter(AmqpValue::Bytes(b"a = 1".into()));
    let rejected = connect(&site, "a").attach_filtered_receiver("work", 1, filter);
    assert_error_contains(&rejected.unwrap_err(), "must be an AMQP string, not binary");
    site.shut_down();
}

#[test]
fn a_password_that_cannot_be_checked_gives_a_transient_sasl_error() {
    let cluster = secured_cluster(&["a"]);
    let gateway = secured_gateway(&cluster, &["--send-timeout=2s"]);
    let code =
        |password: &str| RawAmqpClient::sasl_outcome(gateway.address_of("amqp"), "root", password);
    let [ok, auth, sys_temp] = [0, 1, 4].map(AmqpValue::Uint);
    eventually("it is admitted", || code(&password("root")) == ok);
    assert_eq!(code("wrong"), auth);
    cluster.broker("a").kill();
    let mut last = ok.clone();
    eventually("the cached answer is old", || {
        last = code(&password("root"));
        last != ok
    });
    assert_eq!(last, sys_temp);
}

/// Consumes all messages that are now in a queue, and returns their bodies.
pub(super) fn drain_queue(site: &Cluster, queue: &str) -> Vec<AmqpValue> {
    let mut client = connect(site, "reader");
    let consumer = client.attach_receiver(queue, 0);
    client.flow(consumer, 0, 1_000, true);
    let mut bodies = Vec::new();
    while let Some(message) = client.receive() {
        client.settle(message.delivery_id, ACCEPTED, None);
        bodies.push(message.body);
    }
    client.close();
    bodies
}

#[test]
fn a_transaction_is_atomic_if_its_gateway_is_killed() {
    let site = gateway_cluster(&[]);
    let mut committed = 0;
    let mut consumed = HashSet::new();
    for round in 0..scaled(6) {
        let mut client = connect(&site, "worker");
        let [left, right, input] =
            ["left", "right", "input"].map(|queue| client.attach_sender(queue));
        for number in 0..2 {
            client.send(input, &format!("{round}-{number}"), &[], None).unwrap();
        }
        client.attach_receiver("input", 2);
        let coordinator = client.attach_coordinator();
        let id = client.declare(coordinator);
        let mut taken = Vec::new();
        for _ in 0..2 {
            let message = client.receive().unwrap();
            client.settle(message.delivery_id, ACCEPTED, Some(&id));
            let AmqpValue::Text(body) = message.body else { panic!("no text: {message:?}") };
            assert!(!consumed.contains(&body), "{body} came again after its commit");
            taken.push(body);
        }
        for number in 0..3 {
            let body = format!("{round}-{number}");
            client.send(left, &body, &[], Some(&id)).unwrap();
            client.send(right, &body, &[], Some(&id)).unwrap();
        }
        let response = std::thread::scope(|scope| {
            scope.spawn(|| {
                // Kill at a varying point of the commit, which has several steps.
                std::thread::sleep(Duration::from_micros(round * 7_000 % 45_000));
                site.gateway().kill();
            });
            client.discharge(coordinator, &id, false)
        });
        // The new gateway first completes the commits that the killed one had decided.
        site.gateway().start();
        let parts = ["left", "right"].map(|queue| drain_queue(&site, queue).len());
        assert!(matches!(parts, [0, 0] | [3, 3]), "a part of round {round} is missing: {parts:?}");
        assert!(response != Some(true) || parts == [3, 3], "an answered commit is lost");
        if parts == [3, 3] {
            committed += 1;
            consumed.extend(taken);
        }
    }
    ringmq_tests::print_uncaptured(format!("{committed} transactions were committed"));
    site.shut_down();
}

#[test]
fn a_message_that_a_committed_transaction_consumed_reaches_no_other_consumer() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "worker");
    let input = client.attach_sender("input");
    client.send(input, "consumed", &[], None).unwrap();
    // Simulates a gateway that recorded a commit and died, while the broker was offline until the
    // message became visible again.
    site.run(async |native| {
        let consumer = pop_from_first(&native, "input", "input").build().await.unwrap();
        let message = consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
        let decision =
            format!(r#"{{"id":"1","messages":[],"receipts":[["input","{}"]]}}"#, message.handle());
        let table: Arc<CompactedTable> =
            CompactedTable::open(&native, AMQP_COMMIT_TOPIC, WAIT_TIMEOUT).await.unwrap();
        table.put("transaction", decision).await.unwrap();
        message.retry_after(Duration::ZERO).await.unwrap();
    });
    client.send(input, "next", &[], None).unwrap();
    client.close();
    site.gateway().kill_and_restart();
    assert_eq!(drain_queue(&site, "input"), [text("next")]);
    site.shut_down();
}

#[test]
fn a_drain_completes_when_the_consumer_reaches_its_unsettled_limit() {
    let site = gateway_cluster(&["--amqp-unsettled-max=2"]);
    let mut client = connect(&site, "worker");
    let queue = client.attach_sender("queue");
    (0..3).for_each(|_| drop(client.send(queue, "x", &[], None)));
    let consumer = client.attach_receiver("queue", 0);
    client.flow(consumer, 0, 10, true);
    assert_eq!(std::iter::from_fn(|| client.receive()).count(), 2);
    site.shut_down();
}

#[test]
fn transactions_reuse_the_keys_of_their_commit_records() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "worker");
    let queue = client.attach_sender("queue");
    let coordinator = client.attach_coordinator();
    for _ in 0..20 {
        let id = client.declare(coordinator);
        (0..2).for_each(|_| drop(client.send(queue, "x", &[], Some(&id))));
        assert_eq!(client.discharge(coordinator, &id, false), Some(true));
    }
    let records = stored_records(&site, AMQP_COMMIT_TOPIC);
    let keys: HashSet<_> = records.iter().map(|one| one.keys().concat()).collect();
    assert_eq!(keys.len(), 1, "brokers remember each key for a day");
    site.shut_down();
}

#[test]
fn released_messages_are_redelivered_before_newer_ones() {
    let site = gateway_cluster(&[]);
    for is_temporary in [false, true] {
        let mut client = connect(&site, &format!("client-{is_temporary}"));
        let queue =
            if is_temporary { client.attach_dynamic_receiver(0) } else { "orders".to_owned() };
        let producer = client.attach_sender(&queue);
        let consumer = if is_temporary { 0 } else { client.attach_receiver(&queue, 0) };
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
                client.settle(message.delivery_id, RELEASED, None);
            }
        }
    }
    site.shut_down();
}
