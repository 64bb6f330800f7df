//! JMS queues: order after a rollback, browsers, expired messages, and transactions on any topic.

use super::amqp::{connect, drain_queue, has_descriptor, selector_filter};
use super::{METRICS_FLAG, gateway_cluster};
use ringmq::{Message, MessageType, TopicSpec};
use ringmq_test_kit::messages::send_all;
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::amqp::{
    ACCEPTED, AmqpDelivery, AmqpValue, RELEASED, RawAmqpClient, described_list, symbol, text,
};
use std::time::UNIX_EPOCH;

fn text_values(numbers: impl IntoIterator<Item = i64>) -> Vec<AmqpValue> {
    numbers.into_iter().map(|number| text(&number.to_string())).collect()
}

fn bodies(received: &[AmqpDelivery]) -> Vec<AmqpValue> {
    received.iter().map(|message| message.body.clone()).collect()
}

/// Drains a link that has received `delivery_count` messages so far.
fn drain(client: &mut RawAmqpClient, link: u32, delivery_count: u32) -> Vec<AmqpDelivery> {
    client.flow(link, delivery_count, 100, true);
    std::iter::from_fn(|| client.receive()).collect()
}

/// Sends ten messages to the queue `work`, with their number in the property `n`.
fn fill_work_queue(client: &mut RawAmqpClient) {
    let queue = client.attach_sender("work");
    for number in 0..10 {
        client.send(queue, &number.to_string(), &[("n", AmqpValue::Long(number))], None).unwrap();
    }
}

#[test]
fn a_rolled_back_message_comes_before_those_that_were_prefetched() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    fill_work_queue(&mut client);
    let coordinator = client.attach_coordinator();
    let link = client.attach_receiver("work", 0);
    let prefetched = drain(&mut client, link, 0);
    let id = client.declare(coordinator);
    client.settle(prefetched[0].delivery_id, ACCEPTED, Some(&id));
    assert_eq!(client.discharge(coordinator, &id, true), Some(true));
    prefetched[1..].iter().for_each(|one| client.settle(one.delivery_id, RELEASED, None));
    client.flow(link, 100, 2, false);
    let again = [(); 2].map(|()| client.receive().unwrap());
    assert_eq!(bodies(&again), text_values(0..2));
    assert_eq!(again.map(|message| message.delivery_count), [1, 0]);
    site.shut_down();
}

#[test]
fn a_browser_leaves_out_acknowledged_messages() {
    let site = gateway_cluster(&[]);
    let mut client = connect(&site, "a");
    fill_work_queue(&mut client);
    let link = client
        .attach_filtered_receiver("work", 0, selector_filter(text("n NOT IN (0, 4, 5, 8)")))
        .unwrap();
    for message in drain(&mut client, link, 0) {
        client.settle(message.delivery_id, ACCEPTED, None);
    }
    client.close();
    let mut client = connect(&site, "a");
    let queue = client.attach_sender("work");
    client.send(queue, "10", &[("n", AmqpValue::Long(10))], None).unwrap();
    let browser = client.attach_browser("work", AmqpValue::Null);
    assert_eq!(bodies(&drain(&mut client, browser, 0)), text_values([0, 4, 5, 8, 10]));
    let browser = client.attach_browser("work", selector_filter(text("n > 0 AND n <> 4")));
    assert_eq!(bodies(&drain(&mut client, browser, 0)), text_values([5, 8, 10]));
    site.shut_down();
}

#[test]
fn expired_messages_block_no_queue_and_others_that_do_are_reported() {
    let mut site = Cluster::single().broker_flags(&["--shards=1", "--max-pop-unwanted=50"]).start();
    site.run(async |native| {
        let producer = native.producer("service").build().await.unwrap();
        for (topic, expires) in [("replies", "1"), ("stuck", "9000000000000")] {
            native.admin().create_topic(TopicSpec::new(topic).queues(1)).await.unwrap();
            let mut messages =
                vec![Message::new(topic, "old").property("amqp.expires", expires); 120];
            messages.insert(0, Message::new(topic, "kept"));
            messages.push(Message::new(topic, "new").property("JMSCorrelationID", "new"));
            send_all(&producer, messages).await;
        }
    });
    site.add_gateway(&[METRICS_FLAG]);
    let mut client = connect(&site, "a");
    for queue in ["replies", "stuck"] {
        client
            .attach_filtered_receiver(queue, 1, selector_filter(text("JMSCorrelationID = 'new'")))
            .unwrap();
    }
    assert_eq!(client.receive().unwrap().body, text("new"));
    eventually("the drops are counted", || {
        site.gateway().metric("ringmq_gateway_messages_dropped_total") == 120.0
    });
    assert_eq!(drain_queue(&site, "replies"), [text("kept")]);
    for line in ["doctor", "group describe stuck"] {
        site.cli(line).eventually(|output| output.text().contains("max_pop_unwanted"));
    }
    site.shut_down();
}

#[test]
fn a_transaction_sends_to_any_queue_with_priorities_and_delays() {
    let site = gateway_cluster(&[]);
    site.create_topic(TopicSpec::new("urgent").queues(10).message_type(MessageType::Priority));
    site.create_topic(TopicSpec::new("plain").message_type(MessageType::Normal));
    let mut client = connect(&site, "a");
    let [plain, urgent, later] =
        ["plain", "urgent", "later"].map(|queue| client.attach_sender(queue));
    let coordinator = client.attach_coordinator();
    let now_ms = || UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let mut due_ms = 0;
    for (body, fails) in [("rolled back", true), ("committed", false)] {
        let id = client.declare(coordinator);
        let mut send = |link, body: &str, sections: &[AmqpValue]| {
            let state = client.send_with(link, body, sections, Some(&id)).unwrap();
            assert!(has_descriptor(state.field(1), ACCEPTED), "{state:?}");
        };
        (0..20).for_each(|number| send(plain, &number.to_string(), &[]));
        for priority in [1, 9, 5] {
            let header = described_list(0x70, &[AmqpValue::Bool(true), AmqpValue::Ubyte(priority)]);
            send(urgent, &priority.to_string(), &[header]);
        }
        due_ms = now_ms() + 1_500;
        let due = AmqpValue::Map(vec![symbol("x-opt-delivery-time"), AmqpValue::Long(due_ms)]);
        send(later, body, &[AmqpValue::Described(0x72, Box::new(due))]);
        assert_eq!(client.discharge(coordinator, &id, fails), Some(true));
    }
    client.attach_receiver("later", 1);
    let delayed = client.receive().unwrap();
    assert!(now_ms() >= due_ms, "it came early");
    assert_eq!(delayed.body, text("committed"));
    assert_eq!(delayed.application_properties, AmqpValue::Map(Vec::new()));
    assert_eq!(drain_queue(&site, "plain"), text_values(0..20));
    assert_eq!(drain_queue(&site, "urgent"), text_values([9, 5, 1]));
    site.shut_down();
}
