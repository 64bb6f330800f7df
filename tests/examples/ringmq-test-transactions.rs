//! A producer of transactions, to be killed: `ringmq-test-transactions NAMESRV FIRST TASKS`.
//!
//! It begins transactions numbered from FIRST on, and prints `begun N`, `committed N` or `rolled N` when the broker has said
//! so. How the local transaction of a number ends follows from the number, so each producer of the group knows it. With
//! TASKS 0 it only responds to check-backs. It ends when stdin does.
#![allow(clippy::unwrap_used, missing_docs)]

use ringmq::{Client, Message, Resolution};
use ringmq_tests::transactions::{LocalOutcome, local_outcome};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

#[tokio::main]
async fn main() {
    let args: Vec<String> = std::env::args().collect();
    let [_, namesrv, first, tasks] = &args[..] else { panic!("NAMESRV FIRST TASKS") };
    let client = Client::connect(namesrv.as_str()).await.unwrap();
    let producer = client.producer("shop").transactional(|record| async move {
        match local_outcome(String::from_utf8_lossy(record.body()).parse().unwrap()) {
            LocalOutcome::Succeeds => Resolution::Commit,
            LocalOutcome::Fails => Resolution::Rollback,
        }
    });
    let producer = producer.build().await.unwrap();
    let next = Arc::new(AtomicU64::new(first.parse().unwrap()));
    for _ in 0..tasks.parse().unwrap() {
        let producer = producer.clone();
        let next = Arc::clone(&next);
        tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                // What fails is a broker that is being killed: its producers are asked later.
                let message = Message::new("orders", number.to_string());
                let Ok(transaction) = producer.begin(message).await else { continue };
                println!("begun {number}");
                match local_outcome(number) {
                    // This one leaves the end to the broker's question.
                    _ if number % 16 == 15 => {}
                    LocalOutcome::Succeeds => {
                        if transaction.commit().await.is_ok() {
                            println!("committed {number}");
                        }
                    }
                    LocalOutcome::Fails => {
                        if transaction.rollback().await.is_ok() {
                            println!("rolled {number}");
                        }
                    }
                }
            }
        });
    }
    tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()))
        .await
        .unwrap()
        .unwrap();
}
