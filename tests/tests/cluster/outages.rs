//! What is away, against what a program asks for meanwhile: every call ends within its limit, and succeeds when the
//! outage ends before.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, Error, Filter, Message, Producer, PullConsumer, Received, SimpleConsumer,
    TopicSpec,
};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::namesrv_at;
use ringmq_tests::site::{Site, wait_for_brokers};
use std::time::{Duration, Instant};

/// Limit of calls during an outage that does not end in time.
const SHORT: Duration = Duration::from_millis(700);
/// Limit of calls during an outage that does.
const LONG: Duration = Duration::from_secs(40);
/// How late a call may end on a machine that has much to do. Without limits they took 39 s and more.
const NOISE: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    BrokerRestarts,
    BrokerKilled,
    BrokerFrozen,
    BrokerMoves,
    NamesKilled,
    NamesFrozen,
    FirstOfTwoNamesFrozen,
}

const OUTAGES: [Outage; 7] = [
    Outage::BrokerRestarts,
    Outage::BrokerKilled,
    Outage::BrokerFrozen,
    Outage::BrokerMoves,
    Outage::NamesKilled,
    Outage::NamesFrozen,
    Outage::FirstOfTwoNamesFrozen,
];

fn cluster(name_servers: usize) -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::empty(folder.path(), &vec!["names"; name_servers]).owning(folder);
    site.with_brokers(&["broker-a"], &["--shards=1"]).keeping_ports()
}

fn connect(site: &Site, limit: Duration) -> impl Future<Output = Result<Client, Error>> + use<> {
    Client::builder(site.namesrv()).connect_timeout(limit).request_timeout(limit).connect()
}

fn begin(site: &mut Site, outage: Outage) {
    match outage {
        Outage::BrokerRestarts => drop(site.take(0).terminate()),
        Outage::BrokerKilled | Outage::BrokerMoves => site.kill(0),
        Outage::BrokerFrozen => site.broker().freeze(),
        Outage::NamesKilled => site.name_servers.remove(0).kill(),
        Outage::NamesFrozen | Outage::FirstOfTwoNamesFrozen => site.name_servers[0].freeze(),
    }
}

fn end(site: &mut Site, outage: Outage) {
    match outage {
        Outage::BrokerRestarts | Outage::BrokerKilled => site.restart(0),
        Outage::BrokerMoves => {
            site.options[0].port = 0;
            site.restart(0);
        }
        Outage::BrokerFrozen => site.broker().thaw(),
        Outage::NamesKilled => site.name_servers.push(namesrv_at("names", site.addresses[0])),
        Outage::NamesFrozen | Outage::FirstOfTwoNamesFrozen => site.name_servers[0].thaw(),
    }
}

/// A program with a producer, consumers and things to acknowledge.
struct Program {
    client: Client,
    producer: Producer,
    poller: PullConsumer,
    committer: PullConsumer,
    popper: SimpleConsumer,
    popped: Received,
}

type Ended = (&'static str, Duration, Result<(), Error>);

impl Program {
    async fn new(client: Client, name: &str, limit: Duration) -> Program {
        let producer = client.producer(name).timeout(limit).build().await.unwrap();
        let pull = async |group: &str| {
            let consumer = client.pull_consumer(format!("{name}-{group}")).from(ConsumeFrom::First);
            let mut consumer = consumer.subscribe("t", Filter::all()).build().await.unwrap();
            while consumer.poll(Duration::from_secs(1)).await.unwrap().is_empty() {}
            consumer
        };
        let (poller, committer) = (pull("poll").await, pull("commit").await);
        let popper = client.simple_consumer(format!("{name}-pop")).from(ConsumeFrom::First);
        let popper = popper.invisible_for(Duration::from_secs(300)).subscribe("t", Filter::all());
        let popper = popper.build().await.unwrap();
        let popped = loop {
            let mut popped = popper.receive(1, Duration::from_secs(1)).await.unwrap();
            if let Some(popped) = popped.pop() {
                break popped;
            }
        };
        Program { client, producer, poller, committer, popper, popped }
    }

    /// One call of each kind, side by side.
    async fn call(mut self, limit: Duration) -> Vec<Ended> {
        async fn timed(what: &'static str, call: impl Future<Output = Result<(), Error>>) -> Ended {
            let begun = Instant::now();
            let ended = call.await;
            (what, begun.elapsed(), ended)
        }
        let admin = self.client.admin();
        let ended = tokio::join!(
            timed("send", async { self.producer.send(Message::new("t", "x")).await.map(drop) }),
            timed("send in a group", async {
                self.producer.send(Message::new("t", "x").group("g")).await.map(drop)
            }),
            timed("poll", async { self.poller.poll(limit).await.map(drop) }),
            timed("commit", self.committer.commit()),
            timed("receive", async { self.popper.receive(1, limit).await.map(drop) }),
            timed("ack", self.popped.ack()),
            timed("topic_stats", async { admin.topic_stats("t").await.map(drop) }),
        );
        let (a, b, c, d, e, f, g) = ended;
        vec![a, b, c, d, e, f, g]
    }
}

async fn outage_against_calls(outage: Outage) {
    let name_servers = if outage == Outage::FirstOfTwoNamesFrozen { 2 } else { 1 };
    let mut site = tokio::task::spawn_blocking(move || cluster(name_servers)).await.unwrap();
    let client = connect(&site, LONG).await.unwrap();
    wait_for_brokers(&client, 1).await;
    client.admin().create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
    let producer = client.producer("first").timeout(LONG).build().await.unwrap();
    for _ in 0..3 {
        let _ = producer.send(Message::new("t", "first")).await.unwrap();
    }
    let hasty = Program::new(connect(&site, SHORT).await.unwrap(), "hasty", SHORT).await;
    let patient = Program::new(client, "patient", LONG).await;

    begin(&mut site, outage);
    for (what, took, ended) in hasty.call(SHORT).await {
        assert!(took < SHORT + NOISE, "{outage:?}: {what} took {took:?}: {ended:?}");
    }
    let newcomer = {
        let connecting = connect(&site, LONG);
        tokio::spawn(async move {
            let client = connecting.await?;
            let producer = client.producer("newcomer").timeout(LONG).build().await?;
            producer.send(Message::new("t", "x")).await.map(drop)
        })
    };
    let calls = tokio::spawn(patient.call(LONG));
    // They find what is away.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let ending = tokio::task::spawn_blocking(move || {
        end(&mut site, outage);
        site
    });
    let _site = ending.await.unwrap();
    for (what, took, ended) in calls.await.unwrap() {
        assert!(ended.is_ok(), "{outage:?}: {what} after {took:?}: {ended:?}");
    }
    newcomer.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}: a newcomer: {error}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_ends_within_its_limit_and_outlasts_a_shorter_outage() {
    let cases = OUTAGES.map(|outage| (outage, tokio::spawn(outage_against_calls(outage))));
    let mut failures = Vec::new();
    for (outage, case) in cases {
        if let Err(error) = case.await {
            failures.push(format!("{outage:?}: {error}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn what_is_asked_of_a_cluster_that_still_starts_is_done_when_it_has_a_broker() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::empty(folder.path(), &["names"]);
    let options = site.broker_options("broker-a", &[]);
    let connect = async |limit| {
        let client = Client::builder(site.namesrv()).request_timeout(limit);
        client.connect().await.unwrap()
    };
    Runtime::new().block_on(async {
        // Nobody is there who could say that there is no such group, or make one.
        let admin = connect(SHORT).await.admin();
        let refused = [
            admin.create_topic(TopicSpec::new("orders")).await,
            admin.create_group("billing").await,
            admin.describe_group("billing").await.map(drop),
        ];
        for refused in refused {
            assert_eq!(refused.unwrap_err().kind(), ringmq::ErrorKind::Unreachable);
        }

        let admin = connect(LONG).await.admin();
        let start = tokio::task::spawn_blocking(move || options.start());
        let (topic, group, broker) = tokio::join!(
            admin.create_topic(TopicSpec::new("orders")),
            admin.create_group("billing"),
            start
        );
        topic.unwrap();
        group.unwrap();
        assert_eq!(admin.groups("").await.unwrap(), ["billing"]);
        drop(broker);
    });
}
