//! The cost of access control and TLS: interleaved runs on four brokers with neither, one or both.
//! It uses the client crate, because the bare client supports neither.

use crate::rig::bench_env::BenchEnv;
use crate::rig::consumer::create_idle_group_at_start;
use crate::rig::requests::body;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use anyhow::Context as _;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, Compression, ConsumeFrom, Filter, Message, Producer, Tls, TopicSpec};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound, median};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";
const PASSWORD: &str = "bench";
/// Timeout for operations that normally complete at once.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub struct AccessBenchArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Batches that are sent, and then read, in each
    #[arg(long, default_value_t = 2000)]
    batches: usize,
    /// Single messages that are sent in each, all in flight requests of their own
    #[arg(long, default_value_t = 3000)]
    singles: usize,
    /// Messages in a batch
    #[arg(long, default_value_t = 100)]
    batch: usize,
    /// Batches in flight
    #[arg(long, default_value_t = 16)]
    in_flight: usize,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Rules of the user, of which the last allows what is measured
    #[arg(long, default_value_t = 20)]
    rules: usize,
}

/// The compared configurations: name, and whether access control and TLS are on.
const CONFIGURATIONS: [(&str, bool, bool); 4] = [
    ("neither", false, false),
    ("access control", true, false),
    ("TLS", false, true),
    ("access control and TLS", true, true),
];

const METRICS: [(&str, &str); 6] = [
    ("batches sent", "messages/s"),
    ("messages read", "messages/s"),
    ("one message in flight, p50", "us"),
    ("CPU, batches sent", "us/message"),
    ("CPU, messages read", "us/message"),
    ("CPU, one message in flight", "us/message"),
];

struct AccessControlTestbed {
    testbed: BrokerTestbed,
    client: Client,
    producer: Producer,
}

pub fn run(env: &BenchEnv, options: &AccessBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("access");
    let runtime = current_thread_runtime()?;
    let dir = env.temp_dir()?;
    write_certs_and_cluster_key(dir.path())?;
    let start = |(_, access, tls)| {
        let flags = server_flags(dir.path(), access, tls);
        let testbed = BrokerTestbed::start_with_shared_flags(env, &flags)?;
        runtime.block_on(AccessControlTestbed::new(testbed, dir.path(), access, tls, options))
    };
    let sides = CONFIGURATIONS.into_iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let all: [_; CONFIGURATIONS.len()] = env.interleave(options.rounds, |side, round| {
        runtime.block_on(sides[side].measure(round, options))
    })?;
    for (at, (what, unit)) in METRICS.into_iter().enumerate() {
        for ((side, access, tls), values) in CONFIGURATIONS.into_iter().zip(&all).skip(1) {
            let goal = match (access && !tls, unit) {
                (true, "messages/s") => GoalBound::AtLeast(0.95),
                (true, "us/message") => GoalBound::AtMost(1.1),
                _ => GoalBound::Shown,
            };
            let what = format!("{what}, with {side}");
            results
                .add_paired(what, unit, &values[at], "a plain connection", &all[0][at])
                .set_goal(goal);
        }
    }
    Ok(results)
}

/// Writes a CA, a certificate for servers on this host, and a cluster key.
fn write_certs_and_cluster_key(dir: &Path) -> anyhow::Result<()> {
    let mut ca = CertificateParams::new([])?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
    let mut server = CertificateParams::new(hosts)?;
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    let signed = server.signed_by(&key, &ca)?;
    fs::write(dir.join("ca.pem"), ca.pem())?;
    fs::write(dir.join("server.pem"), signed.pem() + &ca.pem())?;
    for (file, text) in [("server.key", key.serialize_pem()), ("cluster.key", "k".repeat(64))] {
        let path = dir.join(file);
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Flags for both servers.
fn server_flags(dir: &Path, access: bool, tls: bool) -> Vec<String> {
    let file = |flag: &str, file: &str| format!("--{flag}={}", dir.join(file).display());
    let mut flags = Vec::new();
    if access {
        flags.extend(["--access=on".to_owned(), file("cluster-key-file", "cluster.key")]);
    }
    if tls {
        flags.extend([file("tls-cert", "server.pem"), file("tls-key", "server.key")]);
    }
    flags
}

impl AccessControlTestbed {
    async fn new(
        testbed: BrokerTestbed,
        dir: &Path,
        access: bool,
        tls: bool,
        options: &AccessBenchArgs,
    ) -> anyhow::Result<AccessControlTestbed> {
        let namesrv = testbed.namesrv.address("listen")?.to_string();
        let connect = async |user: Option<&str>| {
            let mut builder =
                Client::builder(&*namesrv).connect_timeout(TIMEOUT).request_timeout(TIMEOUT);
            if let Some(user) = user {
                builder = builder.credentials(user, PASSWORD);
            }
            builder.tls(tls.then(|| Tls::ca_file(dir.join("ca.pem")))).connect().await
        };
        let user = access.then_some("bench");
        if access {
            let root = UserSpec::new("root").password(PASSWORD).administrator(true);
            connect(None).await?.admin().create_user(root).await?;
            let mut bench = UserSpec::new("bench").password(PASSWORD);
            for number in 1..options.rules {
                let other = Rule::allow([Action::Publish]).topics(&format!("other-{number}-*"));
                bench = bench.rule(other);
            }
            let bench = bench.rule(Rule::allow(Action::ALL).topics("bench*"));
            let groups = Rule::allow(Action::ALL).groups("*");
            retry_until_ok(async || connect(Some("root")).await).await?;
            let root = connect(Some("root")).await?;
            root.admin().create_user(bench.rule(groups)).await?;
            retry_until_ok(async || connect(Some("bench")).await).await?;
        }
        let client = connect(user).await?;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await?;
        let producer = client.producer("p").compression(Compression::None).timeout(TIMEOUT);
        let producer = producer.build().await?;
        Ok(AccessControlTestbed { testbed, client, producer })
    }

    /// Measures one round, and returns a value for each of [`METRICS`].
    async fn measure(&self, round: usize, options: &AccessBenchArgs) -> anyhow::Result<[f64; 6]> {
        let topic = format!("{TOPIC}-{round}");
        self.client.admin().create_topic(TopicSpec::new(&*topic).queues(1)).await?;
        let group = format!("g-{round}");
        create_idle_group_at_start(&self.client, &group, &topic).await?;
        let body = body(options.body);
        let cpu = || self.testbed.broker.cpu_seconds();
        let messages = (options.batches * options.batch) as f64;

        let before = cpu()?;
        let begun = Instant::now();
        let send = || {
            let batch = (0..options.batch).map(|_| Message::new(&*topic, body.clone()));
            self.producer.send_batch(batch)
        };
        let mut running: FuturesUnordered<_> = (0..options.in_flight).map(|_| send()).collect();
        for sent in options.in_flight.. {
            let Some(ended) = running.next().await else { break };
            let _ = ended?;
            if sent < options.batches {
                running.push(send());
            }
        }
        let sent_s = begun.elapsed().as_secs_f64();
        let between = cpu()?;

        let consumer = self.client.pull_consumer(group);
        let consumer = consumer.subscribe(&*topic, Filter::all()).from(ConsumeFrom::First);
        let mut consumer = consumer.build().await?;
        let mut got = consumer.poll(TIMEOUT).await?.len();
        let first = got;
        let begun = Instant::now();
        let begun_cpu = cpu()?;
        while got < options.batches * options.batch {
            got += consumer.poll(TIMEOUT).await?.len();
        }
        let read_s = begun.elapsed().as_secs_f64();
        let after = cpu()?;
        let read = (got - first) as f64;
        consumer.close(TIMEOUT).await?;

        let before_singles = cpu()?;
        let mut times = Vec::with_capacity(options.singles);
        for _ in 0..options.singles {
            let begun = Instant::now();
            let _ = self.producer.send(Message::new(&*topic, body.clone())).await?;
            times.push(begun.elapsed().as_secs_f64() * 1e6);
        }
        let singles_cpu = cpu()? - before_singles;
        Ok([
            messages / sent_s,
            read / read_s,
            median(&times),
            (between - before) * 1e6 / messages,
            (after - begun_cpu) * 1e6 / read,
            singles_cpu * 1e6 / options.singles as f64,
        ])
    }
}

/// Retries an operation until the servers know a new user.
async fn retry_until_ok<T>(operation: impl AsyncFn() -> ringmq::Result<T>) -> anyhow::Result<()> {
    let begun = Instant::now();
    while let Err(error) = operation().await {
        if begun.elapsed() > TIMEOUT {
            return Err(error).context("waiting for a server to know a user");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
