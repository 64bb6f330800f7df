//! `cluster`.

use ringmq::{Admin, BrokerStatus, ErrorKind, ReplicaStatus, ShardStatus, SlaveStatus};
use ringmq_gateway::homes;
use serde::Serialize;

use super::doctor::Known;
use super::fixed;
use super::{admin, left, reach, servers_of};
use crate::args::{ClusterVerb, Global};
use crate::confirm;
use crate::failure::{Exit, Failure, chain};
use crate::output::{self, Column, age, age_or_dash, bytes, milliseconds};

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
                eprintln!("{broker} has no master: `ringmq cluster promote {broker}` makes one");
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
        ClusterVerb::Forget { broker, number, force, delete_topics } => {
            let lost =
                if *delete_topics { fixed::only_on(&admin, broker).await } else { Vec::new() };
            if !lost.is_empty() {
                let effect = format!(
                    "permanently deletes {}, also on {broker} if it returns",
                    fixed::named(&lost)
                );
                confirm::destructive(&effect, global.yes)?;
            }
            let name = match number {
                Some(number) => {
                    admin.forget_replica(broker, *number).await.map_err(no_broker)?;
                    format!("replica {number} of {broker}")
                }
                None => forget(broker, *force, &lost, &admin).await.map(|()| broker.clone())?,
            };
            if !global.quiet {
                eprintln!("{name} is forgotten until it connects again");
                if !lost.is_empty() {
                    eprintln!("deleted {}", fixed::named(&lost));
                }
                if let Some(topics) = fixed::Survey::of(&admin).await.missing.get(broker) {
                    let (topics, advice) = (fixed::named(topics), fixed::advice(broker));
                    eprintln!(
                        "sends to its queues of fixed topics still fail ({topics}): {advice}"
                    );
                }
            }
            Ok(())
        }
    }
}

/// Forgets a whole replica set, and deletes the topics in `lost`.
async fn forget(broker: &str, force: bool, lost: &[String], admin: &Admin) -> Result<(), Failure> {
    let topics = homes::topics_on(admin, broker).await;
    if !topics.is_empty() && !force {
        let message = format!("{broker} has the gateways' state: {}", topics.join(", "));
        let advice = "start it again, or move its data directory to another host; with --force, \
                      MQTT sessions and retained messages are lost, and gateways start anew";
        return Err(Failure::new(message, advice));
    }
    let is_remembered = !topics.is_empty() || !lost.is_empty();
    match admin.forget_broker(broker).await {
        // Name servers also forget by themselves, and gateways and layouts do not.
        Err(error) if error.kind() == ringmq::ErrorKind::NotFound && is_remembered => {}
        forgotten => forgotten.map_err(no_broker)?,
    }
    // Without a master nothing can be changed, and a broker that takes this name has no such topics.
    if !topics.is_empty() && admin.brokers().await?.iter().any(|other| other.broker_id == 0) {
        homes::give_up(admin, &topics).await?;
    }
    for topic in lost {
        admin.delete_topic(topic).await?;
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
                "warning: it keeps the gateways' state, which does not move ({topics}). Without \
                 it, MQTT sessions and retained messages are lost: move its data directory instead"
            );
        }
    }
    Ok(())
}

#[derive(Serialize)]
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

#[derive(Serialize)]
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
    /// Its disk has less room than it needs to take messages.
    #[serde(skip)]
    is_full: bool,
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
    Column::number("IN", |row: &StatusRow| row.messages_in.to_string()),
    Column::number("OUT", |row: &StatusRow| row.messages_out.to_string()),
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
    /// Which of them do not answer.
    pub(super) silent: Vec<String>,
    /// Why one of them does not show its state to this user.
    refusal: Option<ringmq::Error>,
}

pub(super) async fn states(admin: &Admin) -> Result<States, Failure> {
    let mut rows = Vec::new();
    let mut silent = Vec::new();
    let mut refusal = None;
    let asking = admin.brokers().await?.into_iter().map(async |broker| {
        // One broker that does not answer must not hide the others.
        let asked = match broker.broker_id {
            0 => admin.shards(&broker.broker).await,
            _ => Ok(Vec::new()),
        };
        (broker, asked)
    });
    let mut answers = futures_util::future::join_all(asking).await;
    let brokers: Vec<BrokerStatus> = answers.iter().map(|(broker, _)| broker.clone()).collect();
    for (broker, asked) in &mut answers {
        if let Ok(shards) = asked
            && let Some(shard) = shards.iter_mut().find(|shard| shard.drained)
        {
            shard.behind += left::not_begun(admin, &brokers, broker).await?;
        }
    }
    let away = admin.brokers_away().await?;
    // The name servers may drop a broker while it is asked.
    let is_away = |broker: &BrokerStatus| {
        away.iter().any(|b| (&b.broker, b.broker_id) == (&broker.broker, broker.broker_id))
    };
    for (broker, asked) in answers.into_iter().filter(|(broker, _)| !is_away(broker)) {
        let asked = asked.map_err(|error| {
            if error.kind() == ErrorKind::Denied {
                refusal = Some(error);
                return "shows its state to other users only".to_owned();
            }
            silent.push(format!("{} does not respond", broker.broker));
            chain(&error)
        });
        rows.push(status_row(&broker, asked));
    }
    for broker in away {
        let state = format!("away for {}", age(broker.idle));
        let which = match broker.broker_id {
            0 => broker.broker.clone(),
            slave => format!("slave {} of {}", slave - 1, broker.broker),
        };
        silent.push(format!("{which} is {}", displayed(&state)));
        let mut row = status_row(&broker, Err(state));
        row.away_ms = Some(milliseconds(broker.idle));
        rows.push(row);
    }
    complete(&mut rows, &mut silent, admin).await;
    rows.sort_by_key(|row| (row.broker.broker.clone(), row.broker.broker_id));
    say_what_slaves_lack(&mut rows);
    say_which_slaves_are_full(&mut rows, &brokers, admin).await;
    Ok(States { rows, silent, refusal })
}

/// Name servers list one master and each slave by its number, so a master that was replaced is not
/// listed, and one that was a slave before may be listed twice. The controller knows them by number.
async fn complete(rows: &mut Vec<StatusRow>, silent: &mut Vec<String>, admin: &Admin) {
    let here = |rows: &[StatusRow], set: &str, address: &str| {
        let is_it = |row: &StatusRow| row.broker.broker == set && row.broker.address == address;
        rows.iter().any(|row| is_it(row) && row.away_ms.is_none())
    };
    let is_twice = |row: &StatusRow| {
        row.away_ms.is_some() && here(rows, &row.broker.broker, &row.broker.address)
    };
    let twice: Vec<_> = rows.iter().map(is_twice).collect();
    let mut twice = twice.into_iter();
    rows.retain(|_| !twice.next().unwrap_or_default());
    // Without a controller, there is nothing to add.
    let sets = admin.controller().await.map(|controller| controller.sets).unwrap_or_default();
    for set in &sets {
        for replica in set.replicas.iter().filter(|replica| super::controller::is_silent(replica)) {
            let (number, name) = (replica.number, &set.name);
            let is_it = |row: &StatusRow| {
                row.broker.broker == *name
                    && (row.broker.number == Some(number) || row.broker.address == replica.address)
            };
            if !rows.iter().any(is_it) {
                let state =
                    replica.idle.map_or("away".to_owned(), |i| format!("away for {}", age(i)));
                silent.push(format!("slave {number} of {name} is {}", displayed(&state)));
                rows.push(StatusRow::away(name, replica, state));
            }
        }
        if let Some((fault, _)) = super::controller::fault(set) {
            silent.push(format!("{name}: {fault}", name = set.name));
        }
    }
}

async fn status(admin: &Admin, global: &Global) -> Result<(), Failure> {
    let States { rows, silent, refusal } = states(admin).await?;
    output::list(global.output, "brokers", &rows, STATUS_COLUMNS)?;
    if rows.is_empty() {
        let namesrv = servers_of(global)?.shown;
        return Err(Failure {
            exit: Exit::Unreachable,
            message: format!("no broker is registered with the name server {namesrv}"),
            advice: "start a broker with --namesrv, or `ringmq dev`, which runs both".to_owned(),
        });
    }
    if !silent.is_empty() {
        let advice = "start it again; its messages are still there";
        return Err(Failure { exit: Exit::Unreachable, ..Failure::new(silent.join(", "), advice) });
    }
    if let Some(error) = refusal {
        return Err(error.into());
    }
    // Damage and loss in the past do not count: they cannot be repaired, and would hide a new
    // fault.
    let takes_messages = |row: &StatusRow| {
        row.shard_states.iter().all(|shard| shard.failed.is_none() && shard.refuses.is_none())
    };
    let refusing: Vec<&StatusRow> = rows.iter().filter(|row| !takes_messages(row)).collect();
    if refusing.is_empty() {
        return Ok(());
    }
    let name = |row: &&StatusRow| format!("{} {}", row.broker.broker, displayed(&row.state));
    let message = refusing.iter().map(name).collect::<Vec<_>>().join("; ");
    let has_slaves =
        |row: &&&StatusRow| row.shard_states.iter().any(|shard| !shard.slaves.is_empty());
    let full = refusing.iter().filter(|row| row.is_full).find(has_slaves);
    let advice = full.map_or_else(
        || {
            "see its log; `ringmq cluster controller` shows whether name servers are missing"
                .to_owned()
        },
        |row| {
            let name = &row.broker.broker;
            format!(
                "`ringmq cluster failover {name}` makes a slave the master, which may have free \
                 disk space"
            )
        },
    );
    Err(Failure::new(message, advice))
}

impl StatusRow {
    /// A replica that only the controller knows.
    fn away(set: &str, replica: &ReplicaStatus, state: String) -> StatusRow {
        let broker = BrokerRow {
            cluster: String::new(),
            broker: set.to_owned(),
            broker_id: replica.number + 1,
            number: Some(replica.number),
            role: "slave",
            address: replica.address.clone(),
            shards: 0,
            topics: 0,
            topics_version: 0,
            instance: 0,
            last_heartbeat_ms: replica.idle.map_or(0, milliseconds),
        };
        StatusRow {
            broker,
            state,
            away_ms: Some(replica.idle.map_or(0, milliseconds)),
            topics_lost: 0,
            drained: false,
            messages_behind: 0,
            uptime_ms: 0,
            messages_in: 0,
            messages_out: 0,
            bytes_in: 0,
            bytes_out: 0,
            queues: 0,
            connections: 0,
            log_bytes: 0,
            shard_states: Vec::new(),
            is_full: false,
        }
    }
}

/// Only the master of a set knows how far its slaves are.
fn say_what_slaves_lack(rows: &mut [StatusRow]) {
    let mut known = std::collections::BTreeMap::<(String, u32), (bool, u64)>::new();
    for row in rows.iter() {
        for slave in row.shard_states.iter().flat_map(|shard| &shard.slaves) {
            let all = known.entry((row.broker.broker.clone(), slave.number)).or_insert((true, 0));
            *all = (all.0 && slave.in_sync, all.1 + slave.lacks_bytes);
        }
    }
    for row in rows.iter_mut().filter(|row| row.broker.broker_id > 0 && row.away_ms.is_none()) {
        let slave = (row.broker.broker.clone(), row.broker.broker_id - 1);
        if let Some(why) = row.shard_states.iter().find_map(|shard| shard.refuses.as_deref()) {
            row.state = format!("copies nothing: {why}");
            continue;
        }
        row.state = match known.get(&slave) {
            Some((true, _)) => "in sync".to_owned(),
            Some((false, lacks)) => format!("behind by {}", bytes(*lacks)),
            None => "copies nothing: it has no master".to_owned(),
        };
    }
}

/// A slave that is behind may lack room for the next file of its log.
async fn say_which_slaves_are_full(
    rows: &mut [StatusRow],
    brokers: &[BrokerStatus],
    admin: &Admin,
) {
    for row in rows.iter_mut().filter(|row| row.state.starts_with("behind")) {
        let is_it = |broker: &&BrokerStatus| {
            (&broker.broker, broker.broker_id) == (&row.broker.broker, row.broker.broker_id)
        };
        let Some(broker) = brokers.iter().find(is_it) else { continue };
        let report = admin.broker_report(broker).await.map_err(|error| chain(&error));
        if let Some(why) = Known::new(broker.clone(), report).lacks_room() {
            row.state = format!("{}: {why}", row.state);
        }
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
        is_full: shards.iter().any(|shard| shard.disk_free_bytes < shard.disk_reserve_bytes),
    }
}
