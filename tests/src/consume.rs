//! A group's consumer, through the public client.

use ringmq::{Client, ConsumeFrom, Filter};
use ringmq_test_kit::messages::wait_for_topic;
use ringmq_test_kit::{TestRuntime, WAIT_TIMEOUT, eventually};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

/// How often each queue and offset was delivered.
pub type DeliveryCounts = BTreeMap<(u32, u64), u32>;

/// Consumes a topic as a member of a group until `is_enough`, then commits and leaves. A new group
/// starts at the first offset.
pub fn consume(
    namesrv: SocketAddr,
    group: &str,
    topic: &str,
    is_enough: impl Fn(&DeliveryCounts) -> bool + Send + 'static,
) -> DeliveryCounts {
    consume_until(namesrv, group, topic, Box::new(is_enough))
}

/// The part of [`consume`] that is compiled once, and not for each test.
fn consume_until(
    namesrv: SocketAddr,
    group: &str,
    topic: &str,
    is_enough: Box<dyn Fn(&DeliveryCounts) -> bool + Send>,
) -> DeliveryCounts {
    let counts: Arc<Mutex<DeliveryCounts>> = Arc::default();
    let listener_counts = Arc::clone(&counts);
    let seen = Arc::clone(&counts);
    let runtime = TestRuntime::new();
    let consumed = runtime.block_on(async move {
        let client = Client::connect(&namesrv.to_string()).await?;
        wait_for_topic(&client, topic).await;
        let consumer = client.push_consumer(group).subscribe(topic, Filter::all());
        let listener = move |record: ringmq::Record| {
            let queue_offset = (record.queue().id, record.offset());
            *listener_counts.lock().expect("not poisoned").entry(queue_offset).or_default() += 1;
            async { Ok::<(), Infallible>(()) }
        };
        let consumer = consumer.from(ConsumeFrom::First).listen(listener).await?;
        let waiting = tokio::task::spawn_blocking(move || {
            eventually("it is consumed", || is_enough(&seen.lock().expect("not poisoned")));
        });
        waiting.await.expect("enough is consumed in time");
        consumer.close(WAIT_TIMEOUT).await?;
        client.shutdown(WAIT_TIMEOUT).await
    });
    consumed.expect("a consumer joins, consumes and leaves");
    let counts = counts.lock().expect("not poisoned");
    counts.clone()
}
