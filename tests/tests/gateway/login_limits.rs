//! The settings that limit logins at a gateway: wrong passwords, and handshakes that stall.

use super::clients::mqtt_login;
use super::{gateway_cluster, secured_gateway};
use crate::access::secured_cluster;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT, eventually};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

/// Reason codes of CONNACK.
const BAD_CREDENTIALS: u8 = 0x86;
const THROTTLED: u8 = 0x89;

fn login_code(gateway: &ServerProcess, user: &str, password: &str) -> u8 {
    mqtt_login(gateway, "id", user, password).0
}

#[test]
fn the_limits_on_wrong_passwords_are_settings() {
    let cluster = secured_cluster(&["a"]);
    let correct = password("root");
    for (flag, guessed, code_for_others) in [
        ("--user-login-failures-max=1", "root", BAD_CREDENTIALS),
        ("--address-login-failures-max=1", "nobody", THROTTLED),
    ] {
        // Failures count for a second, which may end between two logins. Each attempt has a new
        // gateway, so that the failures of several cannot add up to the default.
        eventually(flag, || {
            let gateway = secured_gateway(&cluster, &[flag]);
            eventually("it knows the user", || login_code(&gateway, "root", &correct) == 0);
            login_code(&gateway, guessed, "guess") == BAD_CREDENTIALS
                && login_code(&gateway, "root", &correct) == THROTTLED
                && login_code(&gateway, "other", "guess") == code_for_others
        });
    }
    let lenient = secured_gateway(&cluster, &["--user-login-failures-max=100"]);
    eventually("it knows the user", || login_code(&lenient, "root", &correct) == 0);
    for _ in 0..10 {
        assert_eq!(login_code(&lenient, "root", "guess"), BAD_CREDENTIALS);
    }
}

#[test]
fn a_client_that_stalls_or_trickles_in_its_handshake_is_disconnected() {
    // Both announce 500 bytes, which take longer to trickle than the client waits below.
    let start_of_sasl = b"AMQP\x03\x01\x00\x00\x00\x00\x01\xf4\x02\x01\x00\x00".as_slice();
    let start_of_connect = b"\x10\xf4\x03\x00\x04MQTT".as_slice();
    let byte_interval = Duration::from_millis(100);
    for (protocol, beginning) in [("amqp", start_of_sasl), ("mqtt", start_of_connect)] {
        let site = gateway_cluster(&[&format!("--{protocol}-connect-timeout=500 ms")]);
        for (sent, trickles) in [([].as_slice(), false), (beginning, false), (beginning, true)] {
            let mut client = TcpStream::connect(site.gateway().ready_line_value(protocol)).unwrap();
            // Shorter than the default, so that only the setting can end the connection.
            client.set_read_timeout(Some(WAIT_TIMEOUT / 2)).unwrap();
            client.write_all(sent).unwrap();
            let mut writer = client.try_clone().unwrap();
            let trickle = thread::spawn(move || {
                while trickles && writer.write_all(&[0]).is_ok() {
                    thread::sleep(byte_interval);
                }
            });
            // A byte that arrives after the close resets the connection.
            let ending = client.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
            let is_closed = ending.is_ok() || trickles && ending == Err(ErrorKind::ConnectionReset);
            assert!(is_closed, "{protocol} after {sent:?}, trickles: {trickles}: {ending:?}");
            trickle.join().unwrap();
        }
        site.shut_down();
    }
}
