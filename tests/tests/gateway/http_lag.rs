//! The lag route, as an autoscaler uses it.

use super::API_FLAG;
use super::http::{LONG_TIMEOUT, expect_ok, expect_problem};
use ringmq_test_kit::messages::pop_from_first;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually_ok};
use ringmq_tests::http::HttpTestClient;
use serde_json::{Value, json};

#[test]
fn a_group_scales_to_zero_and_back_and_an_offline_broker_gives_no_smaller_number() {
    let builder = Cluster::builder().broker("a").broker("b").topic("t", 2);
    let cluster = builder.gateway().gateway_flags(&[API_FLAG, LONG_TIMEOUT]).start();
    let mut http = HttpTestClient::connect(cluster.gateway());
    let path = "groups/g/lag?topic=t";
    expect_problem(&http.get(path), 404, "group");
    expect_problem(&http.post(path, ""), 405, "GET");
    http.headers.insert("Origin", "https://site.example".to_owned());
    expect_problem(&http.get(path), 403, "Origin");
    http.headers.remove("Origin");
    cluster.cli("group create g").succeeds();
    expect_problem(&http.get("groups/g/lag?topic=missing"), 404, "missing");
    let mut wait_for = |expected: Value| {
        eventually_ok("the cached lag expires", || {
            let lag = expect_ok(http.get(path));
            let is_expected = json!([lag["messages"], lag["consumers"]]) == expected;
            if is_expected { Ok(lag) } else { Err(lag.to_string()) }
        })
    };

    // No consumer has ever run.
    cluster.send_numbered("t", 5);
    wait_for(json!([5, 0]));
    let consumer = cluster.with_client(async |client| {
        let consumer = pop_from_first(client, "g", "t").build().await.unwrap();
        for _ in 0..5 {
            consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0).ack().await.unwrap();
        }
        consumer
    });
    assert_eq!(wait_for(json!([0, 1]))["seconds"], 0);
    cluster.with_client(async |_| consumer.close(WAIT_TIMEOUT).await.unwrap());
    cluster.send_numbered("t", 3);
    wait_for(json!([3, 0]));

    cluster.replicas("b")[0].kill();
    eventually_ok("the outage is reported", || match http.get(path) {
        response if response.status == 503 => Ok(()),
        response => {
            assert!(response.status != 200 || response.json["messages"] == 3, "{response:?}");
            Err(format!("{response:?}"))
        }
    });
}
