//! Every page of the dashboard stays small, however many topics and groups there are and whatever
//! their messages contain. `TEST_SCALE=17` compares 1 000 of each with 10 000.

use crate::operate::dashboard::{fetch_page, unescape_html};
use futures_util::{StreamExt as _, stream};
use ringmq::access::UserSpec;
use ringmq::{Client, Message, MessageType, Queue, Record, Resolution, TopicSpec};
use ringmq_test_kit::dashboard::{get, start_dashboard};
use ringmq_test_kit::messages::send_all;
use ringmq_test_kit::{Cluster, ServerProcess, WAIT_TIMEOUT, eventually, eventually_ok};
use ringmq_test_support::extent::scaled;
use ringmq_tests::print_uncaptured;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

const PAGE_BYTES_MAX: usize = 500_000;
/// The path of the broker's metrics. It is not a dashboard page.
const METRICS_PATH: &str = "/metrics";
/// The metrics have the lag of at most this many pairs of a group and a topic.
const LAGS_MAX: usize = 500;

/// A name of the greatest length that a group may have.
fn longest_name(kind: &str, number: usize) -> String {
    format!("{kind}-{number:05}-{}", "x".repeat(113 - kind.len()))
}

/// Adds topics that the group `wide` reads, and groups that read `orders` and have a dead letter.
async fn add_topics_and_groups(cluster: &Cluster, failed: &Record, numbers: Range<usize>) {
    // Each request waits behind many others.
    let client = cluster.client_builder().request_timeout(WAIT_TIMEOUT).connect().await.unwrap();
    let producer = client.producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
    let adding = numbers.map(async |number| {
        let admin = client.admin();
        let topic = longest_name("topic", number);
        let group = longest_name("group", number);
        admin.create_topic(TopicSpec::new(&*topic).queues(1)).await.unwrap();
        let _ = producer.send(Message::new(&*topic, "x")).await.unwrap();
        client.group_access("wide").commit(&Queue::new(topic, "broker-a", 0), 0).await.unwrap();
        admin.create_group(&*group).await.unwrap();
        let group = client.group_access(group);
        group.commit(failed.queue(), 0).await.unwrap();
        group.return_message(failed, None, true, "it failed").await.unwrap();
    });
    stream::iter(adding).buffer_unordered(64).count().await;
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}

/// Sends messages that expand most when rendered as HTML. Returns the paths of their pages.
async fn send_large_messages(client: &Client) -> Vec<String> {
    let admin = client.admin();
    for (topic, kind) in [
        ("large", MessageType::Normal),
        ("later", MessageType::Delay),
        ("paid", MessageType::Transaction),
    ] {
        admin.create_topic(TopicSpec::new(topic).queues(1).message_type(kind)).await.unwrap();
    }
    let producer = client.producer("shop").transactional(|_| async { Resolution::Unknown });
    let producer = producer.build().await.unwrap();
    let message = |topic: &str, body: String| {
        Message::new(topic, body).key("<".repeat(10_000)).property("note", "<".repeat(20_000))
    };
    let nested = format!("{}{}\"\"{}", "[".repeat(40), "\"\",".repeat(100_000), "]".repeat(40));
    let bodies =
        ["<".repeat(4_000_000), nested.clone()].into_iter().chain(vec!["<".repeat(1000); 60]);
    let receipts = send_all(&producer, bodies.map(|body| message("large", body))).await;
    let later = |_| Message::new("later", "x").deliver_after(Duration::from_secs(3600));
    send_all(&producer, (0..60).map(later)).await;
    let _ = producer.begin(message("paid", nested)).await.unwrap();
    let open = admin.open_transactions(1).await.unwrap();
    let text = receipts[0].message_id;
    let json = receipts[1].message_id;
    vec![
        format!("/message?id={text}"),
        format!("/message?id={text}&as=hex"),
        format!("/message?id={json}"),
        format!("/message/resend?id={text}"),
        format!("/transactions/open?id={}", open[0].id),
    ]
}

const PAGES: [&str; 35] = [
    "/",
    "/groups",
    "/groups?sort=name&page=2",
    "/groups?q=topic-000",
    "/groups/wide",
    "/groups/wide?page=2",
    "/groups/wide/reset?to=first",
    "/groups/wide/reset?to=first&all=1",
    "/groups/wide/consuming",
    "/groups/wide/delete",
    "/topics",
    "/topics?show=system",
    "/topics/orders",
    "/topics/orders/send",
    "/topics/orders/settings",
    "/topics/orders/delete",
    "/topics/large",
    "/new-topic",
    "/messages",
    "/messages?q=orders",
    "/messages?q=large",
    "/messages?q=large&from=first",
    "/messages?q=large&tail=1",
    "/messages?q=4711",
    "/find?q=000",
    "/dead-letters",
    "/brokers",
    "/brokers/broker-a/drain",
    "/delayed",
    "/transactions",
    "/clients",
    "/access",
    "/access/ann",
    "/access/ann/password",
    "/new-user",
];

/// Returns each page's size and the fastest of three load times.
fn measure_page_sizes_and_times(
    cluster: &Cluster,
    dashboard: &ServerProcess,
    paths: &[String],
    count: usize,
) -> Vec<(usize, Duration)> {
    eventually_ok("the dashboard knows all groups and topics", || {
        for (path, text) in [
            ("/topics/orders", format!(" of {count} ")),
            ("/groups/wide", format!(" of {count} ")),
            ("/dead-letters", format!("All {count} groups")),
        ] {
            let html = get(dashboard, path).2.replace('\u{202f}', "");
            if !html.contains(&text) {
                let pager = html.split("\"pager\">").nth(1).and_then(|rest| rest.lines().next());
                return Err(format!("{path} lacks {text:?}: {pager:?}"));
            }
        }
        Ok(())
    });
    eventually("the broker has published the lags", || {
        let metrics = cluster.first_broker().http_get(METRICS_PATH).1;
        metrics.matches("rocketmq_consumer_lag_messages{").count() >= count.min(LAGS_MAX)
    });
    let measure_once = |path: &str| {
        let started = Instant::now();
        let text = match path.strip_prefix("ringmq ") {
            Some(line) => cluster.cli(line).output().stdout,
            None if path == METRICS_PATH => cluster.first_broker().http_get(path).1,
            None => fetch_page(dashboard, path),
        };
        (text.len(), started.elapsed())
    };
    paths
        .iter()
        .map(|path| (0..3).map(|_| measure_once(path)).min_by_key(|(_, took)| *took).unwrap())
        .collect()
}

/// The keys of the rows of all pages of a list. It calls `between_pages` before each further page.
fn row_keys(
    dashboard: &ServerProcess,
    path: &str,
    table: &str,
    mut between_pages: impl FnMut(),
) -> Vec<String> {
    let mut keys = Vec::new();
    let mut query = String::new();
    loop {
        let html = fetch_page(dashboard, &format!("{path}{query}"));
        for table in html.split(&format!("<table id=\"{table}\"")).skip(1) {
            let rows = table.split("</table>").next().unwrap().split("data-row=\"").skip(1);
            keys.extend(rows.map(|row| row.split('"').next().unwrap().to_owned()));
        }
        let Some((before, _)) = html.split_once("\">Next</a>") else { return keys };
        query = unescape_html(before.rsplit_once("href=\"").unwrap().1);
        between_pages();
    }
}

#[test]
fn paging_skips_and_repeats_no_row_when_the_ranking_changes() {
    const QUEUES: usize = 60;
    let cluster = Cluster::builder().broker("a").topic("orders", QUEUES as u32).start();
    let queue = |id: usize| Queue::new("orders", "a", id as u32);
    let send_to = |ids: Range<usize>| {
        cluster.with_client(async |client| {
            let producer = client.producer("shop").build().await.unwrap();
            send_all(&producer, ids.map(|id| Message::new("orders", "x").queue(queue(id)))).await;
        })
    };
    send_to(0..QUEUES);
    cluster.with_client(async |client| {
        for id in 0..QUEUES {
            client.group_access("billing").commit(&queue(id), 1).await.unwrap();
        }
    });
    let dashboard = start_dashboard(&cluster, &[]);
    let all_rows = || row_keys(&dashboard, "/groups/billing", "queues", || {});
    eventually("the dashboard knows all queues", || all_rows().len() == QUEUES);
    let before = all_rows();
    let paged = row_keys(&dashboard, "/groups/billing", "queues", || {
        // The last queue gets the only lag, and so becomes the first.
        send_to(QUEUES - 1..QUEUES);
        eventually("the list is ranked anew", || all_rows()[0] == before[QUEUES - 1]);
    });
    assert_eq!(paged, before);
}

#[test]
fn no_page_exceeds_500_kb_or_grows_faster_than_the_cluster() {
    let many = scaled(600).min(10_000) as usize;
    let few = many / 10;
    let cluster =
        Cluster::builder().broker("broker-a").broker_flags(&["--max-groups=100000"]).start();
    let dashboard = start_dashboard(&cluster, &["--writable"]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        admin.create_group("wide").await.unwrap();
        admin
            .create_user(UserSpec::new("ann").password("a long password").administrator(true))
            .await
            .unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "x").key("4711")).await.unwrap();
        let failed = admin.message(None, receipt.message_id).await.unwrap();
        let mut paths = PAGES.map(str::to_owned).to_vec();
        paths.push(format!("/message?id={}", receipt.message_id));
        paths.extend([METRICS_PATH, "ringmq group ls -o wide", "ringmq doctor"].map(str::to_owned));
        paths.extend(send_large_messages(&client).await);
        add_topics_and_groups(&cluster, &failed, 0..few).await;
        let small = tokio::task::block_in_place(|| {
            measure_page_sizes_and_times(&cluster, &dashboard, &paths, few)
        });
        for (path, table) in [("/topics/orders", "groups"), ("/groups/wide", "queues")] {
            let keys = row_keys(&dashboard, path, table, || {});
            assert_eq!((keys.len(), BTreeSet::from_iter(&keys).len()), (few, few), "{path}");
        }
        add_topics_and_groups(&cluster, &failed, few..many).await;
        let large = tokio::task::block_in_place(|| {
            measure_page_sizes_and_times(&cluster, &dashboard, &paths, many)
        });
        let mut report = format!("pages with {few} and with {many} topics and groups:\n");
        let measured = || paths.iter().zip(small.iter().zip(&large));
        for (path, ((small, short), (large, long))) in measured() {
            report += &format!("{small:>7} {large:>7} B {short:>9.1?} {long:>9.1?}  {path}\n");
        }
        print_uncaptured(report);
        for (path, ((small, _), (large, _))) in measured() {
            if path.starts_with("ringmq ") || path == METRICS_PATH {
                // CLI output and metrics are not paged, and their names and numbers get longer.
                assert!(*small > 0 && *large <= 12 * small, "{path}: {small} and {large} bytes");
                continue;
            }
            assert!(*small.max(large) <= PAGE_BYTES_MAX, "{path} has {small} and {large} bytes");
            assert!(*large <= 10 * small, "{path} grows from {small} to {large} bytes");
        }
    });
    cluster.shut_down();
}
