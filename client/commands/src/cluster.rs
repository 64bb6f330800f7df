//! `cluster`.

mod forget;
mod moves;

use ringmq::{Admin, BrokerStatus, ErrorKind, ShardStatus, SlaveStatus};
use ringmq_args::{ClusterVerb, Global};
use ringmq_gateway_base::homes;
use ringmq_inspect::cluster::{Health, NoResponse, Offline, Probe, Replication};
use ringmq_inspect::findings::{self, Finding, Kind};
use ringmq_inspect::text::quoted;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, age, age_or_dash, bytes, milliseconds};
use serde::Serialize;

use super::fixed;
use super::{admin, left, reach, servers_of};

pub(super) async fn run(verb: &ClusterVerb, global: &Global) -> Result<(), Failure> {
    let admin = match verb {
        // These are about name servers: no broker has to be there.
        ClusterVerb::Controller
        | ClusterVerb::Failover { .. }
        | ClusterVerb::Isr { alone: false, .. } => {
            reach(&servers_of(global)?, global, false).await?.admin()
        }
        _ => admin(global).await?,
    };
    match verb {
        ClusterVerb::Controller => super::controller::show(&admin, global).await,
        ClusterVerb::Failover { set, to, accept_loss } => {
            super::failover::run(&admin, set, *to, *accept_loss, global).await
        }
        ClusterVerb::Brokers => brokers(&admin, global).await,
        ClusterVerb::Clients(args) => super::clients::run(args, &admin, global).await,
        ClusterVerb::Status => status(&admin, global).await,
        ClusterVerb::Drain { broker } => drain(broker, &admin, global).await,
        ClusterVerb::Rebalance { topics, options } => {
            moves::rebalance(topics, options, &admin, global).await
        }
        ClusterVerb::Retire { broker, to, options } => {
            moves::retire(broker, to, options, &admin, global).await
        }
        ClusterVerb::Moves { topic, cancel } => {
            moves::list(topic.as_deref(), *cancel, &admin, global).await
        }
        ClusterVerb::Finalize => finalize(&admin, global).await,
        ClusterVerb::Undrain { broker } => {
            admin.undrain(broker).await.map_err(no_broker)?;
            if !global.quiet {
                eprintln!("{broker} accepts new messages and topics again");
            }
            Ok(())
        }
        ClusterVerb::Demote { broker } => {
            admin.demote(broker).await.map_err(no_broker)?;
            if !global.quiet {
                let name = quoted(broker);
                eprintln!("{broker} has no master: `ringmq cluster promote {name}` makes one");
            }
            Ok(())
        }
        ClusterVerb::Isr { set, alone } => {
            if *alone {
                super::controller::go_on_alone(&admin, set, global).await
            } else {
                super::controller::in_sync(&admin, set, global).await
            }
        }
        ClusterVerb::Promote { broker, number, force } => {
            admin.promote(broker, *number, *force).await.map_err(|error| {
                let has_controller = error.kind() == ringmq::ErrorKind::Unsupported;
                let mut failure = no_broker(error);
                if has_controller || failure.exit == Exit::Denied {
                    failure.advice = String::new();
                } else if failure.exit != Exit::NotFound && !force {
                    failure.advice = "add --force only if no other broker of the replica set will \
                                      return: messages that only they have are lost"
                        .to_owned();
                }
                failure
            })?;
            if !global.quiet {
                eprintln!("{broker} has a new master");
            }
            Ok(())
        }
        ClusterVerb::Forget { broker, number: Some(number), .. } => {
            forget::replica(broker, *number, &admin, global).await
        }
        ClusterVerb::Forget { broker, number: None, force, delete_topics } => {
            forget::set(broker, (*force, *delete_topics), &admin, global).await
        }
    }
}

async fn finalize(admin: &Admin, global: &Global) -> Result<(), Failure> {
    let effect = "makes the data directories of all brokers unreadable for 0.3.0";
    ringmq_terminal::confirm::destructive(effect, global.yes)?;
    admin.finalize_upgrade().await?;
    if !global.quiet {
        eprintln!("the upgrade is finalized");
    }
    Ok(())
}

/// What to try when a broker has another name.
pub(super) const BROKERS_ADVICE: &str = "`ringmq cluster status` lists the brokers";

/// The failure of a command that names a broker: "not found" means the broker.
fn no_broker(error: ringmq::Error) -> Failure {
    let mut failure = Failure::from(error);
    if failure.exit == Exit::NotFound {
        failure.advice = BROKERS_ADVICE.to_owned();
    }
    failure
}

/// The failure of a command whose user may not see something.
pub(super) fn denied(refusal: &NoResponse) -> Failure {
    let advice = "ask the administrator of the cluster for this permission";
    Failure { exit: Exit::Denied, ..Failure::new(refusal.why.as_str(), advice) }
}

async fn drain(broker: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    admin.drain(broker).await.map_err(no_broker)?;
    if !global.quiet {
        eprintln!(
            "{broker} accepts no new messages or topics; `ringmq cluster status` shows how much \
             is left to consume"
        );
        let topics = fixed::topics_on(admin, broker).await;
        if !topics.is_empty() {
            let topics = fixed::named(&topics);
            eprintln!(
                "it still accepts messages of fixed topics, which need this broker: {topics}"
            );
        }
        let topics = homes::topics_on(admin, broker).await.join(", ");
        if !topics.is_empty() {
            eprintln!(
                "warning: it keeps the gateways' state ({topics}). Without \
                 it, MQTT sessions and retained messages are lost: `ringmq cluster retire` moves them"
            );
        }
    }
    Ok(())
}

#[derive(Default, Serialize)]
struct BrokerRow {
    cluster: String,
    broker: String,
    broker_id: u32,
    /// Number of the broker in its set, if it is a slave.
    number: Option<u32>,
    role: &'static str,
    address: String,
    shards: u16,
    topics: u32,
    topics_version: u64,
    instance: u64,
    last_heartbeat_ms: u64,
}

impl From<&BrokerStatus> for BrokerRow {
    fn from(status: &BrokerStatus) -> BrokerRow {
        BrokerRow {
            cluster: status.cluster.clone(),
            broker: status.broker.clone(),
            broker_id: status.broker_id,
            number: status.broker_id.checked_sub(1),
            role: if status.broker_id == 0 { "master" } else { "slave" },
            address: status.address.clone(),
            shards: status.shards,
            topics: status.topics,
            topics_version: status.version,
            instance: status.instance,
            last_heartbeat_ms: milliseconds(status.idle),
        }
    }
}

const BROKER_COLUMNS: &[Column<BrokerRow>] = &[
    Column::text("CLUSTER", |row: &BrokerRow| row.cluster.clone()),
    Column::text("BROKER", |row: &BrokerRow| row.broker.clone()),
    Column::text("ROLE", |row: &BrokerRow| row.role.to_owned()),
    Column::text("ADDRESS", |row: &BrokerRow| row.address.clone()),
    Column::number("SHARDS", |row: &BrokerRow| row.shards.to_string()),
    Column::number("TOPICS", |row: &BrokerRow| row.topics.to_string()),
    Column::number("HEARTBEAT", |row: &BrokerRow| format!("{}ms ago", row.last_heartbeat_ms)),
    Column::number("ID", |row: &BrokerRow| row.broker_id.to_string()).wide(),
    Column::number("VERSION", |row: &BrokerRow| row.topics_version.to_string()).wide(),
    Column::text("INSTANCE", |row: &BrokerRow| format!("{:016x}", row.instance)).wide(),
];

async fn brokers(admin: &Admin, global: &Global) -> Result<(), Failure> {
    let rows: Vec<BrokerRow> = admin.brokers().await?.iter().map(BrokerRow::from).collect();
    output::list(global.output, "brokers", &rows, BROKER_COLUMNS)
}

#[derive(Default, Serialize)]
pub(super) struct StatusRow {
    #[serde(flatten)]
    broker: BrokerRow,
    state: String,
    /// For how long the broker has not been connected to the name servers.
    away_ms: Option<u64>,
    topics_lost: u32,
    drained: bool,
    /// Messages that groups have not consumed, and delayed messages that wait.
    messages_behind: u64,
    uptime_ms: u64,
    messages_in: u64,
    messages_out: u64,
    bytes_in: u64,
    bytes_out: u64,
    queues: u64,
    connections: u64,
    log_bytes: u64,
    shard_states: Vec<ShardRow>,
}

#[derive(Serialize)]
struct ShardRow {
    shard: u16,
    epoch: u32,
    appended_bytes: u64,
    written_bytes: u64,
    flushed_bytes: u64,
    messages_in: u64,
    messages_out: u64,
    queues: u32,
    connections: u32,
    failed: Option<String>,
    damaged_bytes: u64,
    damaged_messages: u64,
    refuses: Option<String>,
    log_bytes: u64,
    queues_set_back: u64,
    /// CPU time of the thread that runs the shard.
    busy_ms: u64,
    slaves: Vec<SlaveRow>,
}

#[derive(Serialize)]
struct SlaveRow {
    number: u32,
    address: String,
    in_sync: bool,
    lacks_bytes: u64,
    behind_ms: u64,
}

impl From<&ShardStatus> for ShardRow {
    fn from(status: &ShardStatus) -> ShardRow {
        ShardRow {
            shard: status.shard,
            epoch: status.epoch,
            appended_bytes: status.appended,
            written_bytes: status.written,
            flushed_bytes: status.flushed,
            messages_in: status.messages_in,
            messages_out: status.messages_out,
            queues: status.queues,
            connections: status.connections,
            failed: status.failed.clone(),
            damaged_bytes: status.damaged_bytes,
            damaged_messages: status.damaged_messages,
            refuses: status.refuses.clone(),
            log_bytes: status.log_bytes,
            queues_set_back: status.queues_set_back,
            busy_ms: milliseconds(status.busy),
            slaves: status.slaves.iter().map(SlaveRow::from).collect(),
        }
    }
}

impl From<&SlaveStatus> for SlaveRow {
    fn from(status: &SlaveStatus) -> SlaveRow {
        SlaveRow {
            number: status.number,
            address: status.address.clone(),
            in_sync: status.is_in_sync,
            lacks_bytes: status.lacks,
            behind_ms: milliseconds(status.behind),
        }
    }
}

/// A state as tables and errors show it. JSON keeps the released prefixes, which scripts compare.
fn displayed(state: &str) -> String {
    const PREFIXES: [(&str, &str); 4] = [
        ("away", "offline"),
        ("copies nothing", "not replicating"),
        ("messages are damaged", "messages are corrupt"),
        ("refuses messages", "rejects messages"),
    ];
    PREFIXES
        .iter()
        .find_map(|&(json, term)| state.strip_prefix(json).map(|rest| format!("{term}{rest}")))
        .unwrap_or_else(|| state.to_owned())
}

/// A broker that has not responded has no uptime, and its counters are unknown.
fn counter(row: &StatusRow, messages: u64) -> String {
    if row.uptime_ms == 0 { "-".to_owned() } else { messages.to_string() }
}

const STATUS_COLUMNS: &[Column<StatusRow>] = &[
    Column::text("BROKER", |row: &StatusRow| row.broker.broker.clone()),
    Column::text("ROLE", |row: &StatusRow| match row.broker.number {
        Some(number) => format!("slave {number}"),
        None => row.broker.role.to_owned(),
    }),
    Column::text("ADDRESS", |row: &StatusRow| row.broker.address.clone()),
    Column::text("STATE", |row: &StatusRow| displayed(&row.state)),
    Column::number("SHARDS", |row: &StatusRow| row.broker.shards.to_string()),
    Column::number("TOPICS", |row: &StatusRow| row.broker.topics.to_string()),
    Column::number("IN", |row: &StatusRow| counter(row, row.messages_in)),
    Column::number("OUT", |row: &StatusRow| counter(row, row.messages_out)),
    Column::number("UPTIME", |row: &StatusRow| {
        let uptime = std::time::Duration::from_millis(row.uptime_ms);
        age_or_dash(Some(uptime).filter(|uptime| !uptime.is_zero()))
    }),
    Column::text("CLUSTER", |row: &StatusRow| row.broker.cluster.clone()).wide(),
    Column::number("QUEUES", |row: &StatusRow| row.queues.to_string()).wide(),
    Column::number("CONNECTIONS", |row: &StatusRow| row.connections.to_string()).wide(),
    Column::number("LOG", |row: &StatusRow| bytes(row.log_bytes)).wide(),
    Column::number("BYTES IN", |row: &StatusRow| bytes(row.bytes_in)).wide(),
    Column::number("BYTES OUT", |row: &StatusRow| bytes(row.bytes_out)).wide(),
];

/// The state of every broker.
pub(super) struct States {
    pub(super) rows: Vec<StatusRow>,
    health: Health,
}

pub(super) async fn states(admin: &Admin) -> Result<States, Failure> {
    let mut health = Health::ask(admin).await?;
    for Probe { status, shards, .. } in &mut health.probes {
        if let Some(shard) = shards.iter_mut().flatten().find(|shard| shard.drained) {
            shard.behind += left::not_begun(admin, &health.roster.connected, status).await?;
        }
    }
    let connected = health.probes.iter().map(|probe| connected_row(probe, &health));
    let mut rows: Vec<_> = connected.chain(health.roster.offline.iter().map(offline_row)).collect();
    rows.sort_by_key(|row| (row.broker.broker.clone(), row.broker.broker_id));
    Ok(States { rows, health })
}

async fn status(admin: &Admin, global: &Global) -> Result<(), Failure> {
    let States { rows, health } = states(admin).await?;
    output::list(global.output, "brokers", &rows, STATUS_COLUMNS)?;
    if rows.is_empty() {
        let namesrv = servers_of(global)?.shown;
        return Err(Failure {
            exit: Exit::Unreachable,
            message: format!("no broker is registered with the name server {namesrv}"),
            advice: "start a broker with --namesrv, or `ringmq dev`, which runs both".to_owned(),
        });
    }
    let findings = findings::of_brokers(&health);
    let mut failures = health.probes.iter().filter_map(|probe| probe.shards.as_ref().err());
    let refusal = failures.find(|failure| failure.kind == ErrorKind::Denied);
    let failure = failure(&findings, Exit::Unreachable)
        .or_else(|| refusal.map(denied))
        .or_else(|| failure(&findings, Exit::Failed));
    failure.map_or(Ok(()), Err)
}

/// The exit code of `cluster status` for a finding. Only `doctor` reports the other kinds.
fn exit_code(kind: Kind) -> Exit {
    match kind {
        Kind::BrokerOffline | Kind::BrokerUnresponsive | Kind::NoMaster => Exit::Unreachable,
        Kind::ShardFailed
        | Kind::RejectsMessages
        | Kind::Corruption
        | Kind::MessagesLost
        | Kind::SlaveFull
        | Kind::NotReplicating => Exit::Failed,
        _ => Exit::Done,
    }
}

/// Names all findings with this exit code, and gives the advice of the most urgent one.
fn failure(findings: &[Finding], exit: Exit) -> Option<Failure> {
    let found: Vec<&Finding> = findings.iter().filter(|it| exit_code(it.kind) == exit).collect();
    let advice = found.first()?.advice.clone();
    let sentence = |it: &&Finding| {
        let link = if it.found.starts_with("offline") { " is" } else { ":" };
        format!("{}{link} {}", it.subject, it.found)
    };
    let message = found.iter().map(sentence).collect::<Vec<_>>().join("; ");
    Some(Failure { exit, message, advice })
}

fn offline_row(offline: &Offline) -> StatusRow {
    let away_ms = offline.absent.map_or(0, milliseconds);
    let only_at_controller = || BrokerRow {
        broker: offline.set.clone(),
        broker_id: offline.number.map_or(0, |number| number.saturating_add(1)),
        number: offline.number,
        role: "slave",
        address: offline.address.clone(),
        last_heartbeat_ms: away_ms,
        ..BrokerRow::default()
    };
    let state = match offline.absent {
        _ if offline.is_running => "away: not registered with the name servers".to_owned(),
        Some(absent) => format!("away for {}", age(absent)),
        None => "away".to_owned(),
    };
    StatusRow {
        broker: offline.listed.as_ref().map_or_else(only_at_controller, BrokerRow::from),
        state,
        away_ms: Some(away_ms),
        topics_lost: offline.listed.as_ref().map_or(0, |listed| listed.topics_lost),
        ..StatusRow::default()
    }
}

fn connected_row(probe: &Probe, health: &Health) -> StatusRow {
    let broker = &probe.status;
    let shards = probe.shards.clone().map_err(|failure| match failure.kind {
        ErrorKind::Denied => "shows its state to other users only".to_owned(),
        _ => failure.why,
    });
    let mut row = status_row(broker, shards);
    if let Some(number) = row.broker.number {
        row.state = slave_state(probe, health.replication(&broker.broker, number));
    } else if health.roster.is_disputed(&broker.broker) {
        row.state = "two brokers claim to be the master".to_owned();
    }
    row
}

fn slave_state(slave: &Probe, replication: Replication) -> String {
    let state = match replication {
        Replication::InSync => "in sync".to_owned(),
        Replication::Behind(lacks) => format!("behind by {}", bytes(lacks)),
        Replication::Detached => {
            "copies nothing: it is not connected to its master, or their logs conflict".to_owned()
        }
        Replication::NoMaster => "copies nothing: it has no master".to_owned(),
        Replication::Unknown(why) => format!("unknown: {why}"),
    };
    match (&slave.report, findings::full_slave(slave)) {
        (Err(failure), _) if !failure.is_refusal() => failure.why.clone(),
        (_, Some(full)) => format!("{state}: {full}"),
        (_, None) => state,
    }
}

fn status_row(broker: &BrokerStatus, asked: Result<Vec<ShardStatus>, String>) -> StatusRow {
    let (state, shards) = match asked {
        Err(error) => (error, Vec::new()),
        Ok(shards) => {
            let failed = shards.iter().filter(|shard| shard.failed.is_some()).count();
            let is_damaged =
                |shard: &ShardStatus| shard.damaged_bytes > 0 || shard.damaged_messages > 0;
            let damaged = shards.iter().filter(|shard| is_damaged(shard)).count();
            let refuses = shards.iter().find_map(|shard| shard.refuses.as_deref());
            let set_back: u64 = shards.iter().map(|shard| shard.queues_set_back).sum();
            let state = match (failed, damaged) {
                (0, _) if refuses.is_some() => {
                    format!("refuses messages: {}", refuses.unwrap_or_default())
                }
                (0, 0) if shards.iter().any(|shard| shard.drained) => {
                    let left: u64 = shards.iter().map(|shard| shard.behind).sum();
                    format!("drained, {} left to consume", output::count(left, "message"))
                }
                (0, 0) if broker.topics_lost > 0 => format!(
                    "came back without the messages of {}: it has a different data directory",
                    output::count(broker.topics_lost.into(), "topic")
                ),
                (0, 0) if set_back > 0 => format!(
                    "lost the newest messages of {set_back} queues: its data directory is out of \
                     date"
                ),
                (0, 0) => "ok".to_owned(),
                (0, _) => format!("messages are damaged in {damaged} of {} shards", shards.len()),
                _ => format!("{failed} of {} shards do not write", shards.len()),
            };
            (state, shards)
        }
    };
    let sum = |figure: fn(&ShardStatus) -> u64| shards.iter().map(figure).sum();
    StatusRow {
        broker: BrokerRow::from(broker),
        state,
        away_ms: None,
        topics_lost: broker.topics_lost,
        drained: shards.iter().any(|shard| shard.drained),
        messages_behind: sum(|shard| shard.behind),
        uptime_ms: shards.iter().map(|shard| milliseconds(shard.uptime)).max().unwrap_or(0),
        messages_in: sum(|shard| shard.messages_in),
        messages_out: sum(|shard| shard.messages_out),
        bytes_in: sum(|shard| shard.bytes_in),
        bytes_out: sum(|shard| shard.bytes_out),
        queues: sum(|shard| u64::from(shard.queues)),
        connections: sum(|shard| u64::from(shard.connections)),
        log_bytes: sum(|shard| shard.log_bytes),
        shard_states: shards.iter().map(ShardRow::from).collect(),
    }
}
