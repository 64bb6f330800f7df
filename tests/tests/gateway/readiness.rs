//! What a gateway reports to load balancers and operators about itself and its clients.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use super::gateway_cluster;
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::remoting::start_gateway;
use ringmq_tests::server::{BrokerOptions, start_namesrv};
use ringmq_tests::wait::{eventually, until};

#[test]
fn a_gateway_is_ready_while_a_master_responds() {
    let dir = tempfile::tempdir().unwrap();
    let name_server = start_namesrv("names");
    let gateway = start_gateway(&name_server.address().to_string(), &["--http-listen=127.0.0.1:0"]);
    let (status, reason) = gateway.http_get("/readyz");
    assert!(status == 503 && reason.contains("no master broker"), "{status} {reason}");
    assert_eq!(gateway.http_get("/healthz").0, 200, "a restart brings no broker");

    let mut options = BrokerOptions::new("broker-a", dir.path());
    options.namesrv = vec![name_server.address()];
    let broker = options.start();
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
fn a_client_of_a_gateway_is_listed_with_a_name() {
    let site = gateway_cluster(&[]);
    let address = site.gateway().address_of("mqtt");
    let _lamp = MqttTestClient::connect(address, Version::V3_1_1, "lamp");
    site.run(async |client| {
        until("it is listed", async || {
            client.admin().clients().await.unwrap().iter().any(|one| one.name == "lamp@127.0.0.1")
        })
        .await;
    });
}
