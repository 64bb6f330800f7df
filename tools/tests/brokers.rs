//! `ringmq dev --brokers 3`: a broker is killed while commands send and read.

use rustix::process::{Pid, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use ringmq_test_kit::{CliCommand, Signal};

use crate::support::{
    banner_value, dev_command, dev_namesrv, finish_with, send_signal, spawn_piped, start_dev,
    stop_cleanly, temp_dir, wait_for_exit,
};

const LINES: usize = 600;

#[test]
fn no_command_fails_when_a_broker_is_killed() {
    let dir = temp_dir();
    let dev = start_dev(dir.path(), "--brokers 3");
    let cli = |line| CliCommand::new(line).namesrv(&dev_namesrv(&dev));
    cli("topic create demo").succeeds();
    let mut consumer = spawn_piped(&cli("topic consume demo --follow --from first"), Stdio::null());
    let mut producer = spawn_piped(&cli("topic produce demo"), Stdio::piped());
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
    let killed = banner_value(&dev, "kill -9 ");
    let killed = Pid::from_raw(killed.unwrap().parse().unwrap()).unwrap();
    kill_process(killed, Signal::KILL).unwrap();
    send(LINES / 2, LINES);
    drop(input);
    receive_until(LINES);
    assert_eq!(wait_for_exit(&mut producer), Some(0), "sending");
    send_signal(&consumer, Signal::INT);
    let errors = finish_with(consumer, 0).stderr;
    assert!(!errors.contains("lost"), "{errors}");
    let status = cli("cluster controller").succeeds();
    assert_eq!(status.lines().filter(|line| line.contains(" master ")).count(), 1, "{status}");
    stop_cleanly(&dev, Signal::INT);
}

#[test]
fn data_of_a_replica_set_and_of_a_single_broker_are_not_confused() {
    let dir = temp_dir();
    std::fs::create_dir_all(dir.path().join("ringmq-data/broker-0")).unwrap();
    dev_command(dir.path(), "").fails_with(1, "--brokers 3");
    let one = dir.path().join("one");
    std::fs::create_dir_all(&one).unwrap();
    std::fs::write(one.join("ringmq.toml"), "").unwrap();
    dev_command(dir.path(), "--brokers 3 --data one").fails_with(1, "--data");
}
