//! The cluster of a test: its servers as processes, and clients. Most rules of
//! `docs/internals/guarantees.md` are tested on [`Site::new`].
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::durability::restart;
use crate::remoting::gateway;
use crate::runtime::{Boxed, Runtime};
use crate::server::{BrokerOptions, PATIENCE, Process, namesrv, namesrv_at};
use crate::wait::Deadline;
use ringmq::{Client, ConsumeFrom, Filter, Message, Producer, Queue, Record, SendReceipt};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long a client may take to end.
const CLOSING: Duration = Duration::from_secs(10);

type Work<'a> = Box<dyn FnOnce(Client) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

/// Name servers, brokers and gateways on this host.
///
/// Brokers are numbered in the order in which they were added. The servers end before a folder
/// that the site owns is deleted.
#[derive(Debug)]
pub struct Site {
    /// The gateways that run.
    pub gateways: Vec<Process>,
    /// The name servers that run.
    pub name_servers: Vec<Process>,
    /// Each broker, while it runs.
    pub brokers: Vec<Option<Process>>,
    /// How each broker is started.
    pub options: Vec<BrokerOptions>,
    /// Where the name servers listen, also those that were killed.
    pub addresses: Vec<SocketAddr>,
    /// Made on first use, so that an async test can drop a site.
    runtime: OnceLock<Runtime>,
    folder: PathBuf,
    _owned: Option<Box<dyn Debug + Send + Sync>>,
}

impl Site {
    /// A name server and `broker-a`, with small segments and these flags beside the usual ones.
    pub fn new(folder: &Path, more: &[&str]) -> Site {
        let mut site = Site::empty(folder, &["names"]);
        let small = ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB"];
        let options = site.broker_options("broker-a", &[&small, more].concat());
        site.add_broker(BrokerOptions { data_dir: folder.join("data"), ..options });
        site
    }

    /// A name server and these brokers, with these flags beside the usual ones.
    pub fn of(folder: &Path, brokers: &[&str], more: &[&str]) -> Site {
        Site::empty(folder, &["names"]).with_brokers(brokers, more)
    }

    /// These name servers, and no broker yet.
    pub fn empty(folder: &Path, name_servers: &[&str]) -> Site {
        Site::around(folder, name_servers.iter().map(|name| namesrv(name)).collect())
    }

    /// The same with name servers that the test has started with flags of its own.
    pub fn around(folder: &Path, name_servers: Vec<Process>) -> Site {
        Site {
            addresses: name_servers.iter().map(Process::address).collect(),
            name_servers,
            gateways: Vec::new(),
            brokers: Vec::new(),
            options: Vec::new(),
            runtime: OnceLock::new(),
            folder: folder.to_owned(),
            _owned: None,
        }
    }

    /// Starts these brokers too.
    pub fn with_brokers(mut self, names: &[&str], more: &[&str]) -> Site {
        for name in names {
            self.add_broker(self.broker_options(name, more));
        }
        self
    }

    /// Starts a gateway too.
    pub fn with_gateway(mut self, more: &[&str]) -> Site {
        self.gateways.push(gateway(&self.namesrv(), more));
        self
    }

    /// The running brokers come back at their ports after a restart, where clients know them.
    pub fn keeping_ports(mut self) -> Site {
        for (options, broker) in self.options.iter_mut().zip(&self.brokers) {
            options.port = broker.as_ref().map_or(options.port, |it| it.address().port());
        }
        self
    }

    /// Keeps a temporary folder until the servers have ended.
    pub fn owning(mut self, folder: impl Debug + Send + Sync + 'static) -> Site {
        self._owned = Some(Box::new(folder));
        self
    }

    /// How a broker of this site is started. Its data directory has its name.
    pub fn broker_options(&self, name: &str, more: &[&str]) -> BrokerOptions {
        let mut options = BrokerOptions::new(name, &self.folder.join(name));
        options.namesrv.clone_from(&self.addresses);
        options.more = more.iter().map(|flag| (*flag).to_owned()).collect();
        options
    }

    /// Starts one more broker.
    pub fn add_broker(&mut self, options: BrokerOptions) {
        self.brokers.push(Some(options.start()));
        self.options.push(options);
    }

    /// The folder that has the data directories.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The first broker.
    pub fn broker(&self) -> &Process {
        self.running(0)
    }

    /// A broker that runs.
    pub fn running(&self, number: usize) -> &Process {
        self.brokers[number].as_ref().expect("the broker runs")
    }

    /// The first gateway.
    pub fn gateway(&self) -> &Process {
        &self.gateways[0]
    }

    /// Where the name servers are, as clients are told.
    pub fn namesrv(&self) -> String {
        self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(";")
    }

    /// The runtime of [`Site::run`].
    pub fn runtime(&self) -> &Runtime {
        self.runtime.get_or_init(Runtime::new)
    }

    /// A client, whether brokers are registered or not.
    pub fn connect(&self) -> Boxed<Client> {
        let namesrv = self.namesrv();
        Box::pin(async move { Client::connect(namesrv).await.expect("a name server is there") })
    }

    /// A client, once the running brokers are registered.
    pub fn client(&self) -> Boxed<Client> {
        let (connecting, count) = (self.connect(), self.brokers.iter().flatten().count());
        Box::pin(async move {
            let client = connecting.await;
            wait_for_brokers(&client, count).await;
            client
        })
    }

    /// Does some work with a client of its own; the running brokers are registered then.
    pub fn run<T>(&self, work: impl AsyncFnOnce(Client) -> T) -> T {
        let mut done = None;
        let into = &mut done;
        self.run_boxed(Box::new(move |client| {
            Box::pin(async move { *into = Some(work(client).await) })
        }));
        done.expect("the work has ended")
    }

    /// The part of [`Site::run`] that is compiled once, and not for each test.
    fn run_boxed(&self, work: Work<'_>) {
        self.runtime().block_on(async {
            let client = self.client().await;
            work(client.clone()).await;
            client.shutdown(CLOSING).await.expect("everything is closed");
        });
    }

    /// Leaves a running broker to the caller.
    pub fn take(&mut self, number: usize) -> Process {
        self.brokers[number].take().expect("the broker runs")
    }

    /// kill -9 of a broker.
    pub fn kill(&mut self, number: usize) {
        self.take(number).kill();
    }

    /// SIGTERM to a broker, which must end well.
    pub fn stop(&mut self, number: usize) {
        assert_eq!(self.take(number).terminate(), Some(0));
    }

    /// Starts a broker that has ended; the first attempt must succeed.
    pub fn start(&mut self, number: usize) {
        self.brokers[number] = Some(self.options[number].start());
    }

    /// Starts a broker that has ended, as soon as its data directory is no longer locked.
    pub fn restart(&mut self, number: usize) {
        self.brokers[number] = Some(restart(&self.options[number]));
    }

    /// kill -9 of all name servers, and starts them again. They no longer know offline brokers.
    pub fn restart_name_servers(&mut self) {
        self.name_servers.drain(..).for_each(Process::kill);
        self.name_servers.extend(self.addresses.iter().map(|at| namesrv_at("names", *at)));
    }

    /// kill -9 of the first broker, and starts it again.
    pub fn kill_and_restart(self) -> Site {
        self.kill_with_damage(|| {})
    }

    /// kill -9 of the first broker, something happens to its files, and it is started again.
    pub fn kill_with_damage(mut self, damage: impl FnOnce()) -> Site {
        self.kill(0);
        damage();
        self.restart(0);
        self
    }

    /// Stops the first broker in peace, and starts it again.
    pub fn stop_and_restart(mut self) -> Site {
        self.stop(0);
        self.restart(0);
        self
    }

    /// Ends the gateways, then the running brokers; each must end well.
    pub fn end(mut self) {
        for server in self.gateways.drain(..).chain(self.brokers.drain(..).flatten()) {
            assert_eq!(server.terminate(), Some(0));
        }
    }
}

/// Waits until so many brokers are registered.
pub async fn wait_for_brokers(client: &Client, count: usize) {
    let deadline = Deadline::after(PATIENCE, "the brokers register");
    while client.admin().brokers().await.map_or(0, |brokers| brokers.len()) < count {
        deadline.pause(&format!("({count} are expected)")).await;
    }
}

/// Waits until the name server knows a topic: a broker that has just started says so when it is ready itself.
pub async fn wait_for_topic(client: &Client, topic: &str) {
    let deadline = Deadline::after(PATIENCE, "the topic is known");
    let is_known = async || {
        // While its broker is away the topic is known, too.
        client.admin().route(topic).await.is_ok_and(|route| !route.brokers.is_empty())
    };
    while !is_known().await {
        deadline.pause(&topic).await;
    }
}

/// Sends these, each acknowledged.
pub async fn send_all(
    producer: &Producer,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<SendReceipt> {
    let (mut deliveries, mut receipts) = (Vec::new(), Vec::new());
    for message in messages {
        deliveries.push(producer.enqueue(message).await.expect("it may be sent"));
        if deliveries.len() == 500 {
            for delivery in deliveries.drain(..) {
                receipts.push(delivery.await.expect("it is stored"));
            }
        }
    }
    for delivery in deliveries {
        receipts.push(delivery.await.expect("it is stored"));
    }
    receipts
}

/// Offsets of a queue: the first that is there, and the next to be given.
pub async fn bounds(client: &Client, topic: &str) -> BTreeMap<Queue, (u64, u64)> {
    let stats = client.admin().topic_stats(topic).await.expect("the topic is there");
    stats.into_iter().map(|stat| (stat.queue, (stat.min_offset, stat.max_offset))).collect()
}

/// Everything that a topic holds, queue by queue in the order in which a consumer gets it.
pub async fn read_topic(client: &Client, topic: &str) -> BTreeMap<u32, Vec<Record>> {
    let bounds = bounds(client, topic).await;
    read_queues(client, bounds.into_iter().map(|(queue, (_, end))| (queue, end))).await
}

/// What these queues hold up to these offsets.
pub async fn read_queues(
    client: &Client,
    queues: impl IntoIterator<Item = (Queue, u64)>,
) -> BTreeMap<u32, Vec<Record>> {
    static READS: AtomicU64 = AtomicU64::new(0);
    // A group of its own, so that it begins at the first offset.
    let group = format!("reads-{}", READS.fetch_add(1, Ordering::Relaxed));
    let queues: Vec<(Queue, u64)> = queues.into_iter().collect();
    let deadline = Deadline::after(PATIENCE, "the queues are online");
    let mut consumer = loop {
        let mut consumer = client.pull_consumer(&group).from(ConsumeFrom::First);
        for (queue, _) in &queues {
            consumer = consumer.assign(queue.clone(), Filter::all());
        }
        match consumer.build().await {
            // The client's cached route learns of a broker's return later than a query does.
            Err(error) if error.is_retryable() => deadline.pause(&error).await,
            built => break built.expect("the queues can be read"),
        }
    };
    let mut read: BTreeMap<u32, Vec<Record>> = BTreeMap::new();
    // Only a standstill fails: a long run leaves more than a busy machine reads in that time.
    let mut last_read = Instant::now();
    loop {
        for record in consumer.poll(Duration::from_millis(50)).await.expect("it goes on") {
            last_read = Instant::now();
            read.entry(record.queue().id).or_default().push(record);
        }
        let at: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
        if queues.iter().all(|(queue, end)| at.get(queue).is_some_and(|at| at >= end)) {
            break;
        }
        assert!(last_read.elapsed() < PATIENCE, "it stands at {at:?}, {queues:?} are there");
    }
    consumer.close(CLOSING).await.expect("it ends");
    read
}
