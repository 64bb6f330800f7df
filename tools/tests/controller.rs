//! Tests of `cluster controller` and `cluster failover`, with a single-node controller.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use ringmq_namesrv::{NameServer, NamesrvConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs};
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, RegisterReplica, RegisterReplicaArgs, ShardLog,
};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::{CliCommand, Cluster, eventually_ok};

use crate::support::{parse_json, temp_dir};

fn cli(address: SocketAddr, line: &str) -> CliCommand {
    CliCommand::new(line).namesrv(&address.to_string())
}

fn controller_config(directory: &Path) -> NamesrvConfig {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let data_dir = Some(directory.join("controller"));
    NamesrvConfig { listen, controller: 1, data_dir, ..NamesrvConfig::default() }
}

/// Sends a request as a broker of the replica set `broker-a`, and waits for the set's entry in
/// response.
fn send_as_broker<T>(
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
    // The second response is the entry, which names the replica set.
    let mut received = Vec::new();
    while !received.windows(8).any(|part| part == b"broker-a") {
        let mut bytes = [0; 4_096];
        let read = stream.read(&mut bytes).expect("it answers");
        assert!(
            read > 0,
            "the name server closed the connection: {}",
            String::from_utf8_lossy(&received)
        );
        received.extend_from_slice(&bytes[..read]);
    }
}

/// Registers a replica. `master_epoch` is the epoch in which it is master, or 0 if it is not.
fn register_replica(address: SocketAddr, replica: u32, master_epoch: u32) {
    register_replica_at(address, "127.0.0.1:10911", replica, master_epoch, 6);
}

fn register_replica_at(
    address: SocketAddr,
    broker: &str,
    replica: u32,
    master_epoch: u32,
    incarnation: u64,
) {
    send_as_broker(address, Opcode::RegisterReplica, |fbb| {
        let set = fbb.create_string("broker-a");
        let address = fbb.create_string(broker);
        let shards = Some(fbb.create_vector(&[ShardLog::new(4_096, master_epoch)]));
        let args = RegisterReplicaArgs {
            set: Some(set),
            address: Some(address),
            shards,
            id: 5 + u64::from(replica),
            run: incarnation,
            leads: master_epoch,
            replica,
            ..Default::default()
        };
        RegisterReplica::create(fbb, &args)
    });
}

#[test]
fn controller_status_is_shown_and_failover_is_requested() {
    let directory = temp_dir();
    let config = controller_config(directory.path());
    let server = NameServer::start(config).expect("a name server");
    let address = server.address();
    cli(address, "cluster controller").eventually_succeeds();
    register_replica(address, 0, 7);

    let shown = parse_json(&cli(address, "cluster controller -o json").output().stdout);
    let controller = &shown["controller"];
    assert_eq!(controller["leader"], 1);
    assert_eq!(controller["name_servers"][0]["state"], "leads");
    assert_eq!(controller["sets"][0]["set"], "broker-a");
    assert_eq!(controller["sets"][0]["epoch"], 7);
    assert_eq!(controller["sets"][0]["replicas"][0]["in_sync"], true);
    let table = cli(address, "cluster controller").output().stdout;
    assert!(table.contains("broker-a") && table.contains("master"), "{table}");

    cli(address, "cluster failover broker-a").fails_with(1, "--accept-loss");
    cli(address, "cluster failover nope").fails_with(3, "lists the replica sets");

    // The master has sent nothing since it registered.
    let wait_for_error = |expected: &str| {
        let shown =
            cli(address, "cluster controller").eventually(|it| it.stderr.contains(expected));
        assert_eq!(shown.code, Some(5));
    };
    wait_for_error("its master is unreachable, and no other broker is in sync");
    let table = cli(address, "cluster controller").output().stdout;
    assert!(table.contains("  offline master  "), "{table}");
    register_replica(address, 1, 0);
    register_replica(address, 0, 7);
    send_as_broker(address, Opcode::ChangeInSync, |fbb| {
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
    wait_for_error("its master is unreachable, and replica 1, which is in sync, is unreachable");

    // A master that has restarted must be elected again.
    register_replica_at(address, "127.0.0.1:10911", 0, 0, 7);
    let shown = parse_json(&cli(address, "cluster controller -o json").output().stdout);
    let set = &shown["controller"]["sets"][0];
    assert!(set["master"].is_null() && set["previous_master"] == 0, "{set}");
    let table = cli(address, "cluster controller").output().stdout;
    assert!(!table.contains("master  "), "{table}");

    let stderr = cli(address, "cluster failover broker-a --to 1 --timeout 1s").exits_with(5).stderr;
    assert!(stderr.contains("was elected within 1s: ") && stderr.contains("waits for"), "{stderr}");
    server.stop().expect("it stops");
}

#[test]
fn offline_replicas_rejected_brokers_and_a_missing_quorum_are_named() {
    let directory = temp_dir();
    let config = controller_config(directory.path());
    let wait_for_text = |address: SocketAddr, line: &str, expected: &str, before: &dyn Fn()| {
        eventually_ok(expected, || {
            before();
            let shown = cli(address, line).output().stdout;
            if shown.contains(expected) { Ok(shown) } else { Err(shown) }
        })
    };
    let server = NameServer::start(config.clone()).expect("a name server");
    let address = server.address();
    wait_for_text(address, "cluster controller", "  leader", &|| {});
    register_replica(address, 1, 0);
    let master = || register_replica(address, 0, 7);
    let shown =
        wait_for_text(address, "cluster controller", "degraded: replica 1 is offline", &master);
    assert!(shown.contains("  offline  ") && !shown.contains("behind"), "{shown}");
    wait_for_text(address, "doctor", "already runs at 127.0.0.1:10911", &|| {
        master();
        register_replica_at(address, "127.0.0.1:10912", 0, 0, 66);
    });
    wait_for_text(address, "doctor", "broker-a: its master is unreachable", &|| {});
    server.stop().expect("it stops");

    // The second name server never starts. Its port accepts connections, but never responds.
    let second = std::net::TcpListener::bind(config.listen).expect("loopback has a port");
    let second = second.local_addr().expect("it is bound").to_string();
    let mut config = NamesrvConfig { data_dir: Some(directory.path().join("other")), ..config };
    config.peers.0.extend([(1, address.to_string()), (2, second.clone())]);
    let server = NameServer::start(config).expect("a name server");
    let shown = wait_for_text(server.address(), "doctor", &format!("2 at {second}"), &|| {});
    assert!(shown.contains("the controller has no quorum"), "{shown}");
    server.stop().expect("it stops");
}

#[test]
fn without_a_controller_the_commands_say_what_is_missing() {
    let cluster = Cluster::builder().start();
    cluster.cli("cluster controller").fails_with(1, "with --controller");
    cluster.cli("cluster failover broker-a").fails_with(1, "with --controller");
    cluster.name_servers()[0].stop();
}
