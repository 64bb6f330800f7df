//! Handles the events of each customer in their order, and different customers in parallel.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example ordered_by_customer`.

use ringmq::{Client, Filter, Message, MessageType, TopicSpec};
use std::time::Duration;
use tokio::sync::mpsc;

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    let events = TopicSpec::new("customer-events").message_type(MessageType::Fifo);
    client.admin().ensure_topic(events).await?;

    let (handled, mut all_handled) = mpsc::unbounded_channel();
    let _consumer = client
        .push_consumer("support")
        .subscribe("customer-events", Filter::all())
        .listen_orderly(move |event| {
            let customer = event.group().unwrap_or_default();
            println!("{customer}: {}", String::from_utf8_lossy(event.body()));
            std::future::ready(handled.send(()))
        })
        .await?;

    let producer = client.producer("web-shop").build().await?;
    for step in ["signs up", "orders", "pays"] {
        for customer in ["Ada", "Ben"] {
            // Messages of one message group go to one queue and keep their order.
            let event = Message::new("customer-events", step).group(customer);
            let _receipt = producer.send(event).await?;
        }
    }
    for _ in 1..=6 {
        all_handled.recv().await;
    }
    client.shutdown(Duration::from_secs(10)).await
}
