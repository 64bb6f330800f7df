//! Tests of `cluster clients` and `group members`.

use ringmq::{ClientInfo, Filter};
use serde_json::Value;
use std::convert::Infallible;

use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually_ok};

use crate::support::VersionedJson as _;

/// A client name with an escape sequence that would colour the terminal.
const NAME_WITH_ESCAPE: &str = "sh\u{1b}[31mop";

/// Repeats a command until its JSON output satisfies `condition`.
fn wait_for_json(cluster: &Cluster, line: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually_ok(line, || {
        let document = cluster.cli(line).document();
        if condition(&document) { Ok(document) } else { Err(format!("{document:#}")) }
    })
}

#[test]
fn clients_are_listed_filtered_and_limited_and_their_names_escaped() {
    let cluster = Cluster::builder().broker("broker-a").gateway().start();
    cluster.cli("topic create orders --queues 2").succeeds();
    let clients = "cluster clients";
    // The gateway is itself a client.
    let gateway_only = wait_for_json(&cluster, clients, |found| found["clients_total"] == 1);
    assert_eq!(gateway_only["clients"][0]["name"], "ringmq-gateway");

    let (client, consumer, meter) = cluster.block_on(async {
        let client =
            cluster.client_builder().name(NAME_WITH_ESCAPE).connect().await.expect("it runs");
        let billing = client.push_consumer("billing").subscribe("orders", Filter::all());
        let consumer = billing.listen(async |_| Ok::<(), Infallible>(())).await.expect("it joins");
        let meter = ClientInfo::new("meter-17").language("mqtt").subscribe("", "p", &Filter::all());
        (client.clone(), consumer, client.register(meter).expect("a good id"))
    });

    let found = wait_for_json(&cluster, "cluster clients --group billing", |found| {
        let members = found["clients"][0]["memberships"].as_array();
        members.is_some_and(|members| members.iter().any(|member| member["queues"][1].is_object()))
    });
    let row = &found["clients"][0];
    assert_eq!((&row["name"], &row["language"]), (&NAME_WITH_ESCAPE.into(), &"rust".into()));
    assert_eq!(row["subscriptions"][0]["topic"], "orders");
    assert!(row["connected_ms"].is_u64() && row["addresses"][0].is_string(), "{row:#}");
    wait_for_json(&cluster, clients, |found| found["clients_total"] == 3);
    let first = cluster.cli("cluster clients --limit 1").document();
    assert_eq!(
        (first["clients"].as_array().map(Vec::len), &first["clients_total"]),
        (Some(1), &3.into())
    );
    let reads_p = cluster.cli("cluster clients --topic p").document();
    assert_eq!(reads_p["clients"][0]["client"], "meter-17");
    assert_eq!(reads_p["clients"][0]["through"], row["client"]);
    assert_eq!(cluster.cli("cluster clients --group x").document()["clients_total"], 0);
    cluster.cli("cluster clients --broker nobody").exits_with(3);
    cluster.cli("cluster clients --limit 0").exits_with(2);

    let members = wait_for_json(&cluster, "group members billing", |found| {
        found["members"][0]["client_id"].is_string()
    });
    let member = &members["members"][0];
    assert_eq!((&member["client_id"], &member["language"]), (&row["client"], &"rust".into()));
    assert!(member["longest_running"].is_null() && member["idle_ms"].is_u64(), "{member:#}");
    for command in [clients, "group members billing"] {
        for form in ["table", "wide"] {
            let text = cluster.cli(command).args(["-o", form]).succeeds();
            assert!(text.contains("sh\\u{1b}[31mop") && !text.contains('\u{1b}'), "{text}");
        }
    }

    drop(meter);
    cluster.block_on(async {
        consumer.close(WAIT_TIMEOUT).await.expect("it ends");
        client.shutdown(WAIT_TIMEOUT).await.expect("it ends");
    });
    wait_for_json(&cluster, clients, |found| found["clients_total"] == 1);
    cluster.shut_down();
}
