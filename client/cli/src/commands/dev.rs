//! `dev`: a name server and a broker on the default ports, until they are interrupted.

use std::net::SocketAddr;
use std::path::absolute;

use ringmq::NameServers;
use ringmq_args::{Dev, Flush, Global};
use ringmq_commands::with_client;
use ringmq_quickstart::servers::joined;
use ringmq_quickstart::servers::{NAMESRV_FAILED, ServerSettings, Servers, from_here};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output::{self, Form};
use ringmq_terminal::program;

use super::dev_set;

/// Port of the gateway by default.
const GATEWAY_PORT: u16 = 10920;
/// Port for clients with gRPC by default.
const GRPC_PORT: u16 = 8081;
/// Port for clients with MQTT by default.
const MQTT_PORT: u16 = 1883;
/// Port for clients with AMQP by default.
const AMQP_PORT: u16 = 5672;
/// Port of the HTTP API by default.
const HTTP_API_PORT: u16 = 8083;
/// Port of the broker by default.
const BROKER_PORT: u16 = 10911;
/// Port of the dashboard by default.
const DASHBOARD_PORT: u16 = 8082;
/// Port at which commands look for a name server by default.
const NAMESRV_PORT_DEFAULT: u16 = 9876;

pub(super) fn run(args: &Dev, global: &Global) -> Result<(), Failure> {
    let data = absolute(&args.data)?;
    if args.brokers > 1 {
        return dev_set::run(args, &data, global);
    }
    dev_set::refuse_set(&data)?;
    let settings = ServerSettings {
        data: data.clone(),
        listen: args.listen,
        insecure: args.insecure,
        advertise: args.advertise.clone(),
        namesrv_port: args.namesrv_port,
        broker_port: args.broker_port,
        http_port: Some(args.http_port),
        shards: args.shards,
        runtime: args.runtime,
        flush_sync: args.flush == Flush::Sync,
        grows_cache: true,
    };
    with_client(async {
        // Listens before anything starts, so that an interrupt during recovery ends cleanly too.
        let mut interrupt = Interrupt::listen()?;
        let started = tokio::task::spawn_blocking(move || Servers::start(&settings));
        let servers = joined(started.await).map_err(with_own_options)?;
        let gateway = start_gateway(args, servers.namesrv_address()).await;
        let dashboard = start_dashboard(args, servers.namesrv_address()).await;
        let beside = (gateway.as_ref(), dashboard.as_ref());
        let greeted = output::print(&if global.output == Form::Json {
            let brokers = [servers.broker_address().to_string()];
            addresses_json(
                servers.namesrv_address(),
                &brokers,
                gateway.as_ref(),
                dashboard.as_ref(),
            )
        } else {
            greeting(&servers, beside, &data.display().to_string())
        });
        if greeted.is_ok() {
            interrupt.wait().await;
        }
        if !global.quiet {
            eprintln!("stopping: the broker finishes its work and makes it durable");
        }
        drop(dashboard);
        if let Some(gateway) = gateway
            && let Err(error) = gateway.stop().await
        {
            eprintln!(
                "warning: the last messages of RocketMQ, MQTT or JMS clients may not be stored: {error}"
            );
        }
        joined(tokio::task::spawn_blocking(move || servers.stop()).await)?;
        greeted
    })
}

/// Lets clients of RocketMQ, MQTT and JMS in. Everything else works without it, so a port that is taken costs a
/// warning.
pub(super) async fn start_gateway(
    args: &Dev,
    namesrv: SocketAddr,
) -> Option<ringmq_gateway::Running> {
    let port = args.gateway_port.unwrap_or(if args.broker_port == 0 { 0 } else { GATEWAY_PORT });
    // 0 is off when it is asked for, and any port otherwise.
    let chosen = |port: Option<u16>, default: u16| match port {
        Some(port) => Some(port).filter(|port| *port != 0),
        None => Some(if args.broker_port == 0 { 0 } else { default }),
    };
    let config = ringmq_gateway::Config {
        namesrv: namesrv.to_string(),
        listen: SocketAddr::new(args.listen, port),
        broker_port: if port == 0 { 0 } else { port.saturating_add(1) },
        grpc_port: chosen(args.grpc_port, GRPC_PORT),
        mqtt_port: chosen(args.mqtt_port, MQTT_PORT),
        mqtt_topics: args.mqtt_topics.clone(),
        amqp_port: chosen(args.amqp_port, AMQP_PORT),
        // Scripts for earlier releases give a second cluster its own ports, but do not know this one.
        http_api_port: chosen(
            args.http_api_port,
            if args.broker_port == BROKER_PORT { HTTP_API_PORT } else { 0 },
        ),
        advertise: args.advertise.as_deref().and_then(|host| host.parse().ok()),
        insecure: args.insecure,
        ..ringmq_gateway::Config::default()
    };
    let ringmq_gateway::Config { grpc_port, mqtt_port, amqp_port, http_api_port, .. } = config;
    match ringmq_gateway::start(config).await {
        Ok(gateway) => {
            let taken = |clients, port, flag| {
                eprintln!(
                    "warning: {clients} clients cannot connect: port {port} is taken ({flag} chooses another \
                     port, and 0 disables it)"
                );
            };
            if let Some(port) = grpc_port.filter(|_| gateway.grpc_address().is_none()) {
                taken("RocketMQ's gRPC", port, "--grpc-port");
            }
            if let Some(port) = mqtt_port.filter(|_| gateway.mqtt_address().is_none()) {
                taken("MQTT", port, "--mqtt-port");
            }
            if let Some(port) = amqp_port.filter(|_| gateway.amqp_address().is_none()) {
                taken("JMS", port, "--amqp-port");
            }
            if let Some(port) = http_api_port.filter(|_| gateway.http_api_address().is_none()) {
                taken("HTTP", port, "--http-api-port");
            }
            Some(gateway)
        }
        Err(error) => {
            eprintln!(
                "warning: HTTP, RocketMQ, MQTT and JMS clients cannot connect: {error:#} \
                 (--gateway-port chooses another port)"
            );
            None
        }
    }
}

/// Serves the dashboard. Everything else works without it, so a port that is taken costs a warning.
pub(super) async fn start_dashboard(
    args: &Dev,
    namesrv: SocketAddr,
) -> Option<ringmq_dashboard::Running> {
    let port = args.dashboard_port;
    let port = port.unwrap_or(if args.broker_port == 0 { 0 } else { DASHBOARD_PORT });
    let config = ringmq_dashboard::Config {
        namesrv: namesrv.to_string(),
        listen: SocketAddr::new(args.listen, port),
        insecure: args.insecure,
        // Nobody but the people of this machine can reach it then.
        writable: args.listen.is_loopback(),
        command: command(namesrv),
        ..ringmq_dashboard::Config::default()
    };
    let started = ringmq_dashboard::start(config).await;
    let warn = |error: &anyhow::Error| {
        eprintln!("warning: there is no dashboard: {error:#} (--dashboard-port)");
    };
    started.inspect_err(warn).ok()
}

/// The line of the greeting with the dashboard's address.
pub(super) fn dashboard_line(dashboard: Option<&ringmq_dashboard::Running>) -> String {
    dashboard.map_or_else(String::new, |dashboard| {
        format!("  dashboard    http://{}/\n", from_here(dashboard.address()))
    })
}

/// The same for the HTTP API.
pub(super) fn http_api_line(gateway: Option<&ringmq_gateway::Running>) -> String {
    let address = gateway.and_then(ringmq_gateway::Running::http_api_address);
    address.map_or_else(String::new, |at| format!("  HTTP API     http://{}/v1\n", from_here(at)))
}

/// Errors of the servers name the options of their own programs: this puts in those of `dev`.
fn with_own_options(mut failure: Failure) -> Failure {
    let is_namesrv = failure.message.starts_with(NAMESRV_FAILED);
    let port = if is_namesrv { "--namesrv-port" } else { "--http-port" };
    failure.message = failure
        .message
        .replace("--data-dir", "--data")
        .replace("--port ", "--broker-port ")
        .replace("set http_listen: ", "")
        .replace(
            "port 0 picks one",
            &format!("{port} chooses another port, and 0 picks a free one"),
        );
    failure
}

/// How a command begins that people can paste. It names the address only if that is not its
/// default.
pub(super) fn command(namesrv: SocketAddr) -> String {
    let is_default =
        namesrv.port() == NAMESRV_PORT_DEFAULT && matches!(NameServers::configured(), Ok(None));
    let flag = if is_default { String::new() } else { format!(" --namesrv {namesrv}") };
    program::anywhere() + &flag
}

/// The greeting for scripts. It is one line, because stdout stays open.
pub(super) fn addresses_json(
    namesrv: SocketAddr,
    brokers: &[String],
    gateway: Option<&ringmq_gateway::Running>,
    dashboard: Option<&ringmq_dashboard::Running>,
) -> String {
    let document = serde_json::json!({
        "schema": output::SCHEMA,
        "namesrv": namesrv,
        "brokers": brokers,
        "grpc": gateway.and_then(ringmq_gateway::Running::grpc_address).map(from_here),
        "mqtt": gateway.and_then(ringmq_gateway::Running::mqtt_address).map(from_here),
        "amqp": gateway.and_then(ringmq_gateway::Running::amqp_address).map(from_here),
        "http_api": gateway.and_then(ringmq_gateway::Running::http_api_address).map(from_here),
        "dashboard": dashboard.map(|dashboard| from_here(dashboard.address())),
    });
    format!("{document}\n")
}

fn greeting(
    servers: &Servers,
    (gateway, dashboard): (Option<&ringmq_gateway::Running>, Option<&ringmq_dashboard::Running>),
    data: &str,
) -> String {
    let dashboard = dashboard_line(dashboard);
    let namesrv = servers.namesrv_address();
    let ringmq = command(namesrv);
    let metrics = servers.http_address().map_or_else(String::new, |http| {
        format!("  metrics      http://{http}/metrics, health http://{http}/readyz\n")
    });
    let grpc = gateway.and_then(ringmq_gateway::Running::grpc_address);
    let grpc = grpc.map_or_else(String::new, |at| format!("; those with gRPC to {at}"));
    let rocketmq = gateway.map_or_else(String::new, |_| {
        format!("  RocketMQ     its clients connect to the name server's address, too{grpc}\n")
    });
    let mqtt = gateway.and_then(ringmq_gateway::Running::mqtt_address);
    let mqtt = mqtt.map_or_else(String::new, |at| format!("  MQTT         {at}\n"));
    let amqp = gateway.and_then(ringmq_gateway::Running::amqp_address);
    let amqp = amqp.map_or_else(String::new, |at| format!("  JMS          amqp://{at}\n"));
    let http_api = http_api_line(gateway);
    let runtime = match servers.runtime() {
        "io_uring" => "io_uring".to_owned(),
        other => {
            format!("{other}: `{} tune check` says how to get io_uring", program::anywhere())
        }
    };
    format!(
        "RingMQ is ready.\n\
         \x20 name server  {namesrv}\n\
         \x20 broker       {} ({})\n\
         \x20 runtime      {runtime}\n\
         {dashboard}\
         {metrics}\
         {rocketmq}\
         {mqtt}\
         {amqp}\
         {http_api}\
         \x20 data         {data}\n\n\
         In another terminal:\n\
         \x20 {ringmq} topic create demo\n\
         \x20 echo hello | {ringmq} topic produce demo\n\
         \x20 {ringmq} topic consume demo\n\n\
         Ctrl-C stops; messages stay.\n",
        servers.broker_address(),
        output::count(servers.shards().into(), "shard"),
    )
}
