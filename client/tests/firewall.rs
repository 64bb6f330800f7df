//! Idle connections that a firewall drops: a proxy stops forwarding without closing them.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{FakeCluster, eventually};
use ringmq::{Client, Message, Producer};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The state of a connection through the proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProxiedConnectionState {
    Open,
    Blackholed,
    /// The client has closed the connection.
    Closed,
}

/// A TCP proxy that can silently drop its connections' traffic.
struct FirewallProxy {
    address: String,
    states: Arc<Mutex<Vec<ProxiedConnectionState>>>,
    _serving: JoinSet<()>,
}

impl FirewallProxy {
    async fn start(server: String) -> FirewallProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let states = Arc::<Mutex<Vec<ProxiedConnectionState>>>::default();
        let all = Arc::clone(&states);
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let number = all.lock().unwrap().len();
                all.lock().unwrap().push(ProxiedConnectionState::Open);
                connections.spawn(forward(client, server.clone(), Arc::clone(&all), number));
            }
        });
        FirewallProxy { address, states, _serving: serving }
    }

    fn states(&self) -> Vec<ProxiedConnectionState> {
        self.states.lock().unwrap().clone()
    }

    /// Stops forwarding on all open connections, without closing them.
    fn blackhole(&self) {
        let mut states = self.states.lock().unwrap();
        let open = states.iter_mut().filter(|state| **state == ProxiedConnectionState::Open);
        open.for_each(|state| *state = ProxiedConnectionState::Blackholed);
    }
}

async fn forward(
    mut client: TcpStream,
    to: String,
    states: Arc<Mutex<Vec<ProxiedConnectionState>>>,
    number: usize,
) {
    let mut server = TcpStream::connect(to).await.unwrap();
    let mut requests = Vec::new();
    let mut responses = Vec::new();
    loop {
        tokio::select! {
            read = client.read_buf(&mut requests) => if !matches!(read, Ok(1..)) {
                states.lock().unwrap()[number] = ProxiedConnectionState::Closed;
                return;
            },
            read = server.read_buf(&mut responses) => if !matches!(read, Ok(1..)) { return },
        }
        if states.lock().unwrap()[number] == ProxiedConnectionState::Open {
            // Either side may just have closed; the next read notices.
            let _ = server.write_all(&requests).await;
            let _ = client.write_all(&responses).await;
        }
        requests.clear();
        responses.clear();
    }
}

/// A producer that has sent one message through the proxy and is idle now.
async fn idle_producer(fake: &FakeCluster) -> (FirewallProxy, Client, Producer) {
    fake.create_topic("t", 1);
    let proxy = FirewallProxy::start(fake.with_broker(0, |broker| broker.address.clone())).await;
    fake.with_broker(0, |broker| broker.address = proxy.address.clone());
    let client = Client::builder(&*fake.name_server).ping_interval(Duration::from_millis(100));
    let client = client.connect().await.unwrap();
    let producer = client.producer("p").build().await.unwrap();
    producer.send(Message::new("t", "x")).await.unwrap();
    (proxy, client, producer)
}

#[tokio::test]
async fn dead_connections_are_closed_before_the_next_message() {
    let fake = FakeCluster::start(&["a"]).await;
    let (proxy, _, producer) = idle_producer(&fake).await;
    proxy.blackhole();
    eventually("no dead connection is left", || {
        !proxy.states().contains(&ProxiedConnectionState::Blackholed)
    })
    .await;
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 2);
}

#[tokio::test]
async fn a_paused_broker_keeps_idle_connections() {
    let fake = FakeCluster::start(&["a"]).await;
    let (proxy, _, producer) = idle_producer(&fake).await;
    let before = proxy.states().len();
    fake.with_broker(0, |broker| broker.is_frozen = true);
    eventually("another connection is tried", || proxy.states().len() > before).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    eventually("it is closed", || proxy.states()[before] == ProxiedConnectionState::Closed).await;
    // Give the client time to close the original connections by mistake.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(proxy.states()[..before].iter().all(|state| *state == ProxiedConnectionState::Open));
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 2);
}

#[tokio::test]
async fn a_cancelled_probe_closes_its_connection() {
    let fake = FakeCluster::start(&["a"]).await;
    let (proxy, client, _producer) = idle_producer(&fake).await;
    let before = proxy.states().len();
    fake.with_broker(0, |broker| broker.ignored_pings = Some(0));
    // Each connection sends one ping, so any further ping is a probe's.
    eventually("a probe waits", || {
        fake.with_broker(0, |broker| broker.ignored_pings > Some(before))
    })
    .await;
    client.shutdown(Duration::from_secs(5)).await.unwrap();
    eventually("all connections are closed", || {
        !proxy.states().contains(&ProxiedConnectionState::Open)
    })
    .await;
}
