//! Reads a topic from offsets that the program keeps itself, here in the file `own-offsets.txt`.
//! Programs that store offsets together with their results, as in one database transaction, handle
//! each message exactly once.
//!
//! Start `ringmq dev`, then run `cargo run -p ringmq --example own_offsets` twice: the second run
//! continues.

use ringmq::{Client, ConsumeFrom, Filter, Message, Queue, SeekTo, TopicSpec};
use std::{error::Error, fmt::Write, fs, time::Duration};

const FILE: &str = "own-offsets.txt";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    client.admin().ensure_topic(TopicSpec::new("payments").queues(1)).await?;
    let producer = client.producer("bank").build().await?;
    for amount in ["10", "20", "30"] {
        let _receipt = producer.send(Message::new("payments", amount)).await?;
    }

    // Without a group, the brokers keep no offsets for this consumer.
    let consumer = client.pull_consumer("").assign_topic("payments", Filter::all());
    let mut consumer = consumer.from(ConsumeFrom::First).build().await?;
    for line in fs::read_to_string(FILE).unwrap_or_default().lines() {
        let [broker, queue, offset] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let queue = Queue::new("payments", broker, queue.parse()?);
        consumer.seek(&queue, SeekTo::Offset(offset.parse()?)).await?;
    }

    for payment in consumer.poll(Duration::from_secs(10)).await? {
        println!("offset {}: {}", payment.offset(), String::from_utf8_lossy(payment.body()));
    }
    let mut lines = String::new();
    for (queue, next_offset) in consumer.positions() {
        writeln!(lines, "{} {} {next_offset}", queue.broker, queue.id)?;
    }
    fs::write(FILE, lines)?;
    Ok(client.shutdown(Duration::from_secs(10)).await?)
}
