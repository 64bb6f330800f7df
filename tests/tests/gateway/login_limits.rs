//! The settings that limit wrong passwords at a gateway.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::guarded_gateway;
use crate::access::users::{Guarded, password};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;

/// Reason codes of CONNACK.
const WRONG: u8 = 0x86;
const THROTTLED: u8 = 0x89;

fn login(gateway: &Process, user: &str, password: &str) -> u8 {
    let mut client = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
    client.greet("id", Some((user, password)))
}

#[test]
fn the_limits_on_wrong_passwords_are_settings() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    let right = password("root");
    for (flag, guessed, of_others) in [
        ("--user-login-failures-max=1", "root", WRONG),
        ("--address-login-failures-max=1", "nobody", THROTTLED),
    ] {
        // Failures count for a second, which may end between two logins. Each attempt has a new
        // gateway, so that the failures of several cannot add up to the default.
        eventually(flag, || {
            let gateway = guarded_gateway(&cluster, &[flag]);
            eventually("it knows the user", || login(&gateway, "root", &right) == 0);
            login(&gateway, guessed, "guess") == WRONG
                && login(&gateway, "root", &right) == THROTTLED
                && login(&gateway, "other", "guess") == of_others
        });
    }
    let lenient = guarded_gateway(&cluster, &["--user-login-failures-max=100"]);
    eventually("it knows the user", || login(&lenient, "root", &right) == 0);
    for _ in 0..10 {
        assert_eq!(login(&lenient, "root", "guess"), WRONG);
    }
}
