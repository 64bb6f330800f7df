//! Sends a reminder that is delivered later, and cancels another one.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example delayed_reminder`.

use ringmq::{Client, Filter, Message, MessageType, TopicSpec};
use std::time::{Duration, Instant};

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    let reminders = TopicSpec::new("reminders").message_type(MessageType::Delay);
    client.admin().ensure_topic(reminders).await?;
    let consumer = client.simple_consumer("mailer").subscribe("reminders", Filter::all());
    let consumer = consumer.build().await?;

    let producer = client.producer("calendar").build().await?;
    let delay = Duration::from_secs(2);
    let sent = Instant::now();
    let tea = Message::new("reminders", "the tea is ready").deliver_after(delay);
    let _receipt = producer.send(tea).await?;
    let meeting = Message::new("reminders", "the meeting begins").deliver_after(delay);
    let receipt = producer.send(meeting).await?;
    // The handle can be stored as text and used by another program.
    if let Some(handle) = receipt.recall_handle() {
        producer.recall(&handle).await?;
        println!("cancelled: the meeting");
    }

    for reminder in consumer.receive(32, Duration::from_secs(30)).await? {
        let text = String::from_utf8_lossy(reminder.body());
        println!("after {} s: {text}", sent.elapsed().as_secs());
        reminder.ack().await?;
    }
    client.shutdown(Duration::from_secs(10)).await
}
