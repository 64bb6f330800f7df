//! `ringmq namesrv`, `ringmq broker` and `ringmq gateway`: one installed program runs a whole cluster.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::dev::{
    DevCluster, full_disk, parse_json, ringmq, send_signal, split_args, temp_dir, wait_for_exit,
};

/// A running server and the address in its ready line. It is killed if it is dropped.
pub(crate) struct ServerProcess(Child, pub(crate) String);

impl ServerProcess {
    pub(crate) fn start(arguments: &[&str]) -> ServerProcess {
        ServerProcess::start_logging_to(Stdio::inherit(), arguments)
    }

    fn start_logging_to(log: Stdio, arguments: &[&str]) -> ServerProcess {
        let mut child =
            ringmq().args(arguments).stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let ready = BufReader::new(child.stdout.take().unwrap()).lines().next();
        let mut server = ServerProcess(child, String::new());
        let ready = ready.expect("it gets ready").unwrap();
        server.1 = ready.split(' ').find_map(|word| word.strip_prefix("listen=")).unwrap().into();
        server
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_three_servers_form_a_cluster_and_stop_on_sigterm() {
    form_a_cluster_and_stop(ServerProcess::start);
}

#[test]
fn servers_run_if_their_log_cannot_be_written() {
    form_a_cluster_and_stop(|arguments| ServerProcess::start_logging_to(full_disk(), arguments));
}

fn form_a_cluster_and_stop(start: fn(&[&str]) -> ServerProcess) {
    let dir = temp_dir();
    let namesrv = start(&["namesrv", "--listen=127.0.0.1:0", "--http-listen=off"]);
    // `--namesrv` is a global option of commands too: it must reach the server.
    let broker = start(&[
        "broker",
        "--namesrv",
        &namesrv.1,
        "--broker=only",
        "--port=0",
        "--http-listen=off",
        "--shards=1",
        "--cores=1",
        "--segment-bytes=16 MiB",
        "--zero-ahead-bytes=0",
        "--disk-free-bytes=64 MiB",
        "--data-dir",
        dir.path().to_str().unwrap(),
    ]);
    let gateway = start(&[
        "gateway",
        "--namesrv",
        &namesrv.1,
        "--listen=127.0.0.1:0",
        "--grpc-port=any",
        "--mqtt-port=any",
        "--amqp-port=any",
        "--broker-port=0",
        "--http-listen=off",
    ]);
    let listed = ["--namesrv", &namesrv.1, "--timeout", "60s", "cluster", "brokers"];
    let listed = String::from_utf8(ringmq().args(listed).output().unwrap().stdout).unwrap();
    assert!(listed.contains("only") && listed.contains(&broker.1), "{listed}");
    for mut server in [gateway, broker, namesrv] {
        send_signal(&server.0, Signal::TERM);
        assert_eq!(wait_for_exit(&mut server.0, Duration::from_secs(60)), Some(0));
    }
}

#[test]
fn each_verb_has_every_flag_of_its_program() {
    for (verb, program) in [
        ("broker", ringmq_broker::config::command()),
        ("namesrv", ringmq_namesrv::program::command()),
        ("gateway", ringmq_gateway::program::command()),
    ] {
        let help = ringmq().args([verb, "--help"]).output().unwrap().stdout;
        let help = String::from_utf8(help).unwrap();
        assert!(help.contains(&format!("Usage: ringmq {verb} ")), "{help}");
        for flag in program.get_arguments().filter_map(clap::Arg::get_long) {
            assert!(help.contains(&format!("--{flag}")), "{verb} lacks --{flag}");
        }
    }
}

#[test]
fn a_global_option_before_a_server_is_rejected_and_not_ignored() {
    for verb in ["broker", "namesrv", "gateway"] {
        let arguments = ["--namesrv", "127.0.0.1:1", verb, "--print-config"];
        let output = ringmq().args(arguments).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(&format!("put its flags after `{verb}`")), "{stderr}");
    }
}

#[test]
fn shells_complete_the_flags_of_servers_and_not_the_global_options() {
    let script = ringmq().args(["generate", "completions", "fish"]).output().unwrap().stdout;
    let script = String::from_utf8(script).unwrap();
    for verb in ["broker", "namesrv", "gateway"] {
        let condition = format!("__fish_ringmq_using_subcommand {verb}\"");
        let lines = script.lines().filter(|line| line.contains(&condition));
        let lines = lines.collect::<Vec<_>>().join("\n");
        assert!(lines.contains("-l print-config") && !lines.contains("-l yes"), "{verb}: {lines}");
    }
}

#[test]
fn dev_prints_its_free_ports_as_one_line_of_json() {
    for brokers in [1, 2] {
        let directory = temp_dir();
        let mut child = ringmq()
            .args(split_args(
                "-o json dev --namesrv-port 0 --broker-port 0 --http-port 0 --shards 1",
            ))
            .args(["--amqp-port", "0", "--brokers", &brokers.to_string()])
            .current_dir(directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut dev = DevCluster { child, namesrv: String::new(), banner: String::new() };
        let addresses = parse_json(&lines.next().unwrap().unwrap());
        dev.namesrv = addresses["namesrv"].as_str().unwrap().to_owned();
        dev.run_ok(&["topic", "create", "orders"]);
        let listed = addresses["brokers"].as_array().unwrap();
        assert_eq!(listed.len(), brokers);
        for address in listed.iter().chain(["grpc", "mqtt", "dashboard"].map(|key| &addresses[key]))
        {
            std::net::TcpStream::connect(address.as_str().unwrap()).unwrap();
        }
        assert_eq!(addresses.get("amqp"), Some(&serde_json::Value::Null));
        dev.stop(Signal::TERM);
        assert!(lines.next().is_none());
    }
}
