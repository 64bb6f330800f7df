//! The blocking client API.

use crate::consume::support::CLOSE_TIMEOUT;
use ringmq::blocking::Client;
use ringmq::{
    ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, Resolution, TopicSpec,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error_kind, eventually};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

/// Counts this process's threads with this name. Only the tests in this file start such threads.
fn count_threads(name: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.join("comm")).ok());
    names.filter(|found| found.trim_end() == name).count()
}

#[test]
fn the_blocking_client_does_what_the_async_one_does() {
    let cluster = Cluster::single().start();
    let client = Client::connect(cluster.namesrv()).unwrap();
    let admin = client.admin();
    admin.create_topic(TopicSpec::new("t").queues(1)).unwrap();
    let producer = client.producer("p").build().unwrap();

    // Sends, and their errors.
    let receipt = producer.send(Message::new("t", "0")).unwrap();
    let delivery = producer.enqueue(Message::new("t", "1")).unwrap();
    assert_eq!((receipt.offset, delivery.wait().unwrap().offset), (0, 1));
    producer.send_oneway(Message::new("t", "2")).unwrap();
    producer.flush().unwrap();
    assert_error_kind(producer.send(Message::new("unknown", "")), ErrorKind::NotFound);

    // A simple consumer acknowledges each message.
    let consumer = client.simple_consumer("pop").subscribe("t", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).build().unwrap();
    let mut bodies = Vec::new();
    for message in consumer.messages().take(3) {
        let message = message.unwrap();
        bodies.push(message.body().to_vec());
        message.ack().unwrap();
    }
    assert_eq!(bodies, [b"0", b"1", b"2"]);

    // A pull consumer manages its own offsets.
    let pull = client.pull_consumer("pull").subscribe("t", Filter::all());
    let mut pull = pull.from(ConsumeFrom::First).build().unwrap();
    assert_eq!(pull.poll(WAIT_TIMEOUT).unwrap()[0].body(), b"0");
    pull.commit_async().unwrap();
    pull.close(CLOSE_TIMEOUT).unwrap();

    // Transactions; the second is resolved by a check-back.
    admin.create_topic(TopicSpec::new("tx").message_type(MessageType::Transaction)).unwrap();
    let shop = client.producer("shop").transactional(|_| Resolution::Commit).build().unwrap();
    let paid = shop.begin(Message::new("tx", "paid")).unwrap();
    paid.commit().unwrap().offset().unwrap();
    let forgotten = Message::new("tx", "forgotten").check_after(Duration::from_millis(1));
    let _forgotten = shop.begin(forgotten).unwrap();
    eventually("the broker asks", || admin.open_transactions(1).unwrap().is_empty());

    // On an async runtime's thread, a call fails instead of blocking, and dropping the client does
    // not block either.
    let other = client.clone();
    let sender = producer.clone();
    cluster.run(async |_| {
        assert_error_kind(sender.send(Message::new("t", "3")), ErrorKind::Invalid);
        drop((other, sender));
    });

    client.shutdown(CLOSE_TIMEOUT).unwrap();
    assert_error_kind(producer.send(Message::new("t", "3")), ErrorKind::Closed);
    cluster.shut_down();
}

#[test]
fn listeners_use_the_blocking_client_and_do_not_prevent_its_shutdown() {
    let cluster = Cluster::single().start();
    let client = Client::connect(cluster.namesrv()).unwrap();
    let admin = client.admin();
    for topic in ["questions", "answers"] {
        admin.create_topic(TopicSpec::new(topic).queues(1)).unwrap();
    }
    admin.create_group(GroupSpec::new("g").retry_pauses([Duration::ZERO])).unwrap();
    let response_consumer = client.pull_consumer("a").subscribe("answers", Filter::all());
    let mut response_consumer = response_consumer.from(ConsumeFrom::First).build().unwrap();
    let producer = client.producer("p").build().unwrap();
    let responder = producer.clone();
    let consumer = client.push_consumer("g").subscribe("questions", Filter::all());
    let consumer = consumer.listen(move |message| {
        assert!(message.delivery_attempt() > 1, "the first attempt panics");
        responder.send(Message::new("answers", message.body_bytes())).map(drop)
    });
    let consumer = consumer.unwrap();
    let _receipt = producer.send(Message::new("questions", "why")).unwrap();
    assert_eq!(response_consumer.poll(WAIT_TIMEOUT).unwrap()[0].body(), b"why");
    drop((client, admin, producer, response_consumer, consumer));
    eventually("the threads end", || {
        count_threads("ringmq-client") + count_threads("ringmq-listener") == 0
    });

    // A listener call that hangs.
    let client = Client::builder(cluster.namesrv()).drop_timeout(Duration::from_millis(100));
    let client = client.connect().unwrap();
    let (call_tx, call_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let call_tx = Mutex::new(call_tx);
    let release_rx = Mutex::new(release_rx);
    let consumer = client.push_consumer("stuck").subscribe("questions", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).listen(move |_| {
        call_tx.lock().unwrap().send(()).unwrap();
        // `recv` fails when the test drops the sender to release the listener.
        let _ = release_rx.lock().unwrap().recv();
        Ok::<(), ringmq::Error>(())
    });
    let consumer = consumer.unwrap();
    call_rx.recv_timeout(WAIT_TIMEOUT).unwrap();
    drop((client, consumer));
    eventually("the client ends", || count_threads("ringmq-client") == 0);
    assert_eq!(count_threads("ringmq-listener"), 1);
    drop(release_tx);
    eventually("the listener ends", || count_threads("ringmq-listener") == 0);
    cluster.shut_down();
}
