//! A broker keeps its ports through a change of role.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_broker::{Broker, BrokerConfig};
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::net::TcpStream;

#[test]
fn no_connection_takes_the_ports_of_a_broker_that_changes_its_role() {
    let dir = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        data_dir: dir.path().join("data"),
        port: 0,
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        shards: Some(1),
        namesrv: Vec::new(),
        ..BrokerConfig::default()
    };
    let broker = Broker::start(config).unwrap();
    let addresses = [broker.address(), broker.http_address().unwrap()];
    let broker = broker.restart(|| {
        for address in addresses {
            let outgoing = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            assert_eq!(outgoing.bind(&address.into()).unwrap_err().kind(), ErrorKind::AddrInUse);
        }
    });
    let broker = broker.unwrap();
    assert!(addresses.iter().all(|address| TcpStream::connect(address).is_ok()));
    broker.stop().unwrap();
}
