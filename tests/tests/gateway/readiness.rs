//! What a gateway tells load balancers and operators about itself and its clients.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::{BrokerOptions, namesrv};
use ringmq_tests::wait::{eventually, until};

#[test]
fn a_gateway_is_ready_while_a_master_responds() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let gateway = gateway(&names.address().to_string(), &["--http-listen=127.0.0.1:0"]);
    let (status, why) = gateway.http("/readyz");
    assert!(status == 503 && why.contains("no master broker"), "{status} {why}");
    assert_eq!(gateway.http("/healthz").0, 200, "a restart brings no broker");

    let mut options = BrokerOptions::new("broker-a", folder.path());
    options.namesrv = vec![names.address()];
    let broker = options.start();
    let becomes = |status| eventually(&format!("{status}"), || gateway.http("/readyz").0 == status);
    becomes(200);
    names.kill();
    broker.freeze();
    becomes(503);
    // Without a name server.
    broker.thaw();
    becomes(200);
    broker.kill();
    becomes(503);
}

#[test]
fn a_client_of_a_gateway_is_listed_with_a_name() {
    let site = gateway_site(&[]);
    let address = site.gateway().value("mqtt").parse().unwrap();
    let _lamp = Mqtt::connect(address, Version::V3_1_1, "lamp");
    site.run(async |client| {
        until("it is listed", async || {
            client.admin().clients().await.unwrap().iter().any(|one| one.name == "lamp@127.0.0.1")
        })
        .await;
    });
}
