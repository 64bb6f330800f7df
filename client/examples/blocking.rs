//! Sends and receives without async, as a script would.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --features blocking --example blocking`.

use ringmq::blocking::Client;
use ringmq::{Filter, Message, TopicSpec};
use std::time::Duration;

fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876"))?;
    client.admin().ensure_topic(TopicSpec::new("letters"))?;
    let consumer = client.simple_consumer("reader").subscribe("letters", Filter::all()).build()?;

    let producer = client.producer("writer").build()?;
    let receipt = producer.send(Message::new("letters", "Dear reader"))?;
    println!("stored in queue {}", receipt.queue.id);

    for letter in consumer.receive(32, Duration::from_secs(10))? {
        println!("received: {}", String::from_utf8_lossy(letter.body()));
        letter.ack()?;
    }
    client.shutdown(Duration::from_secs(10))
}
