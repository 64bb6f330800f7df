//! `ringmq dev` as a test's cluster: `--apply` and `--advertise-file`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use ringmq_test_kit::{CliCommand, Signal, eventually, run_checked, unshared_address};
use ringmq_test_support::extent::is_long_run;
use ringmq_test_support::output::report_skipped;

use crate::support::{
    VersionedJson as _, banner_value, dev_command, dev_namesrv, stop_cleanly, temp_dir,
};

/// The whole response, or nothing if no server listens.
fn http(address: SocketAddr, request: &str, body: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address) else { return String::new() };
    let head = format!("{request} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn dev_is_not_ready_before_its_file_is_applied() {
    for brokers in [1, 2] {
        let (dir, ip) = (temp_dir(), unshared_address().ip());
        let file = "[topics.orders]\n[users.root]\nadministrator = true\npassword_file = 'pipe'\n";
        fs::write(dir.path().join("cluster.toml"), file).unwrap();
        // The file cannot be applied until the test writes the password.
        run_checked(Command::new("mkfifo").arg(dir.path().join("pipe")));
        let flags = format!("--apply cluster.toml --shards 1 --brokers {brokers} --listen {ip}");
        let dev = dev_command(dir.path(), &format!("{flags} --http-port 5557")).spawn();
        let readiness = |broker: u16| http(SocketAddr::new(ip, 5557 + broker), "GET /readyz", "");
        for broker in 0..brokers {
            eventually("only the file is missing", || {
                let response = readiness(broker);
                assert!(!response.starts_with("HTTP/1.1 200"), "{response}");
                response.contains("still preparing")
            });
        }
        assert_eq!(dev.stdout(), "");

        fs::write(dir.path().join("pipe"), "password\n").unwrap();
        for broker in 0..brokers {
            eventually("it is ready", || readiness(broker).starts_with("HTTP/1.1 200"));
        }
        dev.wait_for_output("Ctrl-C stops");
        let check = CliCommand::new("apply --check cluster.toml").namesrv(&dev_namesrv(&dev));
        check.current_dir(dir.path()).succeeds();
        stop_cleanly(&dev, Signal::INT);
    }
}

#[test]
fn dev_exits_if_its_file_cannot_be_applied() {
    let dir = temp_dir();
    let dev = dev_command(dir.path(), "--apply cluster.toml --shards 1");
    fs::write(dir.path().join("cluster.toml"), "[topics.orders]\nqueues = 0").unwrap();
    dev.fails_with(2, "cluster.toml, line 2");
    assert!(!dir.path().join("ringmq-data").exists(), "no server has started");
    fs::write(dir.path().join("cluster.toml"), "[topics.orders]\nbroker = 'b'").unwrap();
    let failed = dev.exits_with(2);
    assert!(failed.stdout.is_empty() && failed.stderr.contains("no broker \"b\""), "{failed:?}");
}

#[test]
fn dev_waits_for_both_addresses_and_works_where_they_are_not_published() {
    let (dir, ip) = (temp_dir(), unshared_address().ip());
    fs::write(dir.path().join("cluster.toml"), "[topics.orders]\nqueues = 1").unwrap();
    let flags = format!("--advertise-file mapped --apply cluster.toml --shards 1 --listen {ip}");
    let dev = dev_command(dir.path(), &format!("{flags} --gateway-port 10920")).spawn();
    // As inside a container, nothing listens at the published port.
    let published = unshared_address();
    fs::write(dir.path().join("mapped"), format!("broker = '{published}'\r\n")).unwrap();
    dev.wait_for_output("missing field `gateway`");
    let both = format!("\u{feff}broker = '{published}'\r\ngateway = '127.0.0.1:1'\r\n");
    fs::write(dir.path().join("mapped"), both).unwrap();
    dev.wait_for_output("Ctrl-C stops");

    let cli = |line| CliCommand::new(line).namesrv(&dev_namesrv(&dev));
    assert_eq!(
        cli("topic route orders").document()["brokers"][0]["address"],
        published.to_string()
    );
    let api = banner_value(&dev, "HTTP API").unwrap();
    let api = api.trim_start_matches("http://").trim_end_matches("/v1").parse().unwrap();
    let response = http(api, "POST /v1/topics/orders/messages", "a book");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(cli("topic consume orders").succeeds(), "a book\n");
    stop_cleanly(&dev, Signal::INT);
}

#[test]
fn dev_can_be_stopped_while_it_waits_and_gives_up_without_addresses() {
    let dir = temp_dir();
    let command = dev_command(dir.path(), "--advertise-file mapped");
    command.clone().args(["--brokers", "3"]).exits_with(2);
    let dev = command.spawn();
    dev.wait_for_output("waiting for the addresses in mapped");
    stop_cleanly(&dev, Signal::TERM);
    if !is_long_run() {
        return report_skipped("the wait of 60 s for --advertise-file needs TEST_SCALE=2");
    }
    command.fails_with(5, "mapped did not get both addresses within 1m 0s");
}
