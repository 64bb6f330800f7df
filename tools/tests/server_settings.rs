//! The command lines of the servers: their help, their printed settings, and how values may be written.

use ringmq_test_kit::{CliCommand, run_checked};

/// Server, flag, a value as it may be written, and as it is printed.
const SPELLINGS: &[(&str, &str, &str, &str)] = &[
    ("broker", "http-listen", "off", "off"),
    ("broker", "access", "OFF", "off"),
    ("broker", "flush", "ASYNC", "async"),
    ("broker", "runtime", "Portable", "portable"),
    ("broker", "role", "SYNC_MASTER", "sync_master"),
    ("broker", "shards", "auto", "auto"),
    ("broker", "shards", " 2 ", "2"),
    ("broker", "advertise", "", "auto"),
    ("broker", "tls-cert", "", ""),
    ("broker", "read-cache-bytes", "auto", "auto"),
    ("broker", "retention", "0", "0s"),
    ("broker", "idle-timeout", "180", "3m"),
    ("broker", "retention-bytes", "1024MiB", "1 GiB"),
    ("broker", "namesrv", "a:1, b:2;c:3", "a:1;b:2;c:3"),
    ("broker", "namesrv", "http://config/names?a,b", "http://config/names?a,b"),
    ("namesrv", "name", " west ", " west "),
    ("namesrv", "listen", " [::1]:0 ", "[::1]:0"),
    ("namesrv", "listen", "0.0.0.0:9876", "0.0.0.0:9876"),
    ("namesrv", "http-listen", "off", "off"),
    ("namesrv", "http-listen", "", "off"),
    ("namesrv", "http-listen", " 127.0.0.1:0 ", "127.0.0.1:0"),
    ("namesrv", "insecure", " true ", "true"),
    ("namesrv", "access", "ON", "on"),
    ("namesrv", "access", "true", "on"),
    ("namesrv", "elect-by-majority", "False", "off"),
    ("namesrv", "tls-cert", "", ""),
    ("namesrv", "certificate-servers", "Acme, Inc; b;", "Acme, Inc;b"),
    ("namesrv", "certificate-servers", "", ""),
    ("namesrv", "brokers-max", "0", "0"),
    ("namesrv", "controller", "18446744073709551615", "18446744073709551615"),
    ("namesrv", "frame-bytes-max", "4095MiB", "4095 MiB"),
    ("namesrv", "frame-bytes-max", "100", "100 B"),
    ("namesrv", "expiry", "2m", "120 s"),
    ("namesrv", "expiry", "1.5s", "1500 ms"),
    ("namesrv", "peers", "2=b:2, 1 = a:1,", "1=a:1,2=b:2"),
    ("namesrv", "peers", "", ""),
    ("gateway", "namesrv", " a:1,b:2 ", "a:1,b:2"),
    ("gateway", "anonymous-user", " ", ""),
    ("gateway", "tls-cert", " a.pem ", "a.pem"),
    ("gateway", "tls-certificate", "", ""),
    ("gateway", "listen", "0.0.0.0:10920", "0.0.0.0:10920"),
    ("gateway", "http-listen", " off ", "off"),
    ("gateway", "access", " on ", "on"),
    ("gateway", "certificate-users", "on", "on"),
    ("gateway", "broker-port", "0", "0"),
    ("gateway", "grpc-port", "0", "0"),
    ("gateway", "mqtt-port", " any ", "any"),
    ("gateway", "amqp-tls-port", "1", "1"),
    ("gateway", "advertise", " ", ""),
    ("gateway", "advertise", "::1", "::1"),
    ("gateway", "advertise", " [::1]:7 ", "[::1]:7"),
    ("gateway", "register", "false", "false"),
    ("gateway", "frame-bytes-max", "511MiB", "511 MiB"),
    ("gateway", "young-queue-messages", "0", "0"),
    ("gateway", "mqtt-drain-time", "0", "0 s"),
    ("gateway", "send-timeout", "2.5ms", "2 ms"),
    ("gateway", "poll-max", "1h", "3600 s"),
    ("gateway", "mqtt-order", " publisher ", "publisher"),
    ("broker", "connections-max", "700", "700"),
    ("broker", "max-unacked-per-queue", "700", "700"),
    ("broker", "max-unacked-per-shard", "700", "700"),
    ("namesrv", "max-connections", "700", "700"),
    ("gateway", "max-connections", "700", "700"),
    ("gateway", "unsent-bytes-max", "3MiB", "3 MiB"),
    ("gateway", "fetch-bytes-max", "3MiB", "3 MiB"),
];

fn run_for_stdout(arguments: &[&str]) -> String {
    run_checked(CliCommand::default().args(arguments).command().env_clear())
}

/// The broker needs no snapshot: `docs/reference/settings.md` has the same texts for its settings.
#[test]
fn help_and_printed_defaults_are_those_of_the_snapshots() {
    for server in ["namesrv", "gateway"] {
        for flag in ["help", "print-config"] {
            let text = run_for_stdout(&[server, &format!("--{flag}")]);
            let command = format!("ringmq {server} --{flag}");
            insta::assert_snapshot!(format!("{server}_{flag}"), text, &command);
        }
    }
}

#[test]
fn every_released_spelling_is_accepted() {
    for (server, flag, written, printed) in SPELLINGS {
        let text = run_for_stdout(&[server, &format!("--{flag}={written}"), "--print-config"]);
        let line = text.lines().find(|line| line.contains(" # flag")).unwrap();
        let (_, value) = line.split_once(" # flag").unwrap().0.split_once(" = ").unwrap();
        assert_eq!(value.trim_end().trim_matches('"'), *printed, "{server} --{flag}={written}");
    }
}

#[test]
fn a_gateway_checks_its_settings_and_files_without_a_cluster() {
    assert_eq!(run_for_stdout(&["gateway", "--check-config"]), "the settings are valid\n");
    for (flags, reason) in [
        ("--listen=0.0.0.0:10920", "--insecure"),
        ("--created-queues=0", "at least 1"),
        ("--user-login-failures-max=0", "at least 1"),
        ("--address-login-failures-max=0", "at least 1"),
        ("--mqtt-checkpoint-interval=1ms", "at least 100ms"),
        ("--access=on", "cluster_key_file"),
        ("--cluster-key-file=/nowhere/key", "/nowhere/key"),
        ("--cluster-tls-ca=/nowhere/ca.pem", "/nowhere/ca.pem"),
        ("--tls-cert=/nowhere/a.pem --tls-key=/nowhere/a.key", "/nowhere/a.pem"),
    ] {
        CliCommand::new(&format!("gateway --check-config {flags}")).fails_with(1, reason);
    }
}
