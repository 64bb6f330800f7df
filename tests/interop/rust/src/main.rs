//! Runs scenarios with the official client for Rust: `interop ENDPOINT [restart]`. Each has a topic and a group with
//! its name, which the other half in `tests/tests/interop/main.rs` creates.

use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

const PATIENCE: Duration = Duration::from_secs(60);

fn options() -> ClientOption {
    let mut options = ClientOption::default();
    options.set_access_url(std::env::args().nth(1).expect("an endpoint"));
    options.set_enable_tls(false);
    options.set_timeout(Duration::from_secs(10));
    options
}

fn producer_options(topic: &str) -> ProducerOption {
    let mut options = ProducerOption::default();
    options.set_topics(vec![topic]);
    options
}

async fn producer(topic: &str) -> Producer {
    let mut producer = Producer::new(producer_options(topic), options()).expect("valid options");
    producer.start().await.expect("the gateway answers");
    producer
}

async fn consumer(topic: &str) -> SimpleConsumer {
    let mut settings = SimpleConsumerOption::default();
    settings.set_topics(vec![topic]);
    settings.set_consumer_group(topic);
    let mut consumer = SimpleConsumer::new(settings, options()).expect("valid options");
    consumer.start().await.expect("the gateway answers");
    consumer
}

/// Receives and acknowledges until there are this many.
async fn receive(
    from: &SimpleConsumer,
    topic: &str,
    filter: FilterExpression,
    count: usize,
) -> Vec<MessageView> {
    let begun = SystemTime::now();
    let mut received = Vec::new();
    while received.len() < count {
        assert!(begun.elapsed().expect("the clock goes on") < PATIENCE, "{topic}: {received:?}");
        let messages = from.receive(topic.to_owned(), &filter).await.expect("the gateway answers");
        for message in messages {
            from.ack(&message).await.expect("the receipt is fresh");
            received.push(message);
        }
    }
    received
}

fn all() -> FilterExpression {
    FilterExpression::new(FilterType::Tag, "*")
}

async fn simple() {
    let sending = producer("simple").await;
    let consumer = consumer("simple").await;
    let message = |amount: &str, body: &str| {
        let message =
            MessageBuilder::builder().set_topic("simple").set_tag("paid").set_keys(vec!["k"]);
        let message = message.set_properties([("amount", amount)].into()).set_body(body.into());
        message.build().expect("a valid message")
    };
    sending.send(message("50", "not wanted")).await.expect("it is stored");
    let sent = sending.send(message("150", "wanted")).await.expect("it is stored");
    let filter = FilterExpression::new(FilterType::Sql, "amount > 100");
    let received = receive(&consumer, "simple", filter, 1).await;
    assert_eq!(received[0].body(), b"wanted");
    assert_eq!((received[0].message_id(), received[0].tag()), (sent.message_id(), Some("paid")));
    assert_eq!((received[0].keys(), received[0].delivery_attempt()), (&["k".to_owned()][..], 1));
    consumer.shutdown().await.expect("it ends");
    sending.shutdown().await.expect("it ends");
}

async fn simple_tag() {
    let sending = producer("simple-tag").await;
    let consumer = consumer("simple-tag").await;
    for tag in ["open", "paid"] {
        let message = MessageBuilder::builder().set_topic("simple-tag").set_tag(tag);
        let message = message.set_body(tag.into()).build().expect("a valid message");
        sending.send(message).await.expect("it is stored");
    }
    let filter = FilterExpression::new(FilterType::Tag, "paid");
    assert_eq!(receive(&consumer, "simple-tag", filter, 1).await[0].body(), b"paid");
}

async fn fifo() {
    let sending = producer("fifo").await;
    let consumer = consumer("fifo").await;
    for number in 0..10 {
        let message = MessageBuilder::fifo_message_builder("fifo", vec![number], "group");
        sending.send(message.build().expect("a valid message")).await.expect("it is stored");
    }
    let received = receive(&consumer, "fifo", all(), 10).await;
    let bodies: Vec<u8> = received.iter().map(|message| message.body()[0]).collect();
    assert_eq!(bodies, (0..10).collect::<Vec<u8>>());
}

async fn delayed() {
    let sending = producer("delayed").await;
    let consumer = consumer("delayed").await;
    let now = || {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs()
            as i64
    };
    let due = now() + 2;
    let message = MessageBuilder::delay_message_builder("delayed", b"late".to_vec(), due);
    sending.send(message.build().expect("a valid message")).await.expect("it is stored");
    let received = receive(&consumer, "delayed", all(), 1).await;
    assert_eq!(received[0].body(), b"late");
    assert!(now() >= due);
}

async fn transaction() {
    let checks = Box::new(|_, _| TransactionResolution::COMMIT);
    let created =
        Producer::new_transaction_producer(producer_options("transaction"), options(), checks);
    let mut sending = created.expect("valid options");
    sending.start().await.expect("the gateway answers");
    let consumer = consumer("transaction").await;
    for (body, commits) in [("rolled back", false), ("committed", true)] {
        let message = MessageBuilder::transaction_message_builder("transaction", body.into());
        let message = message.build().expect("a valid message");
        let begun = sending.send_transaction_message(message).await.expect("it is stored");
        let ended = if commits { begun.commit().await } else { begun.rollback().await };
        ended.expect("it is open");
    }
    let received = receive(&consumer, "transaction", all(), 1).await;
    assert_eq!(received[0].body(), b"committed");
}

/// The group allows two attempts. The other half looks for the dead letter.
async fn dead_letter() {
    let sending = producer("dead-letter").await;
    let consumer = consumer("dead-letter").await;
    let message = MessageBuilder::builder().set_topic("dead-letter").set_body("poison".into());
    sending.send(message.build().expect("a valid message")).await.expect("it is stored");
    let begun = SystemTime::now();
    let mut attempts = Vec::new();
    while attempts.len() < 2 {
        assert!(begun.elapsed().expect("the clock goes on") < PATIENCE, "{attempts:?}");
        // The shortest time. Nobody acknowledges the message, so it comes again after it.
        let invisible = Duration::from_secs(10);
        let received = consumer.receive_with("dead-letter".to_owned(), &all(), 1, invisible).await;
        let received = received.expect("the gateway answers");
        attempts.extend(received.iter().map(MessageView::delivery_attempt));
    }
    assert_eq!(attempts, [1, 2]);
}

/// The broker is killed and started again when half of the messages are sent.
async fn restart() {
    let sending = producer("restart").await;
    let consumer = consumer("restart").await;
    let receiving = tokio::spawn(async move {
        let begun = SystemTime::now();
        let mut received = BTreeSet::new();
        while received.len() < 200 {
            assert!(begun.elapsed().expect("the clock goes on") < 2 * PATIENCE, "{received:?}");
            // An error means that the broker is away.
            for message in consumer.receive("restart".to_owned(), &all()).await.unwrap_or_default()
            {
                received.insert(message.body().to_vec());
                // After an error it may be stored or not, so the message need not come again.
                let _ = consumer.ack(&message).await;
            }
        }
    });
    for number in 0..200 {
        let begun = SystemTime::now();
        loop {
            let message = MessageBuilder::builder().set_topic("restart");
            let message = message.set_body(format!("{number:03}").into_bytes());
            match sending.send(message.build().expect("a valid message")).await {
                Ok(_) => break,
                Err(error) => assert!(begun.elapsed().expect("it goes on") < PATIENCE, "{error}"),
            }
        }
        if number == 100 {
            println!("half");
        }
    }
    receiving.await.expect("all are received");
}

#[tokio::main]
async fn main() {
    // The client writes its log to stderr.
    std::panic::set_hook(Box::new(|panic| println!("{panic}")));
    if std::env::args().nth(2).is_some_and(|name| name == "restart") {
        restart().await;
        println!("restart passed");
        return;
    }
    let scenarios = [
        ("simple", tokio::spawn(simple())),
        ("simple-tag", tokio::spawn(simple_tag())),
        ("fifo", tokio::spawn(fifo())),
        ("dead-letter", tokio::spawn(dead_letter())),
        ("delayed", tokio::spawn(delayed())),
        ("transaction", tokio::spawn(transaction())),
    ];
    for (name, scenario) in scenarios {
        scenario.await.unwrap_or_else(|error| panic!("{name}: {error}"));
        println!("{name} passed");
    }
    println!("6 scenarios passed");
}
