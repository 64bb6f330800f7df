//! The settings that limit wrong passwords at a gateway.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use super::signatures::secured_gateway;
use crate::access::users::{SecuredCluster, password};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::server::ServerProcess;
use ringmq_tests::wait::eventually;

/// Reason codes of CONNACK.
const BAD_CREDENTIALS: u8 = 0x86;
const THROTTLED: u8 = 0x89;

fn mqtt_login_reason_code(gateway: &ServerProcess, user: &str, password: &str) -> u8 {
    let mut client =
        MqttTestClient::open(gateway.ready_line_value("mqtt").parse().unwrap(), Version::V5_0);
    client.handshake_connack_code("id", Some((user, password)))
}

#[test]
fn the_limits_on_wrong_passwords_are_settings() {
    let cluster = SecuredCluster::start();
    let _broker = cluster.broker_options("a").start();
    cluster.create_first_user();
    let correct = password("root");
    for (flag, guessed, code_for_others) in [
        ("--user-login-failures-max=1", "root", BAD_CREDENTIALS),
        ("--address-login-failures-max=1", "nobody", THROTTLED),
    ] {
        // Failures count for a second, which may end between two logins. Each attempt has a new
        // gateway, so that the failures of several cannot add up to the default.
        eventually(flag, || {
            let gateway = secured_gateway(&cluster, &[flag]);
            eventually("it knows the user", || {
                mqtt_login_reason_code(&gateway, "root", &correct) == 0
            });
            mqtt_login_reason_code(&gateway, guessed, "guess") == BAD_CREDENTIALS
                && mqtt_login_reason_code(&gateway, "root", &correct) == THROTTLED
                && mqtt_login_reason_code(&gateway, "other", "guess") == code_for_others
        });
    }
    let lenient = secured_gateway(&cluster, &["--user-login-failures-max=100"]);
    eventually("it knows the user", || mqtt_login_reason_code(&lenient, "root", &correct) == 0);
    for _ in 0..10 {
        assert_eq!(mqtt_login_reason_code(&lenient, "root", "guess"), BAD_CREDENTIALS);
    }
}
