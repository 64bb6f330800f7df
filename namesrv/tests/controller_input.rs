//! Invalid and excessive requests to a single-node controller.
#![cfg(target_os = "linux")]

use crate::peer;
use crate::quorum::client::{ControllerTestClient, DecodedSetEntry, error_message};
use crate::quorum::wait_until;
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_schema::controller::*;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use tempfile::TempDir;

fn controller_config(dir: &TempDir) -> NamesrvConfig {
    NamesrvConfig { controller: 1, data_dir: Some(dir.path().join("data")), ..peer::config() }
}

fn start() -> (NameServerHandle, ControllerTestClient, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let known = controller_config(&dir);
    let config = NamesrvConfig { http_listen: Some(known.listen), brokers_max: 2, ..known };
    let server = NameServer::start(config).unwrap();
    let client = ControllerTestClient::connect(&server.address().to_string()).unwrap();
    (server, client, dir)
}

/// Registers replica 0 of a replica set, as the master of epoch 1.
fn register(
    client: &mut ControllerTestClient,
    set: &str,
    id: u64,
    address: &str,
) -> Result<DecodedSetEntry, String> {
    let run = address.len() as u64;
    client.call_for_entry(Opcode::RegisterReplica, |fbb| {
        let set = Some(fbb.create_string(set));
        let address = Some(fbb.create_string(address));
        let shards = Some(fbb.create_vector(&[ShardLog::new(10, 1)]));
        let known = RegisterReplicaArgs { set, address, shards, id, ..Default::default() };
        RegisterReplica::create(fbb, &RegisterReplicaArgs { run, leads: 1, ..known })
    })
}

#[test]
fn malformed_requests_are_rejected() {
    let (server, mut client, _dir) = start();
    register(&mut client, "a", 5, "b:1").unwrap();
    let opcodes = [
        Opcode::Controller,
        Opcode::RegisterReplica,
        Opcode::ReportReplica,
        Opcode::ChangeInSync,
        Opcode::StepDown,
        Opcode::PromiseEpoch,
        Opcode::FailOver,
    ];
    for opcode in opcodes {
        // None of these tables has a required field.
        let (status, table) =
            client.call(opcode, |fbb| QueryController::create(fbb, &QueryControllerArgs {}));
        assert_eq!(status, Status::BadRequest, "{opcode:?}: {}", error_message(&table));
    }
    for (set, id, address, part) in [
        ("", 5, "b:1", "is empty"),
        ("a b", 5, "b:1", "has ' ' in it"),
        ("a", 0, "b:1", "must not be 0"),
        ("a", 5, "b", "host:port"),
    ] {
        let error = register(&mut client, set, id, address).unwrap_err();
        assert!(error.contains(part), "{error}");
    }
    let error = client.call_for_entry(Opcode::FailOver, |fbb| {
        let set = Some(fbb.create_string("a"));
        FailOver::create(fbb, &FailOverArgs { set, to: -7, accept_loss: true, epoch: 0 })
    });
    assert!(error.unwrap_err().contains("-7 is not a valid replica number"));
    let (_, table) = client.call(Opcode::Controller, |fbb| {
        let body = Some(fbb.create_vector(b"{\"to\":null,\"ask\":\"Nothing\"}"));
        PeerMessage::create(fbb, &PeerMessageArgs { body })
    });
    assert!(String::from_utf8_lossy(&table).contains("cannot be read"));
    register(&mut client, "a", 5, "b:1").unwrap();
    server.stop().unwrap();
}

#[test]
fn a_second_broker_does_not_get_the_number_of_one_that_runs() {
    let (server, mut client, _dir) = start();
    register(&mut client, "a", 5, "one:1").unwrap();
    let error = register(&mut client, "a", 6, "two:1").unwrap_err();
    assert!(error.contains("Denied") && error.contains("already runs at one:1"), "{error}");
    let copy = register(&mut client, "a", 5, "three:1").unwrap_err();
    assert!(copy.contains("already runs at one:1"), "{copy}");
    server.stop().unwrap();
}

#[test]
fn sets_and_waiting_requests_have_limits() {
    let (server, mut client, _dir) = start();
    register(&mut client, "a", 5, "b:1").unwrap();
    register(&mut client, "b", 5, "b:1").unwrap();
    let error = register(&mut client, "c", 5, "b:1").unwrap_err();
    assert!(error.contains("TooMany") && error.contains("`brokers_max`"), "{error}");
    for _ in 0..65 {
        let sent = client.send(Opcode::WatchSet, |fbb| {
            let set = Some(fbb.create_string("a"));
            WatchSet::create(fbb, &WatchSetArgs { set, after: u64::MAX, wait_ms: 60_000 })
        });
        sent.unwrap();
    }
    let response = wait_until("one is refused", || client.receive(Duration::from_secs(1)).unwrap());
    assert_eq!((response.0, response.2), (Opcode::WatchSet, Status::TooManyInFlight));
    server.stop().unwrap();
}

#[test]
fn metrics_show_the_leader_and_count_elections() {
    let (server, _, _dir) = start();
    wait_until("the metrics are there", || {
        let mut stream = TcpStream::connect(server.http_address().unwrap()).unwrap();
        write!(stream, "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let is_one = |name: &str| {
            let start = format!("ringmq_controller_{name}{{controller=");
            text.lines().any(|line| line.starts_with(&start) && line.ends_with("} 1"))
        };
        let is_leader = text.contains("ringmq_controller_is_leader 1")
            && is_one("has_leader")
            && is_one("voters");
        (is_leader && text.contains("ringmq_controller_elections_total 0")).then_some(())
    });
    server.stop().unwrap();
}

#[test]
fn settings_that_cannot_work_are_refused_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let usual = controller_config(&dir);
    let election_timeout = Duration::from_millis(1);
    let hasty = NamesrvConfig { election_timeout, ..usual.clone() };
    let error = format!("{:#}", NameServer::start(hasty).unwrap_err());
    assert!(error.contains("`election_timeout` is too short"), "{error}");
    let mut alone = usual;
    alone.peers.0.insert(2, "b:1".to_owned());
    let error = format!("{:#}", NameServer::start(alone).unwrap_err());
    assert!(error.contains("add 1=HOST:PORT"), "{error}");
}
