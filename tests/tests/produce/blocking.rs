//! The client without async.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::blocking::Client;
use ringmq::{
    ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, Resolution, TopicSpec,
};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

const CLOSING: Duration = Duration::from_secs(10);

/// Threads of this process with this name. Only these tests have such.
fn threads(name: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.join("comm")).ok());
    names.filter(|found| found.trim_end() == name).count()
}

#[test]
fn the_blocking_client_does_what_the_async_one_does() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |_| {});
    let client = Client::connect(site.namesrv()).unwrap();
    let admin = client.admin();
    admin.create_topic(TopicSpec::new("t").queues(1)).unwrap();
    let producer = client.producer("p").build().unwrap();

    // Sends, and their errors.
    let receipt = producer.send(Message::new("t", "0")).unwrap();
    let delivery = producer.enqueue(Message::new("t", "1")).unwrap();
    assert_eq!((receipt.offset, delivery.wait().unwrap().offset), (0, 1));
    producer.send_oneway(Message::new("t", "2")).unwrap();
    producer.flush().unwrap();
    let unknown = producer.send(Message::new("unknown", "")).unwrap_err();
    assert_eq!(unknown.kind(), ErrorKind::NotFound, "{unknown}");

    // Messages with an acknowledgement each.
    let consumer = client.simple_consumer("pop").subscribe("t", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).build().unwrap();
    let mut bodies = Vec::new();
    for message in consumer.messages().take(3) {
        let message = message.unwrap();
        bodies.push(message.body().to_vec());
        message.ack().unwrap();
    }
    assert_eq!(bodies, [b"0", b"1", b"2"]);

    // Positions of its own.
    let pull = client.pull_consumer("pull").subscribe("t", Filter::all());
    let mut pull = pull.from(ConsumeFrom::First).build().unwrap();
    assert_eq!(pull.poll(PATIENCE).unwrap()[0].body(), b"0");
    pull.commit_async().unwrap();
    pull.close(CLOSING).unwrap();

    // Transactions; the broker asks how the second one ended.
    admin.create_topic(TopicSpec::new("tx").message_type(MessageType::Transaction)).unwrap();
    let shop = client.producer("shop").transactional(|_| Resolution::Commit).build().unwrap();
    let paid = shop.begin(Message::new("tx", "paid")).unwrap();
    paid.commit().unwrap().offset().unwrap();
    let forgotten = Message::new("tx", "forgotten").check_after(Duration::from_millis(1));
    let _forgotten = shop.begin(forgotten).unwrap();
    eventually("the broker asks", || admin.open_transactions(1).unwrap().is_empty());

    // On a thread of an async runtime it does not wait, and dropping it does not either.
    let (other, sender) = (client.clone(), producer.clone());
    site.run(async |_| {
        let refused = sender.send(Message::new("t", "3")).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
        drop((other, sender));
    });

    client.shutdown(CLOSING).unwrap();
    let closed = producer.send(Message::new("t", "3")).unwrap_err();
    assert_eq!(closed.kind(), ErrorKind::Closed, "{closed}");
    site.end();
}

#[test]
fn listeners_use_the_blocking_client_and_do_not_keep_it_from_ending() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |_| {});
    let client = Client::connect(site.namesrv()).unwrap();
    let admin = client.admin();
    for topic in ["questions", "answers"] {
        admin.create_topic(TopicSpec::new(topic).queues(1)).unwrap();
    }
    admin.create_group(GroupSpec::new("g").retry_pauses([Duration::ZERO])).unwrap();
    let answers = client.pull_consumer("a").subscribe("answers", Filter::all());
    let mut answers = answers.from(ConsumeFrom::First).build().unwrap();
    let producer = client.producer("p").build().unwrap();
    let answering = producer.clone();
    let consumer = client.push_consumer("g").subscribe("questions", Filter::all());
    let consumer = consumer.listen(move |message| {
        assert!(message.delivery_attempt() > 1, "the first attempt panics");
        answering.send(Message::new("answers", message.body_bytes())).map(drop)
    });
    let consumer = consumer.unwrap();
    let _receipt = producer.send(Message::new("questions", "why")).unwrap();
    assert_eq!(answers.poll(PATIENCE).unwrap()[0].body(), b"why");
    drop((client, admin, producer, answers, consumer));
    eventually("the threads end", || threads("ringmq-client") + threads("ringmq-listener") == 0);

    // A listener call that does not end.
    let client = Client::builder(site.namesrv()).drop_timeout(Duration::from_millis(100));
    let client = client.connect().unwrap();
    let ((called, calls), (hold, held)) = (mpsc::channel(), mpsc::channel::<()>());
    let (called, held) = (Mutex::new(called), Mutex::new(held));
    let consumer = client.push_consumer("stuck").subscribe("questions", Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).listen(move |_| {
        called.lock().unwrap().send(()).unwrap();
        // An error says that the test has let go of it.
        let _ = held.lock().unwrap().recv();
        Ok::<(), ringmq::Error>(())
    });
    let consumer = consumer.unwrap();
    calls.recv_timeout(PATIENCE).unwrap();
    drop((client, consumer));
    eventually("the client ends", || threads("ringmq-client") == 0);
    assert_eq!(threads("ringmq-listener"), 1);
    drop(hold);
    eventually("the listener ends", || threads("ringmq-listener") == 0);
    site.end();
}
