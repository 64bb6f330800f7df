//! `dev`: a name server, a broker, a gateway and the dashboard on the default ports, until they are
//! interrupted.

use std::net::{IpAddr, SocketAddr};
use std::path::absolute;
use std::time::Duration;

use ringmq::NameServers;
use ringmq_args::{DevClusterArgs, FlushArg, GlobalOptions};
use ringmq_broker::control::ReadinessHold;
use ringmq_commands::apply::{ClusterFile, apply_file};
use ringmq_commands::block_on_command;
use ringmq_quickstart::servers::flatten_join_result;
use ringmq_quickstart::servers::{
    EmbeddedServerSettings, EmbeddedServers, NAMESRV_FAILED, loopback_if_unspecified,
};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output::{self, OutputFormat};
use ringmq_terminal::program;

use super::dev_mapped_ports::{self, MappedAddresses};
use super::dev_replica_set;

/// Default port of the gateway.
const GATEWAY_PORT: u16 = 10920;
/// Default port for gRPC clients.
const GRPC_PORT: u16 = 8081;
/// Default port for MQTT clients.
const MQTT_PORT: u16 = 1883;
/// Default port for AMQP clients.
const AMQP_PORT: u16 = 5672;
/// Default port of the HTTP API.
const HTTP_API_PORT: u16 = 8083;
/// Default port of the broker.
const BROKER_PORT: u16 = 10911;
/// Default port of the dashboard.
const DASHBOARD_PORT: u16 = 8082;
/// Port at which commands look for a name server by default.
const NAMESRV_PORT_DEFAULT: u16 = 9876;
/// Timeout of the requests of `--apply`. They share a machine with servers that have just started.
const APPLY_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(args: &DevClusterArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let data = absolute(&args.data)?;
    let file = args.apply.as_deref().map(ClusterFile::read).transpose()?;
    if args.brokers > 1 {
        return dev_replica_set::run(args, &data, file.as_ref(), global);
    }
    dev_replica_set::reject_replica_set_data(&data)?;
    let mut settings = EmbeddedServerSettings {
        data_dir: data.clone(),
        listen: args.listen,
        insecure: args.insecure,
        advertise: args.advertise.clone(),
        namesrv_port: args.namesrv_port,
        broker_port: args.broker_port,
        http_port: Some(args.http_port),
        shards: args.shards,
        runtime: args.runtime,
        flush_sync: args.flush == FlushArg::Sync,
        tail_cache_may_grow: true,
    };
    block_on_command(async {
        // Installs the signal handler before anything starts, so that an interrupt during recovery
        // ends cleanly too.
        let mut interrupt = InterruptListener::listen()?;
        let mut mapped = None;
        let mut inner_listener = None;
        if let Some(path) = &args.advertise_file {
            let addresses = tokio::select! {
                addresses = MappedAddresses::wait_for(path, global.quiet) => addresses?,
                () = interrupt.wait() => return Ok(()),
            };
            settings.advertise = Some(addresses.broker.to_string());
            inner_listener = addresses.listen_inside(args.broker_port).await?;
            mapped = Some(addresses.gateway);
        }
        let hold = ReadinessHold::begin();
        let started = tokio::task::spawn_blocking(move || EmbeddedServers::start(&settings));
        let servers = flatten_join_result(started.await).map_err(reword_error_with_dev_flags)?;
        let namesrv = servers.namesrv_address();
        if let Some(listener) = inner_listener {
            let broker = loopback_if_unspecified(servers.broker_address());
            tokio::spawn(dev_mapped_ports::forward(listener, broker));
        }
        // After a failure the servers are dropped, and so stopped, before the hold ends.
        apply(file.as_ref(), namesrv, global).await?;
        let gateway = start_gateway(args, namesrv, mapped).await;
        if mapped.is_some() && gateway.is_none() {
            let advice = "--advertise-file needs a --gateway-port that is free, and not 0";
            return Err(CommandError::new("the gateway did not start", advice));
        }
        let dashboard = start_dashboard(args, namesrv).await;
        drop(hold);
        let printed = output::print(&if global.output == OutputFormat::Json {
            let brokers = [servers.broker_address().to_string()];
            addresses_json(namesrv, &brokers, gateway.as_ref(), dashboard.as_ref())
        } else {
            startup_banner(
                &servers,
                gateway.as_ref(),
                dashboard.as_ref(),
                &data.display().to_string(),
            )
        });
        if printed.is_ok() {
            interrupt.wait().await;
        }
        global.print_status("stopping: the broker finishes its work and makes it durable");
        drop(dashboard);
        if let Some(gateway) = gateway
            && let Err(error) = gateway.stop().await
        {
            eprintln!(
                "warning: the last messages of RocketMQ, MQTT or JMS clients may not be stored: {error}"
            );
        }
        flatten_join_result(tokio::task::spawn_blocking(move || servers.stop()).await)?;
        printed
    })
}

/// Applies the file of `--apply`. The gateway starts afterwards, or its clients could create a topic
/// of the file with other settings.
pub(super) async fn apply(
    file: Option<&ClusterFile>,
    namesrv: SocketAddr,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let Some(file) = file else { return Ok(()) };
    let timeout = global.timeout.max(APPLY_REQUEST_TIMEOUT);
    let builder = ringmq::Client::builder(namesrv.to_string()).tls(None);
    let client = builder.connect_timeout(timeout).request_timeout(timeout).connect().await?;
    apply_file(file, &client.admin(), global).await
}

/// Starts the gateway for RocketMQ, MQTT and JMS clients. It is optional, so a port in use only
/// causes a warning. Clients reach its port for the broker at `mapped`.
pub(super) async fn start_gateway(
    args: &DevClusterArgs,
    namesrv: SocketAddr,
    mapped: Option<SocketAddr>,
) -> Option<ringmq_gateway::RunningGateway> {
    // A port in `--advertise` is the broker's.
    let advertised_ip = args.advertise.as_deref().and_then(|host| host.parse::<IpAddr>().ok());
    let port = args.gateway_port.unwrap_or(if args.broker_port == 0 { 0 } else { GATEWAY_PORT });
    // An explicit 0 disables the listener. A 0 that follows from the broker's port picks a free
    // port.
    let choose_port = |port: Option<u16>, default: u16| match port {
        Some(port) => Some(port).filter(|port| *port != 0),
        None => Some(if args.broker_port == 0 { 0 } else { default }),
    };
    let config = ringmq_gateway::Config {
        namesrv: namesrv.to_string(),
        listen: SocketAddr::new(args.listen, port),
        broker_port: if port == 0 { 0 } else { port.saturating_add(1) },
        grpc_port: choose_port(args.grpc_port, GRPC_PORT),
        mqtt_port: choose_port(args.mqtt_port, MQTT_PORT),
        mqtt_topics: args.mqtt_topics.clone(),
        amqp_port: choose_port(args.amqp_port, AMQP_PORT),
        // A script that gives a second cluster its own ports need not name this one.
        http_api_port: choose_port(
            args.http_api_port,
            if args.broker_port == BROKER_PORT { HTTP_API_PORT } else { 0 },
        ),
        advertise: mapped.map(Into::into).or(advertised_ip.map(Into::into)),
        insecure: args.insecure,
        ..ringmq_gateway::Config::default()
    };
    let ringmq_gateway::Config { grpc_port, mqtt_port, amqp_port, http_api_port, .. } = config;
    match ringmq_gateway::start(config).await {
        Ok(gateway) => {
            let warn_port_in_use = |clients, port, flag| {
                eprintln!(
                    "warning: {clients} clients cannot connect: port {port} is taken ({flag} chooses another \
                     port, and 0 disables it)"
                );
            };
            if let Some(port) = grpc_port.filter(|_| gateway.grpc_address().is_none()) {
                warn_port_in_use("RocketMQ's gRPC", port, "--grpc-port");
            }
            if let Some(port) = mqtt_port.filter(|_| gateway.mqtt_address().is_none()) {
                warn_port_in_use("MQTT", port, "--mqtt-port");
            }
            if let Some(port) = amqp_port.filter(|_| gateway.amqp_address().is_none()) {
                warn_port_in_use("JMS", port, "--amqp-port");
            }
            if let Some(port) = http_api_port.filter(|_| gateway.http_api_address().is_none()) {
                warn_port_in_use("HTTP", port, "--http-api-port");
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

/// Starts the dashboard. It is optional, so a port in use only causes a warning.
pub(super) async fn start_dashboard(
    args: &DevClusterArgs,
    namesrv: SocketAddr,
) -> Option<ringmq_dashboard::DashboardServer> {
    let port = args.dashboard_port;
    let port = port.unwrap_or(if args.broker_port == 0 { 0 } else { DASHBOARD_PORT });
    let config = ringmq_dashboard::DashboardConfig {
        namesrv: namesrv.to_string(),
        listen: SocketAddr::new(args.listen, port),
        insecure: args.insecure,
        // On loopback, only local users can reach the dashboard.
        writable: args.listen.is_loopback(),
        command: suggested_command_prefix(namesrv),
        ..ringmq_dashboard::DashboardConfig::default()
    };
    let started = ringmq_dashboard::start(config).await;
    let warn = |error: &anyhow::Error| {
        eprintln!("warning: there is no dashboard: {error:#} (--dashboard-port)");
    };
    started.inspect_err(warn).ok()
}

/// The line of the startup banner with the dashboard's address.
pub(super) fn dashboard_line(dashboard: Option<&ringmq_dashboard::DashboardServer>) -> String {
    dashboard.map_or_else(String::new, |dashboard| {
        format!("  dashboard    http://{}/\n", loopback_if_unspecified(dashboard.address()))
    })
}

/// The line of the startup banner with the HTTP API's address.
pub(super) fn http_api_line(gateway: Option<&ringmq_gateway::RunningGateway>) -> String {
    let address = gateway.and_then(ringmq_gateway::RunningGateway::http_api_address);
    address.map_or_else(String::new, |at| {
        format!("  HTTP API     http://{}/v1\n", loopback_if_unspecified(at))
    })
}

/// Rewrites a server's error to name the flags of `dev` instead of those of the server's own
/// program.
fn reword_error_with_dev_flags(mut failure: CommandError) -> CommandError {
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

/// The prefix of suggested commands. It includes `--namesrv` only if the address is not the
/// default.
pub(super) fn suggested_command_prefix(namesrv: SocketAddr) -> String {
    let is_default =
        namesrv.port() == NAMESRV_PORT_DEFAULT && matches!(NameServers::configured(), Ok(None));
    let flag = if is_default { String::new() } else { format!(" --namesrv {namesrv}") };
    program::absolute_command() + &flag
}

/// The startup banner as JSON, for scripts. It is one line, because stdout stays open.
pub(super) fn addresses_json(
    namesrv: SocketAddr,
    brokers: &[String],
    gateway: Option<&ringmq_gateway::RunningGateway>,
    dashboard: Option<&ringmq_dashboard::DashboardServer>,
) -> String {
    let document = serde_json::json!({
        "schema": output::SCHEMA,
        "namesrv": namesrv,
        "brokers": brokers,
        "grpc": gateway.and_then(ringmq_gateway::RunningGateway::grpc_address).map(loopback_if_unspecified),
        "mqtt": gateway.and_then(ringmq_gateway::RunningGateway::mqtt_address).map(loopback_if_unspecified),
        "amqp": gateway.and_then(ringmq_gateway::RunningGateway::amqp_address).map(loopback_if_unspecified),
        "http_api": gateway.and_then(ringmq_gateway::RunningGateway::http_api_address).map(loopback_if_unspecified),
        "dashboard": dashboard.map(|dashboard| loopback_if_unspecified(dashboard.address())),
    });
    format!("{document}\n")
}

fn startup_banner(
    servers: &EmbeddedServers,
    gateway: Option<&ringmq_gateway::RunningGateway>,
    dashboard: Option<&ringmq_dashboard::DashboardServer>,
    data: &str,
) -> String {
    let dashboard = dashboard_line(dashboard);
    let namesrv = servers.namesrv_address();
    let ringmq = suggested_command_prefix(namesrv);
    let metrics = servers.http_address().map_or_else(String::new, |http| {
        format!("  metrics      http://{http}/metrics, health http://{http}/readyz\n")
    });
    let grpc = gateway.and_then(ringmq_gateway::RunningGateway::grpc_address);
    let grpc = grpc.map_or_else(String::new, |at| format!("; those with gRPC to {at}"));
    let rocketmq = gateway.map_or_else(String::new, |_| {
        format!("  RocketMQ     its clients connect to the name server's address, too{grpc}\n")
    });
    let mqtt = gateway.and_then(ringmq_gateway::RunningGateway::mqtt_address);
    let mqtt = mqtt.map_or_else(String::new, |at| format!("  MQTT         {at}\n"));
    let amqp = gateway.and_then(ringmq_gateway::RunningGateway::amqp_address);
    let amqp = amqp.map_or_else(String::new, |at| format!("  JMS          amqp://{at}\n"));
    let http_api = http_api_line(gateway);
    let runtime = match servers.runtime() {
        "io_uring" => "io_uring".to_owned(),
        other => {
            format!(
                "{other}: `{} tune check` says how to get io_uring",
                program::absolute_command()
            )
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
