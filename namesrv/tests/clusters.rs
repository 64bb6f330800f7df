//! Which brokers of a replica set are listed: none of another cluster, and a master that is missing.
#![cfg(target_os = "linux")]

use crate::peer::{NamesrvTestClient, ReceivedFrame, config, start, topic};
use crate::quorum::broker::{FakeBrokerState, broker_state, register_and_wait};
use crate::quorum::client::ControllerTestClient;
use crate::quorum::wait_until;
use ringmq_namesrv::NamesrvConfig;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::*;

fn register_broker(peer: &mut NamesrvTestClient, cluster: &str, broker_id: u32) -> ReceivedFrame {
    peer.call(Opcode::RegisterBroker, |fbb| {
        let cluster = Some(fbb.create_string(cluster));
        let broker = Some(fbb.create_string("s"));
        let address = Some(fbb.create_string(&format!("127.0.0.1:{}", 1 + broker_id)));
        let known = RegisterBrokerArgs { cluster, broker, address, ..Default::default() };
        RegisterBroker::create(fbb, &RegisterBrokerArgs { broker_id, shards: 1, ..known })
    })
}

fn forget_master(peer: &mut NamesrvTestClient) -> ReceivedFrame {
    peer.call(Opcode::ForgetBroker, |fbb| {
        let broker = Some(fbb.create_string("s"));
        ForgetBroker::create(fbb, &ForgetBrokerArgs { broker, broker_id: 0, other_logs: false })
    })
}

#[test]
fn a_slave_of_another_cluster_is_not_listed_whoever_registers_first() {
    let server = start(config());
    let [mut early, mut master, mut slave, mut late] =
        [(); 4].map(|()| NamesrvTestClient::new(&server));
    assert!(!register_broker(&mut early, "test", 5).needs_full_registration());
    assert!(!register_broker(&mut master, "shop", 0).needs_full_registration());
    assert!(!register_broker(&mut slave, "shop", 2).needs_full_registration());
    for rejected in [early.heartbeat(0, 0), register_broker(&mut late, "test", 6)] {
        let reason = rejected.error_message();
        assert!(
            reason.contains("is in the cluster shop") && reason.contains("is in test"),
            "{reason}"
        );
    }
    let response = late.query_cluster();
    let listed = response.cluster();
    let listed = listed.brokers().into_iter().chain(listed.away()).flatten();
    assert_eq!(listed.map(|broker| broker.broker_id()).collect::<Vec<_>>(), [0, 2]);
    server.stop().unwrap();
}

#[test]
fn a_replica_set_without_a_master_is_listed_as_offline_until_it_is_forgotten() {
    let server = start(config());
    let [mut slave, mut master, mut client] = [(); 3].map(|()| NamesrvTestClient::new(&server));
    let offline = |client: &mut NamesrvTestClient| -> Vec<(u32, u16)> {
        let response = client.query_cluster();
        let listed = response.cluster();
        listed.away().into_iter().flatten().map(|it| (it.broker_id(), it.shards())).collect()
    };
    register_broker(&mut slave, "shop", 2);
    assert_eq!(offline(&mut client), [(0, 0)]);
    let forgotten = forget_master(&mut client);
    assert_eq!((forgotten.status, offline(&mut client)), (Status::Ok, vec![]));
    register_broker(&mut master, "shop", 0);
    master.unregister(true);
    assert_eq!(offline(&mut client), [], "nobody waits for a master that was drained");
    server.stop().unwrap();
}

#[test]
fn a_master_with_another_directory_is_listed_as_unconfirmed_while_it_runs() {
    let server = start(config());
    let [mut own, mut empty, mut client] = [(); 3].map(|()| NamesrvTestClient::new(&server));
    let offline = |client: &mut NamesrvTestClient| -> Vec<(bool, u32)> {
        let response = client.query_cluster();
        let listed = response.cluster();
        assert!(listed.brokers().unwrap().is_empty());
        listed.away().into_iter().flatten().map(|it| (it.unconfirmed(), it.lost_topics())).collect()
    };
    let heartbeat = |peer: &mut NamesrvTestClient, address: &str| {
        let response = peer.call(Opcode::BrokerHeartbeat, |fbb| {
            let args = RegisterBrokerArgs {
                cluster: Some(fbb.create_string("test")),
                broker: Some(fbb.create_string("s")),
                address: Some(fbb.create_string(address)),
                shards: 1,
                ..Default::default()
            };
            let unconfirmed = Some(RegisterBroker::create(fbb, &args));
            BrokerHeartbeat::create(fbb, &BrokerHeartbeatArgs { unconfirmed, ..Default::default() })
        });
        response.status
    };
    own.data_dir_id = 7;
    own.register("s", 1, &[topic("orders", 1), topic("%RETRY%g", 2)]);
    assert!(own.next_push().is_empty(), "the known logs have changed");
    own.unregister(false);
    assert_eq!(heartbeat(&mut empty, "no port"), Status::BadRequest);
    assert_eq!(offline(&mut client), [(false, 0)]);
    assert_eq!(heartbeat(&mut own, "127.0.0.1:1"), Status::Ok);
    assert_eq!(offline(&mut client), [(true, 1)]);
    drop(own);
    wait_until("it is only offline", || (offline(&mut client) == [(false, 0)]).then_some(()));

    heartbeat(&mut empty, "127.0.0.1:1");
    forget_master(&mut client);
    heartbeat(&mut empty, "127.0.0.1:1");
    assert_eq!(offline(&mut client), [], "a heartbeat does not undo `forget`");
    server.stop().unwrap();
}

#[test]
fn the_controller_rejects_a_broker_of_another_cluster_whoever_registers_first() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        start(NamesrvConfig { controller: 1, data_dir: Some(dir.path().into()), ..config() });
    let mut client = ControllerTestClient::connect(&server.address().to_string()).unwrap();
    let replica_in = |cluster, number| FakeBrokerState { cluster, ..broker_state(number) };
    wait_until("there is a leader", || {
        register_and_wait(&mut client, &replica_in(Some("test"), 1)).ok()
    });
    register_and_wait(&mut client, &replica_in(Some("shop"), 0)).unwrap();
    let rejected = wait_until("the set is settled", || {
        register_and_wait(&mut client, &replica_in(Some("test"), 1)).err()
    });
    assert!(rejected.contains("Denied") && rejected.contains("--cluster shop"), "{rejected}");
    register_and_wait(&mut client, &replica_in(Some("test"), 3)).unwrap_err();
    // The other cluster is rejected even while the master is offline.
    let rejected = register_broker(&mut NamesrvTestClient::new(&server), "test", 0).error_message();
    assert!(rejected.contains("--cluster shop"), "{rejected}");
    assert_eq!(register_broker(&mut NamesrvTestClient::new(&server), "shop", 0).status, Status::Ok);
    let unnamed = register_and_wait(&mut client, &replica_in(None, 2)).unwrap_err();
    assert!(unnamed.contains("Denied"), "{unnamed}");
    server.stop().unwrap();
}
