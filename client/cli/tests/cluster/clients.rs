//! `cluster clients` and `group members`.

use super::{Dev, directory, json};
use crate::wait::{PATIENCE, eventually_ok};
use ringmq::{Client, ClientInfo, Filter};
use rustix::process::Signal;
use std::convert::Infallible;

/// A name that would colour the terminal.
const NAME: &str = "sh\u{1b}[31mop";

/// Waits until the JSON document of a command is as it should be.
fn until(
    dev: &Dev,
    command: &[&str],
    holds: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    eventually_ok(&command.join(" "), || {
        let document = json(&dev.ok(&[command, &["-o", "json"]].concat()));
        if holds(&document) { Ok(document) } else { Err(format!("{document:#}")) }
    })
}

#[test]
fn clients_are_shown_filtered_and_limited_and_their_names_stay_text() {
    let directory = directory();
    let dev = Dev::start(directory.path());
    dev.ok(&["topic", "create", "orders", "--queues", "2"]);
    let clients = ["cluster", "clients"];
    // The gateway for RocketMQ's clients is one.
    let alone = until(&dev, &clients, |found| found["clients_total"] == 1);
    assert_eq!(alone["clients"][0]["name"], "ringmq-gateway");

    let runtime = tokio::runtime::Runtime::new().expect("threads can be made");
    let (client, consumer, meter) = runtime.block_on(async {
        let client = Client::builder(&dev.namesrv).name(NAME).connect().await.expect("it runs");
        let billing = client.push_consumer("billing").subscribe("orders", Filter::all());
        let consumer = billing.listen(async |_| Ok::<(), Infallible>(())).await.expect("it joins");
        let meter = ClientInfo::new("meter-17").language("mqtt").subscribe("", "p", &Filter::all());
        (client.clone(), consumer, client.register(meter).expect("a good id"))
    });

    let of_group = [&clients[..], &["--group", "billing"]].concat();
    let found = until(&dev, &of_group, |found| {
        let members = found["clients"][0]["memberships"].as_array();
        members.is_some_and(|members| members.iter().any(|member| member["queues"][1].is_object()))
    });
    let row = &found["clients"][0];
    assert_eq!((&row["name"], &row["language"]), (&NAME.into(), &"rust".into()));
    assert_eq!(row["subscriptions"][0]["topic"], "orders");
    assert!(row["connected_ms"].is_u64() && row["addresses"][0].is_string(), "{row:#}");
    until(&dev, &clients, |found| found["clients_total"] == 3);
    let first = until(&dev, &[&clients[..], &["--limit", "1"]].concat(), |_| true);
    assert_eq!(
        (first["clients"].as_array().map(Vec::len), &first["clients_total"]),
        (Some(1), &3.into())
    );
    let reads_p = until(&dev, &[&clients[..], &["--topic", "p"]].concat(), |_| true);
    assert_eq!(reads_p["clients"][0]["client"], "meter-17");
    assert_eq!(reads_p["clients"][0]["through"], row["client"]);
    assert_eq!(
        until(&dev, &[&clients[..], &["--group", "x"]].concat(), |_| true)["clients_total"],
        0
    );
    assert_eq!(dev.code(&["cluster", "clients", "--broker", "nobody"]), Some(3));
    assert_eq!(dev.code(&["cluster", "clients", "--limit", "0"]), Some(2));

    let members = until(&dev, &["group", "members", "billing"], |found| {
        found["members"][0]["client_id"].is_string()
    });
    let member = &members["members"][0];
    assert_eq!((&member["client_id"], &member["language"]), (&row["client"], &"rust".into()));
    assert!(member["longest_running"].is_null() && member["idle_ms"].is_u64(), "{member:#}");
    for command in [&clients[..], &["group", "members", "billing"]] {
        for form in ["table", "wide"] {
            let text = dev.ok(&[command, &["-o", form]].concat());
            assert!(text.contains("sh\\u{1b}[31mop") && !text.contains('\u{1b}'), "{text}");
        }
    }

    drop(meter);
    runtime.block_on(async {
        consumer.close(PATIENCE).await.expect("it ends");
        client.shutdown(PATIENCE).await.expect("it ends");
    });
    until(&dev, &clients, |found| found["clients_total"] == 1);
    dev.stop(Signal::TERM);
}
