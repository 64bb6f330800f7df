//! Each kind of outage against each kind of client call: every call returns during the outage,
//! or succeeds if the outage ends within its timeout.

use ringmq::{
    Client, ConsumeFrom, Error, Filter, Message, Producer, PullConsumer, Received, SimpleConsumer,
    TopicSpec,
};
use ringmq_test_kit::messages::send_each;
use ringmq_test_kit::{Cluster, TestServer, unshared_address};
use std::time::{Duration, Instant};

/// Timeout of calls during an outage that does not end in time.
const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
/// Timeout of calls that outlast the outage.
const LONG_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait for the calls with a short timeout. Calls that ignore theirs take 39 s and more.
const PATIENCE: Duration = Duration::from_secs(35);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutageKind {
    BrokerRestarts,
    BrokerKilled,
    BrokerFrozen,
    BrokerMoves,
    NameServerKilled,
    NameServerFrozen,
    FirstNameServerFrozen,
}

impl OutageKind {
    fn server(self, cluster: &Cluster) -> &TestServer {
        match self {
            OutageKind::NameServerKilled
            | OutageKind::NameServerFrozen
            | OutageKind::FirstNameServerFrozen => &cluster.name_servers()[0],
            _ => cluster.first_broker(),
        }
    }
}

const OUTAGES: [OutageKind; 7] = [
    OutageKind::BrokerRestarts,
    OutageKind::BrokerKilled,
    OutageKind::BrokerFrozen,
    OutageKind::BrokerMoves,
    OutageKind::NameServerKilled,
    OutageKind::NameServerFrozen,
    OutageKind::FirstNameServerFrozen,
];

fn connect(
    cluster: &Cluster,
    timeout: Duration,
) -> impl Future<Output = Result<Client, Error>> + use<> {
    cluster.client_builder().connect_timeout(timeout).request_timeout(timeout).connect()
}

fn begin_outage(cluster: &Cluster, outage: OutageKind) {
    let server = outage.server(cluster);
    match outage {
        OutageKind::BrokerRestarts => server.stop(),
        OutageKind::BrokerKilled | OutageKind::NameServerKilled => server.kill(),
        OutageKind::BrokerMoves => {
            server.kill();
            server.set_address(unshared_address());
        }
        OutageKind::BrokerFrozen
        | OutageKind::NameServerFrozen
        | OutageKind::FirstNameServerFrozen => server.freeze(),
    }
}

fn end_outage(cluster: &Cluster, outage: OutageKind) {
    let server = outage.server(cluster);
    if server.is_started() { server.thaw() } else { server.start() }
}

/// An application with a producer, consumers and a message to acknowledge.
struct OutageApplication {
    client: Client,
    producer: Producer,
    poller: PullConsumer,
    committer: PullConsumer,
    pop_consumer: SimpleConsumer,
    message_to_ack: Received,
}

type TimedCallResult = (&'static str, Duration, Result<(), Error>);

impl OutageApplication {
    async fn new(client: Client, name: &str, timeout: Duration) -> OutageApplication {
        let producer = client.producer(name).timeout(timeout).build().await.unwrap();
        let pull = async |group: &str| {
            let consumer = client.pull_consumer(format!("{name}-{group}")).from(ConsumeFrom::First);
            let mut consumer = consumer.subscribe("t", Filter::all()).build().await.unwrap();
            while consumer.poll(Duration::from_secs(1)).await.unwrap().is_empty() {}
            consumer
        };
        let poller = pull("poll").await;
        let committer = pull("commit").await;
        let popper = client.simple_consumer(format!("{name}-pop")).from(ConsumeFrom::First);
        let popper = popper.invisible_for(Duration::from_secs(300)).subscribe("t", Filter::all());
        let popper = popper.build().await.unwrap();
        let popped = loop {
            let mut popped = popper.receive(1, Duration::from_secs(1)).await.unwrap();
            if let Some(popped) = popped.pop() {
                break popped;
            }
        };
        OutageApplication {
            client,
            producer,
            poller,
            committer,
            pop_consumer: popper,
            message_to_ack: popped,
        }
    }

    /// Makes one call of each kind, concurrently.
    async fn call_all(mut self, timeout: Duration) -> Vec<TimedCallResult> {
        async fn timed(
            what: &'static str,
            call: impl Future<Output = Result<(), Error>>,
        ) -> TimedCallResult {
            let started = Instant::now();
            let result = call.await;
            (what, started.elapsed(), result)
        }
        let admin = self.client.admin();
        let result = tokio::join!(
            timed("send", async { self.producer.send(Message::new("t", "x")).await.map(drop) }),
            timed("send in a group", async {
                self.producer.send(Message::new("t", "x").group("g")).await.map(drop)
            }),
            timed("poll", async { self.poller.poll(timeout).await.map(drop) }),
            timed("commit", self.committer.commit()),
            timed("receive", async { self.pop_consumer.receive(1, timeout).await.map(drop) }),
            timed("ack", self.message_to_ack.ack()),
            timed("topic_stats", async { admin.topic_stats("t").await.map(drop) }),
        );
        let (a, b, c, d, e, f, g) = result;
        vec![a, b, c, d, e, f, g]
    }
}

async fn check_calls_during(outage: OutageKind) {
    let name_servers = if outage == OutageKind::FirstNameServerFrozen { 2 } else { 1 };
    let builder = Cluster::builder().name_servers(name_servers).broker("broker-a");
    let builder = builder.broker_flags(&["--shards=1"]).topic("t", 1);
    let cluster = tokio::task::spawn_blocking(|| builder.start()).await.unwrap();
    let client = connect(&cluster, LONG_TIMEOUT).await.unwrap();
    let producer = client.producer("first").timeout(LONG_TIMEOUT).build().await.unwrap();
    send_each(&producer, (0..3).map(|_| Message::new("t", "first"))).await;
    let hasty = connect(&cluster, SHORT_TIMEOUT).await.unwrap();
    let hasty = OutageApplication::new(hasty, "hasty", SHORT_TIMEOUT).await;
    let patient = OutageApplication::new(client, "patient", LONG_TIMEOUT).await;

    begin_outage(&cluster, outage);
    let ended = tokio::time::timeout(PATIENCE, hasty.call_all(SHORT_TIMEOUT)).await;
    assert!(ended.is_ok(), "{outage:?}: a call ignores its timeout");
    let newcomer = {
        let connecting = connect(&cluster, LONG_TIMEOUT);
        tokio::spawn(async move {
            let client = connecting.await?;
            let producer = client.producer("newcomer").timeout(LONG_TIMEOUT).build().await?;
            producer.send(Message::new("t", "x")).await.map(drop)
        })
    };
    let calls = tokio::spawn(patient.call_all(LONG_TIMEOUT));
    // Give the calls time to run into the outage.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let ending = tokio::task::spawn_blocking(move || {
        end_outage(&cluster, outage);
        cluster
    });
    let _site = ending.await.unwrap();
    for (what, took, result) in calls.await.unwrap() {
        assert!(result.is_ok(), "{outage:?}: {what} after {took:?}: {result:?}");
    }
    newcomer.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}: a newcomer: {error}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_ends_within_its_timeout_and_outlasts_a_shorter_outage() {
    let cases = OUTAGES.map(|outage| (outage, tokio::spawn(check_calls_during(outage))));
    let mut failures = Vec::new();
    for (outage, case) in cases {
        if let Err(error) = case.await {
            failures.push(format!("{outage:?}: {error}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn requests_to_a_starting_cluster_succeed_once_it_has_a_broker() {
    let cluster = Cluster::builder().broker("broker-a").build();
    cluster.name_servers()[0].start();
    let connect =
        async |timeout| cluster.client_builder().request_timeout(timeout).connect().await.unwrap();
    cluster.block_on(async {
        // No broker is there to create a group, or to report that it does not exist.
        let admin = connect(SHORT_TIMEOUT).await.admin();
        let rejected = [
            admin.create_topic(TopicSpec::new("orders")).await,
            admin.create_group("billing").await,
            admin.describe_group("billing").await.map(drop),
        ];
        for rejected in rejected {
            assert_eq!(rejected.unwrap_err().kind(), ringmq::ErrorKind::Unreachable);
        }

        let admin = connect(LONG_TIMEOUT).await.admin();
        let (topic, group, ()) = tokio::join!(
            admin.create_topic(TopicSpec::new("orders")),
            admin.create_group("billing"),
            async { cluster.first_broker().spawn() }
        );
        topic.unwrap();
        group.unwrap();
        assert_eq!(admin.groups("").await.unwrap(), ["billing"]);
    });
}
