//! `dev --brokers 3`: a name server with a controller in this process, and a replica set of brokers
//! in child processes, so that one can be killed. It restarts after a delay.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use ringmq_args::{DevClusterArgs, FlushArg, GlobalOptions};
use ringmq_commands::apply::ClusterFile;
use ringmq_commands::block_on_command;
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_quickstart::servers::NAMESRV_FAILED;
use ringmq_quickstart::servers::flatten_join_result;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::output;
use rustix::process::{Pid, Signal, kill_process};

use super::dev;

/// Delay before an exited broker restarts: long enough to watch the failover.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// Maximum wait for the replicas to catch up. With much data they may take longer, and the start
/// continues.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Data directory of the first broker.
const FIRST_BROKER_DIR: &str = "broker-0";

/// Fails if the directory has the data of a replica set, so that no single broker starts in it.
pub(super) fn reject_replica_set_data(data: &Path) -> Result<(), CommandError> {
    if !data.join(FIRST_BROKER_DIR).exists() {
        return Ok(());
    }
    let message = format!("{} has the messages of several brokers", data.display());
    Err(CommandError::new(message, "add --brokers 3, or choose another directory with --data"))
}

struct BrokerProcess {
    broker_id: u16,
    arguments: Vec<String>,
    child: Child,
    address: String,
    exited_at: Option<Instant>,
}

impl BrokerProcess {
    /// Starts a broker and waits until it serves. Its `/readyz` fails until its stdin is closed.
    fn start(broker_id: u16, arguments: Vec<String>) -> anyhow::Result<BrokerProcess> {
        let program = std::env::current_exe().context("finding the ringmq executable")?;
        let mut command = Command::new(program);
        command.arg("dev-broker").args(&arguments).stdout(Stdio::piped()).stdin(Stdio::piped());
        if std::env::var_os("RINGMQ_LOG").is_none() {
            // Only errors are logged: slaves are expected to lose their master in this demo.
            command.env("RINGMQ_LOG", "error,glommio::sys::uring=off");
        }
        // Ctrl-C reaches only this process, which stops the others.
        let mut child = command.process_group(0).spawn().context("starting a broker")?;
        let mut lines = BufReader::new(child.stdout.take().context("it is piped")?).lines();
        let ready = loop {
            match lines.next() {
                Some(Ok(line)) if line.starts_with("ready") => break line,
                Some(Ok(_)) => {}
                _ => {
                    let _ = child.wait();
                    return Err(anyhow!("broker {broker_id} did not start; its message is above"));
                }
            }
        };
        let address = ready.split(' ').find_map(|word| word.strip_prefix("listen="));
        let address = address.unwrap_or_default().to_owned();
        Ok(BrokerProcess { broker_id, arguments, child, address, exited_at: None })
    }

    /// Restarts the broker once `RESTART_DELAY` has passed since it exited, and reports both
    /// events.
    fn restart_if_exited(&mut self) {
        let Ok(Some(_)) = self.child.try_wait() else { return };
        let exited_at = *self.exited_at.get_or_insert_with(|| {
            eprintln!(
                "broker {} has exited. If it was the master, another broker takes over. It \
                 restarts in {} s",
                self.broker_id,
                RESTART_DELAY.as_secs()
            );
            Instant::now()
        });
        if exited_at.elapsed() < RESTART_DELAY {
            return;
        }
        let mut arguments = self.arguments.clone();
        let port = self.address.rsplit(':').next().unwrap_or("0");
        arguments.push(format!("--port={port}"));
        match BrokerProcess::start(self.broker_id, arguments) {
            Ok(mut process) => {
                process.child.stdin = None;
                eprintln!(
                    "broker {} has restarted and is catching up: pid {}",
                    self.broker_id,
                    process.child.id()
                );
                let arguments = std::mem::take(&mut self.arguments);
                *self = BrokerProcess { arguments, ..process };
            }
            Err(error) => {
                eprintln!("warning: {error:#}");
                self.exited_at = Some(Instant::now());
            }
        }
    }
}

fn stop(mut processes: Vec<BrokerProcess>, namesrv: NameServerHandle) -> anyhow::Result<()> {
    for process in &processes {
        // Fails if the broker has already exited.
        let _ = kill_process(Pid::from_child(&process.child), Signal::TERM);
    }
    for process in &mut processes {
        // Waiting would close stdin, and so end the hold on `/readyz`.
        let _input = process.child.stdin.take();
        process
            .child
            .wait()
            .with_context(|| format!("waiting for broker {}", process.broker_id))?;
    }
    namesrv.stop().context("the name server did not stop cleanly")
}

fn broker_arguments(
    args: &DevClusterArgs,
    data: &Path,
    broker_id: u16,
    namesrv: SocketAddr,
) -> Vec<String> {
    let port = |first: u16| if first == 0 { 0 } else { first.saturating_add(broker_id) };
    let mut arguments = vec![
        format!("--broker-id={broker_id}"),
        format!("--role={}", if broker_id == 0 { "sync_master" } else { "slave" }),
        format!("--data-dir={}", data.join(format!("broker-{broker_id}")).display()),
        format!("--namesrv={namesrv}"),
        format!("--listen={}", args.listen),
        format!("--http-listen={}", SocketAddr::new(args.listen, port(args.http_port))),
        format!("--flush={}", if args.flush == FlushArg::Sync { "sync" } else { "async" }),
        "--auto-create-topics=true".to_owned(),
    ];
    arguments.extend(args.insecure.then(|| "--insecure".to_owned()));
    arguments.extend(args.advertise.iter().map(|host| format!("--advertise={host}")));
    if broker_id == 0 {
        arguments.extend(args.shards.map(|shards| format!("--shards={shards}")));
    }
    arguments
}

fn start(
    args: &DevClusterArgs,
    data: &Path,
) -> anyhow::Result<(NameServerHandle, Vec<BrokerProcess>)> {
    let namesrv = NameServer::start(NamesrvConfig {
        listen: SocketAddr::new(args.listen, args.namesrv_port),
        insecure: args.insecure,
        controller: 1,
        data_dir: Some(data.join("name-server")),
        ..NamesrvConfig::default()
    })
    .context(NAMESRV_FAILED)?;
    let address = ringmq_quickstart::servers::loopback_if_unspecified(namesrv.address());
    let process = |broker_id: u16| {
        let mut arguments = broker_arguments(args, data, broker_id, address);
        let port =
            if args.broker_port == 0 { 0 } else { args.broker_port.saturating_add(broker_id) };
        let without_port = arguments.clone();
        arguments.push(format!("--port={port}"));
        Ok(BrokerProcess { arguments: without_port, ..BrokerProcess::start(broker_id, arguments)? })
    };
    let processes = (0..args.brokers).map(process).collect::<anyhow::Result<Vec<_>>>()?;
    Ok((namesrv, processes))
}

/// Runs the servers until they are interrupted.
pub(super) fn run(
    args: &DevClusterArgs,
    data: &Path,
    file: Option<&ClusterFile>,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if data.join("ringmq.toml").exists() {
        let message = format!("{} has the messages of one broker", data.display());
        return Err(CommandError::new(message, "choose another directory with --data"));
    }
    block_on_command(async {
        let mut interrupt = InterruptListener::listen()?;
        let (namesrv, mut processes) = flatten_join_result(Ok(start(args, data)))?;
        let address = ringmq_quickstart::servers::loopback_if_unspecified(namesrv.address());
        wait_for_in_sync_replicas(&processes, address).await;
        if let Err(failure) = dev::apply(file, address, global).await {
            let stopped = tokio::task::spawn_blocking(move || stop(processes, namesrv)).await;
            return flatten_join_result(stopped).and(Err(failure));
        }
        let gateway = dev::start_gateway(args, address, None).await;
        let dashboard = dev::start_dashboard(args, address).await;
        processes.iter_mut().for_each(|process| process.child.stdin = None);
        let printed = output::print(&if global.output == output::OutputFormat::Json {
            let brokers: Vec<_> = processes.iter().map(|process| process.address.clone()).collect();
            dev::addresses_json(address, &brokers, gateway.as_ref(), dashboard.as_ref())
        } else {
            startup_banner(&processes, address, data, gateway.as_ref(), dashboard.as_ref())
        });
        while printed.is_ok() {
            tokio::select! {
                () = interrupt.wait() => break,
                () = tokio::time::sleep(POLL_INTERVAL) => processes.iter_mut().for_each(BrokerProcess::restart_if_exited),
            }
        }
        global.print_status("stopping: the brokers finish their work and make it durable");
        drop(dashboard);
        if let Some(gateway) = gateway
            && let Err(error) = gateway.stop().await
        {
            eprintln!(
                "warning: the last messages of RocketMQ, MQTT or JMS clients may not be stored: {error}"
            );
        }
        flatten_join_result(tokio::task::spawn_blocking(move || stop(processes, namesrv)).await)?;
        printed
    })
}

/// Waits until all replicas are in sync. Until then, sends would report that no slave is available.
async fn wait_for_in_sync_replicas(processes: &[BrokerProcess], namesrv: SocketAddr) {
    let started_at = Instant::now();
    while started_at.elapsed() < CATCH_UP_TIMEOUT {
        if let Ok(client) = ringmq::Client::connect(namesrv.to_string()).await
            && let Ok(status) = client.admin().controller().await
            && status.sets.iter().any(|set| {
                let in_sync = set.replicas.iter().filter(|replica| replica.in_sync).count();
                set.master.is_some() && set.electing.is_none() && in_sync == processes.len()
            })
        {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    eprintln!("warning: a broker is still catching up with the master");
}

fn startup_banner(
    processes: &[BrokerProcess],
    namesrv: SocketAddr,
    data: &Path,
    gateway: Option<&ringmq_gateway::RunningGateway>,
    dashboard: Option<&ringmq_dashboard::DashboardServer>,
) -> String {
    let ringmq = dev::suggested_command_prefix(namesrv);
    let brokers = processes.iter().map(|process| {
        let role = if process.broker_id == 0 { "" } else { "replicates the master" };
        let line = format!(
            "  broker {}     {}  pid {}  {role}",
            process.broker_id,
            process.address,
            process.child.id()
        );
        line.trim_end().to_owned() + "\n"
    });
    format!(
        "RingMQ is ready: {} brokers, and each has every message.\n\
         \x20 name server  {namesrv}\n\
         {}\
         {}\
         \x20 data         {}\n\n\
         In other terminals:\n\
         \x20 {ringmq} topic create demo\n\
         \x20 {ringmq} topic consume demo --follow\n\
         \x20 seq 1000000 | {ringmq} topic produce demo\n\n\
         Kill one broker meanwhile. Nothing is lost, {}. It returns by itself:\n\
         \x20 kill -9 {}\n\
         \x20 {ringmq} cluster controller    # shows the master\n\n\
         Ctrl-C stops; messages stay.\n",
        processes.len(),
        brokers.collect::<String>(),
        dev::dashboard_line(dashboard) + &dev::http_api_line(gateway),
        data.display(),
        effect_of_a_kill(processes.len()),
        processes.first().map_or(0, |process| process.child.id()),
    )
}

/// A send needs two replicas.
fn effect_of_a_kill(brokers: usize) -> &'static str {
    if brokers > 2 { "and no command fails" } else { "but sends fail until it is back" }
}

#[cfg(test)]
mod tests {
    use super::effect_of_a_kill;

    #[test]
    fn only_three_brokers_promise_that_no_command_fails() {
        let promises = |brokers| effect_of_a_kill(brokers).contains("no command fails");
        assert_eq!([2, 3].map(promises), [false, true]);
    }
}
