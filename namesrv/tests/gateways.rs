//! Clients of RocketMQ at the port of the name server.

use crate::peer::{NamesrvTestClient, RESPONSE_TIMEOUT, config, start};
use ringmq_schema::error::Status;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

/// Begins like a frame of RocketMQ.
const ROCKETMQ_PREFIX: &[u8] = b"\0\0\0\x08foreign";

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    stream
}

/// Registers a gateway, and returns the connection that keeps it.
fn register_gateway(server: SocketAddr, port: u16) -> TcpStream {
    let mut stream = connect(server);
    // In two parts, as it may arrive.
    stream.write_all(b"GATEW").unwrap();
    stream.write_all(format!("AY {port}\n").as_bytes()).unwrap();
    let mut response = [0; 3];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"OK\n");
    stream
}

#[test]
fn rocketmq_clients_are_proxied_while_a_gateway_is_registered() {
    let server = start(config());
    let gateway = TcpListener::bind("127.0.0.1:0").unwrap();
    let registered = register_gateway(server.address(), gateway.local_addr().unwrap().port());
    let mut client = connect(server.address());
    client.write_all(ROCKETMQ_PREFIX).unwrap();
    let (mut proxied, _) = gateway.accept().unwrap();
    let mut line = String::new();
    let mut from = BufReader::new(proxied.try_clone().unwrap());
    from.read_line(&mut line).unwrap();
    let own = client.local_addr().unwrap().port();
    let to = server.address().port();
    assert_eq!(line, format!("PROXY TCP4 127.0.0.1 127.0.0.1 {own} {to}\r\n"));
    let mut bytes = [0; ROCKETMQ_PREFIX.len()];
    from.read_exact(&mut bytes).unwrap();
    assert_eq!(bytes, ROCKETMQ_PREFIX);
    proxied.write_all(b"answer").unwrap();
    let mut response = [0; 6];
    client.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"answer");
    drop((proxied, from));
    assert_eq!(client.read(&mut response).unwrap(), 0, "it ends with the gateway's side");
    // Native clients are served as before.
    NamesrvTestClient::new(&server).query_routes(&["t"], false);
    drop(registered);
    let started = Instant::now();
    loop {
        let mut peer = NamesrvTestClient::without_hello(&server);
        peer.stream.write_all(ROCKETMQ_PREFIX).unwrap();
        peer.stream.write_all(&[0; 64]).unwrap();
        let mut first = [0; 4];
        // Until the server has noticed, it proxies the connection: nobody accepts it there.
        peer.stream.set_read_timeout(Some(RESPONSE_TIMEOUT / 20)).unwrap();
        if peer.stream.peek(&mut first).is_ok_and(|count| count == 4) {
            assert_eq!(peer.read().status, Status::BadFrame);
            break;
        }
        assert!(started.elapsed() < RESPONSE_TIMEOUT, "the gateway is still registered");
    }
    server.stop().unwrap();
}
