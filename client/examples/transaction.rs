//! Sends the message of an order exactly if its payment succeeds, also if the program forgets or
//! crashes.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example transaction`.

use ringmq::{Client, Filter, Message, MessageType, Record, Resolution, TopicSpec};
use std::time::Duration;

/// What the database of the shop says about a payment.
fn is_paid(order: &str) -> bool {
    order != "order 2"
}

/// A broker asks this when an order was neither committed nor rolled back.
async fn check(message: Record) -> Resolution {
    let order = String::from_utf8_lossy(message.body());
    println!("{order}: the broker asks how it ended");
    if is_paid(&order) { Resolution::Commit } else { Resolution::Rollback }
}

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    let orders = TopicSpec::new("paid-orders").message_type(MessageType::Transaction);
    client.admin().ensure_topic(orders).await?;
    let consumer = client.simple_consumer("shipping").subscribe("paid-orders", Filter::all());
    let consumer = consumer.build().await?;

    let producer = client.producer("shop").transactional(check).build().await?;
    for order in ["order 1", "order 2", "order 3"] {
        let message = Message::new("paid-orders", order).check_after(Duration::from_secs(1));
        let transaction = producer.begin(message).await?;
        if order == "order 3" {
            println!("{order}: the program forgets to commit");
        } else if is_paid(order) {
            let _receipt = transaction.commit().await?;
        } else {
            transaction.rollback().await?;
        }
    }

    let mut shipped = consumer.messages();
    for _ in 1..=2 {
        let Some(order) = shipped.try_next().await? else { break };
        println!("{}: shipped", String::from_utf8_lossy(order.body()));
        order.ack().await?;
    }
    client.shutdown(Duration::from_secs(10)).await
}
