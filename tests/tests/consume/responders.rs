//! Listeners that reply to requests.

use super::support::with_cluster;
use ringmq::{ConsumeFrom, Filter, GroupSpec, Message, Record};
use ringmq_test_kit::messages::push_from_first;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until, until_ok};

#[test]
fn a_request_whose_requester_has_gone_becomes_a_dead_letter_without_a_retry() {
    let builder =
        Cluster::single().broker_flags(&["--inbox-expiry=100ms", "--shards=1"]).topic("prices", 1);
    with_cluster(builder, async |cluster, client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("shop").max_attempts(16)).await.unwrap();
        let reader = client.pull_consumer("").assign_topic("prices", Filter::all());
        let mut reader = reader.from(ConsumeFrom::First).build().await.unwrap();
        let requester = cluster.new_client().await;
        let producer = requester.producer("customer").build().await.unwrap();
        let request = tokio::select! {
            reply = producer.request(Message::new("prices", "?"), WAIT_TIMEOUT) => panic!("{reply:?}"),
            records = reader.poll(WAIT_TIMEOUT) => records.unwrap().remove(0),
        };
        requester.shutdown(WAIT_TIMEOUT).await.unwrap();
        until("the inbox expires", async || {
            request.reply("").await.is_err_and(|error| error.kind() == ringmq::ErrorKind::NotFound)
        })
        .await;

        let shop = push_from_first(client, "shop", "prices");
        let shop = shop.listen(async |request: Record| {
            request.reply("12 EUR").await.map_err(|_| "no price was sent")
        });
        let shop = shop.await.unwrap();
        until("it is consumed", async || shop.positions().iter().any(|(_, at)| *at == 1)).await;
        shop.close(WAIT_TIMEOUT).await.unwrap();
        let queues = until_ok("a dead letter", async || admin.topic_stats("%DLQ%shop").await).await;
        assert_eq!(queues.iter().map(|queue| queue.max_offset).sum::<u64>(), 1);
    });
}
