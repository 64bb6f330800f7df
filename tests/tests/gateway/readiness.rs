//! What a gateway reports to load balancers and operators about itself and its clients.

use super::clients::mqtt_address;
use super::{METRICS_FLAG, gateway_cluster, new_gateway};
use ringmq_test_kit::{Cluster, TestServer, assert_contains, eventually, until};
use ringmq_tests::mqtt::{MqttTestClient, Version};

#[test]
fn a_gateway_is_ready_while_a_master_responds() {
    let site = Cluster::builder().broker("broker-a").build();
    let (name_server, broker) = (&site.name_servers()[0], site.first_broker());
    name_server.start();
    let gateway = new_gateway(&site, &[METRICS_FLAG]);
    let (status, reason) = gateway.http_get("/readyz");
    assert!(status == 503 && reason.contains("no master broker"), "{status} {reason}");
    assert_eq!(gateway.http_get("/healthz").0, 200, "a restart brings no broker");

    broker.start();
    let wait_for_status =
        |status| eventually(&format!("{status}"), || gateway.http_get("/readyz").0 == status);
    wait_for_status(200);
    name_server.kill();
    broker.freeze();
    wait_for_status(503);
    // The gateway becomes ready again although the name server is down.
    broker.thaw();
    wait_for_status(200);
    broker.kill();
    wait_for_status(503);
}

#[test]
fn a_gateway_says_that_it_cannot_use_new_topics_while_a_broker_is_unregistered() {
    let site = Cluster::builder().brokers(&["a", "b"]).start();
    let gateway = new_gateway(&site, &[METRICS_FLAG]);
    site.broker("b").stop();
    site.name_servers()[0].stop_and_restart();
    let says = |text| gateway.http_get("/readyz").1.contains(text);
    eventually("it names the way out", || says("cluster forget b"));
    site.broker("b").start();
    eventually("it serves all topics", || says("ready") && !says("only"));
}

#[test]
fn a_client_of_a_gateway_is_listed_with_a_name() {
    let site = gateway_cluster(&[]);
    let address = mqtt_address(site.gateway());
    let _lamp = MqttTestClient::connect(address, Version::V3_1_1, "lamp");
    site.run(async |client| {
        until("it is listed", async || {
            client.admin().clients().await.unwrap().iter().any(|one| one.name == "lamp@127.0.0.1")
        })
        .await;
    });
}

#[test]
fn a_gateway_does_not_start_if_a_port_that_was_chosen_is_taken() {
    let cluster = Cluster::single().start();
    let gateway = TestServer::gateway(cluster.namesrv());
    let taken = std::net::TcpListener::bind((gateway.address().ip(), 0)).unwrap();
    gateway.set_flag("--mqtt-port", taken.local_addr().unwrap().port());
    assert_contains(gateway.try_start().unwrap_err(), &["choose another mqtt_port"]);
}
