//! RocketMQ's Java client, and a cluster for it: RocketMQ, or RingMQ with a gateway.

use super::bench_env::BenchEnv;
use super::java::{build_java_peer, java_command, maven_build_class_path};
use super::process::{ChildGuard, free_address, process_cpu_seconds};
use super::server::{self, ServerProcess};
use anyhow::Context as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Stdio};

pub const ROCKETMQ_VERSION: &str = "5.3.3";

/// Builds the client in `bench/rocketmq`. Returns the class path.
pub fn build_java_client() -> anyhow::Result<String> {
    maven_build_class_path("rocketmq", "rocketmq", &[])
}

/// A RocketMQ or RingMQ cluster, and the Java client that loads it.
pub struct JavaClientTestbed {
    ringmq_servers: Vec<ServerProcess>,
    rocketmq_servers: Vec<ChildGuard>,
    route_address: SocketAddr,
    client: (ChildGuard, ChildStdin, BufReader<ChildStdout>),
    _dir: tempfile::TempDir,
}

/// Starts RocketMQ's name server, and a broker with further settings. Returns the address of the
/// name server too.
pub fn start_servers(
    class_path: &str,
    home: &Path,
    settings: &str,
) -> anyhow::Result<(SocketAddr, Vec<ChildGuard>)> {
    let route_address = free_address()?;
    let broker = free_address()?;
    let shown = home.display();
    let namesrv_config = format!("listenPort={}\nbindAddress=127.0.0.1\n", route_address.port());
    // By default, RocketMQ rejects sends that have waited for 200 ms.
    let broker_config = format!(
        "brokerName=b\nnamesrvAddr={route_address}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\n\
         listenPort={}\nstorePathRootDir={shown}/store\nstorePathCommitLog={shown}/store/commitlog\n\
         diskMaxUsedSpaceRatio=99\nautoCreateTopicEnable=true\n\
         brokerFastFailureEnable=false\nosPageCacheBusyTimeOutMills=30000\n{settings}",
        broker.port()
    );
    let start = |name: &str, class: &str, memory: &str, settings: String| {
        fs::write(home.join(name), settings)?;
        let mut java = java_command(class_path, home, memory, class);
        let java = java.arg("-c").arg(home.join(name)).stdout(Stdio::null()).spawn();
        anyhow::Ok(ChildGuard(java.context("starting java")?))
    };
    let servers = vec![
        start("names", "org.apache.rocketmq.namesrv.NamesrvStartup", "256m", namesrv_config)?,
        start("broker", "org.apache.rocketmq.broker.BrokerStartup", "2g", broker_config)?,
    ];
    Ok((route_address, servers))
}

impl JavaClientTestbed {
    /// A broker, a name server, and a gateway.
    pub fn ringmq(env: &BenchEnv, class_path: &str) -> anyhow::Result<JavaClientTestbed> {
        let dir = env.temp_dir()?;
        let namesrv = server::start_namesrv(&[])?;
        let mut options = server::BrokerLaunchOptions::new(&dir.path().join("data"));
        options.namesrv = Some(namesrv.address("listen")?);
        options.flags.push("--auto-create-topics=true".to_owned());
        let broker = options.start()?;
        let gateway = server::start_gateway(namesrv.address("listen")?, &[])?;
        let route_address = gateway.address("listen")?;
        JavaClientTestbed::new(
            dir,
            vec![namesrv, broker, gateway],
            Vec::new(),
            route_address,
            class_path,
        )
    }

    /// Starts RocketMQ's name server and a broker with synchronous flush.
    pub fn rocketmq(env: &BenchEnv, class_path: &str) -> anyhow::Result<JavaClientTestbed> {
        let dir = env.temp_dir()?;
        // This build keeps the replication port closed, which would be open on all interfaces.
        let server = build_java_peer("rocketmq", ROCKETMQ_VERSION)?;
        let (route_address, servers) =
            start_servers(&server, dir.path(), "flushDiskType=SYNC_FLUSH\n")?;
        JavaClientTestbed::new(dir, Vec::new(), servers, route_address, class_path)
    }

    fn new(
        dir: tempfile::TempDir,
        ringmq_servers: Vec<ServerProcess>,
        rocketmq_servers: Vec<ChildGuard>,
        route_address: SocketAddr,
        class_path: &str,
    ) -> anyhow::Result<JavaClientTestbed> {
        let mut client = java_command(class_path, dir.path(), "1g", "Load");
        client.arg(route_address.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = client.spawn().context("starting java")?;
        let commands = client.stdin.take().context("piped")?;
        let responses = BufReader::new(client.stdout.take().context("piped")?);
        let client = (ChildGuard(client), commands, responses);
        Ok(JavaClientTestbed { ringmq_servers, rocketmq_servers, route_address, client, _dir: dir })
    }

    /// The address at which RocketMQ's clients query routes.
    pub fn route_address(&self) -> SocketAddr {
        self.route_address
    }

    /// The name server of RingMQ.
    pub fn namesrv(&self) -> anyhow::Result<String> {
        let namesrv = self.ringmq_servers.first().context("this is no RingMQ")?;
        Ok(namesrv.address("listen")?.to_string())
    }

    /// CPU seconds of each server. The gateway is the last.
    pub fn cpu_seconds(&self) -> anyhow::Result<Vec<f64>> {
        let java = self.rocketmq_servers.iter().map(|java| process_cpu_seconds(java.0.id()));
        self.ringmq_servers.iter().map(ServerProcess::cpu_seconds).chain(java).collect()
    }

    /// Sends a command to the Java client. Returns its rate in messages per second.
    pub fn measure_message_rate(&mut self, command: &str) -> anyhow::Result<f64> {
        let (_, commands, responses) = &mut self.client;
        writeln!(commands, "{command}")?;
        for line in responses.lines() {
            // The client also logs to stdout.
            if let Some(results) = line?.strip_prefix("RATE ") {
                let rate = results.split(' ').next().unwrap_or_default();
                return rate.parse().with_context(|| format!("a rate: {results}"));
            }
        }
        anyhow::bail!("the Java client ended: {command}")
    }
}
