//! TLS for the clients that speak only plain text: a loopback port that encrypts what it forwards.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::runtime::Runtime;
use ringmq_tls::Connector;
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};

/// Each connection to it becomes a TLS connection to the server, until it is dropped.
#[derive(Debug)]
pub struct Tunnel {
    /// Where clients connect.
    pub address: SocketAddr,
    _runtime: Runtime,
}

impl Tunnel {
    /// Opens it. A client's connection ends if the handshake fails.
    pub fn to(server: SocketAddr, connector: Connector) -> Tunnel {
        let runtime = Runtime::new();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let address = listener.local_addr().expect("it listens");
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let connector = connector.clone();
                tokio::spawn(async move {
                    if let Err(error) = forward(client, server, &connector).await {
                        eprintln!("[tunnel to {server}] {error}");
                    }
                });
            }
        });
        Tunnel { address, _runtime: runtime }
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, tls: &Connector) -> io::Result<()> {
    let mut stream = tls.connect(&server.to_string(), TcpStream::connect(server).await?).await?;
    tokio::io::copy_bidirectional(&mut client, &mut stream).await.map(drop)
}
