//! The dashboard's message browser over HTTP: its pages have every message of a search once, and it
//! names what it could not read.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::operate::dashboard::{dashboard, get, page, run_footer, unescaped, wait_for};
use ringmq::{Client, Compression, Message, Queue, Record, TopicSpec};
use ringmq_tests::cli::ringmq;
use ringmq_tests::damage::{files, flip};
use ringmq_tests::random::Random;
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, send_all, wait_for_topic};
use ringmq_tests::wait::{eventually, until};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const BROKERS: [&str; 2] = ["broker-a", "broker-b"];

/// The bodies of a page's messages, from the top. Each is a number.
fn bodies(html: &str) -> Vec<usize> {
    let cells = html.split("wide mono\">").skip(1);
    cells.map(|cell| cell.split('<').next().unwrap().trim().parse().unwrap()).collect()
}

/// Where the link with this text leads.
fn link(html: &str, text: &str) -> Option<String> {
    let (before, _) = html.split_once(&format!("\">{text}</a>"))?;
    Some(format!("/messages{}", unescaped(before.rsplit_once("href=\"")?.1)))
}

/// Follows the links with this text. Returns the bodies of each page, and the last page.
fn walk(dashboard: &Process, path: &str, text: &str) -> (Vec<Vec<usize>>, String) {
    let mut html = page(dashboard, path);
    let mut pages = vec![bodies(&html)];
    while let Some(next) = link(&html, text) {
        assert!(pages.len() < 200, "{path} does not end");
        html = page(dashboard, &next);
        pages.push(bodies(&html));
    }
    (pages, html)
}

fn sorted(pages: &[Vec<usize>]) -> Vec<usize> {
    let mut all = pages.concat();
    all.sort_unstable();
    all
}

fn number(record: &Record) -> usize {
    std::str::from_utf8(record.body()).unwrap().parse().unwrap()
}

/// Sends numbered messages to random queues of `orders`, most of them to the first ones.
async fn send(
    client: &Client,
    random: &mut Random,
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

/// All messages of `orders`, in the order of the browser.
async fn stored(client: &Client) -> Vec<Record> {
    let (admin, mut records) = (client.admin(), Vec::new());
    for stats in admin.topic_stats("orders").await.unwrap() {
        let mut next = 0;
        while next < stats.max_offset {
            let pulled = admin.pull(&stats.queue, next, 1000).await.unwrap();
            next = pulled.next_offset;
            records.extend(pulled.records);
        }
    }
    records.sort_by_key(|record| (record.stored_at(), record.queue().clone(), record.offset()));
    records
}

/// Waits until the next message has a later store time than all before it.
async fn tick() {
    let later = SystemTime::now() + Duration::from_millis(2);
    until("the clock moves", async || SystemTime::now() > later).await;
}

/// A time in RFC 3339.
fn stamp(at: SystemTime) -> String {
    let since = at.duration_since(UNIX_EPOCH).unwrap();
    let mut date = std::process::Command::new("date");
    date.args(["-u", "+%FT%T", "-d", &format!("@{}", since.as_secs())]);
    let seconds = String::from_utf8(date.output().unwrap().stdout).unwrap();
    format!("{}.{:03}Z", seconds.trim(), since.subsec_millis())
}

#[test]
fn pages_have_each_message_of_a_search_once_in_both_directions() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &BROKERS, &[]);
    let records = site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
        let (mut random, mut sent) = (Random::new(7), 0);
        // Some batches have more messages with one store time than a page has.
        for count in [3, 40, 260, 1, 70, 30, 200, 16] {
            send(&client, &mut random, &BROKERS, sent..sent + count).await;
            sent += count;
            tick().await;
        }
        stored(&client).await
    });
    let dashboard = dashboard(&site, &[]);
    let (from, until) = (records[43].stored_at(), records[404].stored_at());
    let range = format!("from={}&until={}", stamp(from), stamp(until));
    let is_in = |record: &Record| (from..until).contains(&record.stored_at());
    let has = |record: &Record, key: &str| record.keys().contains(&key);
    type Matches<'a> = &'a dyn Fn(&Record) -> bool;
    let oldest_first: [(String, Matches<'_>); 9] = [
        (format!("orders+{}", stamp(from)), &|record| record.stored_at() >= from),
        ("orders+-10m".into(), &|_| true),
        ("orders+@20".into(), &|record| record.offset() >= 20),
        (format!("orders&{range}"), &is_in),
        ("orders&from=first&tag=paid+||+lost".into(), &|record| record.tag() != Some("new")),
        ("orders&from=first&key=k1".into(), &|record| has(record, "k1")),
        ("orders&from=2020-01-01+10:00&key=rare5".into(), &|record| has(record, "rare5")),
        (format!("orders&{range}&key=k0&tag=new"), &|record| {
            is_in(record) && number(record).is_multiple_of(6)
        }),
        ("orders&from=5&until=70&queue=broker-b".into(), &|record| {
            record.broker() == "broker-b" && (5..70).contains(&record.offset())
        }),
    ];
    let newest_first: [(String, Matches<'_>); 6] = [
        ("orders".into(), &|_| true),
        ("orders+k0".into(), &|record| has(record, "k0")),
        ("orders+rare9".into(), &|record| has(record, "rare9")),
        ("orders+broker-a/0".into(), &|record| {
            record.broker() == "broker-a" && record.queue().id == 0
        }),
        (format!("orders&until={}", stamp(until)), &|record| record.stored_at() < until),
        ("orders&sql=amount+%3E+99+AND+TAGS+%3D+%27paid%27".into(), &|record| {
            number(record) > 99 && record.tag() == Some("paid")
        }),
    ];
    for (searches, onwards, back) in
        [(&oldest_first[..], "Newer", "Older"), (&newest_first[..], "Older", "Newer")]
    {
        for (search, matches) in searches {
            let mut expected: Vec<usize> =
                records.iter().filter(|one| matches(one)).map(number).collect();
            assert!(!expected.is_empty(), "{search}");
            if onwards == "Older" {
                expected.reverse();
            }
            let (pages, last) = walk(&dashboard, &format!("/messages?q={search}"), onwards);
            assert_eq!(pages.concat(), expected, "{search}");
            assert!(pages.iter().all(|page| page.len() <= 50), "{search}");
            run_footer(&last);
            let Some(path) = link(&last, back) else {
                assert_eq!(pages.len(), 1, "{search}");
                continue;
            };
            let (mut pages, _) = walk(&dashboard, &path, back);
            pages.reverse();
            pages.push(bodies(&last));
            assert_eq!(pages.concat(), expected, "{search}, backwards");
        }
    }
    let newest: Vec<usize> = records.iter().rev().take(20).map(number).collect();
    assert_eq!(bodies(&page(&dashboard, "/topics/orders")), newest);
    // One message by its place, and no other one in its stead.
    assert_eq!(bodies(&page(&dashboard, "/messages?q=orders+broker-a/0@7")).len(), 1);
    assert!(
        page(&dashboard, "/messages?q=orders+broker-a/0@9999&open=1").contains("No message in")
    );
    site.end();
}

#[test]
fn an_offline_broker_is_named_and_its_messages_follow_when_it_returns() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &BROKERS, &[]).keeping_ports();
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
        send(&client, &mut Random::new(1), &BROKERS, 0..400).await;
    });
    let dashboard = dashboard(&site, &[]);
    let first = page(&dashboard, "/messages?q=orders&from=first");
    let named = "Broker broker-b is offline";
    // The name server still lists a broker that hangs.
    site.running(1).freeze();
    let frozen = page(&dashboard, "/messages?q=orders");
    assert!(frozen.contains(named) && bodies(&frozen).len() == 50, "{frozen}");
    site.running(1).thaw();
    site.stop(1);
    let second = wait_for(&dashboard, &link(&first, "Newer").unwrap(), named);
    assert!(bodies(&second).len() == 50 && !second.contains("broker-b/"), "{second}");
    for path in ["/topics/orders", "/messages?q=unknown-key", "/find?q=unknown-key"] {
        wait_for(&dashboard, path, named);
    }
    let alone = wait_for(&dashboard, "/messages?q=orders&queue=broker-b", named);
    assert!(!alone.contains("No message"), "{alone}");
    // This search has never seen the broker.
    let newest = wait_for(&dashboard, "/messages?q=orders", named);
    site.start(1);
    eventually("the broker is read again", || {
        !page(&dashboard, "/messages?q=orders").contains(named)
    });
    let all: Vec<usize> = (0..400).collect();
    let (mut pages, _) = walk(&dashboard, &link(&second, "Newer").unwrap(), "Newer");
    pages.extend([bodies(&first), bodies(&second)]);
    assert_eq!(sorted(&pages), all);
    let (mut pages, _) = walk(&dashboard, &link(&newest, "Older").unwrap(), "Older");
    pages.push(bodies(&newest));
    assert_eq!(sorted(&pages), all);
    site.end();
}

#[test]
fn a_corrupt_message_is_named_and_those_around_it_are_shown() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a"], &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        for number in 0..5 {
            let message = Message::new("orders", number.to_string()).key(format!("mark-{number}"));
            let _ = producer.send(message).await.unwrap();
        }
    });
    site.stop(0);
    for (path, _) in (0..2).flat_map(|shard| files(&site.options[0].data_dir, shard, ".log")) {
        let bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(6).position(|text| text == b"mark-2") {
            flip(&path, 8 * at as u64);
        }
    }
    site.start(0);
    site.run(async |client| wait_for_topic(&client, "orders").await);
    let dashboard = dashboard(&site, &[]);
    for (search, expected) in [("orders", [4, 3, 1, 0]), ("orders&from=first", [0, 1, 3, 4])] {
        let html = page(&dashboard, &format!("/messages?q={search}"));
        assert!(
            html.contains("Queue broker-a/0 has corrupt messages between offsets 2 and 2"),
            "{html}"
        );
        assert_eq!(bodies(&html), expected);
    }
    site.end();
}

#[test]
fn a_page_reads_a_limited_amount_and_the_next_one_goes_on() {
    const MESSAGES: usize = 25_000;
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["broker-a"], &[]);
    site.run(async |client| {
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
    let dashboard = dashboard(&site, &[]);
    let html = page(&dashboard, "/messages?q=orders&tag=first");
    assert!(html.contains("This page stopped at") && html.contains("No match so far"), "{html}");
    assert_eq!(walk(&dashboard, "/messages?q=orders&tag=first", "Older").0.concat(), [0]);
    // A key is found by the index, however far away it is.
    assert_eq!(walk(&dashboard, "/messages?q=orders+first", "Older").0, [[0]]);
    assert_eq!(walk(&dashboard, "/messages?q=orders+last&from=first", "Newer").0, [[MESSAGES - 1]]);
    for (path, text) in [("/messages?q=large", "Older"), ("/messages?q=large&from=first", "Newer")]
    {
        let (pages, _) = walk(&dashboard, path, text);
        assert!(pages.len() > 1, "{path}: 90 MiB are too much for one page");
        assert_eq!(sorted(&pages), (0..45).collect::<Vec<_>>(), "{path}");
    }
    let (mut pages, last) = walk(&dashboard, "/messages?q=wide", "Older");
    assert!(last.contains("Only queues 1–512 of 600 are shown"), "{last}");
    pages.extend(walk(&dashboard, &link(&last, "Next").unwrap(), "Older").0);
    assert_eq!(sorted(&pages), (0..600).step_by(5).collect::<Vec<_>>());
    site.end();
}

#[test]
fn each_limit_of_a_search_has_a_flag() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        for topic in ["orders", "other"] {
            client.admin().create_topic(TopicSpec::new(topic).queues(3)).await.unwrap();
        }
        send(&client, &mut Random::new(5), &["broker-a"], 0..40).await;
        send_all(&client.producer("p").build().await.unwrap(), [Message::new("other", "0")]).await;
    });
    // Whether a page takes longer than a millisecond depends on the machine.
    for (flag, least) in
        [("--browse-messages=1", 2), ("--browse-bytes=1", 2), ("--browse-time=1ms", 1)]
    {
        let (pages, _) = walk(&dashboard(&site, &[flag]), "/messages?q=orders", "Older");
        assert!(pages.len() >= least, "{flag}");
        assert_eq!(sorted(&pages), (0..40).collect::<Vec<_>>(), "{flag}");
    }
    let narrow = dashboard(&site, &["--browse-queues=2", "--search-topics=1", "--search-time=1m"]);
    wait_for(&narrow, "/messages?q=orders", "Only queues 1–2 of 3 are shown");
    wait_for(&narrow, "/messages?q=k1", "Only 1 of 2 topics were searched");
    for wrong in [
        "browse-messages=0",
        "browse-bytes=0",
        "browse-queues=0",
        "search-topics=0",
        "browse-time=0s",
        "search-time=2h",
    ] {
        let ran = ringmq(&site.namesrv(), &format!("dashboard --port=0 --{wrong}"));
        let flag = wrong.split('=').next().unwrap();
        assert!(ran.code != Some(0) && ran.err.contains(flag), "{ran:?}");
    }
    site.end();
}

#[test]
fn the_tail_gets_each_new_message_once_also_from_new_queues() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &BROKERS, &[]);
    let dashboard = dashboard(&site, &[]);
    site.run(async |client| {
        let (admin, mut random) = (client.admin(), Random::new(3));
        admin.create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
        send(&client, &mut random, &BROKERS, 0..10).await;
        let tails = ["/messages?q=orders&tail=1", "/messages?q=orders&key=k1&tail=1"];
        let tails = tails.map(|path| page(&dashboard, path));
        tick().await;
        send(&client, &mut random, &BROKERS, 10..300).await;
        admin.alter_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        let producer = site.connect().await.producer("shop").build().await.unwrap();
        let late =
            Message::new("orders", "301").key("k1").queue(Queue::new("orders", "broker-b", 3));
        let _ = producer.send(late).await.unwrap();
        for (mut html, step) in tails.into_iter().zip([1, 2]) {
            let expected: Vec<usize> = (step - 1..300).step_by(step).chain([301]).collect();
            let (mut pages, mut was_behind) = (vec![bodies(&html)], false);
            eventually("the tail has all messages", || {
                html = page(&dashboard, &link(&html, "Show what has arrived since").unwrap());
                was_behind |= html.contains("messages behind");
                pages.push(bodies(&html));
                pages.concat().len() >= expected.len()
            });
            assert_eq!(sorted(&pages), expected);
            assert!(was_behind);
        }
    });
    site.end();
}

#[test]
fn a_wrong_search_is_refused_with_its_reason() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
        send(&client, &mut Random::new(5), &["broker-a"], 0..60).await;
        let producer = client.producer("shop").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "60").key("1402")).await.unwrap();
    });
    let dashboard = dashboard(&site, &[]);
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
    assert_eq!(bodies(&page(&dashboard, "/messages?q=orders+1402")), [60], "it is no time");
    for from in ["2020-01-30", "2020-01-30T09:00%2B08:00", "-99999d", "@0"] {
        assert_eq!(
            bodies(&page(&dashboard, &format!("/messages?q=orders&from={from}"))).len(),
            50,
            "{from}"
        );
    }
    // Whatever became of a link, the response is a page or a refusal.
    let older = link(&page(&dashboard, "/messages?q=orders"), "Older").unwrap();
    let cursor = older.split_once("before=").unwrap().1;
    let mut random = Random::new(11);
    for _ in 0..150 {
        let mut text = cursor.to_owned();
        for _ in 0..random.between(1, 3) {
            let at = random.index(text.len());
            let parts = ["", ".", "*", "-", "0", "ffffffff", "ffffffffffffffff", "%25ff", "%C3%A9"];
            text.replace_range(at..=at, parts[random.index(parts.len())]);
        }
        let (side, more) =
            (random.pick(&["before", "after"]), random.pick(&["", "&key=k1", "&from=-1m"]));
        let (status, _, html) = get(&dashboard, &format!("/messages?q=orders{more}&{side}={text}"));
        assert!([200, 400].contains(&status) && html.contains("</html>"), "{text}: {status}");
    }
    site.end();
}
