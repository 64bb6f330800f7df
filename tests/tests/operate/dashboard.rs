//! The dashboard over HTTP: it names the lagging group, the cause and the message, escapes users'
//! text, and shows commands that work.

use ringmq::{ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_test_kit::dashboard::{get, http_request, start_dashboard};
use ringmq_test_kit::{
    Cluster, CommandOutput, ServerProcess, WAIT_TIMEOUT, assert_contains, eventually,
};
use std::convert::Infallible;
use std::process::Command;
use std::sync::Arc;
use tokio::sync::Notify;

pub(crate) const XSS_PAYLOAD: &str = "<script>alert(1)</script>";

pub(crate) fn fetch_page(dashboard: &ServerProcess, path: &str) -> String {
    let (status, _, body) = get(dashboard, path);
    assert_eq!(status, 200, "{path}: {body}");
    assert!(body.ends_with("</html>\n") || body.ends_with("</html>"), "{path} is whole");
    body
}

/// Waits until a page has this text.
pub(crate) fn wait_for_text(dashboard: &ServerProcess, path: &str, text: &str) -> String {
    let mut html = String::new();
    eventually(&format!("{path} says {text:?}"), || {
        html = fetch_page(dashboard, path);
        html.contains(text)
    });
    html
}

pub(crate) fn unescape_html(text: &str) -> String {
    let text = text.replace("&#39;", "'").replace("&#34;", "\"").replace("&#60;", "<");
    text.replace("&#62;", ">").replace("&#38;", "&")
}

/// Runs the command in the footer of a page.
pub(crate) fn run_footer_command(html: &str) -> String {
    let footer = html.split("<footer").nth(1).expect("a footer");
    let command = footer.split("<code>").nth(1).and_then(|rest| rest.split("</code>").next());
    let command = unescape_html(command.expect("a command"));
    let output = CommandOutput::capture(Command::new("sh").args(["-c", &command]));
    assert_eq!(output.code, Some(0), "{command}: {}", output.stderr);
    output.text()
}

#[test]
fn the_home_page_names_the_stuck_group_and_its_message() {
    let cluster = Cluster::single().start();
    let dashboard = start_dashboard(&cluster, &["--late-after=500ms", "--base-path=/mq"]);
    assert_contains(wait_for_text(&dashboard, "/", "No topics yet"), &["topic create demo"]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        for body in ["fine", "stuck", "late"] {
            let _ = producer.send(Message::new("orders", body).key(body)).await.unwrap();
        }
        let release = Arc::new(Notify::new());
        let waiting = Arc::clone(&release);
        let consumer = client.push_consumer("billing").from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all()).listen(move |record| {
            let waiting = Arc::clone(&waiting);
            async move {
                if record.body() == b"stuck" {
                    waiting.notified().await;
                }
                Ok::<(), Infallible>(())
            }
        });
        let consumer = consumer.await.unwrap();
        tokio::task::block_in_place(|| {
            let html =
                wait_for_text(&dashboard, "/", "billing is stuck on one message from orders");
            assert!(html.contains("One group is lagging") && html.contains("1 lagging"), "{html}");
            // A reverse proxy may keep the base path or strip it.
            let html = fetch_page(&dashboard, "/mq/groups/billing");
            let cause = "Queue broker-a/0 of orders is stuck on one message";
            assert!(html.contains(cause) && html.contains("href=\"../groups\""), "{html}");
            assert!(html.contains("aria-label=\"1 of 1 queues lagging\""), "{html}");
            // `group describe` reports the same cause.
            let text = cluster.cli("group describe billing --late-after 500ms").output().stderr;
            assert!(text.contains(cause), "{text}");
            // The group's page links to the stuck message.
            let link = html.split("href=\"../messages?q=").nth(1).and_then(|l| l.split('"').next());
            let link =
                format!("/messages?q={}", unescape_html(link.expect("a link to the message")));
            let (status, head, _) = get(&dashboard, &link);
            assert_eq!(status, 303, "{head}");
            let location = head.lines().find_map(|line| line.strip_prefix("location: .")).unwrap();
            let html = fetch_page(&dashboard, location);
            assert_contains(html, &["<h1>stuck</h1>", "billing is processing it"]);
        });
        release.notify_waiters();
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        tokio::task::block_in_place(|| {
            wait_for_text(&dashboard, "/", "No group is lagging");
        });
    });
    cluster.shut_down();
}

#[test]
fn every_page_responds_and_escapes_user_text() {
    let cluster = Cluster::single().start();
    let dashboard = start_dashboard(&cluster, &[]);
    let id = cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        let body = format!(r#"{{"id":12345678901234567890123,"text":"{XSS_PAYLOAD}"}}"#);
        let message = Message::new("orders", body).key(XSS_PAYLOAD).tag("paid");
        let message = message.property("note", XSS_PAYLOAD);
        let receipt = client.producer("shop").build().await.unwrap().send(message).await.unwrap();
        admin.create_group("billing").await.unwrap();
        receipt.message_id.to_string()
    });
    wait_for_text(&dashboard, "/topics", "orders");
    wait_for_text(&dashboard, "/groups", "billing");
    let (_, head, _) = get(&dashboard, &format!("/messages?q={id}"));
    let message = head.lines().find_map(|line| line.strip_prefix("location: .")).expect("its page");
    let hostile = "%3Cscript%3Ealert(1)%3C/script%3E";
    let paths = [
        "/",
        "/groups",
        "/groups?q=bill&sort=waiting",
        "/groups/billing",
        "/topics",
        "/topics/orders",
        "/topics?show=system",
        "/messages",
        "/messages?q=orders",
        "/messages?q=orders+-10m",
        "/messages?q=orders+@0",
        "/dead-letters",
        "/brokers",
        "/delayed",
        "/functions",
        "/transactions",
        "/clients",
    ];
    let by_key = format!("/messages?q=orders+{hostile}");
    let filter = format!("/topics?q={hostile}");
    for path in paths.into_iter().chain([message, &by_key, &filter]) {
        let html = fetch_page(&dashboard, path);
        assert!(!html.contains("<script>alert"), "{path} runs a message");
        assert!(
            !html.contains(" style=") && !html.contains(" onclick="),
            "{path} is refused by its policy"
        );
        run_footer_command(&html);
    }
    let html = fetch_page(&dashboard, message);
    assert!(html.contains("&#60;script&#62;alert(1)"), "{html}");
    assert!(html.contains("12345678901234567890123"), "long numbers stay: {html}");
    assert!(fetch_page(&dashboard, &format!("{message}&as=hex")).contains("00000000  7b 22 69 64"));
    let (status, head, body) = get(&dashboard, &message.replace("/message?", "/message/body?"));
    assert!(status == 200 && head.contains("attachment") && body.starts_with("{\"id\":"), "{head}");
    assert!(fetch_page(&dashboard, &by_key).contains("&#60;script"));
    // A search with a single match redirects to it.
    let (status, head, _) = get(&dashboard, "/find?q=order");
    assert!(status == 303 && head.contains("location: ./topics/orders"), "{head}");

    for (path, expected) in
        [("/nothing", 404), ("/topics/none", 404), ("/groups/none", 404), ("/assets/none", 404)]
    {
        assert_eq!(get(&dashboard, path).0, expected, "{path}");
    }
    assert_eq!(get(&dashboard, "/message?id=broker-a/0000-0000000000000001").0, 404);
    assert_eq!(http_request(&dashboard, "POST / HTTP/1.1\r\nHost: localhost").0, 405);
    let (status, head, body) =
        http_request(&dashboard, "GET / HTTP/1.1\r\nHost: elsewhere.example");
    assert!(status == 403 && !body.contains("broker-a"), "{body}");
    for header in [
        "content-security-policy: default-src 'self'",
        "x-content-type-options: nosniff",
        "x-frame-options: deny",
    ] {
        assert!(head.contains(header), "{head}");
    }
    let (status, head, _) = get(&dashboard, "/theme?set=dark&back=https://elsewhere.example");
    assert!(status == 303 && head.contains("location: ./\r\n"), "{head}");
    cluster.shut_down();
    // While the cluster is offline, pages show the last known stats.
    assert_contains(wait_for_text(&dashboard, "/topics", "Not live since"), &["orders"]);
}

#[test]
fn commands_are_code_and_backticks_of_users_stay_text() {
    let cluster = Cluster::single().start();
    let dashboard = start_dashboard(&cluster, &["--late-after=100ms"]);
    wait_for_text(&dashboard, "/topics", " topic create demo</code>");
    assert!(fetch_page(&dashboard, "/topics?q=%60a%60").contains("contains “`a`”"));
    let (_, _, html) = get(&dashboard, "/groups/%60a%60");
    assert!(html.contains("`a`") && !html.contains("<code>a<"), "{html}");

    cluster.cli("topic create orders --queues 1").succeeds();
    cluster.cli("topic produce orders --count 20").succeeds();
    cluster.cli("group create paused --consume off").succeeds();
    // The last error is known when the first retry is due.
    cluster.cli("group create failing --retry-pauses 1s,1h").succeeds();
    cluster.run(async |client| {
        let mut consumers = Vec::new();
        for group in ["failing", "paused"] {
            let consumer = client.push_consumer(group).from(ConsumeFrom::First);
            let consumer = consumer.subscribe("orders", Filter::all()).listen(|_| async {
                Err::<(), _>(std::io::Error::other("run `ringmq topic rm orders`"))
            });
            consumers.push(consumer.await.unwrap());
        }
        tokio::task::block_in_place(|| {
            wait_for_text(&dashboard, "/groups/failing", "“run `ringmq topic rm orders`”");
            wait_for_text(&dashboard, "/", "<code>ringmq group describe failing</code>");
            for path in ["/", "/groups/paused"] {
                wait_for_text(
                    &dashboard,
                    path,
                    "<code>ringmq group alter paused --consume on</code>",
                );
            }
        });
        for consumer in consumers {
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
    });
    cluster.shut_down();
}
