//! An MQTT server to measure: mosquitto, or RingMQ with a gateway. Both may use every CPU.

use super::bed::Bed;
use super::cpus::run_anywhere;
use super::place::Place;
use super::process::{Owned, cpu_of_process, free_address};
use super::server::{self, Server};
use anyhow::Context as _;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

const INSTALL: &str = "starting mosquitto: install it, and put its folder (sbin) in PATH";

/// The processes of one server. They end when it is dropped.
pub struct Side {
    /// Where MQTT clients connect.
    pub address: SocketAddr,
    processes: Processes,
}

enum Processes {
    Ringmq { gateway: Server, bed: Box<Bed> },
    Mosquitto { program: Owned, _folder: tempfile::TempDir },
}

/// Such as "mosquitto version 2.0.11".
pub fn version() -> anyhow::Result<String> {
    let help = Command::new("mosquitto").arg("-h").output().context(INSTALL)?;
    Ok(String::from_utf8_lossy(&help.stdout).lines().next().unwrap_or_default().to_owned())
}

impl Side {
    /// A broker, a name server, and a gateway with these flags.
    pub fn ringmq(place: &Place, of_gateway: &[String]) -> anyhow::Result<Side> {
        let flags = ["--auto-create-topics=true", "--pin=false"].map(str::to_owned);
        let bed = Box::new(Bed::start(place, &flags)?);
        run_anywhere()?;
        let gateway = server::gateway_with(bed.namesrv.address("listen")?, of_gateway)?;
        Ok(Side {
            address: gateway.address("mqtt")?,
            processes: Processes::Ringmq { gateway, bed },
        })
    }

    /// Mosquitto without persistence, which is its default.
    pub fn mosquitto(place: &Place, receive_maximum: u16) -> anyhow::Result<Side> {
        let (folder, address) = (place.folder()?, free_address()?);
        let file = folder.path().join("mosquitto.conf");
        // By default, it delays small packets, and drops what exceeds 1 000 queued messages.
        let settings = format!(
            "listener {} {}\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n\
             max_queued_messages 0\nmax_inflight_messages {receive_maximum}\n",
            address.port(),
            address.ip(),
        );
        std::fs::write(&file, settings)?;
        run_anywhere()?;
        let started = Command::new("mosquitto").arg("-c").arg(file).stdin(Stdio::null()).spawn();
        let mut program = Owned(started.context(INSTALL)?);
        program.wait_for_port(address).context("starting mosquitto")?;
        Ok(Side { address, processes: Processes::Mosquitto { program, _folder: folder } })
    }

    /// CPU seconds of all its processes.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        match &self.processes {
            Processes::Ringmq { gateway, bed } => {
                [gateway, &bed.broker, &bed.namesrv].into_iter().map(Server::cpu_seconds).sum()
            }
            Processes::Mosquitto { program, .. } => cpu_of_process(program.0.id()),
        }
    }
}
