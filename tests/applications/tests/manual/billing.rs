//! The application of `docs/clients/testing.md`, as it is printed there.

use ringmq::{Client, Filter, Message, Record, TopicSpec};
use std::{error::Error, time::Duration};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

fn invoice(order: &Record) -> Result<Message> {
    let customer = order.property("customer").ok_or("the order has no customer")?;
    Ok(Message::new("invoices", format!("invoice for {customer}")))
}

async fn serve(namesrv: &str, stop: impl Future) -> Result<()> {
    let client = Client::connect(namesrv).await?;
    let producer = client.producer("billing").build().await?;
    let listener = move |order: Record| {
        let producer = producer.clone();
        async move {
            let _receipt = producer.send(invoice(&order)?).await?;
            Result::Ok(())
        }
    };
    let billing = client.push_consumer("billing").subscribe("orders", Filter::all());
    let _consumer = billing.listen(listener).await?;
    stop.await;
    Ok(client.shutdown(Duration::from_secs(20)).await?)
}

#[test]
fn an_invoice_needs_a_customer() -> Result<()> {
    let order = Message::new("orders", "a book");
    assert!(invoice(&Record::from_message(order.clone())?).is_err());
    let order = Record::from_message(order.property("customer", "Ada"))?;
    assert_eq!(invoice(&order)?.body(), "invoice for Ada");
    Ok(())
}

async fn an_order_is_billed(namesrv: &str) -> Result<()> {
    let client = Client::connect(namesrv).await?;
    for topic in ["orders", "invoices"] {
        client.admin().create_topic(TopicSpec::new(topic)).await?;
    }
    let invoices = client.pull_consumer("test").subscribe("invoices", Filter::all());
    let mut invoices = invoices.build().await?;
    let shop = client.producer("shop").build().await?;
    let _receipt = shop.send(Message::new("orders", "a book").property("customer", "Ada")).await?;

    let mut received = Ok(Vec::new());
    serve(namesrv, async { received = invoices.poll(Duration::from_secs(60)).await }).await?;
    assert_eq!(received?[0].body(), b"invoice for Ada");
    Ok(client.shutdown(Duration::from_secs(20)).await?)
}

#[test]
fn the_integration_test_passes() -> Result<()> {
    let cluster = ringmq_test_kit::Cluster::single().start();
    cluster.block_on(an_order_is_billed(cluster.namesrv()))
}
