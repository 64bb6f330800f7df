//! A loopback proxy in front of a broker that can cut it off from other brokers, without root.
//! Clients still reach the broker, and the broker still reaches the name servers.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::runtime::Runtime;
use ringmq_schema::connection::Hello;
use ringmq_schema::frame::{self, Frame};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// How a broker names itself in its `Hello`.
const BROKER: &str = "ringmq-broker ";

/// See the module. It ends with its runtime.
#[derive(Clone)]
pub struct Proxy {
    /// The address for the broker to advertise.
    pub address: SocketAddr,
    is_cut: watch::Sender<bool>,
    trap: Arc<Mutex<Trap>>,
}

type Condition = Box<dyn Fn(&Frame<'_>) -> bool + Send>;

#[derive(Default)]
struct Trap {
    condition: Option<Condition>,
    sprung_by: Option<String>,
}

impl Proxy {
    /// Passes connections on to the broker at `target`.
    pub fn new(runtime: &Runtime, target: SocketAddr) -> Proxy {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let listener = listener.expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let proxy = Proxy { address, is_cut: watch::Sender::new(false), trap: Arc::default() };
        let watched = proxy.clone();
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(serve(caller, target, watched.clone()));
            }
        });
        proxy
    }

    /// Cuts the link right before the next request of a broker for which this holds.
    pub fn cut_at(&self, condition: impl Fn(&Frame<'_>) -> bool + Send + 'static) {
        self.trap().condition = Some(Box::new(condition));
    }

    /// The broker whose request has cut the link.
    pub fn cut_by(&self) -> Option<String> {
        self.trap().sprung_by.clone()
    }

    fn trap(&self) -> MutexGuard<'_, Trap> {
        self.trap.lock().expect("not poisoned")
    }

    /// Brokers wait for each response, so a read begins with a request.
    fn inspect(&self, sender: &str, bytes: &[u8]) {
        let mut trap = self.trap();
        if let Ok(Some(frame)) = frame::parse(bytes, u32::MAX)
            && !frame.header.is_answer()
            && trap.condition.take_if(|holds| holds(&frame)).is_some()
        {
            trap.sprung_by = Some(sender.to_owned());
            self.is_cut.send_replace(true);
        }
    }

    /// While it is cut, connections of brokers stay open and pass nothing, as if packets were
    /// dropped.
    pub fn cut(&self, is_cut: bool) {
        self.trap().sprung_by = None;
        self.is_cut.send_replace(is_cut);
    }
}

async fn serve(mut caller: TcpStream, target: SocketAddr, proxy: Proxy) -> io::Result<()> {
    // A `Hello` is one small write, which loopback does not split.
    let mut hello = [0; 1024];
    let bytes = caller.peek(&mut hello).await?;
    let hello = frame::parse(&hello[..bytes], u32::MAX).ok().flatten();
    let client = hello.and_then(|it| frame::read_table::<Hello<'_>>(it.table).ok()?.client());
    let sender = client.and_then(|it| it.strip_prefix(BROKER)?.rsplit(' ').next());
    let cuts = sender.map(|sender| (&proxy, sender));
    let mut broker = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_broker, to_broker)) = (caller.split(), broker.split());
    tokio::select! {
        ended = pass(from_caller, to_broker, cuts) => ended,
        ended = pass(from_broker, to_caller, cuts) => ended,
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    cuts: Option<(&Proxy, &str)>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).await?;
        if let Some((proxy, sender)) = cuts {
            proxy.inspect(sender, &buffer[..bytes]);
            let mut is_cut = proxy.is_cut.subscribe();
            is_cut.wait_for(|is_cut| !is_cut).await.map(drop).map_err(io::Error::other)?;
        }
        if bytes == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..bytes]).await?;
    }
}
