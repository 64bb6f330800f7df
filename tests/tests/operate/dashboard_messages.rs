//! The dashboard's message browser over HTTP: paging shows every match of a search exactly once,
//! and it names what it could not read.

use crate::operate::dashboard::{fetch_page, run_footer_command, unescape_html, wait_for_text};
use ringmq::{Client, Compression, Message, Queue, Record, TopicSpec};
use ringmq_test_kit::dashboard::{get, start_dashboard};
use ringmq_test_kit::messages::{pull_topic, send_all, wait_for_topic};
use ringmq_test_kit::{
    Cluster, ServerProcess, assert_contains, eventually, run_checked, sorted, until,
};
use ringmq_tests::corruption::{flip_bit, shard_files_with_used_len};
use ringmq_tests::random::SeededRng;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const BROKERS: [&str; 2] = ["broker-a", "broker-b"];

/// The bodies of a page's messages, from the top. Each is a number.
fn message_bodies(html: &str) -> Vec<usize> {
    let cells = html.split("wide mono\">").skip(1);
    cells.map(|cell| cell.split('<').next().unwrap().trim().parse().unwrap()).collect()
}

/// The target of the link with this text.
fn link_target(html: &str, text: &str) -> Option<String> {
    let (before, _) = html.split_once(&format!("\">{text}</a>"))?;
    Some(format!("/messages{}", unescape_html(before.rsplit_once("href=\"")?.1)))
}

/// Follows the links with this text. Returns the bodies of each page, and the last page.
fn follow_links(dashboard: &ServerProcess, path: &str, text: &str) -> (Vec<Vec<usize>>, String) {
    let mut html = fetch_page(dashboard, path);
    let mut pages = vec![message_bodies(&html)];
    while let Some(next) = link_target(&html, text) {
        assert!(pages.len() < 200, "{path} does not end");
        html = fetch_page(dashboard, &next);
        pages.push(message_bodies(&html));
    }
    (pages, html)
}

fn sorted_bodies(pages: &[Vec<usize>]) -> Vec<usize> {
    sorted(pages.concat())
}

fn body_number(record: &Record) -> usize {
    std::str::from_utf8(record.body()).unwrap().parse().unwrap()
}

/// Sends numbered messages to random queues of `orders`, most of them to the first ones.
async fn send_numbered(
    client: &Client,
    random: &mut SeededRng,
    brokers: &[&str],
    numbers: std::ops::Range<usize>,
) {
    let messages: Vec<Message> = numbers
        .map(|number| {
            let id = random.below(3).min(random.below(3)) as u32;
            Message::new("orders", number.to_string())
                .queue(Queue::new("orders", *random.pick(brokers), id))
                .tag(["new", "paid", "lost"][number % 3])
                .keys([format!("k{}", number % 2), format!("rare{}", number % 97)])
                .property("amount", number.to_string())
        })
        .collect();
    send_all(&client.producer("shop").build().await.unwrap(), messages).await;
}

/// All messages of `orders`, sorted as in the message browser.
async fn stored_records(client: &Client) -> Vec<Record> {
    let mut records = pull_topic(client, "orders").await.unwrap();
    records.sort_by_key(|record| (record.stored_at(), record.queue().clone(), record.offset()));
    records
}

/// Waits until the next message has a later store time than all before it.
async fn wait_for_clock_tick() {
    let later = SystemTime::now() + Duration::from_millis(2);
    until("the clock moves", async || SystemTime::now() > later).await;
}

fn format_rfc3339(at: SystemTime) -> String {
    let since = at.duration_since(UNIX_EPOCH).unwrap();
    let at = format!("@{}", since.as_secs());
    let seconds = run_checked(std::process::Command::new("date").args(["-u", "+%FT%T", "-d", &at]));
    format!("{}.{:03}Z", seconds.trim(), since.subsec_millis())
}

#[test]
fn pages_have_each_message_of_a_search_once_in_both_directions() {
    let cluster = Cluster::builder().brokers(&BROKERS).topic("orders", 3).start();
    let records = cluster.run(async |client| {
        let mut random = SeededRng::new(7);
        let mut sent = 0;
        // In some batches, more messages share a store time than fit on a page.
        for count in [3, 40, 260, 1, 70, 30, 200, 16] {
            send_numbered(&client, &mut random, &BROKERS, sent..sent + count).await;
            sent += count;
            wait_for_clock_tick().await;
        }
        stored_records(&client).await
    });
    let dashboard = start_dashboard(&cluster, &[]);
    let from = records[43].stored_at();
    let until = records[404].stored_at();
    let range = format!("from={}&until={}", format_rfc3339(from), format_rfc3339(until));
    let is_in_range = |record: &Record| (from..until).contains(&record.stored_at());
    let has_key = |record: &Record, key: &str| record.keys().contains(&key);
    type RecordPredicate<'a> = &'a dyn Fn(&Record) -> bool;
    let oldest_first: [(String, RecordPredicate<'_>); 9] = [
        (format!("orders+{}", format_rfc3339(from)), &|record| record.stored_at() >= from),
        ("orders+-10m".into(), &|_| true),
        ("orders+@20".into(), &|record| record.offset() >= 20),
        (format!("orders&{range}"), &is_in_range),
        ("orders&from=first&tag=paid+||+lost".into(), &|record| record.tag() != Some("new")),
        ("orders&from=first&key=k1".into(), &|record| has_key(record, "k1")),
        ("orders&from=2020-01-01+10:00&key=rare5".into(), &|record| has_key(record, "rare5")),
        (format!("orders&{range}&key=k0&tag=new"), &|record| {
            is_in_range(record) && body_number(record).is_multiple_of(6)
        }),
        ("orders&from=5&until=70&queue=broker-b".into(), &|record| {
            record.broker() == "broker-b" && (5..70).contains(&record.offset())
        }),
    ];
    let newest_first: [(String, RecordPredicate<'_>); 6] = [
        ("orders".into(), &|_| true),
        ("orders+k0".into(), &|record| has_key(record, "k0")),
        ("orders+rare9".into(), &|record| has_key(record, "rare9")),
        ("orders+broker-a/0".into(), &|record| {
            record.broker() == "broker-a" && record.queue().id == 0
        }),
        (format!("orders&until={}", format_rfc3339(until)), &|record| record.stored_at() < until),
        ("orders&sql=amount+%3E+99+AND+TAGS+%3D+%27paid%27".into(), &|record| {
            body_number(record) > 99 && record.tag() == Some("paid")
        }),
    ];
    for (searches, onwards, back) in
        [(&oldest_first[..], "Newer", "Older"), (&newest_first[..], "Older", "Newer")]
    {
        for (search, matches) in searches {
            let mut expected: Vec<usize> =
                records.iter().filter(|one| matches(one)).map(body_number).collect();
            assert!(!expected.is_empty(), "{search}");
            if onwards == "Older" {
                expected.reverse();
            }
            let (pages, last) = follow_links(&dashboard, &format!("/messages?q={search}"), onwards);
            assert_eq!(pages.concat(), expected, "{search}");
            assert!(pages.iter().all(|page| page.len() <= 50), "{search}");
            run_footer_command(&last);
            let Some(path) = link_target(&last, back) else {
                assert_eq!(pages.len(), 1, "{search}");
                continue;
            };
            let (mut pages, _) = follow_links(&dashboard, &path, back);
            pages.reverse();
            pages.push(message_bodies(&last));
            assert_eq!(pages.concat(), expected, "{search}, backwards");
        }
    }
    let newest: Vec<usize> = records.iter().rev().take(20).map(body_number).collect();
    assert_eq!(message_bodies(&fetch_page(&dashboard, "/topics/orders")), newest);
    // A search by queue and offset finds exactly that message, or none.
    assert_eq!(message_bodies(&fetch_page(&dashboard, "/messages?q=orders+broker-a/0@7")).len(), 1);
    assert!(
        fetch_page(&dashboard, "/messages?q=orders+broker-a/0@9999&open=1")
            .contains("No message in")
    );
    cluster.shut_down();
}

#[test]
fn an_offline_broker_is_named_and_its_messages_follow_when_it_returns() {
    let cluster = Cluster::builder().brokers(&BROKERS).topic("orders", 3).start();
    cluster.run(async |client| {
        send_numbered(&client, &mut SeededRng::new(1), &BROKERS, 0..400).await;
    });
    let dashboard = start_dashboard(&cluster, &[]);
    let first = fetch_page(&dashboard, "/messages?q=orders&from=first");
    let offline_notice = "Broker broker-b is offline";
    // The name server still lists a broker that hangs.
    cluster.broker("broker-b").freeze();
    let frozen = fetch_page(&dashboard, "/messages?q=orders");
    assert!(frozen.contains(offline_notice) && message_bodies(&frozen).len() == 50, "{frozen}");
    cluster.broker("broker-b").thaw();
    cluster.broker("broker-b").stop();
    let second = wait_for_text(&dashboard, &link_target(&first, "Newer").unwrap(), offline_notice);
    assert!(message_bodies(&second).len() == 50 && !second.contains("broker-b/"), "{second}");
    for path in ["/topics/orders", "/messages?q=unknown-key", "/find?q=unknown-key"] {
        wait_for_text(&dashboard, path, offline_notice);
    }
    let offline_only =
        wait_for_text(&dashboard, "/messages?q=orders&queue=broker-b", offline_notice);
    assert!(!offline_only.contains("No message"), "{offline_only}");
    // This search has never seen the broker.
    let newest = wait_for_text(&dashboard, "/messages?q=orders", offline_notice);
    cluster.broker("broker-b").start();
    eventually("the broker is read again", || {
        !fetch_page(&dashboard, "/messages?q=orders").contains(offline_notice)
    });
    let all: Vec<usize> = (0..400).collect();
    let (mut pages, _) = follow_links(&dashboard, &link_target(&second, "Newer").unwrap(), "Newer");
    pages.extend([message_bodies(&first), message_bodies(&second)]);
    assert_eq!(sorted_bodies(&pages), all);
    let (mut pages, _) = follow_links(&dashboard, &link_target(&newest, "Older").unwrap(), "Older");
    pages.push(message_bodies(&newest));
    assert_eq!(sorted_bodies(&pages), all);
    cluster.shut_down();
}

#[test]
fn a_corrupt_message_is_named_and_those_around_it_are_shown() {
    let cluster = Cluster::builder().broker("broker-a").topic("orders", 1).start();
    cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        for number in 0..5 {
            let message = Message::new("orders", number.to_string()).key(format!("mark-{number}"));
            let _ = producer.send(message).await.unwrap();
        }
    });
    cluster.first_broker().stop();
    for (path, _) in (0..2).flat_map(|shard| {
        shard_files_with_used_len(&cluster.first_broker().directory(), shard, ".log")
    }) {
        let bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(6).position(|text| text == b"mark-2") {
            flip_bit(&path, 8 * at as u64);
        }
    }
    cluster.first_broker().start();
    cluster.run(async |client| wait_for_topic(&client, "orders").await);
    let dashboard = start_dashboard(&cluster, &[]);
    for (search, expected) in [("orders", [4, 3, 1, 0]), ("orders&from=first", [0, 1, 3, 4])] {
        let html = fetch_page(&dashboard, &format!("/messages?q={search}"));
        assert_contains(&html, &["Queue broker-a/0 has corrupt messages between offsets 2 and 2"]);
        assert_eq!(message_bodies(&html), expected);
    }
    cluster.shut_down();
}

#[test]
fn a_page_reads_a_limited_amount_and_the_next_one_continues() {
    const MESSAGES: usize = 25_000;
    let cluster = Cluster::builder().broker("broker-a").start();
    cluster.run(async |client| {
        let producer =
            client.producer("shop").compression(Compression::None).build().await.unwrap();
        for (topic, queues) in [("orders", 1), ("large", 1), ("wide", 600)] {
            client.admin().create_topic(TopicSpec::new(topic).queues(queues)).await.unwrap();
        }
        let message = |number: usize| match Message::new("orders", number.to_string()) {
            message if number == 0 => message.tag("first").key("first"),
            message if number == MESSAGES - 1 => message.key("last"),
            message => message,
        };
        send_all(&producer, (0..MESSAGES).map(message)).await;
        // Small messages make reads grow before the large ones come.
        let padding = |number: usize| if number < 30 { 3 << 20 } else { 0 };
        let large = |number: usize| {
            Message::new("large", number.to_string() + &" ".repeat(padding(number)))
        };
        send_all(&producer, (0..45).map(large)).await;
        let wide = |id: u32| {
            Message::new("wide", id.to_string()).queue(Queue::new("wide", "broker-a", id))
        };
        send_all(&producer, (0..600).step_by(5).map(wide)).await;
    });
    let dashboard = start_dashboard(&cluster, &[]);
    let html = fetch_page(&dashboard, "/messages?q=orders&tag=first");
    assert!(html.contains("This page stopped at") && html.contains("No match so far"), "{html}");
    assert_eq!(follow_links(&dashboard, "/messages?q=orders&tag=first", "Older").0.concat(), [0]);
    // A key is found by the index, however far away it is.
    assert_eq!(follow_links(&dashboard, "/messages?q=orders+first", "Older").0, [[0]]);
    assert_eq!(
        follow_links(&dashboard, "/messages?q=orders+last&from=first", "Newer").0,
        [[MESSAGES - 1]]
    );
    for (path, text) in [("/messages?q=large", "Older"), ("/messages?q=large&from=first", "Newer")]
    {
        let (pages, _) = follow_links(&dashboard, path, text);
        assert!(pages.len() > 1, "{path}: 90 MiB are too much for one page");
        assert_eq!(sorted_bodies(&pages), (0..45).collect::<Vec<_>>(), "{path}");
    }
    let (mut pages, last) = follow_links(&dashboard, "/messages?q=wide", "Older");
    assert!(last.contains("Only queues 1–512 of 600 are shown"), "{last}");
    pages.extend(follow_links(&dashboard, &link_target(&last, "Next").unwrap(), "Older").0);
    assert_eq!(sorted_bodies(&pages), (0..600).step_by(5).collect::<Vec<_>>());
    cluster.shut_down();
}

#[test]
fn each_limit_of_a_search_has_a_flag() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        for topic in ["orders", "other"] {
            client.admin().create_topic(TopicSpec::new(topic).queues(3)).await.unwrap();
        }
        send_numbered(&client, &mut SeededRng::new(5), &["broker-a"], 0..40).await;
        send_all(&client.producer("p").build().await.unwrap(), [Message::new("other", "0")]).await;
    });
    // Whether a page takes longer than a millisecond depends on the machine.
    for (flag, min_pages) in
        [("--browse-messages=1", 2), ("--browse-bytes=1", 2), ("--browse-time=1ms", 1)]
    {
        let (pages, _) =
            follow_links(&start_dashboard(&cluster, &[flag]), "/messages?q=orders", "Older");
        assert!(pages.len() >= min_pages, "{flag}");
        assert_eq!(sorted_bodies(&pages), (0..40).collect::<Vec<_>>(), "{flag}");
    }
    let narrow =
        start_dashboard(&cluster, &["--browse-queues=2", "--search-topics=1", "--search-time=1m"]);
    wait_for_text(&narrow, "/messages?q=orders", "Only queues 1–2 of 3 are shown");
    wait_for_text(&narrow, "/messages?q=k1", "Only 1 of 2 topics were searched");
    for invalid in [
        "browse-messages=0",
        "browse-bytes=0",
        "browse-queues=0",
        "search-topics=0",
        "browse-time=0s",
        "search-time=2h",
    ] {
        let output = cluster.cli(&format!("dashboard --port=0 --{invalid}")).output();
        let flag = invalid.split('=').next().unwrap();
        assert!(output.code != Some(0) && output.stderr.contains(flag), "{output:?}");
    }
    cluster.shut_down();
}

#[test]
fn the_tail_gets_each_new_message_once_also_from_new_queues() {
    let cluster = Cluster::builder().brokers(&BROKERS).start();
    let dashboard = start_dashboard(&cluster, &[]);
    cluster.run(async |client| {
        let admin = client.admin();
        let mut random = SeededRng::new(3);
        admin.create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
        send_numbered(&client, &mut random, &BROKERS, 0..10).await;
        let tails = ["/messages?q=orders&tail=1", "/messages?q=orders&key=k1&tail=1"];
        let tails = tails.map(|path| fetch_page(&dashboard, path));
        wait_for_clock_tick().await;
        send_numbered(&client, &mut random, &BROKERS, 10..300).await;
        admin.alter_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        let producer = cluster.connect().await.producer("shop").build().await.unwrap();
        let late =
            Message::new("orders", "301").key("k1").queue(Queue::new("orders", "broker-b", 3));
        let _ = producer.send(late).await.unwrap();
        for (mut html, step) in tails.into_iter().zip([1, 2]) {
            let expected: Vec<usize> = (step - 1..300).step_by(step).chain([301]).collect();
            let mut pages = vec![message_bodies(&html)];
            let mut was_behind = false;
            eventually("the tail has all messages", || {
                html = fetch_page(
                    &dashboard,
                    &link_target(&html, "Show what has arrived since").unwrap(),
                );
                was_behind |= html.contains("messages behind");
                pages.push(message_bodies(&html));
                pages.concat().len() >= expected.len()
            });
            assert_eq!(sorted_bodies(&pages), expected);
            assert!(was_behind);
        }
    });
    cluster.shut_down();
}

#[test]
fn an_invalid_search_is_rejected_with_its_reason() {
    let cluster = Cluster::single().topic("orders", 3).start();
    cluster.run(async |client| {
        send_numbered(&client, &mut SeededRng::new(5), &["broker-a"], 0..60).await;
        let producer = client.producer("shop").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "60").key("1402")).await.unwrap();
    });
    let dashboard = start_dashboard(&cluster, &[]);
    for (search, reason) in [
        ("orders&from=yesterday", "neither a time nor an offset"),
        ("orders&until=%3Cscript%3E", "Until: “&#60;script&#62;”"),
        ("orders&from=-1m&until=-2m", "is before From"),
        ("orders&sql=amount+%3E", "SQL: "),
        ("orders&tag=a+||+*", "Tag: "),
        ("orders&queue=broker-a/3", "has no queue broker-a/3"),
        ("orders&after=x", "incomplete"),
        ("nothing&tag=paid", "There is no topic “nothing”"),
    ] {
        let (status, _, html) = get(&dashboard, &format!("/messages?q={search}"));
        assert!(status == 400 && html.contains(reason), "{search}: {status} {html}");
    }
    assert_eq!(
        message_bodies(&fetch_page(&dashboard, "/messages?q=orders+1402")),
        [60],
        "it is no time"
    );
    for from in ["2020-01-30", "2020-01-30T09:00%2B08:00", "-99999d", "@0"] {
        assert_eq!(
            message_bodies(&fetch_page(&dashboard, &format!("/messages?q=orders&from={from}")))
                .len(),
            50,
            "{from}"
        );
    }
    // However a link's cursor is corrupted, the response is a complete page with status 200 or 400.
    let older = link_target(&fetch_page(&dashboard, "/messages?q=orders"), "Older").unwrap();
    let cursor = older.split_once("before=").unwrap().1;
    let mut random = SeededRng::new(11);
    for _ in 0..150 {
        let mut text = cursor.to_owned();
        for _ in 0..random.between(1, 3) {
            let at = random.index(text.len());
            let parts = ["", ".", "*", "-", "0", "ffffffff", "ffffffffffffffff", "%25ff", "%C3%A9"];
            text.replace_range(at..=at, parts[random.index(parts.len())]);
        }
        let side = random.pick(&["before", "after"]);
        let extra_query = random.pick(&["", "&key=k1", "&from=-1m"]);
        let (status, _, html) =
            get(&dashboard, &format!("/messages?q=orders{extra_query}&{side}={text}"));
        assert!([200, 400].contains(&status) && html.contains("</html>"), "{text}: {status}");
    }
    cluster.shut_down();
}
