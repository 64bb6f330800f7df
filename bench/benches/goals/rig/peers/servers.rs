//! How each compared broker is installed, and the settings of its servers. All listen on loopback
//! only.

use super::DurabilitySetup;
use super::generator::LoadGeneratorProcess;
use crate::rig::java::{build_java_peer, java_command};
use crate::rig::process::{ChildGuard, free_address};
use crate::rig::rocketmq::{self, ROCKETMQ_VERSION};
use anyhow::{Context as _, ensure};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const KAFKA_VERSION: &str = "4.3.1";
/// The release that published results use. Results name the one that was found.
const NATS_VERSION: &str = "2.15.3";
/// Any 16 bytes in Base64.
const KAFKA_CLUSTER_ID: &str = "cmluZ21xLWJlbmNobWFyaw";

/// Another broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ComparedBroker {
    Kafka,
    Nats,
    Rocketmq,
    Iggy,
}

/// A compared broker that is installed and ready to start.
pub struct InstalledComparedBroker {
    pub peer: ComparedBroker,
    /// The broker's name and version.
    pub name: String,
    /// The class path of server and generator; for NATS and Iggy, the generator.
    class_path_or_generator: String,
    /// Iggy's server.
    iggy_server_path: PathBuf,
}

impl ComparedBroker {
    pub fn is_java(self) -> bool {
        matches!(self, ComparedBroker::Kafka | ComparedBroker::Rocketmq)
    }

    pub fn supports(self, setup: DurabilitySetup) -> bool {
        setup != DurabilitySetup::Replicated
            || matches!(self, ComparedBroker::Kafka | ComparedBroker::Nats)
    }

    /// Finds or downloads the server, and builds the generator. `iggy` has Iggy's binaries.
    pub fn install(self, iggy: Option<&Path>) -> anyhow::Result<InstalledComparedBroker> {
        let mut server = PathBuf::new();
        let (name, program) = match self {
            ComparedBroker::Kafka => {
                (format!("Kafka {KAFKA_VERSION}"), build_java_peer("kafka", KAFKA_VERSION)?)
            }
            ComparedBroker::Nats => (format!("NATS {}", nats_version()?), build_nats_generator()?),
            ComparedBroker::Rocketmq => (
                format!("RocketMQ {ROCKETMQ_VERSION}"),
                build_java_peer("rocketmq", ROCKETMQ_VERSION)?,
            ),
            ComparedBroker::Iggy => {
                let dir = iggy.context("Iggy needs --iggy, the directory of iggy-server")?;
                server = std::path::absolute(dir.join("iggy-server"))?;
                (format!("Iggy {}", iggy_version(&server)?), build_iggy_generator()?)
            }
        };
        Ok(InstalledComparedBroker {
            peer: self,
            name,
            class_path_or_generator: program,
            iggy_server_path: server,
        })
    }
}

impl InstalledComparedBroker {
    /// Starts servers and generator, with all their files in `home`.
    pub(super) fn start(
        &self,
        home: &Path,
        setup: DurabilitySetup,
    ) -> anyhow::Result<LoadGeneratorProcess> {
        let is_durable = setup == DurabilitySetup::Durable;
        let started = match self.peer {
            ComparedBroker::Kafka => start_kafka(&self.class_path_or_generator, home, setup),
            ComparedBroker::Nats => start_nats(&self.class_path_or_generator, home, setup),
            ComparedBroker::Rocketmq => {
                start_rocketmq(&self.class_path_or_generator, home, is_durable)
            }
            ComparedBroker::Iggy => {
                start_iggy(&self.iggy_server_path, &self.class_path_or_generator, home, is_durable)
            }
        };
        started.with_context(|| format!("starting {}", self.name))
    }
}

fn nats_version() -> anyhow::Result<String> {
    let output = Command::new("nats-server").arg("--version").output().with_context(|| {
        format!(
            "starting nats-server: put release {NATS_VERSION} in PATH, or leave it out with --peers"
        )
    })?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.trim().strip_prefix("nats-server: v");
    Ok(version.with_context(|| format!("no version of nats-server in {text:?}"))?.to_owned())
}

fn build_nats_generator() -> anyhow::Result<String> {
    let program = concat!(env!("CARGO_TARGET_TMPDIR"), "/peers-nats");
    let mut go = Command::new("go");
    go.args(["build", "-buildvcs=false", "-o", program]).env("CGO_ENABLED", "0");
    go.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../peers/nats"));
    ensure!(go.status().context("starting go: install Go")?.success(), "go build failed");
    Ok(program.to_owned())
}

fn iggy_version(server: &Path) -> anyhow::Result<String> {
    let output = Command::new(server).arg("--version").output();
    let output = output.with_context(|| format!("starting {} (--iggy)", server.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_whitespace().nth(1).filter(|_| output.status.success());
    Ok(version.with_context(|| format!("no version of iggy-server in {text:?}"))?.to_owned())
}

fn build_iggy_generator() -> anyhow::Result<String> {
    let target = concat!(env!("CARGO_TARGET_TMPDIR"), "/peers-iggy");
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--release", "--locked", "--target-dir", target]);
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../peers/iggy"));
    ensure!(cargo.status().context("starting cargo")?.success(), "cargo build failed");
    Ok(format!("{target}/release/peers-iggy"))
}

/// Starts Iggy. Durability is an option of each topic, so the generator sets it.
fn start_iggy(
    server: &Path,
    program: &str,
    home: &Path,
    is_durable: bool,
) -> anyhow::Result<LoadGeneratorProcess> {
    let address = free_address()?;
    let mut server = Command::new(server);
    server.arg("--with-default-root-credentials").current_dir(home).stdout(Stdio::null());
    server.env_clear().env("IGGY_TCP_ADDRESS", address.to_string());
    server
        .envs(["HTTP", "QUIC", "WEBSOCKET"].map(|name| (format!("IGGY_{name}_ENABLED"), "false")));
    let mut server = ChildGuard(server.spawn()?);
    server.wait_for_port(address)?;
    let arguments = [address.to_string(), is_durable.to_string()];
    // Otherwise glibc returns each poll's buffer to the kernel, and reading is a third slower.
    let tunables = "glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=268435456";
    let mut generator = Command::new(program);
    LoadGeneratorProcess::start(
        generator.args(arguments).env("GLIBC_TUNABLES", tunables),
        vec![server],
    )
}

fn free_addresses(count: usize) -> anyhow::Result<Vec<SocketAddr>> {
    (0..count).map(|_| free_address()).collect()
}

/// Starts Kafka. The first node is also the controller.
fn start_kafka(
    program: &str,
    home: &Path,
    setup: DurabilitySetup,
) -> anyhow::Result<LoadGeneratorProcess> {
    let addresses = free_addresses(setup.replicas())?;
    let controller = free_address()?;
    let durability = match setup {
        DurabilitySetup::Durable => "log.flush.interval.messages=1",
        DurabilitySetup::Async => "",
        DurabilitySetup::Replicated => "min.insync.replicas=2",
    };
    let mut servers = Vec::new();
    for (id, address) in addresses.iter().enumerate() {
        let (roles, listener) = match id {
            0 => ("broker,controller", format!(",CONTROLLER://{controller}")),
            _ => ("broker", String::new()),
        };
        // With -1, the kernel sizes the socket buffers, as it does for the other brokers.
        let settings = format!(
            "process.roles={roles}\nnode.id={id}\ncontroller.quorum.voters=0@{controller}\n\
             listeners=PLAINTEXT://{address}{listener}\ncontroller.listener.names=CONTROLLER\n\
             log.dirs=data-{id}\nauto.create.topics.enable=false\n\
             log.segment.delete.delay.ms=500\nlog.initial.task.delay.ms=500\n\
             socket.send.buffer.bytes=-1\nsocket.receive.buffer.bytes=-1\n\
             replica.socket.receive.buffer.bytes=-1\n{durability}\n"
        );
        let file = format!("settings-{id}");
        fs::write(home.join(&file), settings)?;
        let mut format = java_command(program, home, "256m", "kafka.tools.StorageTool");
        format.args(["format", "-t", KAFKA_CLUSTER_ID, "-c", &file]);
        let output = format.stderr(Stdio::piped()).output().context("starting java")?;
        ensure!(output.status.success(), "formatting: {}", String::from_utf8_lossy(&output.stderr));
        let mut server = java_command(program, home, "2g", "kafka.Kafka");
        let mut server = ChildGuard(server.arg(file).stdout(Stdio::null()).spawn()?);
        server.wait_for_port(*address)?;
        servers.push(server);
    }
    let arguments = [addresses[0].to_string(), servers.len().to_string()];
    LoadGeneratorProcess::start(
        java_command(program, home, "1g", "KafkaDriver").args(arguments),
        servers,
    )
}

/// Starts NATS. Servers are named after their ports, so that the generator finds the leader of a
/// stream.
fn start_nats(
    program: &str,
    home: &Path,
    setup: DurabilitySetup,
) -> anyhow::Result<LoadGeneratorProcess> {
    let addresses = free_addresses(setup.replicas())?;
    let routes = free_addresses(setup.replicas())?;
    let urls: Vec<String> = routes.iter().map(|route| format!("nats://{route}")).collect();
    let is_durable = setup == DurabilitySetup::Durable;
    let flush = if is_durable { "sync_interval: always" } else { "" };
    let mut servers = Vec::new();
    for (address, route) in addresses.iter().zip(routes) {
        let name = address.port();
        let mut settings = format!(
            "server_name: \"{name}\"\nlisten: \"{address}\"\nlog_file: \"log-{name}\"\n\
             jetstream {{\nstore_dir: \"data-{name}\"\n{flush}\n}}\n"
        );
        if setup == DurabilitySetup::Replicated {
            settings +=
                &format!("cluster {{\nname: peers\nlisten: \"{route}\"\nroutes: {urls:?}\n}}\n");
        }
        let file = format!("settings-{name}");
        fs::write(home.join(&file), settings)?;
        let mut server = Command::new("nats-server");
        let mut server = ChildGuard(server.args(["-c", &file]).current_dir(home).spawn()?);
        server.wait_for_port(*address)?;
        servers.push(server);
    }
    let arguments = [addresses[0].to_string(), is_durable.to_string(), servers.len().to_string()];
    LoadGeneratorProcess::start(Command::new(program).args(arguments), servers)
}

fn start_rocketmq(
    program: &str,
    home: &Path,
    is_durable: bool,
) -> anyhow::Result<LoadGeneratorProcess> {
    let flush = if is_durable { "SYNC_FLUSH" } else { "ASYNC_FLUSH" };
    // By default, a pull gets 32 messages.
    let settings = format!("flushDiskType={flush}\nmaxTransferCountOnMessageInMemory=256\n");
    let (namesrv, servers) = rocketmq::start_servers(program, home, &settings)?;
    LoadGeneratorProcess::start(
        java_command(program, home, "1g", "RocketmqDriver").arg(namesrv.to_string()),
        servers,
    )
}
