//! The dashboard in a real browser: Debian's chromium, driven by its chromedriver. All pages open by
//! clicks, in both themes and on a phone, without an error in the console and without scrolling
//! sideways.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use futures_util::StreamExt as _;
use ringmq::{Client, Message, MessageType, Resolution, TopicSpec};
use ringmq_tests::browser::Browser;
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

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
        let making = names.map(|name| admin.create_topic(TopicSpec::new(name).queues(1)));
        let made: Vec<ringmq::Result<()>> =
            futures_util::stream::iter(making).buffer_unordered(64).collect().await;
        made.into_iter().collect::<ringmq::Result<()>>().unwrap();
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

/// On a laptop and on a phone, a page must fit its window, draw its charts, and have nothing that its
/// policy refuses.
fn check(browser: &Browser, theme: &str, page: &str) {
    for width in [390, 1280] {
        let at = format!("{page}, {theme}, {width} px");
        browser.resize(width, 900);
        // Charts are drawn anew with the next frame.
        eventually(&format!("{at} does not scroll sideways"), || {
            let found = browser.run("return document.documentElement.scrollWidth");
            found.as_u64().unwrap() <= u64::from(width)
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
