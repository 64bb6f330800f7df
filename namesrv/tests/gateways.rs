//! Clients of RocketMQ at the port of the name server.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::peer::{PATIENCE, Peer, config, start};
use ringmq_schema::error::Status;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

/// Begins like a frame of RocketMQ.
const FOREIGN: &[u8] = b"\0\0\0\x08foreign";

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

/// Registers a gateway, and returns the connection that keeps it.
fn register(server: SocketAddr, port: u16) -> TcpStream {
    let mut stream = connect(server);
    // In two parts, as it may arrive.
    stream.write_all(b"GATEW").unwrap();
    stream.write_all(format!("AY {port}\n").as_bytes()).unwrap();
    let mut answer = [0; 3];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"OK\n");
    stream
}

#[test]
fn clients_of_rocketmq_are_passed_on_while_a_gateway_lives() {
    let server = start(config());
    let gateway = TcpListener::bind("127.0.0.1:0").unwrap();
    let registered = register(server.address(), gateway.local_addr().unwrap().port());
    let mut client = connect(server.address());
    client.write_all(FOREIGN).unwrap();
    let (mut passed, _) = gateway.accept().unwrap();
    let mut line = String::new();
    let mut from = BufReader::new(passed.try_clone().unwrap());
    from.read_line(&mut line).unwrap();
    let (own, to) = (client.local_addr().unwrap().port(), server.address().port());
    assert_eq!(line, format!("PROXY TCP4 127.0.0.1 127.0.0.1 {own} {to}\r\n"));
    let mut bytes = [0; FOREIGN.len()];
    from.read_exact(&mut bytes).unwrap();
    assert_eq!(bytes, FOREIGN);
    passed.write_all(b"answer").unwrap();
    let mut answer = [0; 6];
    client.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"answer");
    drop((passed, from));
    assert_eq!(client.read(&mut answer).unwrap(), 0, "it ends with the gateway's side");
    // Clients of ours are served as before.
    Peer::new(&server).query(&["t"], false);
    drop(registered);
    let begun = Instant::now();
    loop {
        let mut peer = Peer::silent(&server);
        peer.stream.write_all(FOREIGN).unwrap();
        peer.stream.write_all(&[0; 64]).unwrap();
        let mut first = [0; 4];
        // Until the server has noticed, it passes the connection on: nobody accepts it there.
        peer.stream.set_read_timeout(Some(PATIENCE / 20)).unwrap();
        if peer.stream.peek(&mut first).is_ok_and(|count| count == 4) {
            assert_eq!(peer.read().status, Status::BadFrame);
            break;
        }
        assert!(begun.elapsed() < PATIENCE, "the gateway is still registered");
    }
    server.stop().unwrap();
}
