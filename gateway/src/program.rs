//! The entry point of a gateway. `ringmq-gateway` and `ringmq gateway` run it.
//!
//! All threads share one runtime: a runtime for each core would multiply the connections to
//! brokers.
//!
//! Large allocations go back to the system, because glibc would keep them in a heap for each
//! thread.

use crate::{Config, RunningGateway};
use anyhow::Context;
use ringmq_gateway_base::GatewaySecrets;
use ringmq_service::program::{self, ServerProgram};
use std::ffi::OsString;
use std::process::ExitCode;
use tokio::runtime::Builder;

/// File descriptors in addition to those of the clients: connections to the cluster, logs,
/// listeners.
const RESERVED_FILES: u64 = 500;

/// Runs a gateway until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    program::main::<RunningGateway>(arguments)
}

/// The gateway's command line.
pub fn command() -> clap::Command {
    program::command::<RunningGateway>()
}

impl ServerProgram for RunningGateway {
    type Config = Config;
    const NAME: &'static str = "ringmq-gateway";
    const ABOUT: &'static str =
        "RingMQ gateway: lets unmodified RocketMQ, MQTT and JMS clients use the cluster";

    fn check_files(config: &Config) -> anyhow::Result<()> {
        GatewaySecrets::read(config).map(drop)
    }

    fn runtime() -> Builder {
        Builder::new_multi_thread()
    }

    async fn start(config: Config) -> anyhow::Result<RunningGateway> {
        raise_open_file_limit(config.connections_max);
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        ringmq_blocks::return_large_allocations();
        let gateway = crate::start(config.clone()).await?;
        if let Some((setting, port)) = unopened_port(&config, &gateway) {
            _ = RunningGateway::stop(gateway).await;
            anyhow::bail!(
                "cannot listen on port {port}: choose another {setting}, or 0 to disable it"
            );
        }
        Ok(gateway)
    }

    fn ready_line(&self) -> String {
        let mut ready = format!("ready gateway listen={}", self.address());
        let addresses = [
            ("grpc", self.grpc_address()),
            ("mqtt", self.mqtt_address()),
            ("amqp", self.amqp_address()),
            ("mqtts", self.mqtt_tls_address()),
            ("amqps", self.amqp_tls_address()),
            ("http", self.http_address()),
            ("http_api", self.http_api_address()),
        ];
        for (name, address) in addresses {
            ready += &address.map_or_else(String::new, |at| format!(" {name}={at}"));
        }
        ready
    }

    fn is_running(&self) -> bool {
        !self.needs_restart()
    }

    async fn stop(self) -> anyhow::Result<()> {
        let needs_restart = self.needs_restart();
        let stopped = RunningGateway::stop(self).await;
        anyhow::ensure!(
            !needs_restart,
            "the cluster has turned on access control: start the gateway again, and it \
             authenticates its clients"
        );
        stopped.context("some messages may not be stored")
    }
}

/// A port that the user has chosen, and that the gateway could not open. A default port is only a
/// warning, because nobody may need its protocol.
fn unopened_port(config: &Config, gateway: &RunningGateway) -> Option<(&'static str, u16)> {
    let default = Config::default();
    let with_tls =
        |plain: Option<u16>, port| plain.filter(|_| !config.tls_certificate.is_empty()).and(port);
    let mqtt_tls = with_tls(config.mqtt_port, config.mqtt_tls_port);
    let amqp_tls = with_tls(config.amqp_port, config.amqp_tls_port);
    let ports = [
        ("grpc_port", config.grpc_port, default.grpc_port, gateway.grpc_address()),
        ("mqtt_port", config.mqtt_port, default.mqtt_port, gateway.mqtt_address()),
        ("amqp_port", config.amqp_port, default.amqp_port, gateway.amqp_address()),
        ("http_api_port", config.http_api_port, default.http_api_port, gateway.http_api_address()),
        ("mqtt_tls_port", mqtt_tls, default.mqtt_tls_port, gateway.mqtt_tls_address()),
        ("amqp_tls_port", amqp_tls, default.amqp_tls_port, gateway.amqp_tls_address()),
    ];
    ports.into_iter().find_map(|(setting, port, default, address)| {
        port.filter(|_| port != default && address.is_none()).map(|port| (setting, port))
    })
}

/// Lets the process open a file for each connection, and some more. Many systems allow 1024 until a process asks.
fn raise_open_file_limit(connections: usize) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let wanted = connections as u64 + RESERVED_FILES;
    let reachable = limit.maximum.map_or(wanted, |max| wanted.min(max));
    if limit.current.is_some_and(|current| current < reachable) {
        let raised = Rlimit { current: Some(reachable), maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!(%error, reachable, "cannot raise the limit of open files");
        }
    }
    if reachable < wanted {
        tracing::warn!(
            "only {reachable} files may be open, and connections_max could need {wanted}: raise `ulimit -n`"
        );
    }
}
