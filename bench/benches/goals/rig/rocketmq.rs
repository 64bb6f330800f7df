//! RocketMQ's Java client, and a cluster for it: RocketMQ, or RingMQ with a gateway.

use super::java::{java, maven, peer};
use super::place::Place;
use super::process::{Owned, cpu_of_process, free_address};
use super::server::{self, Server};
use anyhow::Context as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Stdio};

pub const ROCKETMQ: &str = "5.3.3";

/// Builds the client in `bench/rocketmq`. Returns the class path.
pub fn program() -> anyhow::Result<String> {
    maven("rocketmq", "rocketmq", &[])
}

/// A cluster, and the client that uses it.
pub struct Side {
    servers: Vec<Server>,
    java: Vec<Owned>,
    names: SocketAddr,
    client: (Owned, ChildStdin, BufReader<ChildStdout>),
    _folder: tempfile::TempDir,
}

/// Starts RocketMQ's name server, and a broker with further settings. Returns the address of the
/// name server too.
pub fn servers(
    program: &str,
    home: &Path,
    settings: &str,
) -> anyhow::Result<(SocketAddr, Vec<Owned>)> {
    let (names, broker, shown) = (free_address()?, free_address()?, home.display());
    let of_names = format!("listenPort={}\nbindAddress=127.0.0.1\n", names.port());
    // By default, it rejects sends that have waited for 200 ms.
    let of_broker = format!(
        "brokerName=b\nnamesrvAddr={names}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\n\
         listenPort={}\nstorePathRootDir={shown}/store\nstorePathCommitLog={shown}/store/commitlog\n\
         diskMaxUsedSpaceRatio=99\nautoCreateTopicEnable=true\n\
         brokerFastFailureEnable=false\nosPageCacheBusyTimeOutMills=30000\n{settings}",
        broker.port()
    );
    let start = |name: &str, class: &str, memory: &str, settings: String| {
        fs::write(home.join(name), settings)?;
        let mut java = java(program, home, memory, class);
        let java = java.arg("-c").arg(home.join(name)).stdout(Stdio::null()).spawn();
        anyhow::Ok(Owned(java.context("starting java")?))
    };
    let servers = vec![
        start("names", "org.apache.rocketmq.namesrv.NamesrvStartup", "256m", of_names)?,
        start("broker", "org.apache.rocketmq.broker.BrokerStartup", "2g", of_broker)?,
    ];
    Ok((names, servers))
}

impl Side {
    /// A broker, a name server, and a gateway.
    pub fn ringmq(place: &Place, program: &str) -> anyhow::Result<Side> {
        let folder = place.folder()?;
        let namesrv = server::namesrv()?;
        let mut options = server::Options::new(&folder.path().join("data"));
        options.namesrv = Some(namesrv.address("listen")?);
        options.flags.push("--auto-create-topics=true".to_owned());
        let broker = options.start()?;
        let gateway = server::gateway(namesrv.address("listen")?)?;
        let names = gateway.address("listen")?;
        Side::new(folder, vec![namesrv, broker, gateway], Vec::new(), names, program)
    }

    /// A broker and a name server of RocketMQ, which acknowledges durable messages as such.
    pub fn rocketmq(place: &Place, program: &str) -> anyhow::Result<Side> {
        let folder = place.folder()?;
        // This build keeps the replication port closed, which would be open on all interfaces.
        let server = peer("rocketmq", ROCKETMQ)?;
        let (names, servers) = servers(&server, folder.path(), "flushDiskType=SYNC_FLUSH\n")?;
        Side::new(folder, Vec::new(), servers, names, program)
    }

    fn new(
        folder: tempfile::TempDir,
        servers: Vec<Server>,
        programs: Vec<Owned>,
        names: SocketAddr,
        program: &str,
    ) -> anyhow::Result<Side> {
        let mut client = java(program, folder.path(), "1g", "Load");
        client.arg(names.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = client.spawn().context("starting java")?;
        let orders = client.stdin.take().context("piped")?;
        let answers = BufReader::new(client.stdout.take().context("piped")?);
        let client = (Owned(client), orders, answers);
        Ok(Side { servers, java: programs, names, client, _folder: folder })
    }

    /// Where clients of RocketMQ ask for routes.
    pub fn names(&self) -> SocketAddr {
        self.names
    }

    /// The name server of RingMQ.
    pub fn namesrv(&self) -> anyhow::Result<String> {
        let namesrv = self.servers.first().context("this is no RingMQ")?;
        Ok(namesrv.address("listen")?.to_string())
    }

    /// CPU seconds of each server. The gateway is the last.
    pub fn cpu_seconds(&self) -> anyhow::Result<Vec<f64>> {
        let java = self.java.iter().map(|java| cpu_of_process(java.0.id()));
        self.servers.iter().map(Server::cpu_seconds).chain(java).collect()
    }

    /// Has the client do something. Returns its messages a second.
    pub fn order(&mut self, order: &str) -> anyhow::Result<f64> {
        let (_, orders, answers) = &mut self.client;
        writeln!(orders, "{order}")?;
        for line in answers.lines() {
            // The client also logs there.
            if let Some(figures) = line?.strip_prefix("RATE ") {
                let rate = figures.split(' ').next().unwrap_or_default();
                return rate.parse().with_context(|| format!("a rate: {figures}"));
            }
        }
        anyhow::bail!("the Java client ended: {order}")
    }
}
