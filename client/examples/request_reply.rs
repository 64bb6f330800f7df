//! Asks for a price and waits for the reply of a consumer.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example request_reply`.

use ringmq::{Client, Filter, Message, Record, TopicSpec};
use std::time::Duration;

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    client.admin().ensure_topic(TopicSpec::new("prices")).await?;
    let shop = client.push_consumer("shop").subscribe("prices", Filter::all());
    let _shop =
        shop.listen(|question: Record| async move { question.reply("12 EUR").await }).await?;

    let customer = client.producer("customer").build().await?;
    let question = Message::new("prices", "a book");
    let reply = customer.request(question, Duration::from_secs(10)).await?;
    println!("a book costs {}", String::from_utf8_lossy(reply.body()));
    client.shutdown(Duration::from_secs(10)).await
}
