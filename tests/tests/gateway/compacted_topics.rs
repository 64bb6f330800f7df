//! Compacted topics, in which gateways share state that must outlive them. Runs the gateway's code
//! against a real broker.

use bytes::Bytes;
use ringmq::Client;
use ringmq_gateway_base::compacted::CompactedTable;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT};
use std::sync::Arc;

const TOPIC: &str = "gateway-table";

async fn open(client: &Client) -> Arc<CompactedTable> {
    CompactedTable::open(client, TOPIC, WAIT_TIMEOUT).await.unwrap()
}

fn some_bytes(value: &'static str) -> Option<Bytes> {
    Some(Bytes::from_static(value.as_bytes()))
}

#[test]
fn gateways_agree_on_the_newest_value_of_each_key_also_after_a_crash() {
    let site = Cluster::single().start();
    site.run(async |client| {
        // Both calls race to create the topic.
        let (one, other) = tokio::join!(open(&client), open(&client));
        let mut changes = other.changes();
        let first = one.put("a key", "1").await.unwrap();
        assert_eq!(one.get("a key"), some_bytes("1"));
        // After writing a key, a gateway has seen all earlier writes to it.
        let second = other.put("a key", "2").await.unwrap();
        assert!(first.queue == second.queue && first.offset < second.offset);
        for (position, value) in [(first, "1"), (second, "2")] {
            let change = changes.recv().await.unwrap();
            assert_eq!((&*change.key, change.value), ("a key", some_bytes(value)));
            assert_eq!(change.position, position);
        }
        for number in 0..100 {
            one.put(&format!("n/{number:02}"), number.to_string()).await.unwrap();
        }
        one.delete("n/07").await.unwrap();
        other.refresh().await.unwrap();
        assert_eq!((other.get("n/07"), other.get("n/99")), (None, some_bytes("99")));
        assert_eq!((one.get("n/07"), one.get("n/08"), one.count()), (None, some_bytes("8"), 100));
    });
    for _ in 0..2 {
        site.first_broker().kill_and_restart();
        site.run(async |client| {
            let table = open(&client).await;
            assert_eq!((table.count(), table.get("a key")), (100, some_bytes("2")));
            let mut found = Vec::new();
            let mut after = None;
            let mut pages = 0;
            loop {
                let page = table.page("n/", after.as_deref(), 30, |key| key.ends_with('1'));
                found.extend(page.0.into_iter().map(|found| (*found.key).to_owned()));
                after = page.1;
                pages += 1;
                if after.is_none() {
                    break;
                }
            }
            let expected = (0..10).map(|number| format!("n/{number}1"));
            assert_eq!((found, pages), (expected.collect::<Vec<_>>(), 4));
            let mut scan = table.pages("n/", 30);
            let mut sizes = Vec::new();
            while let Some(page) = scan.next_page().await {
                sizes.push(page.len());
            }
            assert_eq!(sizes, [30, 30, 30, 9]);
        });
    }
    site.shut_down();
}

#[test]
fn a_compacted_topic_is_followed_across_broker_restarts() {
    // Each start of the broker takes a new port.
    let site = Cluster::single().broker_flags(&["--port=0"]).start();
    let client = site.block_on(site.connect());
    let table = site.block_on(open(&client));
    for number in 0..3 {
        site.first_broker().kill_and_restart();
        site.block_on(table.put("key", number.to_string())).unwrap();
        assert_eq!(table.get("key"), Some(number.to_string().into()));
    }
    site.block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
    site.shut_down();
}
