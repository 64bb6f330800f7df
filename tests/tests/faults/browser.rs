//! The dashboard in a real browser: Debian's chromium, driven by its chromedriver. All pages open by
//! clicks, in both themes and on a phone, without an error in the console and without scrolling
//! sideways.

use futures_util::StreamExt as _;
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Resolution, TopicSpec};
use ringmq_test_kit::messages::send_all;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, eventually_ok, until_ok};
use ringmq_tests::browser::HeadlessBrowser;
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

const NAV_PAGES: [&str; 10] = [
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
const EDIT_PAGES: [&str; 10] = [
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

/// Sends a delayed message, and a half message whose transaction stays open.
async fn send_delayed_and_half_message(client: &Client) {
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
    let site = Cluster::single().localhost().start();
    let dashboard = site.cli("dashboard --port=0 --writable").spawn();
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        client.admin().create_group("billing").await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        let message = || Message::new("orders", r#"{"order":"4711"}"#).key("4711");
        let _ = producer.send(message()).await.unwrap();
        send_delayed_and_half_message(&client).await;
        let browser = HeadlessBrowser::start(site.directory());
        let home = format!("http://{}/", dashboard.ready_line_value("http"));
        browser.open(&home);
        eventually("the topic is known", || {
            browser.open(&format!("{home}topics/orders"));
            browser.run_script("return document.querySelector('td a[href*=\"message?id\"]') !== null") == json!(true)
        });
        browser.open(&home);
        for theme in ["dark", "light"] {
            browser.click(&format!("a[href*='set={theme}']"));
            assert_eq!(browser.run_script("return document.documentElement.dataset.theme"), json!(theme));
            for path in NAV_PAGES {
                browser.click(&format!("nav a[href='./{path}']"));
                check_page(&browser, theme, path);
            }
            browser.click("nav a[href='./topics']");
            browser.click("td a[href*='orders']");
            check_page(&browser, theme, "a topic");
            browser.click("td a[href*='message?id']");
            check_page(&browser, theme, "a message");
            browser.click("nav a[href='./groups']");
            browser.click("td a[href*='billing']");
            check_page(&browser, theme, "a group");
            for (path, link) in [("delayed", "delayed/recall"), ("transactions", "transactions/open")] {
                browser.click(&format!("nav a[href$='/{path}']"));
                browser.click(&format!("td a[href*='{link}']"));
                check_page(&browser, theme, link);
            }
            for path in EDIT_PAGES {
                browser.open(&format!("{home}{path}"));
                // The browser logs a rejected request as a network error, so discard that.
                let _ = path.ends_with("=x").then(|| browser.errors());
                check_page(&browser, theme, path);
            }
            browser.open(&home);
        }
        // Values update without a reload.
        browser.open(&format!("{home}topics/orders"));
        let stored = "return document.querySelector('[data-live=\"fact-Messages\"]').textContent";
        assert_eq!(browser.run_script(stored), json!("1"));
        let _ = producer.send(message()).await.unwrap();
        eventually("the page shows the second message", || browser.run_script(stored) == json!("2"));
        // The filter needs no button, and keeps the focus.
        browser.open(&format!("{home}topics"));
        browser.run_script(
            "const f = document.querySelector('main input'); f.focus(); f.value = 'nothing';
             f.dispatchEvent(new Event('input', { bubbles: true }))",
        );
        eventually("the list is filtered", || {
            browser.run_script("return document.querySelector('#list .empty') !== null && location.search.includes('q=nothing')") == json!(true)
        });
        assert_eq!(browser.run_script("return document.activeElement.name"), json!("q"));
        // Keyboard shortcuts open other pages.
        browser.open(&home);
        browser.run_script("for (const key of ['g', 't']) document.body.dispatchEvent(new KeyboardEvent('keydown', { key, bubbles: true }))");
        eventually("g and t open the topics", || {
            browser.run_script("return location.pathname") == json!("/topics")
        });
        assert_eq!(browser.errors(), [] as [Value; 0]);
        drop(browser);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    site.shut_down();
}

/// Presses keys, as a person does.
fn press_keys(browser: &HeadlessBrowser, keys: &str) {
    let strokes: Vec<Value> = keys
        .chars()
        .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })))
        .collect();
    let source = json!({ "type": "key", "id": "keys", "actions": strokes });
    browser.call("POST", "/actions", &json!({ "actions": [source] }));
}

/// Presses Tab until the JavaScript `condition` holds for the focused element `e`.
fn tab_to(browser: &HeadlessBrowser, condition: &str) {
    for _ in 0..60 {
        press_keys(browser, "\u{e004}");
        let script = format!("const e = document.activeElement; return {condition}");
        if browser.run_script(&script) == json!(true) {
            return;
        }
    }
    panic!("the keyboard does not reach {condition}");
}

#[test]
fn among_10_000_topics_one_is_found_and_used_with_the_keyboard_alone() {
    const TOPICS: usize = 10_000;
    let site = Cluster::single().localhost().start();
    let dashboard = site.cli("dashboard --port=0 --writable").spawn();
    site.run(async |client| {
        let admin = client.admin();
        let names = (0..TOPICS).map(|number| format!("topic-{number:05}"));
        // On a busy machine, a request can time out behind the others.
        let creations = names.map(async |name| {
            let spec = TopicSpec::new(name).queues(1);
            let create = async || match admin.create_topic(spec.clone()).await {
                Err(error) if matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unknown) => {
                    Err(error)
                }
                created => Ok(created),
            };
            until_ok("a topic is created", create).await.unwrap();
        });
        futures_util::stream::iter(creations).buffer_unordered(64).count().await;
        let browser = HeadlessBrowser::start(site.directory());
        browser.resize(390, 900);
        let home = format!("http://{}/", dashboard.ready_line_value("http"));
        eventually("all topics are known", || {
            browser.open(&format!("{home}topics?sort=name"));
            browser.run_script(
                "return document.querySelector('.pager')?.textContent.includes('10\u{202f}000')",
            ) == json!(true)
        });
        check_page(&browser, "light", "10 000 topics");
        for path in NAV_PAGES {
            browser.click(&format!("nav a[href='./{path}']"));
            check_page(&browser, "light", path);
        }
        browser.resize(390, 900);
        press_keys(&browser, "/");
        press_keys(&browser, "topic-07777\u{e007}");
        eventually("the topic is found", || {
            browser.run_script("return location.pathname") == json!("/topics/topic-07777")
        });
        browser.resize(1280, 900);
        tab_to(&browser, "e.textContent === 'Send a test message…'");
        press_keys(&browser, "\u{e007}");
        eventually("the form opens", || {
            browser.run_script("return location.pathname.endsWith('/send')") == json!(true)
        });
        tab_to(&browser, "e.name === 'body'");
        press_keys(&browser, "<b>hello</b>");
        tab_to(&browser, "e.textContent === 'Send the message'");
        press_keys(&browser, "\u{e007}");
        eventually("the message opens, and its text is text", || {
            browser.run_script("return document.querySelector('pre.body')?.textContent.trim()")
                == json!("<b>hello</b>")
        });
        assert_eq!(browser.errors(), [] as [Value; 0]);
        drop(browser);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    site.shut_down();
}

/// The bodies in the list of messages, from the top.
fn listed_bodies(browser: &HeadlessBrowser) -> Vec<String> {
    let cells = "document.querySelectorAll('#found td.wide')";
    serde_json::from_value(
        browser.run_script(&format!("return [...{cells}].map((td) => td.textContent)")),
    )
    .unwrap()
}

fn number_strings(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

#[test]
fn the_message_browser_pages_follows_a_topic_and_uses_local_time() {
    let site = Cluster::single().localhost().start();
    let dashboard = site.cli("dashboard --port=0").spawn();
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
        let browser = HeadlessBrowser::start(site.directory());
        browser.emulate("setTimezoneOverride", &json!({ "timezoneId": "Asia/Kathmandu" }));
        let home = format!("http://{}/", dashboard.ready_line_value("http"));
        browser.open(&format!("{home}messages?q=orders&from=first"));
        check_page(&browser, "light", "the first messages");
        let clock = |ms: u128| {
            let hours = ms / 3_600_000 % 24;
            let minutes = ms / 60_000 % 60;
            let seconds = ms / 1000 % 60;
            format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}", ms % 1000)
        };
        let time = || browser.run_script("return document.querySelector('td time').textContent");
        let local = format!("{} GMT+5:45", clock(ms + 345 * 60_000));
        assert!(time().as_str().unwrap().ends_with(&local), "{} is not {local}", time());

        // A typed timestamp is in local time, too: as UTC it would be in the future.
        let day = browser.run_script(&format!("return new Date({ms}).toLocaleDateString('sv')"));
        let typed = format!("{} {}", day.as_str().unwrap(), clock(ms + 345 * 60_000));
        browser.run_script(&format!("document.querySelector('[name=from]').value = '{typed}'"));
        browser.click("#search button");
        assert!(
            browser.run_script("return location.search").as_str().unwrap().ends_with("%2B05%3A45")
        );
        assert_eq!(listed_bodies(&browser), number_strings(0..50));
        browser.click(".pager a[href*='after=']");
        assert_eq!(listed_bodies(&browser), number_strings(50..100));
        browser.click(".pager a[href*='before=']");
        assert_eq!(listed_bodies(&browser), number_strings(0..50));

        // The live tail keeps the filter. More messages arrive than one of its requests returns.
        browser.run_script("document.querySelector('[name=tag]').value = 'odd'");
        browser.click("#search button");
        browser.click("a[href*='tail=1']");
        assert_eq!(listed_bodies(&browser), number_strings((21..120).step_by(2).rev()));
        send_all(&producer, (120..600).map(message)).await;
        eventually("the tail has the last message", || listed_bodies(&browser)[0] == "599");
        assert_eq!(listed_bodies(&browser), number_strings((21..600).step_by(2).rev()));
        assert!(time().as_str().unwrap().ends_with(" GMT+5:45"), "{}", time());
        check_page(&browser, "light", "the tail");
        // The live tail also starts from an empty list, and keeps the newest 500 messages.
        browser.open(&format!("{home}messages?q=orders&tail=1&tag=new"));
        send_all(&producer, (0..520).map(|number| message(number).tag("new"))).await;
        eventually("the tail has the last message", || {
            listed_bodies(&browser).first().is_some_and(|body| body == "519")
        });
        assert_eq!(listed_bodies(&browser), number_strings((20..520).rev()));
        assert_eq!(browser.errors(), [] as [Value; 0]);

        browser.emulate("setScriptExecutionDisabled", &json!({ "value": true }));
        browser.open(&format!("{home}messages?q=orders&from=first"));
        assert!(time().as_str().unwrap().ends_with(&format!("{} UTC", clock(ms))), "{}", time());
    });
    site.shut_down();
}

#[test]
fn no_page_scrolls_sideways_with_the_longest_names() {
    let broker = "b".repeat(60);
    let site = Cluster::builder().localhost().broker(&broker).start();
    let dashboard = site.cli("dashboard --port=0 --writable --late-after=1s").spawn();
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
        let browser = HeadlessBrowser::start(site.directory());
        let home = format!("http://{}/", dashboard.ready_line_value("http"));
        eventually("a group is lagging, and both have dead letters", || {
            browser.open(&format!("{home}dead-letters"));
            browser.run_script("return document.querySelectorAll('main .tabs a[href*=\"group=\"]').length == 2 && document.querySelector('.side nav .late').textContent != ''") == json!(true)
        });
        let id = record.stored_id();
        let mut pages: Vec<String> = NAV_PAGES.map(str::to_owned).to_vec();
        pages.extend(EDIT_PAGES.iter().filter(|path| !path.ends_with("=x")).map(|path| {
            path.replace("orders", &topic).replace("billing", &lagging).replace("broker-a", &broker)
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
            check_page(&browser, "light", page);
            // A table could scroll by itself. On a phone it has to fit, too.
            browser.resize(390, 900);
            let wide = "[...document.querySelectorAll('.scroll')].filter((e) => e.scrollWidth > e.clientWidth + 1)";
            assert_eq!(browser.run_script(&format!("return {wide}.map((e) => e.firstChild.id)")), json!([]), "{page}");
        };
        for page in pages {
            browser.open(&format!("{home}{page}"));
            fits(&page);
        }
        for (path, link) in [("delayed", "delayed/recall"), ("transactions", "transactions/open")] {
            browser.open(&format!("{home}{path}"));
            browser.click(&format!("td a[href*='{link}']"));
            fits(link);
        }
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    site.shut_down();
}

/// On a laptop and on a phone, a page must fit its window, draw its charts, and not violate its
/// content security policy.
fn check_page(browser: &HeadlessBrowser, theme: &str, page: &str) {
    for width in [390, 1280] {
        let at = format!("{page}, {theme}, {width} px");
        browser.resize(width, 900);
        // Charts are redrawn in the next frame.
        eventually_ok(&format!("{at} does not scroll sideways"), || {
            let page = "const page = document.documentElement";
            let overflow_px =
                browser.run_script(&format!("{page}; return page.scrollWidth - page.clientWidth"));
            if overflow_px == json!(0) {
                Ok(())
            } else {
                Err(format!("({overflow_px} px too wide)"))
            }
        });
        let found = browser.run_script(
            "return [document.querySelectorAll('h1').length,
                     document.querySelectorAll('[data-chart]').length, document.querySelectorAll('.uplot canvas').length]",
        );
        let number = |at: usize| found[at].as_u64().unwrap();
        assert_eq!((number(0), number(1)), (1, number(2)), "{at}: {found}");
    }
    assert_eq!(browser.errors(), [] as [Value; 0], "{page}, {theme}");
}
