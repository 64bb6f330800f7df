//! An MQTT server to measure: mosquitto, or RingMQ with a gateway. Both may use every CPU.

use super::bench_env::BenchEnv;
use super::cpus::unpin;
use super::process::{ChildGuard, free_address, process_cpu_seconds};
use super::server::{self, ServerProcess};
use super::testbed::BrokerTestbed;
use anyhow::Context as _;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

const INSTALL_HINT: &str = "starting mosquitto: install it, and put its folder (sbin) in PATH";

/// The processes of one server. They end when it is dropped.
pub struct MqttServerUnderTest {
    /// Where MQTT clients connect.
    pub address: SocketAddr,
    processes: MqttServerProcesses,
}

enum MqttServerProcesses {
    Ringmq { gateway: ServerProcess, testbed: Box<BrokerTestbed> },
    Mosquitto { program: ChildGuard, _dir: tempfile::TempDir },
}

/// The installed version, such as "mosquitto version 2.0.11".
pub fn version() -> anyhow::Result<String> {
    let help = Command::new("mosquitto").arg("-h").output().context(INSTALL_HINT)?;
    Ok(String::from_utf8_lossy(&help.stdout).lines().next().unwrap_or_default().to_owned())
}

impl MqttServerUnderTest {
    /// A broker, a name server, and a gateway with these flags.
    pub fn ringmq(env: &BenchEnv, gateway_flags: &[String]) -> anyhow::Result<MqttServerUnderTest> {
        let flags = ["--auto-create-topics=true", "--pin=false"].map(str::to_owned);
        let testbed = Box::new(BrokerTestbed::start(env, &flags)?);
        unpin()?;
        let gateway = server::start_gateway(testbed.namesrv.address("listen")?, gateway_flags)?;
        Ok(MqttServerUnderTest {
            address: gateway.address("mqtt")?,
            processes: MqttServerProcesses::Ringmq { gateway, testbed },
        })
    }

    /// Mosquitto without persistence, which is its default.
    pub fn mosquitto(env: &BenchEnv, receive_maximum: u16) -> anyhow::Result<MqttServerUnderTest> {
        let dir = env.temp_dir()?;
        let address = free_address()?;
        let file = dir.path().join("mosquitto.conf");
        // By default, mosquitto delays small packets, and drops what exceeds 1 000 queued messages.
        let settings = format!(
            "listener {} {}\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n\
             max_queued_messages 0\nmax_inflight_messages {receive_maximum}\n",
            address.port(),
            address.ip(),
        );
        std::fs::write(&file, settings)?;
        unpin()?;
        let started = Command::new("mosquitto").arg("-c").arg(file).stdin(Stdio::null()).spawn();
        let mut program = ChildGuard(started.context(INSTALL_HINT)?);
        program.wait_for_port(address).context("starting mosquitto")?;
        Ok(MqttServerUnderTest {
            address,
            processes: MqttServerProcesses::Mosquitto { program, _dir: dir },
        })
    }

    /// CPU seconds of all its processes.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        match &self.processes {
            MqttServerProcesses::Ringmq { gateway, testbed } => {
                [gateway, &testbed.broker, &testbed.namesrv]
                    .into_iter()
                    .map(ServerProcess::cpu_seconds)
                    .sum()
            }
            MqttServerProcesses::Mosquitto { program, .. } => process_cpu_seconds(program.0.id()),
        }
    }
}
