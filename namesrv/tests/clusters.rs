//! Which brokers of a replica set are listed: none of another cluster, and a master that is missing.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::group::broker::{State, disk, registered};
use crate::group::client::Client;
use crate::group::until;
use crate::peer::{Came, Peer, config, start};
use ringmq_namesrv::NamesrvConfig;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::*;

fn route(peer: &mut Peer, cluster: &str, broker_id: u32) -> Came {
    peer.call(Opcode::RegisterBroker, |fbb| {
        let (cluster, broker) = (Some(fbb.create_string(cluster)), Some(fbb.create_string("s")));
        let address = Some(fbb.create_string(&format!("127.0.0.1:{}", 1 + broker_id)));
        let known = RegisterBrokerArgs { cluster, broker, address, ..Default::default() };
        RegisterBroker::create(fbb, &RegisterBrokerArgs { broker_id, shards: 1, ..known })
    })
}

#[test]
fn a_slave_of_another_cluster_is_not_listed_whoever_registers_first() {
    let server = start(config());
    let [mut early, mut master, mut slave, mut late] = [(); 4].map(|()| Peer::new(&server));
    assert!(!route(&mut early, "test", 5).need_full());
    assert!(!route(&mut master, "shop", 0).need_full());
    assert!(!route(&mut slave, "shop", 2).need_full());
    for refused in [early.heartbeat(0, 0), route(&mut late, "test", 6)] {
        let why = refused.refusal();
        assert!(why.contains("is in the cluster shop") && why.contains("is in test"), "{why}");
    }
    let answer =
        late.call(Opcode::QueryCluster, |fbb| QueryCluster::create(fbb, &QueryClusterArgs {}));
    let listed = frame::read_table::<QueryClusterAnswer>(&answer.table).unwrap();
    let listed = listed.brokers().into_iter().chain(listed.away()).flatten();
    assert_eq!(listed.map(|broker| broker.broker_id()).collect::<Vec<_>>(), [0, 2]);
    server.stop().unwrap();
}

#[test]
fn a_replica_set_without_a_master_is_listed_as_offline_until_it_is_forgotten() {
    let server = start(config());
    let [mut slave, mut master, mut client] = [(); 3].map(|()| Peer::new(&server));
    let offline = |client: &mut Peer| -> Vec<(u32, u16)> {
        let answer = client
            .call(Opcode::QueryCluster, |fbb| QueryCluster::create(fbb, &QueryClusterArgs {}));
        let listed = frame::read_table::<QueryClusterAnswer>(&answer.table).unwrap();
        listed.away().into_iter().flatten().map(|it| (it.broker_id(), it.shards())).collect()
    };
    route(&mut slave, "shop", 2);
    assert_eq!(offline(&mut client), [(0, 0)]);
    let forgotten = client.call(Opcode::ForgetBroker, |fbb| {
        let broker = Some(fbb.create_string("s"));
        ForgetBroker::create(fbb, &ForgetBrokerArgs { broker, broker_id: 0 })
    });
    assert_eq!((forgotten.status, offline(&mut client)), (Status::Ok, vec![]));
    route(&mut master, "shop", 0);
    master.call(Opcode::UnregisterBroker, |fbb| {
        UnregisterBroker::create(fbb, &UnregisterBrokerArgs { for_good: true })
    });
    assert_eq!(offline(&mut client), [], "nobody waits for a master that was drained");
    server.stop().unwrap();
}

#[test]
fn the_controller_rejects_a_broker_of_another_cluster_whoever_registers_first() {
    let folder = tempfile::tempdir().unwrap();
    let server = start(NamesrvConfig { controller: 1, data_dir: folder.path().into(), ..config() });
    let mut client = Client::connect(&server.address().to_string()).unwrap();
    let of = |cluster, number| State { cluster, ..disk(number) };
    until("there is a leader", || registered(&mut client, &of(Some("test"), 1)).ok());
    registered(&mut client, &of(Some("shop"), 0)).unwrap();
    let refused =
        until("the set is settled", || registered(&mut client, &of(Some("test"), 1)).err());
    assert!(refused.contains("Denied") && refused.contains("--cluster shop"), "{refused}");
    registered(&mut client, &of(Some("test"), 3)).unwrap_err();
    // Not even while the master is offline.
    let refused = route(&mut Peer::new(&server), "test", 0).refusal();
    assert!(refused.contains("--cluster shop"), "{refused}");
    assert_eq!(route(&mut Peer::new(&server), "shop", 0).status, Status::Ok);
    // A broker of 0.2.0 names no cluster.
    let entry = registered(&mut client, &of(None, 2)).unwrap();
    assert_eq!(entry.replicas.into_keys().collect::<Vec<_>>(), [0, 1, 2]);
    server.stop().unwrap();
}
