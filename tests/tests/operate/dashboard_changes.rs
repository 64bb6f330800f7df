//! Changes through the dashboard: each says before what it does, needs a text that only its own pages
//! have, and is absent from a dashboard that only reads.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::operate::dashboard::{
    HOSTILE, ask, dashboard, get, page, post, run_footer, token, wait_for,
};
use ringmq::{ConsumeFrom, Filter, GroupSpec, Message, MessageType, Resolution, TopicSpec};
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

/// Fills in a form and sends it. Returns the status and the page, or where it leads.
fn submit(dashboard: &Process, path: &str, values: &[(&str, &str)]) -> (u16, String) {
    let form = page(dashboard, path);
    let token = token(&form);
    // What the page says and its form repeats.
    let hidden: Vec<(String, String)> = form
        .split("<input type=\"hidden\" name=\"")
        .skip(1)
        .filter_map(|rest| {
            let (name, rest) = rest.split_once("\" value=\"")?;
            Some((name.to_owned(), rest.split('"').next()?.to_owned()))
        })
        .filter(|(name, _)| name != "token" && values.iter().all(|(other, _)| other != name))
        .collect();
    let mut all = vec![("token", &*token)];
    all.extend(hidden.iter().map(|(name, value)| (&**name, &**value)));
    all.extend(values);
    let (status, head, body) = post(dashboard, path, "", &all);
    let to = head.lines().find_map(|line| line.strip_prefix("location: "));
    (status, to.map_or(body, str::to_owned))
}

fn json(site: &Site, arguments: &[&str]) -> Value {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &site.namesrv(), "-o", "json"]).args(arguments);
    serde_json::from_slice(&output.output().unwrap().stdout).unwrap()
}

#[test]
fn topics_groups_and_brokers_are_changed_and_nothing_by_mistake() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let dashboard = dashboard(&site, &["--writable"]);
    wait_for(&dashboard, "/topics", "Create a topic…");
    // A topic, and a message with text that a browser must not run.
    let new = |name| [("topic", name), ("queues", "2"), ("type", "normal"), ("retention", "72h")];
    let (status, html) = submit(&dashboard, "/new-topic", &new("bad name"));
    assert!(status == 400 && html.contains("value=\"bad name\""), "{html}");
    assert_eq!(submit(&dashboard, "/new-topic", &new("orders")).0, 303);
    assert_eq!(
        json(&site, &["topic", "describe", "orders"])["topic"][0]["retention_ms"],
        259_200_000
    );
    for _ in 0..3 {
        let message = [("body", HOSTILE), ("key", HOSTILE), ("tag", "paid")];
        let (status, to) = submit(&dashboard, "/topics/orders/send", &message);
        assert!(status == 303 && to.starts_with("../../messages?q=orders"), "{to}");
    }
    let html = page(&dashboard, "/topics/orders");
    assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
    // Settings of which the page says nothing stay.
    let settings = [("queues", "4"), ("type", "normal"), ("permission", "RW"), ("retention", "")];
    assert_eq!(submit(&dashboard, "/topics/orders/settings", &settings).0, 303);
    assert_eq!(json(&site, &["topic", "describe", "orders"])["topic"][0]["write_queues"], 4);
    // So does a change that is newer than the page.
    json(&site, &["topic", "alter", "orders", "--retention", "30d"]);
    let outdated = [&settings[..], &[("shown", "queues=2"), ("shown", "retention=")]].concat();
    assert_eq!(submit(&dashboard, "/topics/orders/settings", &outdated).0, 303);
    let described = json(&site, &["topic", "describe", "orders"]);
    assert_eq!(described["topic"][0]["retention_ms"], 30 * 86_400_000_u64);

    // A group reads them, and gets them again.
    let consume = ["topic", "consume", "orders", "--group", "billing", "--from", "first"];
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &site.namesrv()]).args(consume).output().unwrap();
    assert_eq!(output.stdout.iter().filter(|byte| **byte == b'\n').count(), 3);
    eventually("the dashboard knows that", || {
        page(&dashboard, "/groups/billing/reset?to=first").contains("Deliver 3 again")
    });
    let behind = || {
        let described = json(&site, &["group", "describe", "billing"]);
        described["total"]["lag_messages"].as_u64().unwrap()
    };
    let first = "/groups/billing/reset?to=first";
    let (status, html) = submit(&dashboard, first, &[("seen", "4-9-0")]);
    assert!(status == 409 && html.contains("Nothing was changed") && behind() == 0, "{html}");
    let dry = ["group", "reset", "billing", "--to", "first", "--dry-run"];
    let again = json(&site, &dry)["queues"]
        .as_array()
        .unwrap()
        .iter()
        .map(|q| q["again_messages"].as_u64().unwrap())
        .sum::<u64>();
    assert_eq!((again, behind()), (3, 0));
    assert_eq!(submit(&dashboard, first, &[]).0, 303);
    assert_eq!(behind(), 3);
    wait_for(&dashboard, "/groups/billing", "Its offsets were reset at");
    assert!(page(&dashboard, "/groups/billing/undo").contains("will never receive 3 messages"));
    assert_eq!(submit(&dashboard, "/groups/billing/undo", &[]).0, 303);
    assert_eq!(behind(), 0);
    assert_eq!(submit(&dashboard, "/groups/billing/consuming", &[]).0, 303);
    assert_eq!(
        json(&site, &["group", "settings", "billing"])["group"][0]["consume_enabled"],
        false
    );

    // A broker is taken out of service, and back.
    let drained = || json(&site, &["cluster", "status"])["brokers"][0]["drained"] == true;
    assert_eq!(submit(&dashboard, "/brokers/broker-a/drain", &[]).0, 303);
    eventually("it is drained", drained);
    assert_eq!(submit(&dashboard, "/brokers/broker-a/undrain", &[]).0, 303);
    eventually("it is back", || !drained());

    // Without the text of its own pages, and without the name, nothing is deleted.
    let (status, ..) = post(&dashboard, "/topics/orders/delete", "", &[("name", "orders")]);
    assert_eq!(status, 403);
    assert_eq!(submit(&dashboard, "/topics/orders/delete", &[("name", "order")]).0, 400);
    assert_eq!(submit(&dashboard, "/groups/billing/delete", &[("name", "billing")]).0, 303);
    assert!(page(&dashboard, "/topics/orders/delete").contains("its 3 messages are deleted"));
    assert_eq!(submit(&dashboard, "/topics/orders/delete", &[("name", "orders")]).0, 303);
    assert_eq!(json(&site, &["topic", "ls"])["topics"].as_array().map(Vec::len), Some(0));
    // Under a name that may point here from elsewhere, nothing can be changed.
    assert_eq!(ask(&dashboard, "GET /new-topic HTTP/1.1\r\nHost: elsewhere.example").0, 403);
    site.end();
}

#[test]
fn dead_letters_are_exported_and_sent_again_with_a_result_for_each() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let writable = dashboard(&site, &["--writable", "--late-after=500ms"]);
    let reads = dashboard(&site, &[]);
    site.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        admin.create_group(GroupSpec::new("billing").max_attempts(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        for key in ["one", "two"] {
            let _ = producer.send(Message::new("orders", "x").key(key)).await.unwrap();
        }
        let consumer = client.push_consumer("billing").from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all());
        let consumer = consumer.listen(|_| async { Err::<(), _>(HOSTILE) }).await.unwrap();
        tokio::task::block_in_place(|| {
            eventually("both failed for good", || {
                page(&writable, "/dead-letters?group=billing").contains("Retry 2…")
            });
        });
        consumer.close(PATIENCE).await.unwrap();
    });
    let html = page(&writable, "/dead-letters?group=billing");
    assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
    let (status, _, lines) = get(&reads, "/dead-letters/export?group=billing");
    let lines: Vec<&str> = lines.lines().filter(|line| line.starts_with('{')).collect();
    assert!(status == 200 && lines.len() == 2, "{lines:?}");
    let lines: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().any(|line| line["keys"][0] == "one"), "{lines:?}");
    assert!(lines.iter().all(|line| line["last_error"] == HOSTILE), "{lines:?}");
    // Both are sent, and the page says where they are.
    let ids: Vec<String> = html
        .split("name=\"id\" value=\"")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap().replace('/', "%2F"))
        .collect();
    let path = format!("/dead-letters/resend?group=billing&id={}", ids.join("&id="));
    let (status, html) = submit(&writable, &path, &[]);
    assert!(status == 200 && html.contains("2 messages were sent again"), "{html}");
    assert!(html.contains("stored in orders/broker-a/0 at offset 3"), "{html}");

    // A dashboard that only reads has no such buttons, and refuses the requests.
    for (path, button) in [
        ("/groups/billing", "Reset offsets"),
        ("/topics/orders", "Send a test message"),
        ("/topics", "Create a topic…"),
        ("/brokers", "Drain"),
        ("/dead-letters?group=billing", "Retry"),
    ] {
        assert!(page(&writable, path).contains(button), "{path}");
        assert!(!page(&reads, path).contains(button), "{path}");
    }
    for path in ["/groups/billing/reset", "/new-topic", "/topics/orders/delete", &path] {
        assert_eq!(get(&reads, path).0, 403, "{path}");
        assert_eq!(post(&reads, path, "", &[]).0, 405, "{path}");
    }
    // One is retried and the other discarded, each once.
    for (verb, id, done) in [("retry", &ids[0], "retried"), ("discard", &ids[1], "discarded")] {
        let path = format!("/dead-letters/{verb}?group=billing&id={id}");
        assert_eq!(get(&reads, &path).0, 403, "{path}");
        let (status, html) = submit(&writable, &path, &[]);
        assert!(status == 200 && html.contains(&format!("1 message was {done}")), "{html}");
        assert!(submit(&writable, &path, &[]).1.contains("had been handled"));
    }
    assert!(!get(&reads, "/dead-letters/export?group=billing").2.contains("last_error"));
    // Nobody reads what was sent again, and the page names who did before.
    let html = wait_for(&writable, "/groups/billing", "No consumer since");
    assert!(html.contains("left cleanly."), "{html}");
    site.end();
}

#[test]
fn delayed_messages_are_taken_back_and_open_transactions_end() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let dashboard = dashboard(&site, &["--writable"]);
    site.run(async |client| {
        let admin = client.admin();
        let later = TopicSpec::new("later").queues(1).message_type(MessageType::Delay);
        admin.create_topic(later).await.unwrap();
        let paid = TopicSpec::new("paid").queues(1).message_type(MessageType::Transaction);
        admin.create_topic(paid).await.unwrap();
        let producer = client.producer("shop").transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        let reminder = Message::new("later", "x").deliver_after(Duration::from_secs(3600));
        let _ = producer.send(reminder).await.unwrap();
        for key in ["kept", "dropped"] {
            let _ = producer.begin(Message::new("paid", HOSTILE).key(key)).await.unwrap();
        }
    });
    let links = |path: &str, text: &str| -> Vec<String> {
        let html = page(&dashboard, path);
        let links = html.split("href=\"./").skip(1).filter_map(|rest| rest.split('"').next());
        links.filter(|link| link.starts_with(text)).map(|link| format!("/{link}")).collect()
    };
    eventually("the message is listed", || !links("/delayed", "delayed/recall").is_empty());
    let recall = links("/delayed", "delayed/recall").remove(0);
    assert!(page(&dashboard, &recall).contains("later never gets the message that is due at"));
    assert_eq!(submit(&dashboard, &recall, &[]).0, 303);
    assert!(page(&dashboard, "/delayed").contains("No delayed messages are pending"));
    assert_eq!(submit(&dashboard, &recall, &[]).0, 404);

    let open = links("/transactions", "transactions/open");
    assert_eq!(open.len(), 2);
    for path in open {
        let html = page(&dashboard, &path);
        assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
        let _ = run_footer(&html);
        let end = if html.contains("<h1>kept</h1>") { "commit" } else { "rollback" };
        assert_eq!(submit(&dashboard, &path, &[]).0, 400);
        let (status, to) = submit(&dashboard, &path, &[("end", end)]);
        assert!(status == 303 && to.contains("messages?q=paid") == (end == "commit"), "{to}");
        assert_eq!(get(&dashboard, &path).0, 404, "it is no longer open");
    }
    let html = page(&dashboard, "/messages?q=paid");
    assert!(html.contains(">kept<") && !html.contains(">dropped<"), "{html}");
    site.end();
}
