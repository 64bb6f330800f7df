//! What access control and TLS cost: four brokers with none, one and both of them, in turns. The client
//! crate sends and reads, because the bare client has neither.

use crate::rig::bed::{Bed, runtime};
use crate::rig::consumer::subscribe;
use crate::rig::place::Place;
use crate::rig::requests::body;
use anyhow::Context as _;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, Compression, ConsumeFrom, Filter, Message, Producer, Tls, TopicSpec};
use ringmq_bench::goals::{Goal, Results, median};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

const TOPIC: &str = "bench";
const PASSWORD: &str = "bench";
/// Longest wait for something that comes within moments.
const WAIT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub struct Options {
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

/// Name, access control, TLS.
const SIDES: [(&str, bool, bool); 4] = [
    ("neither", false, false),
    ("access control", true, false),
    ("TLS", false, true),
    ("access control and TLS", true, true),
];

const SUBJECTS: [(&str, &str); 6] = [
    ("batches sent", "messages/s"),
    ("messages read", "messages/s"),
    ("one message in flight, p50", "us"),
    ("CPU, batches sent", "us/message"),
    ("CPU, messages read", "us/message"),
    ("CPU, one message in flight", "us/message"),
];

struct Side {
    bed: Bed,
    client: Client,
    producer: Producer,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("access");
    let (runtime, folder) = (runtime()?, place.folder()?);
    write_secrets(folder.path())?;
    let start = |(_, access, tls)| {
        let flags = flags(folder.path(), access, tls);
        let bed = Bed::guarded(place, &flags)?;
        runtime.block_on(Side::new(bed, folder.path(), (access, tls), options))
    };
    let sides = SIDES.into_iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let mut all = [const { [const { Vec::new() }; SUBJECTS.len()] }; SIDES.len()];
    // The first round warms up.
    for round in 0..=options.rounds {
        let mut order = [0, 1, 2, 3];
        order.rotate_left(round % SIDES.len());
        for at in order {
            place.settle()?;
            let figures = runtime.block_on(sides[at].measure(round, options))?;
            if round > 0 {
                all[at].iter_mut().zip(figures).for_each(|(all, figure)| all.push(figure));
            }
        }
    }
    for (at, (what, unit)) in SUBJECTS.into_iter().enumerate() {
        for ((side, access, tls), figures) in SIDES.into_iter().zip(&all).skip(1) {
            let goal = match (access && !tls, unit) {
                (true, "messages/s") => Goal::AtLeast(0.95),
                (true, "us/message") => Goal::AtMost(1.1),
                _ => Goal::Shown,
            };
            let both = (&figures[at][..], &all[0][at][..]);
            results.paired(format!("{what}, with {side}"), unit, both, "a plain connection", goal);
        }
    }
    Ok(results)
}

/// An authority, a certificate for servers on this host, and a cluster key.
fn write_secrets(folder: &Path) -> anyhow::Result<()> {
    let mut authority = CertificateParams::new([])?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let hosts = ["localhost", "127.0.0.1"].map(str::to_owned);
    let mut server = CertificateParams::new(hosts)?;
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    let signed = server.signed_by(&key, &authority)?;
    fs::write(folder.join("ca.pem"), authority.pem())?;
    fs::write(folder.join("server.pem"), signed.pem() + &authority.pem())?;
    for (file, text) in [("server.key", key.serialize_pem()), ("cluster.key", "k".repeat(64))] {
        let path = folder.join(file);
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Flags for both servers.
fn flags(folder: &Path, access: bool, tls: bool) -> Vec<String> {
    let file = |flag: &str, file: &str| format!("--{flag}={}", folder.join(file).display());
    let mut flags = Vec::new();
    if access {
        flags.extend(["--access=on".to_owned(), file("cluster-key-file", "cluster.key")]);
    }
    if tls {
        flags.extend([file("tls-cert", "server.pem"), file("tls-key", "server.key")]);
    }
    flags
}

impl Side {
    async fn new(
        bed: Bed,
        folder: &Path,
        (access, tls): (bool, bool),
        options: &Options,
    ) -> anyhow::Result<Side> {
        let namesrv = bed.namesrv.address("listen")?.to_string();
        let connect = async |user: Option<&str>| {
            let mut builder =
                Client::builder(&*namesrv).connect_timeout(WAIT).request_timeout(WAIT);
            if let Some(user) = user {
                builder = builder.credentials(user, PASSWORD);
            }
            builder.tls(tls.then(|| Tls::ca_file(folder.join("ca.pem")))).connect().await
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
            eventually(async || connect(Some("root")).await).await?;
            let root = connect(Some("root")).await?;
            root.admin().create_user(bench.rule(groups)).await?;
            eventually(async || connect(Some("bench")).await).await?;
        }
        let client = connect(user).await?;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await?;
        let producer = client.producer("p").compression(Compression::None).timeout(WAIT);
        let producer = producer.build().await?;
        Ok(Side { bed, client, producer })
    }

    /// The figures of [`SUBJECTS`].
    async fn measure(&self, round: usize, options: &Options) -> anyhow::Result<[f64; 6]> {
        let topic = format!("{TOPIC}-{round}");
        self.client.admin().create_topic(TopicSpec::new(&*topic).queues(1)).await?;
        let group = format!("g-{round}");
        subscribe(&self.client, &group, &topic).await?;
        let (body, cpu) = (body(options.body), || self.bed.broker.cpu_seconds());
        let messages = (options.batches * options.batch) as f64;

        let (before, begun) = (cpu()?, Instant::now());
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
        let (sent_s, between) = (begun.elapsed().as_secs_f64(), cpu()?);

        let consumer = self.client.pull_consumer(group);
        let consumer = consumer.subscribe(&*topic, Filter::all()).from(ConsumeFrom::First);
        let mut consumer = consumer.build().await?;
        let mut got = consumer.poll(WAIT).await?.len();
        let (first, begun, begun_cpu) = (got, Instant::now(), cpu()?);
        while got < options.batches * options.batch {
            got += consumer.poll(WAIT).await?.len();
        }
        let (read_s, after) = (begun.elapsed().as_secs_f64(), cpu()?);
        let read = (got - first) as f64;
        consumer.close(WAIT).await?;

        let (before_singles, mut times) = (cpu()?, Vec::with_capacity(options.singles));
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

/// Repeats what fails until servers have learned of a user.
async fn eventually<T>(what: impl AsyncFn() -> ringmq::Result<T>) -> anyhow::Result<()> {
    let begun = Instant::now();
    while let Err(error) = what().await {
        if begun.elapsed() > WAIT {
            return Err(error).context("waiting for a server to know a user");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
