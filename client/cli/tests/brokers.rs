//! `ringmq dev --brokers 3`: a broker is killed while commands send and read.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::dev::{Dev, directory, ringmq, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::time::Duration;

const LINES: usize = 600;

#[test]
fn no_command_fails_when_a_broker_is_killed() {
    let folder = directory();
    let dev = Dev::start_with(folder.path(), &["--namesrv-port", "0", "--brokers", "3"]);
    dev.ok(&["topic", "create", "demo"]);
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
    let mut got = BTreeSet::new();
    let mut see = |count: usize| {
        while got.len() < count {
            got.insert(seen.next().unwrap().unwrap().parse::<usize>().unwrap());
        }
    };
    send(0, LINES / 2);
    see(LINES / 4);
    let killed = dev.greeting.lines().find_map(|line| line.trim().strip_prefix("kill -9 "));
    let killed = Pid::from_raw(killed.unwrap().parse().unwrap()).unwrap();
    kill_process(killed, Signal::KILL).unwrap();
    send(LINES / 2, LINES);
    drop(input);
    see(LINES);
    assert_eq!(wait(&mut producer, Duration::from_secs(30)), Some(0), "sending");
    kill_process(Pid::from_child(&consumer), Signal::INT).unwrap();
    let output = consumer.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("lost"), "{}: {errors}", output.status);
    let status = dev.ok(&["cluster", "controller"]);
    assert_eq!(status.lines().filter(|line| line.contains(" master ")).count(), 1, "{status}");
    dev.stop(Signal::INT);
}

#[test]
fn the_data_of_several_brokers_is_not_taken_for_that_of_one() {
    let folder = directory();
    std::fs::create_dir_all(folder.path().join("ringmq-data/broker-0")).unwrap();
    let output = ringmq().arg("dev").current_dir(folder.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("--brokers 3"), "{text}");
    let one = folder.path().join("one");
    std::fs::create_dir_all(&one).unwrap();
    std::fs::write(one.join("ringmq.toml"), "").unwrap();
    let output = ringmq().args(["dev", "--brokers", "3", "--data"]).arg(&one).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("--data"), "{text}");
}
