//! Changes through the dashboard: each previews its effect, needs a CSRF token, and is absent from
//! a read-only dashboard.

use crate::operate::dashboard::{XSS_PAYLOAD, fetch_page, run_footer_command, wait_for_text};
use ringmq::{ConsumeFrom, Filter, GroupSpec, Message, MessageType, Resolution, TopicSpec};
use ringmq_test_kit::dashboard::{csrf_token, get, http_request, post, start_dashboard};
use ringmq_test_kit::messages::send_each;
use ringmq_test_kit::{Cluster, ServerProcess, WAIT_TIMEOUT, eventually};
use ringmq_tests::corruption;
use serde_json::Value;
use std::time::Duration;

/// Fills in a form and submits it. Returns the status, and the redirect location or else the page.
fn submit_form(dashboard: &ServerProcess, path: &str, values: &[(&str, &str)]) -> (u16, String) {
    let form = fetch_page(dashboard, path);
    let token = csrf_token(&form);
    // Hidden fields, in which the form sends back what the page showed.
    let hidden: Vec<(String, String)> = form
        .split("<input type=\"hidden\" name=\"")
        .skip(1)
        .filter_map(|rest| {
            let (name, rest) = rest.split_once("\" value=\"")?;
            Some((name.to_owned(), rest.split('"').next()?.to_owned()))
        })
        .filter(|(name, _)| name != "token" && values.iter().all(|(other, _)| other != name))
        .collect();
    let mut fields = vec![("token", &*token)];
    fields.extend(hidden.iter().map(|(name, value)| (&**name, &**value)));
    fields.extend(values);
    let (status, head, body) = post(dashboard, path, "", &fields);
    let location = head.lines().find_map(|line| line.strip_prefix("location: "));
    (status, location.map_or(body, str::to_owned))
}

#[test]
fn topics_groups_and_brokers_are_changed_and_nothing_by_mistake() {
    let cluster = Cluster::single().start();
    let dashboard = start_dashboard(&cluster, &["--writable"]);
    wait_for_text(&dashboard, "/topics", "Create a topic…");
    // A topic, and a message with text that a browser must not run.
    let topic_form =
        |name| [("topic", name), ("queues", "2"), ("type", "normal"), ("retention", "72h")];
    let (status, html) = submit_form(&dashboard, "/new-topic", &topic_form("bad name"));
    assert!(status == 400 && html.contains("value=\"bad name\""), "{html}");
    assert_eq!(submit_form(&dashboard, "/new-topic", &topic_form("orders")).0, 303);
    assert_eq!(
        cluster.cli("topic describe orders").json()["topic"][0]["retention_ms"],
        259_200_000
    );
    for _ in 0..3 {
        let message = [("body", XSS_PAYLOAD), ("key", XSS_PAYLOAD), ("tag", "paid")];
        let (status, location) = submit_form(&dashboard, "/topics/orders/send", &message);
        assert!(status == 303 && location.starts_with("../../messages?q=orders"), "{location}");
    }
    let html = fetch_page(&dashboard, "/topics/orders");
    assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
    // Settings that the form does not show are preserved.
    let settings = [("queues", "4"), ("type", "normal"), ("permission", "RW"), ("retention", "")];
    assert_eq!(submit_form(&dashboard, "/topics/orders/settings", &settings).0, 303);
    assert_eq!(cluster.cli("topic describe orders").json()["topic"][0]["write_queues"], 4);
    // A change made after the page was rendered is preserved too.
    cluster.cli("topic alter orders --retention 30d").json();
    let outdated = [&settings[..], &[("shown", "queues=2"), ("shown", "retention=")]].concat();
    assert_eq!(submit_form(&dashboard, "/topics/orders/settings", &outdated).0, 303);
    let described = cluster.cli("topic describe orders").json();
    assert_eq!(described["topic"][0]["retention_ms"], 30 * 86_400_000_u64);

    // A group consumes the messages, and its offsets are reset to redeliver them.
    let consumed = cluster.cli("topic consume orders --group billing --from first").succeeds();
    assert_eq!(consumed.matches('\n').count(), 3);
    wait_for_text(&dashboard, "/groups/billing/reset?to=first", "Deliver 3 again");
    let lag = || {
        let described = cluster.cli("group describe billing").json();
        described["total"]["lag_messages"].as_u64().unwrap()
    };
    let first = "/groups/billing/reset?to=first";
    let (status, html) = submit_form(&dashboard, first, &[("seen", "4-9-0")]);
    assert!(status == 409 && html.contains("Nothing was changed") && lag() == 0, "{html}");
    let dry_run = cluster.cli("group reset billing --to first --dry-run").json();
    let queues = dry_run["queues"].as_array().unwrap().iter();
    let redelivered: u64 = queues.map(|queue| queue["again_messages"].as_u64().unwrap()).sum();
    assert_eq!((redelivered, lag()), (3, 0));
    assert_eq!(submit_form(&dashboard, first, &[]).0, 303);
    assert_eq!(lag(), 3);
    wait_for_text(&dashboard, "/groups/billing", "Its offsets were reset at");
    assert!(
        fetch_page(&dashboard, "/groups/billing/undo").contains("will never receive 3 messages")
    );
    assert_eq!(submit_form(&dashboard, "/groups/billing/undo", &[]).0, 303);
    assert_eq!(lag(), 0);
    assert_eq!(submit_form(&dashboard, "/groups/billing/consuming", &[]).0, 303);
    assert_eq!(cluster.cli("group settings billing").json()["group"][0]["consume_enabled"], false);

    // Drain and undrain a broker.
    let drained =
        || cluster.cli("cluster status -o json").output().json()["brokers"][0]["drained"] == true;
    assert_eq!(submit_form(&dashboard, "/brokers/broker-a/drain", &[]).0, 303);
    eventually("it is drained", drained);
    assert_eq!(submit_form(&dashboard, "/brokers/broker-a/undrain", &[]).0, 303);
    eventually("it is back", || !drained());

    // Deletion needs both the CSRF token and the typed name.
    let (status, ..) = post(&dashboard, "/topics/orders/delete", "", &[("name", "orders")]);
    assert_eq!(status, 403);
    assert_eq!(submit_form(&dashboard, "/topics/orders/delete", &[("name", "order")]).0, 400);
    assert_eq!(submit_form(&dashboard, "/groups/billing/delete", &[("name", "billing")]).0, 303);
    assert!(fetch_page(&dashboard, "/topics/orders/delete").contains("its 3 messages are deleted"));
    assert_eq!(submit_form(&dashboard, "/topics/orders/delete", &[("name", "orders")]).0, 303);
    assert_eq!(cluster.cli("topic ls").json()["topics"].as_array().map(Vec::len), Some(0));
    // An unknown `Host` is rejected, since it may be DNS rebinding.
    assert_eq!(
        http_request(&dashboard, "GET /new-topic HTTP/1.1\r\nHost: elsewhere.example").0,
        403
    );
    cluster.shut_down();
}

#[test]
fn dead_letters_are_exported_and_resent_with_a_result_for_each() {
    let cluster = Cluster::single().start();
    let writable = start_dashboard(&cluster, &["--writable", "--late-after=500ms"]);
    let read_only = start_dashboard(&cluster, &[]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        admin.create_group(GroupSpec::new("billing").max_attempts(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        send_each(&producer, ["one", "two"].map(|key| Message::new("orders", "x").key(key))).await;
        let consumer = client.push_consumer("billing").from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all());
        let consumer = consumer.listen(|_| async { Err::<(), _>(XSS_PAYLOAD) }).await.unwrap();
        tokio::task::block_in_place(|| {
            wait_for_text(&writable, "/dead-letters?group=billing", "Retry 2…");
        });
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let html = fetch_page(&writable, "/dead-letters?group=billing");
    assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
    let (status, _, lines) = get(&read_only, "/dead-letters/export?group=billing");
    let lines: Vec<&str> = lines.lines().filter(|line| line.starts_with('{')).collect();
    assert!(status == 200 && lines.len() == 2, "{lines:?}");
    let lines: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().any(|line| line["keys"][0] == "one"), "{lines:?}");
    assert!(lines.iter().all(|line| line["last_error"] == XSS_PAYLOAD), "{lines:?}");
    // Both dead letters are resent, and the page shows where they were stored.
    let ids: Vec<String> = html
        .split("name=\"id\" value=\"")
        .skip(1)
        .map(|rest| rest.split('"').next().unwrap().replace('/', "%2F"))
        .collect();
    let path = format!("/dead-letters/resend?group=billing&id={}", ids.join("&id="));
    let (status, html) = submit_form(&writable, &path, &[]);
    assert!(status == 200 && html.contains("2 messages were sent again"), "{html}");
    assert!(html.contains("stored in orders/broker-a/0 at offset 3"), "{html}");

    // A read-only dashboard has no buttons for changes, and rejects their requests.
    for (path, button) in [
        ("/groups/billing", "Reset offsets"),
        ("/topics/orders", "Send a test message"),
        ("/topics", "Create a topic…"),
        ("/brokers", "Drain"),
        ("/dead-letters?group=billing", "Retry"),
    ] {
        assert!(fetch_page(&writable, path).contains(button), "{path}");
        assert!(!fetch_page(&read_only, path).contains(button), "{path}");
    }
    for path in ["/groups/billing/reset", "/new-topic", "/topics/orders/delete", &path] {
        assert_eq!(get(&read_only, path).0, 403, "{path}");
        assert_eq!(post(&read_only, path, "", &[]).0, 405, "{path}");
    }
    // One dead letter is retried and the other discarded, each once.
    for (verb, id, done) in [("retry", &ids[0], "retried"), ("discard", &ids[1], "discarded")] {
        let path = format!("/dead-letters/{verb}?group=billing&id={id}");
        assert_eq!(get(&read_only, &path).0, 403, "{path}");
        let (status, html) = submit_form(&writable, &path, &[]);
        assert!(status == 200 && html.contains(&format!("1 message was {done}")), "{html}");
        assert!(submit_form(&writable, &path, &[]).1.contains("had been handled"));
    }
    assert!(!get(&read_only, "/dead-letters/export?group=billing").2.contains("last_error"));
    // The resent messages have no consumer, and the page names the previous one.
    let html = wait_for_text(&writable, "/groups/billing", "No consumer since");
    assert!(html.contains("left cleanly."), "{html}");
    cluster.shut_down();
}

#[test]
fn delayed_messages_are_recalled_and_open_transactions_are_resolved() {
    let cluster = Cluster::single().start();
    let dashboard = start_dashboard(&cluster, &["--writable"]);
    cluster.run(async |client| {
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
            let _ = producer.begin(Message::new("paid", XSS_PAYLOAD).key(key)).await.unwrap();
        }
    });
    let links = |path: &str, prefix: &str| -> Vec<String> {
        let html = fetch_page(&dashboard, path);
        let links = html.split("href=\"./").skip(1).filter_map(|rest| rest.split('"').next());
        links.filter(|link| link.starts_with(prefix)).map(|link| format!("/{link}")).collect()
    };
    eventually("the message is listed", || !links("/delayed", "delayed/recall").is_empty());
    let recall = links("/delayed", "delayed/recall").remove(0);
    assert!(
        fetch_page(&dashboard, &recall).contains("later never gets the message that is due at")
    );
    assert_eq!(submit_form(&dashboard, &recall, &[]).0, 303);
    assert!(fetch_page(&dashboard, "/delayed").contains("No delayed messages are pending"));
    assert_eq!(submit_form(&dashboard, &recall, &[]).0, 404);

    let open = links("/transactions", "transactions/open");
    assert_eq!(open.len(), 2);
    for path in open {
        let html = fetch_page(&dashboard, &path);
        assert!(html.contains("&#60;script&#62;") && !html.contains("<script>alert"), "{html}");
        let _ = run_footer_command(&html);
        let resolution = if html.contains("<h1>kept</h1>") { "commit" } else { "rollback" };
        assert_eq!(submit_form(&dashboard, &path, &[]).0, 400);
        let (status, location) = submit_form(&dashboard, &path, &[("end", resolution)]);
        assert!(
            status == 303 && location.contains("messages?q=paid") == (resolution == "commit"),
            "{location}"
        );
        assert_eq!(get(&dashboard, &path).0, 404, "it is no longer open");
    }
    let html = fetch_page(&dashboard, "/messages?q=paid");
    assert!(html.contains(">kept<") && !html.contains(">dropped<"), "{html}");
    cluster.shut_down();
}

#[test]
fn an_export_continues_after_a_corrupt_dead_letter_and_reports_it() {
    let cluster = Cluster::single().broker_flags(&["--shards=1"]).topic("orders", 1).start();
    cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        for number in 1..=3 {
            let sent = producer.send(Message::new("orders", vec![number; 64])).await.unwrap();
            let pulled = client.admin().pull(&sent.queue, sent.offset, 1).await.unwrap();
            let group = client.group_access("billing");
            group.return_message(&pulled.records[0], None, true, "failed").await.unwrap();
        }
    });
    cluster.first_broker().stop();
    let (segment, _) =
        corruption::shard_files_with_used_len(&cluster.first_broker().directory(), 0, ".log")
            .remove(0);
    let body = std::fs::read(&segment).unwrap().windows(64).rposition(|bytes| bytes == [2; 64]);
    corruption::flip_bit(&segment, (body.unwrap() as u64 + 32) * 8);
    cluster.first_broker().start();
    let dashboard = start_dashboard(&cluster, &[]);
    wait_for_text(&dashboard, "/dead-letters?group=billing", "failed");
    let (_, _, body) = get(&dashboard, "/dead-letters/export?group=billing");
    let lines: Vec<&str> = body.lines().filter(|line| line.starts_with('{')).collect();
    assert!(lines.len() == 3 && lines[1].contains("\\u0003"), "{lines:?}");
    assert_eq!(lines[2], r#"{"error":"the export lacks 1 corrupt dead letter"}"#);
}
