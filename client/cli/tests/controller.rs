//! `cluster controller` and `cluster failover`, with one name server that is a whole controller.
#![cfg(target_os = "linux")]

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Output;

use crate::dev::{directory, json, ringmq};
use crate::wait::{eventually, eventually_ok};
use ringmq_namesrv::{NameServer, NamesrvConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs};
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, RegisterReplica, RegisterReplicaArgs, ShardLog,
};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;

fn run(address: SocketAddr, arguments: &[&str]) -> Output {
    let address = address.to_string();
    ringmq().args(["--namesrv", &address, "cluster"]).args(arguments).output().expect("it runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Sends a request as a broker of the set `broker-a`, and waits for the entry of the set.
fn ask<T>(
    address: SocketAddr,
    opcode: Opcode,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) {
    let mut out = Vec::new();
    let mut builder = FrameBuilder::new();
    builder.request(&mut out, Opcode::Hello, ANY_SHARD, 1, &[], |fbb| {
        Hello::create(fbb, &HelloArgs { version: 1, ..HelloArgs::default() })
    });
    builder.request(&mut out, opcode, ANY_SHARD, 2, &[], build);
    let mut stream = TcpStream::connect(address).expect("the name server listens");
    stream.write_all(&out).expect("it takes requests");
    // The second answer is the entry, which names the set.
    let mut came = Vec::new();
    while !came.windows(8).any(|part| part == b"broker-a") {
        let mut bytes = [0; 4_096];
        let read = stream.read(&mut bytes).expect("it answers");
        assert!(read > 0, "the name server closed the connection: {}", text(&came));
        came.extend_from_slice(&bytes[..read]);
    }
}

/// Registers a replica. `leads`: the epoch in which it does; 0: it does not.
fn register(address: SocketAddr, replica: u32, leads: u32) {
    register_at(address, "127.0.0.1:10911", (replica, leads), 6);
}

fn register_at(address: SocketAddr, broker: &str, (replica, leads): (u32, u32), run: u64) {
    ask(address, Opcode::RegisterReplica, |fbb| {
        let (set, address) = (fbb.create_string("broker-a"), fbb.create_string(broker));
        let shards = Some(fbb.create_vector(&[ShardLog::new(4_096, leads)]));
        let (set, address, id) = (Some(set), Some(address), 5 + u64::from(replica));
        let known = RegisterReplicaArgs {
            set,
            address,
            shards,
            id,
            run,
            leads,
            replica,
            ..Default::default()
        };
        RegisterReplica::create(fbb, &known)
    });
}

#[test]
fn the_controller_is_shown_and_another_master_asked_for() {
    let directory = directory();
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let data_dir = directory.path().join("controller");
    let config = NamesrvConfig { listen, controller: 1, data_dir, ..NamesrvConfig::default() };
    let server = NameServer::start(config).expect("a name server");
    let address = server.address();
    eventually("the controller has a leader", || run(address, &["controller"]).status.success());
    register(address, 0, 7);

    let shown = json(&text(&run(address, &["controller", "-o", "json"]).stdout));
    let controller = &shown["controller"];
    assert_eq!(controller["leader"], 1);
    assert_eq!(controller["name_servers"][0]["state"], "leads");
    assert_eq!(controller["sets"][0]["set"], "broker-a");
    assert_eq!(controller["sets"][0]["epoch"], 7);
    assert_eq!(controller["sets"][0]["replicas"][0]["in_sync"], true);
    let table = text(&run(address, &["controller"]).stdout);
    assert!(table.contains("broker-a") && table.contains("master"), "{table}");

    let refused = run(address, &["failover", "broker-a"]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused.stderr).contains("--accept-loss"), "{}", text(&refused.stderr));
    let unknown = run(address, &["failover", "nope"]);
    assert_eq!(unknown.status.code(), Some(3));
    assert!(text(&unknown.stderr).contains("lists the replica sets"), "{}", text(&unknown.stderr));

    // The master has sent nothing since.
    let silent = |what: &str| {
        let status = eventually_ok(what, || {
            let shown = run(address, &["controller"]);
            let error = text(&shown.stderr);
            if error.contains(what) { Ok(shown.status) } else { Err(error) }
        });
        assert_eq!(status.code(), Some(5));
    };
    silent("its master is unreachable, and no other broker is in sync");
    let table = text(&run(address, &["controller"]).stdout);
    assert!(table.contains("  offline master  "), "{table}");
    register(address, 1, 0);
    register(address, 0, 7);
    ask(address, Opcode::ChangeInSync, |fbb| {
        let set = Some(fbb.create_string("broker-a"));
        let args = ChangeInSyncArgs {
            set,
            epoch: 7,
            version: 1,
            replica: 1,
            id: 6,
            add: true,
            min_in_sync: 0,
        };
        ChangeInSync::create(fbb, &args)
    });
    silent("its master is unreachable, and replica 1, which is in sync, is unreachable");

    // A master that has restarted must be elected again.
    register_at(address, "127.0.0.1:10911", (0, 0), 7);
    let shown = json(&text(&run(address, &["controller", "-o", "json"]).stdout));
    let set = &shown["controller"]["sets"][0];
    assert!(set["master"].is_null() && set["previous_master"] == 0, "{set}");
    let table = text(&run(address, &["controller"]).stdout);
    assert!(!table.contains("master  "), "{table}");

    let late = run(address, &["failover", "broker-a", "--to", "1", "--timeout", "1s"]);
    let why = text(&late.stderr);
    assert_eq!(late.status.code(), Some(5), "{why}");
    assert!(why.contains("was elected within 1s: ") && why.contains("waits for"), "{why}");
    server.stop().expect("it stops");
}

#[test]
fn offline_replicas_rejected_brokers_and_a_missing_quorum_are_named() {
    let directory = directory();
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let data_dir = directory.path().join("controller");
    let config = NamesrvConfig { listen, controller: 1, data_dir, ..NamesrvConfig::default() };
    let shows = |address: SocketAddr, command: &[&str], what: &str, before: &dyn Fn()| {
        eventually_ok(what, || {
            before();
            let mut program = ringmq();
            program.args(["--namesrv", &address.to_string()]).args(command);
            let shown = text(&program.output().expect("it runs").stdout);
            if shown.contains(what) { Ok(shown) } else { Err(shown) }
        })
    };
    let server = NameServer::start(config.clone()).expect("a name server");
    let address = server.address();
    shows(address, &["cluster", "controller"], "  leader", &|| {});
    register(address, 1, 0);
    let master = || register(address, 0, 7);
    let shown =
        shows(address, &["cluster", "controller"], "degraded: replica 1 is offline", &master);
    assert!(shown.contains("  offline  ") && !shown.contains("behind"), "{shown}");
    shows(address, &["doctor"], "already runs at 127.0.0.1:10911", &|| {
        master();
        register_at(address, "127.0.0.1:10912", (0, 0), 66);
    });
    shows(address, &["doctor"], "broker-a: its master is unreachable", &|| {});
    server.stop().expect("it stops");

    // The second name server never starts. It accepts connections, and says nothing.
    let second = std::net::TcpListener::bind(listen).expect("loopback has a port");
    let second = second.local_addr().expect("it is bound").to_string();
    let mut config = NamesrvConfig { data_dir: directory.path().join("other"), ..config };
    config.peers.0.extend([(1, address.to_string()), (2, second.clone())]);
    let server = NameServer::start(config).expect("a name server");
    let shown = shows(server.address(), &["doctor"], &format!("2 at {second}"), &|| {});
    assert!(shown.contains("the controller has no quorum"), "{shown}");
    server.stop().expect("it stops");
}

#[test]
fn without_a_controller_the_commands_say_what_is_missing() {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = NamesrvConfig { listen, ..NamesrvConfig::default() };
    let server = NameServer::start(config).expect("a name server");
    for arguments in [&["controller"][..], &["failover", "broker-a"]] {
        let refused = run(server.address(), arguments);
        assert_eq!(refused.status.code(), Some(1));
        assert!(text(&refused.stderr).contains("with --controller"), "{}", text(&refused.stderr));
    }
    server.stop().expect("it stops");
}
