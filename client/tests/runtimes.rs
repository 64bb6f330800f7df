//! Applications that block their runtime, end it, or have none, against servers in memory.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{FakeCluster, eventually};
use crate::support::message;
use ringmq::{ErrorKind, Message};
use ringmq_test_kit::WAIT_TIMEOUT;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a fake cluster on its own runtime, which the application cannot block.
fn start_servers() -> (Runtime, FakeCluster) {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let fake = runtime.block_on(FakeCluster::start(&["a"]));
    fake.create_topic("t", 1);
    (runtime, fake)
}

/// Runs an application on a single thread, and then ends its runtime.
fn run_application<T>(application: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, application).await.unwrap() })
}

#[test]
fn messages_are_sent_while_a_loop_blocks_between_them() {
    let (_servers, fake) = start_servers();
    run_application(async {
        let producer = fake.client().await.producer("p").build().await.unwrap();
        // Fewer than the 128 operations after which Tokio makes a task yield.
        for _ in (0..100).take_while(|_| fake.stored_count("t") < 20) {
            producer.enqueue(message()).await.unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(fake.stored_count("t") >= 20);
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_send_does_not_time_out_while_its_runtime_is_blocked() {
    let (_servers, fake) = start_servers();
    run_application(async {
        let producer = fake.client().await.producer("p").timeout(SEND_TIMEOUT).max_in_flight(1);
        let producer = producer.build().await.unwrap();
        let block = async {
            for _ in 0..3 {
                std::thread::sleep(SEND_TIMEOUT);
                tokio::task::yield_now().await;
            }
        };
        // The first waits for its route and its connection, and the second for the window.
        let (first, second, ()) =
            tokio::join!(biased; producer.send(message()), producer.send(message()), block);
        first.unwrap();
        second.unwrap();
        assert_eq!(fake.stored_count("t"), 2);
    });
}

#[test]
fn sends_do_not_time_out_while_many_calls_block_between_two_polls_of_the_sockets() {
    let (_servers, fake) = start_servers();
    let runtime = Builder::new_current_thread().event_interval(1000).enable_all().build().unwrap();
    let client = runtime.block_on(fake.client());
    let application = runtime.spawn(async move {
        let producer = client.producer("p").timeout(SEND_TIMEOUT).build().await.unwrap();
        producer.send(message()).await.unwrap();
        let mut sends = Vec::new();
        for _ in 0..24 {
            std::thread::sleep(SEND_TIMEOUT / 10);
            let producer = producer.clone();
            sends.push(tokio::spawn(async move { producer.send(message()).await }));
            // Unlike a yield, these let the producer's driver run without a poll of the sockets.
            for _ in 0..3 {
                tokio::spawn(async {}).await.unwrap();
            }
        }
        for send in sends {
            send.await.unwrap().unwrap();
        }
    });
    runtime.block_on(application).unwrap();
}

#[test]
fn errors_say_that_the_clients_runtime_has_shut_down() {
    let (_servers, fake) = start_servers();
    let (client, producer, delivery) = run_application(async {
        let client = fake.client().await;
        let producer = client.producer("p").build().await.unwrap();
        let delivery = producer.enqueue(message()).await.unwrap();
        (client, producer, delivery)
    });
    run_application(async {
        let later = client.producer("later").build().await.unwrap();
        let errors = [
            producer.send(message()).await.unwrap_err(),
            later.send(message()).await.unwrap_err(),
            later.send(Message::new("other", "x")).await.unwrap_err(),
            client.admin().route("t").await.unwrap_err(),
            client.shutdown(Duration::MAX).await.unwrap_err(),
            delivery.await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
            assert!(error.to_string().contains("runtime in which it was created"), "{error}");
        }
    });
}

#[test]
fn a_client_outlives_other_runtimes_that_used_it() {
    let (servers, fake) = start_servers();
    let client = servers.block_on(fake.client());
    for _ in 0..2 {
        run_application(async { client.producer("p").build().await?.send(message()).await })
            .unwrap();
    }
    assert_eq!(fake.stored_count("t"), 2);
}

#[test]
fn a_runtime_shutdown_resends_no_message() {
    let (servers, fake) = start_servers();
    let client = servers.block_on(fake.client());
    let producer = servers.block_on(client.producer("p").timeout(WAIT_TIMEOUT).build()).unwrap();
    let delivery = run_application(async {
        // Opens the connection in this runtime.
        client.producer("first").build().await?.send(message()).await?;
        fake.with_broker(0, |broker| broker.is_frozen = true);
        producer.enqueue(message()).await
    });
    fake.with_broker(0, |broker| broker.is_frozen = false);
    assert_eq!(servers.block_on(delivery.unwrap()).unwrap_err().kind(), ErrorKind::Unknown);
}

#[test]
fn a_plain_thread_sends_one_way() {
    let (servers, fake) = start_servers();
    let producer = servers.block_on(async { fake.client().await.producer("p").build().await });
    let producer = producer.unwrap();
    producer.send_oneway(message()).unwrap();
    servers.block_on(eventually("it is stored", || fake.stored_count("t") == 1));
}

#[cfg(feature = "blocking")]
#[tokio::test]
async fn the_blocking_client_works_in_spawn_blocking() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    let application = move || {
        let client = ringmq::blocking::Client::connect(&fake.name_server).unwrap();
        let producer = client.producer("p").build().unwrap();
        producer.send(message()).unwrap();
        producer.enqueue(message()).unwrap();
        drop((client, producer));
        assert_eq!(fake.stored_count("t"), 2);
    };
    tokio::task::spawn_blocking(application).await.unwrap();
}

#[cfg(feature = "blocking")]
#[test]
fn dropping_a_blocking_client_flushes_although_a_checker_holds_it() {
    let (_servers, fake) = start_servers();
    fake.with_broker(0, |broker| broker.latency = Duration::from_millis(100));
    let client = ringmq::blocking::Client::builder(&fake.name_server).drop_timeout(WAIT_TIMEOUT);
    let client = client.connect().unwrap();
    let producer = client.producer("p").transactional(move |_| {
        client.admin();
        ringmq::Resolution::Commit
    });
    let producer = producer.build().unwrap();
    for _ in 0..100 {
        producer.enqueue(message()).unwrap();
    }
    drop(producer);
    assert_eq!(fake.stored_count("t"), 100);
}
