//! `dev --brokers 3`: a name server with a controller in this process, and a set of brokers in
//! processes of their own, so that one can be killed. It starts again after a while.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use ringmq_args::{Dev, Flush, Global};
use ringmq_commands::with_client;
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_quickstart::servers::NAMESRV_FAILED;
use ringmq_quickstart::servers::joined;
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::output;
use rustix::process::{Pid, Signal, kill_process};

use super::dev;

/// A broker that has ended starts again after this time: long enough to see another one lead.
const RETURN: Duration = Duration::from_secs(10);
/// Copying much data may take longer, and is no reason to wait.
const COPY: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(100);
/// Folder of the first broker.
const FIRST: &str = "broker-0";

/// Refuses to start one broker beside the data of several.
pub(super) fn refuse_set(data: &Path) -> Result<(), Failure> {
    if !data.join(FIRST).exists() {
        return Ok(());
    }
    let message = format!("{} has the messages of several brokers", data.display());
    Err(Failure::new(message, "add --brokers 3, or choose another directory with --data"))
}

struct Member {
    number: u16,
    arguments: Vec<String>,
    child: Child,
    address: String,
    ended: Option<Instant>,
}

impl Member {
    /// Starts a broker and waits until it is ready.
    fn start(number: u16, arguments: Vec<String>) -> anyhow::Result<Member> {
        let program = std::env::current_exe().context("finding the ringmq executable")?;
        let mut command = Command::new(program);
        command.arg("dev-broker").args(&arguments).stdout(Stdio::piped()).stdin(Stdio::null());
        if std::env::var_os("RINGMQ_LOG").is_none() {
            // That slaves lose their master is what people want to see here.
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
                    return Err(anyhow!("broker {number} did not start; its message is above"));
                }
            }
        };
        let address = ready.split(' ').find_map(|word| word.strip_prefix("listen="));
        let address = address.unwrap_or_default().to_owned();
        Ok(Member { number, arguments, child, address, ended: None })
    }

    /// Starts it again if it ended a while ago. Says what happens.
    fn look(&mut self) {
        let Ok(Some(_)) = self.child.try_wait() else { return };
        let ended = *self.ended.get_or_insert_with(|| {
            eprintln!(
                "broker {} has exited. If it was the master, another broker takes over. It \
                 restarts in {} s",
                self.number,
                RETURN.as_secs()
            );
            Instant::now()
        });
        if ended.elapsed() < RETURN {
            return;
        }
        let mut arguments = self.arguments.clone();
        let port = self.address.rsplit(':').next().unwrap_or("0");
        arguments.push(format!("--port={port}"));
        match Member::start(self.number, arguments) {
            Ok(member) => {
                eprintln!(
                    "broker {} has restarted and is catching up: pid {}",
                    self.number,
                    member.child.id()
                );
                let arguments = std::mem::take(&mut self.arguments);
                *self = Member { arguments, ..member };
            }
            Err(error) => {
                eprintln!("warning: {error:#}");
                self.ended = Some(Instant::now());
            }
        }
    }
}

fn stop(mut members: Vec<Member>, namesrv: NameServerHandle) -> anyhow::Result<()> {
    for member in &members {
        // One that has ended is not there.
        let _ = kill_process(Pid::from_child(&member.child), Signal::TERM);
    }
    for member in &mut members {
        member.child.wait().with_context(|| format!("waiting for broker {}", member.number))?;
    }
    namesrv.stop().context("the name server did not stop cleanly")
}

fn arguments(args: &Dev, data: &Path, number: u16, namesrv: SocketAddr) -> Vec<String> {
    let port = |first: u16| if first == 0 { 0 } else { first.saturating_add(number) };
    let mut arguments = vec![
        format!("--broker-id={number}"),
        format!("--role={}", if number == 0 { "sync_master" } else { "slave" }),
        format!("--data-dir={}", data.join(format!("broker-{number}")).display()),
        format!("--namesrv={namesrv}"),
        format!("--listen={}", args.listen),
        format!("--http-listen={}", SocketAddr::new(args.listen, port(args.http_port))),
        format!("--flush={}", if args.flush == Flush::Sync { "sync" } else { "async" }),
        "--auto-create-topics=true".to_owned(),
    ];
    arguments.extend(args.insecure.then(|| "--insecure".to_owned()));
    arguments.extend(args.advertise.iter().map(|host| format!("--advertise={host}")));
    if number == 0 {
        arguments.extend(args.shards.map(|shards| format!("--shards={shards}")));
    }
    arguments
}

fn start(args: &Dev, data: &Path) -> anyhow::Result<(NameServerHandle, Vec<Member>)> {
    let namesrv = NameServer::start(NamesrvConfig {
        listen: SocketAddr::new(args.listen, args.namesrv_port),
        insecure: args.insecure,
        controller: 1,
        data_dir: data.join("name-server"),
        ..NamesrvConfig::default()
    })
    .context(NAMESRV_FAILED)?;
    let address = ringmq_quickstart::servers::from_here(namesrv.address());
    let member = |number: u16| {
        let mut arguments = arguments(args, data, number, address);
        let port = if args.broker_port == 0 { 0 } else { args.broker_port.saturating_add(number) };
        let all = arguments.clone();
        arguments.push(format!("--port={port}"));
        Ok(Member { arguments: all, ..Member::start(number, arguments)? })
    };
    let members = (0..args.brokers).map(member).collect::<anyhow::Result<Vec<_>>>()?;
    Ok((namesrv, members))
}

/// Runs the servers until they are interrupted.
pub(super) fn run(args: &Dev, data: &Path, global: &Global) -> Result<(), Failure> {
    if data.join("ringmq.toml").exists() {
        let message = format!("{} has the messages of one broker", data.display());
        return Err(Failure::new(message, "choose another directory with --data"));
    }
    with_client(async {
        let mut interrupt = Interrupt::listen()?;
        let (namesrv, mut members) = joined(Ok(start(args, data)))?;
        let address = ringmq_quickstart::servers::from_here(namesrv.address());
        wait_for_copies(&members, address).await;
        let gateway = dev::start_gateway(args, address).await;
        let dashboard = dev::start_dashboard(args, address).await;
        let greeted = output::print(&if global.output == output::Form::Json {
            let brokers: Vec<_> = members.iter().map(|member| member.address.clone()).collect();
            dev::addresses_json(address, &brokers, gateway.as_ref(), dashboard.as_ref())
        } else {
            greeting(&members, address, data, gateway.as_ref(), dashboard.as_ref())
        });
        while greeted.is_ok() {
            tokio::select! {
                () = interrupt.wait() => break,
                () = tokio::time::sleep(LOOK) => members.iter_mut().for_each(Member::look),
            }
        }
        if !global.quiet {
            eprintln!("stopping: the brokers finish their work and make it durable");
        }
        drop(dashboard);
        if let Some(gateway) = gateway
            && let Err(error) = gateway.stop().await
        {
            eprintln!(
                "warning: the last messages of RocketMQ, MQTT or JMS clients may not be stored: {error}"
            );
        }
        joined(tokio::task::spawn_blocking(move || stop(members, namesrv)).await)?;
        greeted
    })
}

/// Waits until every broker has every message. Without a copy, sends would say that there is none.
async fn wait_for_copies(members: &[Member], namesrv: SocketAddr) {
    let begun = Instant::now();
    while begun.elapsed() < COPY {
        if let Ok(client) = ringmq::Client::connect(namesrv.to_string()).await
            && let Ok(status) = client.admin().controller().await
            && status.sets.iter().any(|set| {
                let in_sync = set.replicas.iter().filter(|replica| replica.in_sync).count();
                set.master.is_some() && set.electing.is_none() && in_sync == members.len()
            })
        {
            return;
        }
        tokio::time::sleep(LOOK).await;
    }
    eprintln!("warning: a broker is still catching up with the master");
}

fn greeting(
    members: &[Member],
    namesrv: SocketAddr,
    data: &Path,
    gateway: Option<&ringmq_gateway::Running>,
    dashboard: Option<&ringmq_dashboard::Running>,
) -> String {
    let ringmq = dev::command(namesrv);
    let brokers = members.iter().map(|member| {
        let role = if member.number == 0 { "" } else { "replicates the master" };
        let line = format!(
            "  broker {}     {}  pid {}  {role}",
            member.number,
            member.address,
            member.child.id()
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
         Kill one broker meanwhile. Nothing is lost, and no command fails. It returns by itself:\n\
         \x20 kill -9 {}\n\
         \x20 {ringmq} cluster controller    # shows the master\n\n\
         Ctrl-C stops; messages stay.\n",
        members.len(),
        brokers.collect::<String>(),
        dev::dashboard_line(dashboard) + &dev::http_api_line(gateway),
        data.display(),
        members.first().map_or(0, |member| member.child.id()),
    )
}
