//! `cluster`: the status of brokers, and the commands that drain, promote and remove them.

mod forget;
mod learners;
mod moves;

use ringmq::{Admin, BrokerStatus, ErrorKind, ShardStatus, SlaveStatus};
use ringmq_args::{ClusterVerb, GlobalOptions};
use ringmq_gateway_base::table_locations;
use ringmq_inspect::cluster::{
    BrokerProbe, ClusterHealth, OfflineBroker, QueryFailure, ReplicaSyncState,
};
use ringmq_inspect::findings::{self, Finding, FindingKind};
use ringmq_inspect::text::{format_names, shell_quote};
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, age, age_or_dash, bytes, milliseconds};
use serde::Serialize;

use super::fixed_topics;
use super::{connect_admin, connect_name_servers, resolve_name_servers, unstarted_backlog};

pub(super) async fn run(verb: &ClusterVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = match verb {
        // These verbs need only the name servers, so no broker has to be online.
        ClusterVerb::Controller
        | ClusterVerb::Failover { .. }
        | ClusterVerb::Isr { alone: false, .. } => {
            connect_name_servers(&resolve_name_servers(global)?, global, false).await?.admin()
        }
        _ => connect_admin(global).await?,
    };
    match verb {
        ClusterVerb::Controller => super::controller::show(&admin, global).await,
        ClusterVerb::Failover { set, to, accept_loss } => {
            if *accept_loss {
                confirm_possible_loss(set, global)?;
            }
            super::failover::run(&admin, set, *to, *accept_loss, global).await
        }
        ClusterVerb::Brokers => list_brokers(&admin, global).await,
        ClusterVerb::Clients(args) => super::clients::run(args, &admin, global).await,
        ClusterVerb::Status => show_status(&admin, global).await,
        ClusterVerb::Drain { broker } => drain(broker, &admin, global).await,
        ClusterVerb::Rebalance { topics, options } => {
            moves::rebalance(topics, options, &admin, global).await
        }
        ClusterVerb::Retire { broker, to, options } => {
            moves::retire(broker, to, options, &admin, global).await
        }
        ClusterVerb::Moves { topic, cancel } => {
            moves::list_or_cancel_moves(topic.as_deref(), *cancel, &admin, global).await
        }
        ClusterVerb::Finalize => finalize_upgrade(&admin, global).await,
        ClusterVerb::Undrain { broker } => {
            admin.undrain(broker).await.map_err(with_unknown_broker_advice)?;
            global.print_status(format_args!("{broker} accepts new messages and topics again"));
            Ok(())
        }
        ClusterVerb::Demote { broker, force } => {
            if *force {
                confirm_possible_loss(broker, global)?;
            }
            let demoted =
                if *force { admin.force_demote(broker).await } else { admin.demote(broker).await };
            demoted.map_err(with_unknown_broker_advice)?;
            let name = shell_quote(broker);
            global.print_status(format_args!(
                "{broker} has no master: `ringmq cluster promote {name}` makes one"
            ));
            Ok(())
        }
        ClusterVerb::Isr { set, alone } => {
            if *alone {
                super::controller::continue_unreplicated(&admin, set, global).await
            } else {
                super::controller::show_isr(&admin, set, global).await
            }
        }
        ClusterVerb::Promote { broker, number, force } => {
            if *force {
                confirm_possible_loss(broker, global)?;
            }
            admin.promote(broker, *number, *force).await.map_err(|error| {
                let has_controller = error.kind() == ringmq::ErrorKind::Unsupported;
                let mut failure = with_unknown_broker_advice(error);
                if has_controller || failure.exit == CommandExit::Denied {
                    failure.advice = String::new();
                } else if failure.exit != CommandExit::NotFound && !force {
                    failure.advice = "add --force only if no other broker of the replica set will \
                                      return: messages that only they have are lost"
                        .to_owned();
                }
                failure
            })?;
            global.print_status(format_args!("{broker} has a new master"));
            Ok(())
        }
        ClusterVerb::Forget { broker, number: Some(number), .. } => {
            forget::forget_replica(broker, *number, &admin, global).await
        }
        ClusterVerb::Forget { broker, number: None, force, delete_topics } => {
            forget::forget_replica_set(broker, *force, *delete_topics, &admin, global).await
        }
    }
}

/// Asks before a master changes without the check that its successor has every message.
fn confirm_possible_loss(set: &str, global: &GlobalOptions) -> Result<(), CommandError> {
    let effect = format!("loses the messages that the next master of {set} does not have");
    ringmq_terminal::confirm::require_confirmation(&effect, global.yes)
}

async fn finalize_upgrade(admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let effect = "makes the data directories of all brokers unreadable for earlier releases";
    ringmq_terminal::confirm::require_confirmation(effect, global.yes)?;
    admin.finalize_upgrade().await?;
    global.print_status("the upgrade is finalized");
    Ok(())
}

/// The advice when no broker has the given name.
pub(super) const BROKERS_ADVICE: &str = "`ringmq cluster status` lists the brokers";

/// The failure of a command that names a broker: "not found" means the broker.
fn with_unknown_broker_advice(error: ringmq::Error) -> CommandError {
    let mut failure = CommandError::from(error);
    if failure.exit == CommandExit::NotFound {
        failure.advice = BROKERS_ADVICE.to_owned();
    }
    failure
}

/// The failure of a command whose user may not see something.
pub(super) fn permission_denied(rejection: &QueryFailure) -> CommandError {
    let advice = "ask the administrator of the cluster for this permission";
    CommandError {
        exit: CommandExit::Denied,
        ..CommandError::new(rejection.reason.as_str(), advice)
    }
}

async fn drain(broker: &str, admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    admin.drain(broker).await.map_err(with_unknown_broker_advice)?;
    if !global.quiet {
        eprintln!(
            "{broker} accepts no new messages or topics; `ringmq cluster status` shows how much \
             is left to consume"
        );
        eprintln!(
            "in topics that are not fixed, sends of its message groups fail until you undrain, \
             retire or forget it"
        );
        let topics = fixed_topics::topics_on(admin, broker).await;
        if !topics.is_empty() {
            let topics = format_names(&topics);
            eprintln!(
                "it still accepts messages of fixed topics, which need this broker: {topics}"
            );
        }
        let topics = table_locations::compacted_topics_on(admin, broker).await.join(", ");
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
    /// The replica number within the replica set, if the broker is a slave.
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

const BROKER_COLUMNS: &[ListColumn<BrokerRow>] = &[
    ListColumn::text("CLUSTER", |row: &BrokerRow| row.cluster.clone()),
    ListColumn::text("BROKER", |row: &BrokerRow| row.broker.clone()),
    ListColumn::text("ROLE", |row: &BrokerRow| row.role.to_owned()),
    ListColumn::text("ADDRESS", |row: &BrokerRow| row.address.clone()),
    ListColumn::number("SHARDS", |row: &BrokerRow| row.shards.to_string()),
    ListColumn::number("TOPICS", |row: &BrokerRow| row.topics.to_string()),
    ListColumn::number("HEARTBEAT", |row: &BrokerRow| format!("{}ms ago", row.last_heartbeat_ms)),
    ListColumn::number("ID", |row: &BrokerRow| row.broker_id.to_string()).wide(),
    ListColumn::number("VERSION", |row: &BrokerRow| row.topics_version.to_string()).wide(),
    ListColumn::text("INSTANCE", |row: &BrokerRow| format!("{:016x}", row.instance)).wide(),
];

async fn list_brokers(admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let rows: Vec<BrokerRow> = admin.brokers().await?.iter().map(BrokerRow::from).collect();
    output::list(global.output, "brokers", &rows, BROKER_COLUMNS)
}

#[derive(Default, Serialize)]
pub(super) struct BrokerStatusRow {
    #[serde(flatten)]
    broker: BrokerRow,
    state: String,
    rack: Option<String>,
    /// For how long the broker has not been connected to the name servers.
    away_ms: Option<u64>,
    topics_lost: u32,
    drained: bool,
    /// Messages that groups have not consumed, and pending delayed messages.
    messages_behind: u64,
    uptime_ms: u64,
    messages_in: u64,
    messages_out: u64,
    bytes_in: u64,
    bytes_out: u64,
    queues: u64,
    connections: u64,
    log_bytes: u64,
    shard_states: Vec<ShardStatusRow>,
    learners: Vec<learners::LearnerRow>,
}

#[derive(Serialize)]
struct ShardStatusRow {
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

impl From<&ShardStatus> for ShardStatusRow {
    fn from(status: &ShardStatus) -> ShardStatusRow {
        ShardStatusRow {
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
fn display_state(state: &str) -> String {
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
fn format_counter(row: &BrokerStatusRow, messages: u64) -> String {
    output::value_or_dash((row.uptime_ms > 0).then_some(messages))
}

const STATUS_COLUMNS: &[ListColumn<BrokerStatusRow>] = &[
    ListColumn::text("BROKER", |row: &BrokerStatusRow| row.broker.broker.clone()),
    ListColumn::text("ROLE", |row: &BrokerStatusRow| match row.broker.number {
        Some(number) => format!("slave {number}"),
        None => row.broker.role.to_owned(),
    }),
    ListColumn::text("ADDRESS", |row: &BrokerStatusRow| row.broker.address.clone()),
    ListColumn::text("RACK", |row: &BrokerStatusRow| output::value_or_dash(row.rack.as_ref()))
        .optional(),
    ListColumn::text("STATE", |row: &BrokerStatusRow| {
        // Further sentences are remedies, which are too long for a column.
        display_state(row.state.split(". ").next().unwrap_or_default())
    }),
    ListColumn::number("SHARDS", |row: &BrokerStatusRow| row.broker.shards.to_string()),
    ListColumn::number("TOPICS", |row: &BrokerStatusRow| row.broker.topics.to_string()),
    ListColumn::number("IN", |row: &BrokerStatusRow| format_counter(row, row.messages_in)),
    ListColumn::number("OUT", |row: &BrokerStatusRow| format_counter(row, row.messages_out)),
    ListColumn::number("UPTIME", |row: &BrokerStatusRow| {
        let uptime = std::time::Duration::from_millis(row.uptime_ms);
        age_or_dash(Some(uptime).filter(|uptime| !uptime.is_zero()))
    }),
    ListColumn::text("CLUSTER", |row: &BrokerStatusRow| row.broker.cluster.clone()).wide(),
    ListColumn::number("QUEUES", |row: &BrokerStatusRow| row.queues.to_string()).wide(),
    ListColumn::number("CONNECTIONS", |row: &BrokerStatusRow| row.connections.to_string()).wide(),
    ListColumn::number("LOG", |row: &BrokerStatusRow| bytes(row.log_bytes)).wide(),
    ListColumn::number("BYTES IN", |row: &BrokerStatusRow| bytes(row.bytes_in)).wide(),
    ListColumn::number("BYTES OUT", |row: &BrokerStatusRow| bytes(row.bytes_out)).wide(),
];

/// The state of every broker.
pub(super) struct BrokerStates {
    pub(super) rows: Vec<BrokerStatusRow>,
    health: ClusterHealth,
}

pub(super) async fn broker_states(admin: &Admin) -> Result<BrokerStates, CommandError> {
    let mut health = ClusterHealth::fetch(admin).await?;
    for BrokerProbe { status, shards, .. } in &mut health.probes {
        if let Some(shard) = shards.iter_mut().flatten().find(|shard| shard.drained) {
            shard.behind += unstarted_backlog::unstarted_backlog_on_drained(
                admin,
                &health.roster.connected,
                status,
            )
            .await?;
        }
    }
    let connected = health.probes.iter().map(|probe| connected_row(probe, &health));
    let mut rows: Vec<_> = connected.chain(health.roster.offline.iter().map(offline_row)).collect();
    rows.sort_by_key(|row| (row.broker.broker.clone(), row.broker.broker_id));
    Ok(BrokerStates { rows, health })
}

async fn show_status(admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let BrokerStates { rows, health } = broker_states(admin).await?;
    let is_json = global.output == output::OutputFormat::Json;
    let rows = if is_json { rows } else { learners::with_learner_lines(rows) };
    output::list(global.output, "brokers", &rows, STATUS_COLUMNS)?;
    // Brokers wait for a controller that does not form, so no advice about them would help.
    let is_waiting = rows.is_empty() || !health.roster.sets_without_master().is_empty();
    let controller = health.roster.controller.as_ref().filter(|_| is_waiting);
    controller.map_or(Ok(()), super::controller::check_quorum)?;
    if rows.is_empty() {
        let namesrv = resolve_name_servers(global)?.label;
        return Err(CommandError::unreachable(
            format!("no broker is registered with the name server {namesrv}"),
            "start a broker with --namesrv, or `ringmq dev`, which runs both",
        ));
    }
    let findings = findings::check_brokers(&health);
    let mut failures = health.probes.iter().filter_map(|probe| probe.shards.as_ref().err());
    let rejection = failures.find(|failure| failure.kind == ErrorKind::Denied);
    let failure = failure_from_findings(&findings, CommandExit::Unreachable)
        .or_else(|| rejection.map(permission_denied))
        .or_else(|| failure_from_findings(&findings, CommandExit::Failed));
    failure.map_or(Ok(()), Err)
}

/// The exit code of `cluster status` for a finding. Only `doctor` reports the other kinds.
fn exit_code_for_finding(kind: FindingKind) -> CommandExit {
    match kind {
        FindingKind::BrokerOffline | FindingKind::BrokerUnresponsive | FindingKind::NoMaster => {
            CommandExit::Unreachable
        }
        FindingKind::ShardFailed
        | FindingKind::RejectsMessages
        | FindingKind::UnderReplicated
        | FindingKind::Corruption
        | FindingKind::MessagesLost
        | FindingKind::SlaveFull
        | FindingKind::NotReplicating => CommandExit::Failed,
        _ => CommandExit::OutputClosed,
    }
}

/// Names all findings with this exit code, and gives the advice of the most urgent one.
fn failure_from_findings(findings: &[Finding], exit: CommandExit) -> Option<CommandError> {
    let found: Vec<&Finding> =
        findings.iter().filter(|it| exit_code_for_finding(it.kind) == exit).collect();
    let advice = found.first()?.advice.clone();
    let sentence = |it: &&Finding| {
        let link = if it.found.starts_with("offline") { " is" } else { ":" };
        format!("{}{link} {}", it.subject, it.found)
    };
    let message = found.iter().map(sentence).collect::<Vec<_>>().join("; ");
    Some(CommandError { exit, message, advice })
}

fn offline_row(offline: &OfflineBroker) -> BrokerStatusRow {
    let away_ms = offline.offline_for.map_or(0, milliseconds);
    let only_at_controller = || BrokerRow {
        broker: offline.replica_set.clone(),
        broker_id: offline.slave_number.map_or(0, |number| number.saturating_add(1)),
        number: offline.slave_number,
        role: "slave",
        address: offline.address.clone(),
        last_heartbeat_ms: away_ms,
        ..BrokerRow::default()
    };
    let topics_lost = offline.unconfirmed().map_or(0, |status| status.topics_lost);
    let state = match offline.offline_for {
        _ if offline.unconfirmed().is_some() => findings::different_directory_text(topics_lost),
        _ if offline.heartbeats_to_controller => {
            "away: not registered with the name servers".to_owned()
        }
        Some(absent) => format!("away for {}", age(absent)),
        None => "away".to_owned(),
    };
    BrokerStatusRow {
        broker: offline.last_registration.as_ref().map_or_else(only_at_controller, BrokerRow::from),
        state,
        away_ms: Some(away_ms),
        topics_lost,
        ..BrokerStatusRow::default()
    }
}

fn connected_row(probe: &BrokerProbe, health: &ClusterHealth) -> BrokerStatusRow {
    let broker = &probe.status;
    let shards = probe.shards.clone().map_err(|failure| match failure.kind {
        ErrorKind::Denied => "shows its state to other users only".to_owned(),
        _ => failure.reason,
    });
    let mut row = status_row(broker, shards);
    row.rack = probe.rack().map(str::to_owned);
    if let Some(number) = row.broker.number {
        row.state = slave_state(probe, health.sync_state(&broker.broker, number));
    } else if health.roster.has_rival_masters(&broker.broker) {
        row.state = "two brokers claim to be the master".to_owned();
    }
    row
}

fn slave_state(slave: &BrokerProbe, replication: ReplicaSyncState) -> String {
    let state = match replication {
        ReplicaSyncState::InSync => "in sync".to_owned(),
        ReplicaSyncState::BehindByBytes(lag_bytes) => format!("behind by {}", bytes(lag_bytes)),
        ReplicaSyncState::NotFullyConnected => {
            "copies nothing: it is not connected to its master, or their logs conflict".to_owned()
        }
        ReplicaSyncState::NoMaster => "copies nothing: it has no master".to_owned(),
        ReplicaSyncState::Unknown(reason) => format!("unknown: {reason}"),
    };
    match (&slave.report, findings::slave_disk_full_reason(slave)) {
        (Err(failure), _) if failure.kind != ErrorKind::Denied => failure.reason.clone(),
        (_, Some(full)) => format!("{state}: {full}"),
        (_, None) => state,
    }
}

fn status_row(
    broker: &BrokerStatus,
    response: Result<Vec<ShardStatus>, String>,
) -> BrokerStatusRow {
    let (state, shards) = match response {
        Err(error) => (error, Vec::new()),
        Ok(shards) => {
            let failed = shards.iter().filter(|shard| shard.failed.is_some()).count();
            let is_corrupt =
                |shard: &ShardStatus| shard.damaged_bytes > 0 || shard.damaged_messages > 0;
            let corrupt = shards.iter().filter(|shard| is_corrupt(shard)).count();
            let reject_reason = shards.iter().find_map(|shard| shard.refuses.as_deref());
            let set_back: u64 = shards.iter().map(|shard| shard.queues_set_back).sum();
            let state = match (failed, corrupt) {
                (0, _) if reject_reason.is_some() => {
                    format!("refuses messages: {}", reject_reason.unwrap_or_default())
                }
                (0, 0) if shards.iter().any(|shard| shard.drained) => {
                    let left: u64 = shards.iter().map(|shard| shard.behind).sum();
                    format!("drained, {} left to consume", output::count(left, "message"))
                }
                (0, 0) if broker.topics_lost > 0 || broker.is_unconfirmed => {
                    findings::different_directory_text(broker.topics_lost)
                }
                (0, 0) if broker.had_other_directory => {
                    "has run with a different data directory meanwhile".to_owned()
                }
                (0, 0) if set_back > 0 => format!(
                    "lost the newest messages of {}: its data directory is out of date",
                    output::count(set_back, "queue")
                ),
                (0, 0) => "ok".to_owned(),
                (0, _) => format!("messages are damaged in {corrupt} of {} shards", shards.len()),
                _ => format!("{failed} of {} shards do not write", shards.len()),
            };
            (state, shards)
        }
    };
    let sum = |metric: fn(&ShardStatus) -> u64| shards.iter().map(metric).sum();
    BrokerStatusRow {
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
        shard_states: shards.iter().map(ShardStatusRow::from).collect(),
        rack: None,
        learners: learners::rows_of(&shards),
    }
}
