//! An operator sees applications that fail or hang, and why.

use super::dashboard::fetch_page;
use super::operator_cli::OperatorCli;
use ringmq::{ConsumeFrom, Filter, Message, MessageType, Record, TopicSpec};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until};
use std::time::Duration;

#[test]
fn a_group_that_fails_most_attempts_is_reported_without_any_lag() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("t", 2).start();
    let operator = OperatorCli::new(cluster.namesrv());
    cluster.run(async |client| {
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for number in 0..100 {
            let tag = if number % 5 == 0 { "bad" } else { "good" };
            let _ = producer.send(Message::new("t", "x").tag(tag)).await.unwrap();
        }
        for (group, tags) in [("failing", "bad"), ("working", "*")] {
            let consumer = client.push_consumer(group).subscribe("t", Filter::tags(tags));
            let listener = async |record: Record| match record.tag() {
                Some("bad") => Err("no such card"),
                _ => Ok(()),
            };
            let consumer = consumer.from(ConsumeFrom::First).listen(listener).await.unwrap();
            until("every message had an attempt", async || {
                let _ = consumer.commit().await;
                let total = &cluster.cli(&format!("group describe {group}")).json()["total"];
                total["lag_messages"] == 0 && total["retrying_messages"] == 20
            })
            .await;
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
        let consumer = client.simple_consumer("popping").subscribe("t", Filter::tags("bad"));
        let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        let mut redeliveries = 0;
        while redeliveries < 10 {
            for message in consumer.receive(32, WAIT_TIMEOUT).await.unwrap() {
                redeliveries += u32::from(message.delivery_attempt() > 1);
                message.retry_after(Duration::from_millis(10)).await.unwrap();
            }
        }
    });
    let dashboard = operator.start_dashboard(&[]);
    for group in ["failing", "popping"] {
        operator.wait_for_finding("group_failing", group);
        operator.wait_for_output(&format!("group describe {group}"), 0, "% of attempts fail");
        eventually("the first page names it", || {
            fetch_page(&dashboard, "/").contains(&format!("{group}: this group is failing"))
        });
        let page = fetch_page(&dashboard, &format!("/groups/{group}"));
        assert!(page.contains("of attempts fail") && !page.contains("Keeping up."), "{page}");
    }
    assert!(!operator.wait_for_output("doctor", 1, "failing").contains("group describe working"));
    eventually("the metrics have the failures", || {
        cluster.brokers().map(|it| it.metric("ringmq_consumer_recent_failures")).sum::<f64>()
            >= 50.0
    });
}

#[test]
fn a_queue_stalled_by_its_consumers_memory_limit_is_reported() {
    let cluster = Cluster::single().start();
    let operator = OperatorCli::new(cluster.namesrv());
    cluster.run(async |client| {
        let topic = TopicSpec::new("t").queues(1).message_type(MessageType::Fifo);
        client.admin().create_topic(topic).await.unwrap();
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for _ in 0..20 {
            let _ =
                producer.send(Message::new("t", vec![0; 64 << 10]).group("stuck")).await.unwrap();
        }
        let consumer = client.push_consumer("g").subscribe("t", Filter::all());
        let consumer = consumer.from(ConsumeFrom::First).max_waiting_bytes(1 << 20);
        let _consumer = consumer.listen_orderly(async |_| Err("no such card")).await.unwrap();
        until("the cause is the buffer", async || {
            operator
                .run("group describe g --late-after 1s")
                .stderr
                .contains("has filled the buffer")
        })
        .await;
    });
}

#[test]
fn simple_consumers_of_the_same_application_count_separately() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t")).await.unwrap();
        let mut consumers = Vec::new();
        for client in [client, cluster.new_client().await] {
            let consumer = client.simple_consumer("g").subscribe("t", Filter::all());
            consumers.push(consumer.build().await.unwrap());
        }
        until("both are listed", async || {
            cluster.cli("group ls").json()["groups"][0]["consumers"] == 2
        })
        .await;
    });
}
