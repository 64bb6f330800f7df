//! Tests of `cluster clients` and `group members`.

use super::{DevCluster, parse_json, temp_dir};
use crate::wait::{WAIT_TIMEOUT, eventually_ok};
use ringmq::{Client, ClientInfo, Filter};
use rustix::process::Signal;
use std::convert::Infallible;

/// A client name with an escape sequence that would colour the terminal.
const NAME_WITH_ESCAPE: &str = "sh\u{1b}[31mop";

/// Repeats a command until its JSON output satisfies `condition`.
fn wait_for_json(
    dev: &DevCluster,
    command: &[&str],
    condition: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    eventually_ok(&command.join(" "), || {
        let document = parse_json(&dev.run_ok(&[command, &["-o", "json"]].concat()));
        if condition(&document) { Ok(document) } else { Err(format!("{document:#}")) }
    })
}

#[test]
fn clients_are_listed_filtered_and_limited_and_their_names_escaped() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "orders", "--queues", "2"]);
    let clients = ["cluster", "clients"];
    // The gateway is itself a client.
    let gateway_only = wait_for_json(&dev, &clients, |found| found["clients_total"] == 1);
    assert_eq!(gateway_only["clients"][0]["name"], "ringmq-gateway");

    let runtime = tokio::runtime::Runtime::new().expect("threads can be made");
    let (client, consumer, meter) = runtime.block_on(async {
        let client =
            Client::builder(&dev.namesrv).name(NAME_WITH_ESCAPE).connect().await.expect("it runs");
        let billing = client.push_consumer("billing").subscribe("orders", Filter::all());
        let consumer = billing.listen(async |_| Ok::<(), Infallible>(())).await.expect("it joins");
        let meter = ClientInfo::new("meter-17").language("mqtt").subscribe("", "p", &Filter::all());
        (client.clone(), consumer, client.register(meter).expect("a good id"))
    });

    let of_group = [&clients[..], &["--group", "billing"]].concat();
    let found = wait_for_json(&dev, &of_group, |found| {
        let members = found["clients"][0]["memberships"].as_array();
        members.is_some_and(|members| members.iter().any(|member| member["queues"][1].is_object()))
    });
    let row = &found["clients"][0];
    assert_eq!((&row["name"], &row["language"]), (&NAME_WITH_ESCAPE.into(), &"rust".into()));
    assert_eq!(row["subscriptions"][0]["topic"], "orders");
    assert!(row["connected_ms"].is_u64() && row["addresses"][0].is_string(), "{row:#}");
    wait_for_json(&dev, &clients, |found| found["clients_total"] == 3);
    let first = wait_for_json(&dev, &[&clients[..], &["--limit", "1"]].concat(), |_| true);
    assert_eq!(
        (first["clients"].as_array().map(Vec::len), &first["clients_total"]),
        (Some(1), &3.into())
    );
    let reads_p = wait_for_json(&dev, &[&clients[..], &["--topic", "p"]].concat(), |_| true);
    assert_eq!(reads_p["clients"][0]["client"], "meter-17");
    assert_eq!(reads_p["clients"][0]["through"], row["client"]);
    assert_eq!(
        wait_for_json(&dev, &[&clients[..], &["--group", "x"]].concat(), |_| true)["clients_total"],
        0
    );
    assert_eq!(dev.exit_code(&["cluster", "clients", "--broker", "nobody"]), Some(3));
    assert_eq!(dev.exit_code(&["cluster", "clients", "--limit", "0"]), Some(2));

    let members = wait_for_json(&dev, &["group", "members", "billing"], |found| {
        found["members"][0]["client_id"].is_string()
    });
    let member = &members["members"][0];
    assert_eq!((&member["client_id"], &member["language"]), (&row["client"], &"rust".into()));
    assert!(member["longest_running"].is_null() && member["idle_ms"].is_u64(), "{member:#}");
    for command in [&clients[..], &["group", "members", "billing"]] {
        for form in ["table", "wide"] {
            let text = dev.run_ok(&[command, &["-o", form]].concat());
            assert!(text.contains("sh\\u{1b}[31mop") && !text.contains('\u{1b}'), "{text}");
        }
    }

    drop(meter);
    runtime.block_on(async {
        consumer.close(WAIT_TIMEOUT).await.expect("it ends");
        client.shutdown(WAIT_TIMEOUT).await.expect("it ends");
    });
    wait_for_json(&dev, &clients, |found| found["clients_total"] == 1);
    dev.stop(Signal::TERM);
}
