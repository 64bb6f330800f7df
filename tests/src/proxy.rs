//! A loopback proxy in front of a broker that can cut it off from other brokers, without root.
//! Clients still reach the broker, and the broker still reaches the name servers.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::runtime::Runtime;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// How a broker names itself in its `Hello`.
const BROKER: &[u8] = b"ringmq-broker ";

/// See the module. It ends with its runtime.
#[derive(Debug)]
pub struct Proxy {
    /// The address for the broker to advertise.
    pub address: SocketAddr,
    is_cut: watch::Sender<bool>,
}

impl Proxy {
    /// Passes connections on to the broker at `target`.
    pub fn new(runtime: &Runtime, target: SocketAddr) -> Proxy {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let listener = listener.expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let (is_cut, watched) = watch::channel(false);
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(serve(caller, target, watched.clone()));
            }
        });
        Proxy { address, is_cut }
    }

    /// While it is cut, connections of brokers stay open and pass nothing, as if packets were
    /// dropped.
    pub fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

async fn serve(
    mut caller: TcpStream,
    target: SocketAddr,
    is_cut: watch::Receiver<bool>,
) -> io::Result<()> {
    // A `Hello` is one small write, which loopback does not split.
    let mut hello = [0; 1024];
    let bytes = caller.peek(&mut hello).await?;
    let is_broker = hello[..bytes].windows(BROKER.len()).any(|window| window == BROKER);
    let is_cut = is_broker.then_some(is_cut);
    let mut broker = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_broker, to_broker)) = (caller.split(), broker.split());
    tokio::select! {
        ended = pass(from_caller, to_broker, is_cut.clone()) => ended,
        ended = pass(from_broker, to_caller, is_cut) => ended,
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut is_cut: Option<watch::Receiver<bool>>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).await?;
        if let Some(is_cut) = &mut is_cut {
            is_cut.wait_for(|is_cut| !is_cut).await.map(drop).map_err(io::Error::other)?;
        }
        if bytes == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..bytes]).await?;
    }
}
