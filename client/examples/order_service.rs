//! Sends orders and collects their payments. A payment that fails is tried again.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example order_service`.

use ringmq::{Client, Filter, GroupSpec, Message, Record, TopicSpec};
use std::time::Duration;
use tokio::sync::mpsc;

/// Called for each order. After an error the order is redelivered.
async fn collect(order: Record, paid: mpsc::UnboundedSender<String>) -> Result<(), &'static str> {
    let name = String::from_utf8_lossy(order.body());
    let attempt = order.delivery_attempt();
    if name == "order 2" && attempt == 1 {
        println!("{name}: the bank does not answer");
        return Err("the bank does not answer");
    }
    println!("{name}: paid at attempt {attempt}");
    paid.send(name.into_owned()).map_err(|_| "the service is ending")
}

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    client.admin().ensure_topic(TopicSpec::new("orders")).await?;

    // The second attempt follows after 1 s and the third after 10 s. After that, the order goes to
    // the dead letters: `ringmq dlq show payments`.
    let pauses = [Duration::from_secs(1), Duration::from_secs(10)];
    let payments = GroupSpec::new("payments").max_attempts(3).retry_pauses(pauses);
    client.admin().create_group(payments).await?;

    let (paid, mut all_paid) = mpsc::unbounded_channel();
    let _consumer = client
        .push_consumer("payments")
        .subscribe("orders", Filter::all())
        .listen(move |order| collect(order, paid.clone()))
        .await?;

    let producer = client.producer("order-service").build().await?;
    for number in 1..=3 {
        let order = Message::new("orders", format!("order {number}")).key(number.to_string());
        let receipt = producer.send(order).await?;
        println!("order {number}: stored in queue {}", receipt.queue.id);
    }
    for _ in 1..=3 {
        all_paid.recv().await;
    }
    client.shutdown(Duration::from_secs(10)).await
}
