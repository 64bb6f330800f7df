//! Works until Ctrl-C. Then it finishes the tasks that it began and leaves the others to the next
//! run.
//!
//! Start `ringmq dev`, then `cargo run -p ringmq --example graceful_shutdown`.

use ringmq::{Client, Filter, Message, Record, TopicSpec};
use std::{convert::Infallible, error::Error, time::Duration};

async fn work(task: Record) -> Result<(), Infallible> {
    let name = String::from_utf8_lossy(task.body());
    println!("{name} begins");
    tokio::time::sleep(Duration::from_millis(500)).await;
    println!("{name} is done");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).or_else(|| std::env::var("NAMESRV_ADDR").ok());
    let client = Client::connect(address.as_deref().unwrap_or("127.0.0.1:9876")).await?;
    client.admin().ensure_topic(TopicSpec::new("tasks")).await?;
    let workers = client.push_consumer("workers").subscribe("tasks", Filter::all());
    let _consumer = workers.concurrency(2).listen(work).await?;

    let producer = client.producer("planner").build().await?;
    let tasks = (1..=100).map(|number| Message::new("tasks", format!("task {number}")));
    let _receipts = producer.send_batch(tasks).await?;

    tokio::signal::ctrl_c().await?;
    println!("stopping");
    // Waits for running tasks, commits offsets and leaves the group, within 10 s.
    client.shutdown(Duration::from_secs(10)).await?;
    println!("stopped");
    Ok(())
}
