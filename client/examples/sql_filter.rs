//! Receives only messages whose properties match an SQL expression. The broker leaves out the
//! others.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example sql_filter`.

use ringmq::{Client, Filter, Message, TopicSpec};
use std::time::Duration;

#[tokio::main]
async fn main() -> ringmq::Result<()> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    client.admin().ensure_topic(TopicSpec::new("sales")).await?;
    let large = Filter::sql("region = 'eu' AND amount > 100");
    let consumer = client.simple_consumer("tax-office").subscribe("sales", large).build().await?;

    let producer = client.producer("web-shop").build().await?;
    for (item, region, amount) in [("pen", "eu", 3), ("car", "us", 9000), ("bicycle", "eu", 700)] {
        let sale = Message::new("sales", item);
        let sale = sale.property("region", region).property("amount", amount.to_string());
        let _receipt = producer.send(sale).await?;
    }

    for sale in consumer.receive(32, Duration::from_secs(10)).await? {
        let amount = sale.property("amount").unwrap_or_default();
        println!("{} for {amount}", String::from_utf8_lossy(sale.body()));
        sale.ack().await?;
    }
    client.shutdown(Duration::from_secs(10)).await
}
