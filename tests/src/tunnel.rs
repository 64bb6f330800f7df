//! TLS for the clients that speak only plain text: a loopback port that encrypts what it forwards.

use ringmq_test_kit::TestRuntime;
use ringmq_tls::TlsConnector;
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};

/// A local port that forwards each connection to a server over TLS, until it is dropped.
#[derive(Debug)]
pub struct TlsTunnel {
    /// Where clients connect.
    pub address: SocketAddr,
    _runtime: TestRuntime,
}

impl TlsTunnel {
    /// Opens a tunnel to `server`. A client's connection ends if the handshake fails.
    pub fn open(server: SocketAddr, connector: TlsConnector) -> TlsTunnel {
        let runtime = TestRuntime::new();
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
        TlsTunnel { address, _runtime: runtime }
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, tls: &TlsConnector) -> io::Result<()> {
    let mut stream = tls.connect(&server.to_string(), TcpStream::connect(server).await?).await?;
    tokio::io::copy_bidirectional(&mut client, &mut stream).await.map(drop)
}
