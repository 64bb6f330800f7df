//! The dashboard in a real browser: Debian's chromium, driven by its chromedriver. All pages open by
//! clicks, in both themes and on a phone, without an error in the console and without scrolling
//! sideways.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use futures_util::StreamExt as _;
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Resolution, TopicSpec};
use ringmq_tests::browser::Browser;
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until_ok};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

const PLACES: [&str; 10] = [
    "",
    "groups",
    "topics",
    "messages",
    "dead-letters",
    "brokers",
    "delayed",
    "transactions",
    "clients",
    "access",
];

/// Pages on which something can be changed.
const CHANGES: [&str; 10] = [
    "new-topic",
    "new-user",
    "topics/orders/send",
    "topics/orders/settings",
    "topics/orders/delete",
    "groups/billing/reset?to=first",
    "groups/billing/reset?to=offset&offset=x",
    "groups/billing/consuming",
    "groups/billing/delete",
    "brokers/broker-a/drain",
];

/// Stores a message that waits for its time, and one that waits for the end of its transaction.
async fn wait(client: &Client) {
    let admin = client.admin();
    let later = TopicSpec::new("later").queues(1).message_type(MessageType::Delay);
    admin.create_topic(later).await.unwrap();
    let paid = TopicSpec::new("paid").queues(1).message_type(MessageType::Transaction);
    admin.create_topic(paid).await.unwrap();
    let producer = client.producer("waiting").transactional(|_| async { Resolution::Unknown });
    let producer = producer.build().await.unwrap();
    let reminder = Message::new("later", "x").deliver_after(Duration::from_secs(3600));
    let _ = producer.send(reminder).await.unwrap();
    let _ = producer.begin(Message::new("paid", r#"{"order":"4711"}"#)).await.unwrap();
}

#[test]
fn every_page_of_the_dashboard_opens_in_both_themes_and_on_a_phone() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &site.namesrv(), "dashboard", "--port=0", "--writable"]);
    let dashboard = Process::try_run("dashboard", command).unwrap();
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        client.admin().create_group("billing").await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        let message = || Message::new("orders", r#"{"order":"4711"}"#).key("4711");
        let _ = producer.send(message()).await.unwrap();
        wait(&client).await;
        let browser = Browser::start(folder.path());
        let home = format!("http://{}/", dashboard.value("http"));
        browser.open(&home);
        eventually("the topic is known", || {
            browser.open(&format!("{home}topics/orders"));
            browser.run("return document.querySelector('td a[href*=\"message?id\"]') !== null") == json!(true)
        });
        browser.open(&home);
        for theme in ["dark", "light"] {
            browser.click(&format!("a[href*='set={theme}']"));
            assert_eq!(browser.run("return document.documentElement.dataset.theme"), json!(theme));
            for place in PLACES {
                browser.click(&format!("nav a[href='./{place}']"));
                check(&browser, theme, place);
            }
            browser.click("nav a[href='./topics']");
            browser.click("td a[href*='orders']");
            check(&browser, theme, "a topic");
            browser.click("td a[href*='message?id']");
            check(&browser, theme, "a message");
            browser.click("nav a[href='./groups']");
            browser.click("td a[href*='billing']");
            check(&browser, theme, "a group");
            for (place, link) in [("delayed", "delayed/recall"), ("transactions", "transactions/open")] {
                browser.click(&format!("nav a[href$='/{place}']"));
                browser.click(&format!("td a[href*='{link}']"));
                check(&browser, theme, link);
            }
            for place in CHANGES {
                browser.open(&format!("{home}{place}"));
                // A refused page is an error of the network for the browser.
                let _ = place.ends_with("=x").then(|| browser.errors());
                check(&browser, theme, place);
            }
            browser.open(&home);
        }
        // Values are live.
        browser.open(&format!("{home}topics/orders"));
        let stored = "return document.querySelector('[data-live=\"fact-Messages\"]').textContent";
        assert_eq!(browser.run(stored), json!("1"));
        let _ = producer.send(message()).await.unwrap();
        eventually("the page shows the second message", || browser.run(stored) == json!("2"));
        // The filter needs no button, and keeps the focus.
        browser.open(&format!("{home}topics"));
        browser.run(
            "const f = document.querySelector('main input'); f.focus(); f.value = 'nothing';
             f.dispatchEvent(new Event('input', { bubbles: true }))",
        );
        eventually("the list is filtered", || {
            browser.run("return document.querySelector('#list .empty') !== null && location.search.includes('q=nothing')") == json!(true)
        });
        assert_eq!(browser.run("return document.activeElement.name"), json!("q"));
        // Keys lead to other pages.
        browser.open(&home);
        browser.run("for (const key of ['g', 't']) document.body.dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true }))");
        eventually("g and t open the topics", || {
            browser.run("return location.pathname") == json!("/topics")
        });
        assert_eq!(browser.errors(), [] as [Value; 0]);
        drop(browser);
        client.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
}

/// Presses keys, as a person does.
fn press(browser: &Browser, keys: &str) {
    let strokes: Vec<Value> = keys
        .chars()
        .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })))
        .collect();
    let source = json!({ "type": "key", "id": "keys", "actions": strokes });
    browser.call("POST", "/actions", &json!({ "actions": [source] }));
}

/// Goes on with the tabulator until the focus is where `is_there` says.
fn tab_to(browser: &Browser, is_there: &str) {
    for _ in 0..60 {
        press(browser, "\u{e004}");
        let script = format!("const e = document.activeElement; return {is_there}");
        if browser.run(&script) == json!(true) {
            return;
        }
    }
    panic!("the keyboard does not reach {is_there}");
}

#[test]
fn among_10_000_topics_one_is_found_and_used_with_the_keyboard_alone() {
    const TOPICS: usize = 10_000;
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &site.namesrv(), "dashboard", "--port=0", "--writable"]);
    let dashboard = Process::try_run("dashboard", command).unwrap();
    site.run(async |client| {
        let admin = client.admin();
        let names = (0..TOPICS).map(|number| format!("topic-{number:05}"));
        // On a busy machine, a request can time out behind the others.
        let making = names.map(async |name| {
            let spec = TopicSpec::new(name).queues(1);
            let create = async || match admin.create_topic(spec.clone()).await {
                Err(error) if matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unknown) => {
                    Err(error)
                }
                created => Ok(created),
            };
            until_ok("a topic is created", create).await.unwrap();
        });
        futures_util::stream::iter(making).buffer_unordered(64).count().await;
        let browser = Browser::start(folder.path());
        browser.resize(390, 900);
        let home = format!("http://{}/", dashboard.value("http"));
        eventually("all topics are known", || {
            browser.open(&format!("{home}topics?sort=name"));
            browser.run(
                "return document.querySelector('.pager')?.textContent.includes('10\u{202f}000')",
            ) == json!(true)
        });
        check(&browser, "light", "10 000 topics");
        for place in PLACES {
            browser.click(&format!("nav a[href='./{place}']"));
            check(&browser, "light", place);
        }
        browser.resize(390, 900);
        press(&browser, "/");
        press(&browser, "topic-07777\u{e007}");
        eventually("the topic is found", || {
            browser.run("return location.pathname") == json!("/topics/topic-07777")
        });
        browser.resize(1280, 900);
        tab_to(&browser, "e.textContent === 'Send a test message…'");
        press(&browser, "\u{e007}");
        eventually("the form opens", || {
            browser.run("return location.pathname.endsWith('/send')") == json!(true)
        });
        tab_to(&browser, "e.name === 'body'");
        press(&browser, "<b>hello</b>");
        tab_to(&browser, "e.textContent === 'Send the message'");
        press(&browser, "\u{e007}");
        eventually("the message opens, and its text is text", || {
            browser.run("return document.querySelector('pre.body')?.textContent.trim()")
                == json!("<b>hello</b>")
        });
        assert_eq!(browser.errors(), [] as [Value; 0]);
        drop(browser);
        client.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
}

/// The bodies in the list of messages, from the top.
fn bodies(browser: &Browser) -> Vec<String> {
    let cells = "document.querySelectorAll('#found td.wide')";
    serde_json::from_value(browser.run(&format!("return [...{cells}].map((td) => td.textContent)")))
        .unwrap()
}

fn numbers(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

#[test]
fn the_message_browser_pages_follows_a_topic_and_uses_local_time() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &site.namesrv(), "dashboard", "--port=0"]);
    let dashboard = Process::try_run("dashboard", command).unwrap();
    site.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        let message = |number: usize| {
            Message::new("orders", number.to_string()).tag(["even", "odd"][number % 2])
        };
        let receipts = send_all(&producer, (0..120).map(message)).await;
        let first = admin.message(None, receipts[0].message_id).await.unwrap().stored_at();
        let ms = first.duration_since(UNIX_EPOCH).unwrap().as_millis();
        let browser = Browser::start(folder.path());
        browser.emulate("setTimezoneOverride", &json!({ "timezoneId": "Asia/Kathmandu" }));
        let home = format!("http://{}/", dashboard.value("http"));
        browser.open(&format!("{home}messages?q=orders&from=first"));
        check(&browser, "light", "the first messages");
        let clock = |ms: u128| {
            let (hours, minutes, seconds) = (ms / 3_600_000 % 24, ms / 60_000 % 60, ms / 1000 % 60);
            format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}", ms % 1000)
        };
        let time = || browser.run("return document.querySelector('td time').textContent");
        let local = format!("{} GMT+5:45", clock(ms + 345 * 60_000));
        assert!(time().as_str().unwrap().ends_with(&local), "{} is not {local}", time());

        // What is typed is local time, too: as UTC it would be in the future.
        let day = browser.run(&format!("return new Date({ms}).toLocaleDateString('sv')"));
        let typed = format!("{} {}", day.as_str().unwrap(), clock(ms + 345 * 60_000));
        browser.run(&format!("document.querySelector('[name=from]').value = '{typed}'"));
        browser.click("#search button");
        assert!(browser.run("return location.search").as_str().unwrap().ends_with("%2B05%3A45"));
        assert_eq!(bodies(&browser), numbers(0..50));
        browser.click(".pager a[href*='after=']");
        assert_eq!(bodies(&browser), numbers(50..100));
        browser.click(".pager a[href*='before=']");
        assert_eq!(bodies(&browser), numbers(0..50));

        // The tail keeps the filter. More messages arrive than one of its requests takes.
        browser.run("document.querySelector('[name=tag]').value = 'odd'");
        browser.click("#search button");
        browser.click("a[href*='tail=1']");
        assert_eq!(bodies(&browser), numbers((21..120).step_by(2).rev()));
        send_all(&producer, (120..600).map(message)).await;
        eventually("the tail has the last message", || bodies(&browser)[0] == "599");
        assert_eq!(bodies(&browser), numbers((21..600).step_by(2).rev()));
        assert!(time().as_str().unwrap().ends_with(" GMT+5:45"), "{}", time());
        check(&browser, "light", "the tail");
        // It begins without a message, too, and keeps the newest 500.
        browser.open(&format!("{home}messages?q=orders&tail=1&tag=new"));
        send_all(&producer, (0..520).map(|number| message(number).tag("new"))).await;
        eventually("the tail has the last message", || {
            bodies(&browser).first().is_some_and(|body| body == "519")
        });
        assert_eq!(bodies(&browser), numbers((20..520).rev()));
        assert_eq!(browser.errors(), [] as [Value; 0]);

        browser.emulate("setScriptExecutionDisabled", &json!({ "value": true }));
        browser.open(&format!("{home}messages?q=orders&from=first"));
        assert!(time().as_str().unwrap().ends_with(&format!("{} UTC", clock(ms))), "{}", time());
    });
    site.end();
}

#[test]
fn no_page_scrolls_sideways_with_the_longest_names() {
    let folder = tempfile::tempdir().unwrap();
    let broker = "b".repeat(60);
    let site = Site::of(folder.path(), &[&broker], &[]);
    let mut command = Command::new(binary("ringmq"));
    command.args([
        "--namesrv",
        &site.namesrv(),
        "dashboard",
        "--port=0",
        "--writable",
        "--late-after=1s",
    ]);
    let dashboard = Process::try_run("dashboard", command).unwrap();
    site.run(async |client| {
        let admin = client.admin();
        let [topic, later, paid] = ["T", "L", "P"].map(|letter| letter.repeat(127));
        let [group, lagging, user] = [("G", 120), ("W", 120), ("U", 64)].map(|(letter, count)| letter.repeat(count));
        let long = "X".repeat(200);
        for (name, kind) in [(&topic, MessageType::Normal), (&later, MessageType::Delay), (&paid, MessageType::Transaction)] {
            admin.create_topic(TopicSpec::new(&**name).queues(1).message_type(kind)).await.unwrap();
        }
        admin.create_user(ringmq::access::UserSpec::new(&*user).password("a long password").administrator(true)).await.unwrap();
        let message = |topic: &str| {
            Message::new(topic, long.clone()).key(&*long).tag(&long[..100]).property(&*long, &*long)
        };
        let producer = client.producer(&*lagging).transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        let receipt = producer.send(message(&topic)).await.unwrap();
        let _ = producer.send(message(&later).deliver_after(Duration::from_secs(3600))).await.unwrap();
        let _ = producer.begin(message(&paid)).await.unwrap();
        let record = admin.message(None, receipt.message_id).await.unwrap();
        for name in [&group, &lagging] {
            admin.create_group(&**name).await.unwrap();
            client.group_access(&**name).return_message(&record, None, true, &long).await.unwrap();
        }
        client.group_access(&*lagging).commit(record.queue(), 0).await.unwrap();
        let consumer = client.push_consumer(&*group).from(ConsumeFrom::First);
        let consumer = consumer.subscribe(&*topic, Filter::tags(&long[..100]));
        let consumer = consumer.listen(|_| async { Ok::<(), String>(()) }).await.unwrap();
        let browser = Browser::start(folder.path());
        let home = format!("http://{}/", dashboard.value("http"));
        eventually("a group is lagging, and both have dead letters", || {
            browser.open(&format!("{home}dead-letters"));
            browser.run("return document.querySelectorAll('main .tabs a[href*=\"group=\"]').length == 2 && document.querySelector('.side nav .late').textContent != ''") == json!(true)
        });
        let id = record.stored_id();
        let mut pages: Vec<String> = PLACES.map(str::to_owned).to_vec();
        pages.extend(CHANGES.iter().filter(|place| !place.ends_with("=x")).map(|place| {
            place.replace("orders", &topic).replace("billing", &lagging).replace("broker-a", &broker)
        }));
        pages.extend([
            format!("topics/{topic}"),
            format!("groups/{group}"),
            format!("groups/{lagging}"),
            format!("messages?q={topic}"),
            format!("messages?q={topic}&tail=1"),
            format!("messages?q={long}"),
            format!("messages?q={long}-none"),
            format!("message?id={id}"),
            format!("message?id={id}&as=hex"),
            format!("message/resend?id={id}"),
            format!("find?q={long}-none"),
            format!("access/{user}"),
            format!("access/{user}/password"),
            format!("access/{user}/delete"),
        ]);
        let fits = |page: &str| {
            check(&browser, "light", page);
            // A table could scroll by itself. On a phone it has to fit, too.
            browser.resize(390, 900);
            let wide = "[...document.querySelectorAll('.scroll')].filter((e) => e.scrollWidth > e.clientWidth + 1)";
            assert_eq!(browser.run(&format!("return {wide}.map((e) => e.firstChild.id)")), json!([]), "{page}");
        };
        for page in pages {
            browser.open(&format!("{home}{page}"));
            fits(&page);
        }
        for (place, link) in [("delayed", "delayed/recall"), ("transactions", "transactions/open")] {
            browser.open(&format!("{home}{place}"));
            browser.click(&format!("td a[href*='{link}']"));
            fits(link);
        }
        consumer.close(PATIENCE).await.unwrap();
    });
    site.end();
}

/// On a laptop and on a phone, a page must fit its window, draw its charts, and have nothing that its
/// policy refuses.
fn check(browser: &Browser, theme: &str, page: &str) {
    for width in [390, 1280] {
        let at = format!("{page}, {theme}, {width} px");
        browser.resize(width, 900);
        // Charts are drawn anew with the next frame.
        eventually_ok(&format!("{at} does not scroll sideways"), || {
            let page = "const page = document.documentElement";
            let beyond =
                browser.run(&format!("{page}; return page.scrollWidth - page.clientWidth"));
            if beyond == json!(0) { Ok(()) } else { Err(format!("({beyond} px too wide)")) }
        });
        let found = browser.run(
            "return [document.querySelectorAll('h1').length,
                     document.querySelectorAll('[data-chart]').length, document.querySelectorAll('.uplot canvas').length]",
        );
        let number = |at: usize| found[at].as_u64().unwrap();
        assert_eq!((number(0), number(1)), (1, number(2)), "{at}: {found}");
    }
    assert_eq!(browser.errors(), [] as [Value; 0], "{page}, {theme}");
}
