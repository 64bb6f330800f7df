//! A loopback proxy in front of a broker that can partition it from other brokers, without root.
//! Clients still reach the broker, and the broker still reaches the name servers.
//!
//! A client can have a [`SimulatedNetworkLink`] of its own, with latency, a bandwidth and faults.
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::runtime::TestRuntime;
use ringmq_schema::connection::Hello;
use ringmq_schema::frame::{self, Frame};
pub use ringmq_test_kit::link::{SimulatedLinkState, SimulatedNetworkLink};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// How a broker names itself in its `Hello`.
const BROKER_CLIENT_PREFIX: &str = "ringmq-broker ";

/// A TCP proxy in front of a broker that injects network faults. It ends with its runtime.
#[derive(Clone)]
pub struct BrokerProxy {
    /// The address for the broker to advertise.
    pub address: SocketAddr,
    is_partitioned: watch::Sender<bool>,
    partition_trigger: Arc<Mutex<PartitionTrigger>>,
    target: watch::Sender<Option<SocketAddr>>,
    links_by_client_name: Arc<Mutex<HashMap<String, Arc<SimulatedNetworkLink>>>>,
}

type FramePredicate = Box<dyn Fn(&Frame<'_>) -> bool + Send>;

#[derive(Default)]
struct PartitionTrigger {
    condition: Option<FramePredicate>,
    fired_by_broker: Option<String>,
}

impl BrokerProxy {
    /// Starts a proxy that forwards connections to the broker at `target`.
    pub fn new(runtime: &TestRuntime, target: SocketAddr) -> BrokerProxy {
        let proxy = BrokerProxy::without_target(runtime);
        proxy.set_target(Some(target));
        proxy
    }

    /// Starts a proxy for a server that has yet to start. It closes connections until it has a
    /// target.
    pub fn without_target(runtime: &TestRuntime) -> BrokerProxy {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let listener = listener.expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let proxy = BrokerProxy {
            address,
            is_partitioned: watch::Sender::new(false),
            partition_trigger: Arc::default(),
            target: watch::Sender::new(None),
            links_by_client_name: Arc::default(),
        };
        let shared = proxy.clone();
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                let Some(target) = *shared.target.borrow() else { continue };
                tokio::spawn(serve(caller, target, shared.clone()));
            }
        });
        proxy
    }

    /// Sets the address to which new connections are forwarded.
    pub fn set_target(&self, target: Option<SocketAddr>) {
        self.target.send_replace(target);
    }

    /// New connections of the client with this name go through `link`.
    pub fn attach_link(&self, client: &str, link: &Arc<SimulatedNetworkLink>) {
        self.links_by_client_name
            .lock()
            .expect("not poisoned")
            .insert(client.to_owned(), Arc::clone(link));
    }

    /// Starts the partition right before the next request of a broker that matches `condition`.
    pub fn partition_before_request(
        &self,
        condition: impl Fn(&Frame<'_>) -> bool + Send + 'static,
    ) {
        self.trigger().condition = Some(Box::new(condition));
    }

    /// The broker whose request has triggered the partition.
    pub fn broker_that_fired_trigger(&self) -> Option<String> {
        self.trigger().fired_by_broker.clone()
    }

    fn trigger(&self) -> MutexGuard<'_, PartitionTrigger> {
        self.partition_trigger.lock().expect("not poisoned")
    }

    /// Starts the partition if these bytes match the trigger. Brokers wait for each response, so a
    /// read begins with a request.
    fn check_trigger(&self, sender: &str, bytes: &[u8]) {
        let mut trigger = self.trigger();
        if let Ok(Some(frame)) = frame::parse(bytes, u32::MAX)
            && !frame.header.is_response()
            && trigger.condition.take_if(|holds| holds(&frame)).is_some()
        {
            trigger.fired_by_broker = Some(sender.to_owned());
            self.is_partitioned.send_replace(true);
        }
    }

    /// Starts or ends the partition. During it, connections of brokers stay open and forward
    /// nothing, as if packets were dropped.
    pub fn set_partitioned(&self, is_partitioned: bool) {
        self.trigger().fired_by_broker = None;
        self.is_partitioned.send_replace(is_partitioned);
    }
}

async fn serve(mut caller: TcpStream, target: SocketAddr, proxy: BrokerProxy) -> io::Result<()> {
    // A `Hello` is one small write, which loopback does not split.
    let mut hello = [0; 1024];
    let bytes = caller.peek(&mut hello).await?;
    let hello = frame::parse(&hello[..bytes], u32::MAX).ok().flatten();
    let client = hello.and_then(|it| frame::read_table::<Hello<'_>>(it.table).ok()?.client());
    let sender = client.and_then(|it| it.strip_prefix(BROKER_CLIENT_PREFIX)?.rsplit(' ').next());
    let partition = sender.map(|sender| (&proxy, sender));
    let link = client
        .and_then(|it| proxy.links_by_client_name.lock().expect("not poisoned").get(it).cloned());
    let mut broker = TcpStream::connect(target).await?;
    if let Some(link) = link {
        return link.carry(caller, broker, None).await;
    }
    caller.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.split();
    let (from_broker, to_broker) = broker.split();
    tokio::select! {
        ended = forward_unless_partitioned(from_caller, to_broker, partition) => ended,
        ended = forward_unless_partitioned(from_broker, to_caller, partition) => ended,
    }
}

async fn forward_unless_partitioned(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    partition: Option<(&BrokerProxy, &str)>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).await?;
        if let Some((proxy, sender)) = partition {
            proxy.check_trigger(sender, &buffer[..bytes]);
            let mut is_partitioned = proxy.is_partitioned.subscribe();
            is_partitioned
                .wait_for(|is_partitioned| !is_partitioned)
                .await
                .map(drop)
                .map_err(io::Error::other)?;
        }
        if bytes == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..bytes]).await?;
    }
}
