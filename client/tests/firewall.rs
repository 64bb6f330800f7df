//! Connections that a firewall forgets while nothing is sent: a relay on the way stops forwarding, and
//! closes nothing.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{Fake, eventually};
use ringmq::{Client, Message, Producer};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// What the relay does with a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Open,
    Forgotten,
    /// The client has closed it.
    Ended,
}

/// Forwards connections to a server.
struct Relay {
    address: String,
    ways: Arc<Mutex<Vec<Way>>>,
    _serving: JoinSet<()>,
}

impl Relay {
    async fn start(server: String) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ways = Arc::<Mutex<Vec<Way>>>::default();
        let (all, mut serving) = (Arc::clone(&ways), JoinSet::new());
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let number = all.lock().unwrap().len();
                all.lock().unwrap().push(Way::Open);
                connections.spawn(forward(client, server.clone(), Arc::clone(&all), number));
            }
        });
        Relay { address, ways, _serving: serving }
    }

    fn ways(&self) -> Vec<Way> {
        self.ways.lock().unwrap().clone()
    }

    /// Nothing comes through any more on the connections that there are.
    fn forget(&self) {
        let mut ways = self.ways.lock().unwrap();
        let open = ways.iter_mut().filter(|way| **way == Way::Open);
        open.for_each(|way| *way = Way::Forgotten);
    }
}

async fn forward(mut client: TcpStream, to: String, ways: Arc<Mutex<Vec<Way>>>, number: usize) {
    let mut server = TcpStream::connect(to).await.unwrap();
    let (mut asked, mut answered) = (Vec::new(), Vec::new());
    loop {
        tokio::select! {
            read = client.read_buf(&mut asked) => if !matches!(read, Ok(1..)) {
                ways.lock().unwrap()[number] = Way::Ended;
                return;
            },
            read = server.read_buf(&mut answered) => if !matches!(read, Ok(1..)) { return },
        }
        if ways.lock().unwrap()[number] == Way::Open {
            // Either side may just have closed; the next read notices.
            let _ = server.write_all(&asked).await;
            let _ = client.write_all(&answered).await;
        }
        asked.clear();
        answered.clear();
    }
}

/// A producer that has sent one message through the relay and is idle now.
async fn idle_producer(fake: &Fake) -> (Relay, Producer) {
    fake.topic("t", 1);
    let relay = Relay::start(fake.with(0, |broker| broker.address.clone())).await;
    fake.with(0, |broker| broker.address = relay.address.clone());
    let client = Client::builder(&*fake.name_server).ping_interval(Duration::from_millis(100));
    let producer = client.connect().await.unwrap().producer("p").build().await.unwrap();
    producer.send(Message::new("t", "x")).await.unwrap();
    (relay, producer)
}

#[tokio::test]
async fn dead_connections_are_closed_before_the_next_message() {
    let fake = Fake::start(&["a"]).await;
    let (relay, producer) = idle_producer(&fake).await;
    relay.forget();
    eventually("no dead connection is left", || !relay.ways().contains(&Way::Forgotten)).await;
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored("t"), 2);
}

#[tokio::test]
async fn a_paused_broker_keeps_idle_connections() {
    let fake = Fake::start(&["a"]).await;
    let (relay, producer) = idle_producer(&fake).await;
    let before = relay.ways().len();
    fake.with(0, |broker| broker.is_frozen = true);
    eventually("another connection is tried", || relay.ways().len() > before).await;
    fake.with(0, |broker| broker.is_frozen = false);
    eventually("it is closed", || relay.ways()[before] == Way::Ended).await;
    // Time for a wrong decision.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(relay.ways()[..before].iter().all(|way| *way == Way::Open));
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored("t"), 2);
}
