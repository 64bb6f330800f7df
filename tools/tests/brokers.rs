//! `ringmq dev --brokers 3`: a broker is killed while commands send and read.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::dev::{DevCluster, ringmq, temp_dir, wait_for_exit};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::time::Duration;

const LINES: usize = 600;

#[test]
fn no_command_fails_when_a_broker_is_killed() {
    let dir = temp_dir();
    let dev = DevCluster::start_with(dir.path(), &["--namesrv-port", "0", "--brokers", "3"]);
    dev.run_ok(&["topic", "create", "demo"]);
    let command = |verb: &str| {
        let mut command = ringmq();
        command.args(["--namesrv", &dev.namesrv, "topic", verb, "demo"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let mut consumer = command("consume").args(["--follow", "--from", "first"]).spawn().unwrap();
    let mut producer = command("produce").spawn().unwrap();
    let mut input = producer.stdin.take().unwrap();
    let mut send = |from: usize, to: usize| {
        (from..to).for_each(|line| writeln!(input, "{line}").unwrap());
        input.flush().unwrap();
    };
    let mut seen = BufReader::new(consumer.stdout.take().unwrap()).lines();
    // A line whose acknowledgement was lost with the broker is sent again, and may be there twice.
    let mut received = BTreeSet::new();
    let mut receive_until = |count: usize| {
        while received.len() < count {
            received.insert(seen.next().unwrap().unwrap().parse::<usize>().unwrap());
        }
    };
    send(0, LINES / 2);
    receive_until(LINES / 4);
    let killed = dev.banner.lines().find_map(|line| line.trim().strip_prefix("kill -9 "));
    let killed = Pid::from_raw(killed.unwrap().parse().unwrap()).unwrap();
    kill_process(killed, Signal::KILL).unwrap();
    send(LINES / 2, LINES);
    drop(input);
    receive_until(LINES);
    assert_eq!(wait_for_exit(&mut producer, Duration::from_secs(30)), Some(0), "sending");
    kill_process(Pid::from_child(&consumer), Signal::INT).unwrap();
    let output = consumer.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("lost"), "{}: {errors}", output.status);
    let status = dev.run_ok(&["cluster", "controller"]);
    assert_eq!(status.lines().filter(|line| line.contains(" master ")).count(), 1, "{status}");
    dev.stop(Signal::INT);
}

#[test]
fn data_of_a_replica_set_and_of_a_single_broker_are_not_confused() {
    let dir = temp_dir();
    std::fs::create_dir_all(dir.path().join("ringmq-data/broker-0")).unwrap();
    let output = ringmq().arg("dev").current_dir(dir.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("--brokers 3"), "{text}");
    let one = dir.path().join("one");
    std::fs::create_dir_all(&one).unwrap();
    std::fs::write(one.join("ringmq.toml"), "").unwrap();
    let output = ringmq().args(["dev", "--brokers", "3", "--data"]).arg(&one).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("--data"), "{text}");
}
