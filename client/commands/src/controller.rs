//! `cluster controller` and `cluster isr`.

use ringmq::{
    Admin, BrokerSetStatus, ControllerServer, ControllerStatus, ErrorKind, ReplicaStatus,
};
pub(super) use ringmq_inspect::elections::{fault, is_silent};
use serde::Serialize;
use std::time::Duration;

use super::servers_of;
use ringmq_args::Global;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column, Form, age_or_dash, bytes, milliseconds};

#[derive(Serialize)]
struct ControllerRow {
    leader: Option<u64>,
    name_servers: Vec<ServerRow>,
    sets: Vec<SetRow>,
    rejected: Vec<String>,
}

#[derive(Serialize)]
struct ServerRow {
    number: u64,
    address: String,
    state: String,
}

impl ServerRow {
    fn new(server: &ControllerServer, leader: Option<u64>, are_all_named: bool) -> ServerRow {
        let ControllerServer { number, address, .. } = server;
        let state = match &server.fault {
            Some(fault) => fault,
            None if !server.answers && !are_all_named => "no answer; is it named in --namesrv?",
            None if !server.answers => "does not answer",
            None if leader == Some(*number) => "leads",
            None => "follows",
        };
        ServerRow { number: *number, address: address.clone(), state: state.to_owned() }
    }
}

#[derive(Serialize)]
struct SetRow {
    set: String,
    epoch: u32,
    /// None during an election.
    master: Option<u32>,
    /// During an election, the master before it.
    previous_master: Option<u32>,
    state: String,
    loss_accepted: bool,
    /// Replicas that both claim to be the master.
    rivals: Vec<u32>,
    replicas: Vec<ReplicaRow>,
}

#[derive(Serialize)]
struct ReplicaRow {
    replica: u32,
    address: String,
    in_sync: bool,
    offline: bool,
    last_heard_ms: Option<u64>,
    log_end: u64,
}

impl From<&ReplicaStatus> for ReplicaRow {
    fn from(replica: &ReplicaStatus) -> ReplicaRow {
        ReplicaRow {
            replica: replica.number,
            address: replica.address.clone(),
            in_sync: replica.in_sync,
            offline: is_silent(replica),
            last_heard_ms: replica.idle.map(milliseconds),
            log_end: replica.log_end,
        }
    }
}

/// Which replicas of a set that serves could not take over.
fn degraded(set: &BrokerSetStatus) -> Option<String> {
    let lacking = set.replicas.iter().filter(|replica| !replica.in_sync || is_silent(replica));
    let lacking = lacking.map(|replica| {
        let how = if is_silent(replica) { "offline" } else { "behind" };
        format!("replica {} is {how}", replica.number)
    });
    let mut lacking: Vec<String> = lacking.collect();
    if lacking.is_empty() {
        return None;
    }
    lacking.extend(set.loss_accepted.then(|| "a loss was accepted".to_owned()));
    Some(format!("degraded: {}", lacking.join(", ")))
}

impl From<&BrokerSetStatus> for SetRow {
    fn from(set: &BrokerSetStatus) -> SetRow {
        let rivals: Vec<_> = set.rivals.iter().map(u32::to_string).collect();
        let state = match set.electing {
            _ if !rivals.is_empty() => {
                format!("replicas {} both claim to be the master", rivals.join(" and "))
            }
            Some(epoch) => match fault(set) {
                Some((fault, _)) => fault,
                None => format!("elects a master for epoch {epoch}"),
            },
            None => match fault(set).map(|(fault, _)| fault).or_else(|| degraded(set)) {
                Some(fault) => fault,
                None if set.loss_accepted => "ok, a loss was accepted".to_owned(),
                None => "ok".to_owned(),
            },
        };
        // Nobody knows which of two logs counts, so no replica has all of it.
        let replica = |replica: &ReplicaStatus| ReplicaRow {
            in_sync: replica.in_sync && set.rivals.is_empty(),
            ..ReplicaRow::from(replica)
        };
        SetRow {
            set: set.name.clone(),
            epoch: set.epoch,
            master: set.master.filter(|_| set.electing.is_none()),
            previous_master: set.master.filter(|_| set.electing.is_some()),
            state,
            loss_accepted: set.loss_accepted,
            rivals: set.rivals.clone(),
            replicas: set.replicas.iter().map(replica).collect(),
        }
    }
}

/// A name server's state as the table shows it. JSON keeps the released values, which scripts
/// compare.
fn displayed(state: &str) -> &str {
    match state {
        "leads" => "leader",
        "follows" => "follower",
        "does not answer" => "unreachable",
        "no answer; is it named in --namesrv?" => "unreachable; is it named in --namesrv?",
        other => other,
    }
}

const SERVER_COLUMNS: &[Column<ServerRow>] = &[
    Column::number("NAME SERVER", |row: &ServerRow| row.number.to_string()),
    Column::text("ADDRESS", |row: &ServerRow| row.address.clone()),
    Column::text("STATE", |row: &ServerRow| displayed(&row.state).to_owned()),
];

/// A replica in a table.
#[derive(Serialize)]
struct Line {
    set: String,
    epoch: u32,
    state: String,
    role: &'static str,
    replica: ReplicaRow,
}

impl SetRow {
    fn lines(self) -> impl Iterator<Item = Line> {
        let SetRow { set, epoch, master, state, rivals, replicas, .. } = self;
        replicas.into_iter().map(move |replica| {
            let role = match replica.in_sync {
                _ if master == Some(replica.replica) && replica.offline => "offline master",
                _ if master == Some(replica.replica) => "master",
                _ if replica.offline => "offline",
                _ if rivals.contains(&replica.replica) => "rival",
                _ if !rivals.is_empty() => "unknown",
                true => "in sync",
                false => "behind",
            };
            Line { set: set.clone(), epoch, state: state.clone(), role, replica }
        })
    }
}

const REPLICA_COLUMNS: &[Column<Line>] = &[
    Column::text("REPLICA SET", |line: &Line| line.set.clone()),
    Column::number("REPLICA", |line: &Line| line.replica.replica.to_string()),
    Column::text("ADDRESS", |line: &Line| line.replica.address.clone()),
    Column::text("ROLE", |line: &Line| line.role.to_owned()),
    Column::number("HEARTBEAT", |line: &Line| {
        age_or_dash(line.replica.last_heard_ms.map(Duration::from_millis))
    }),
    Column::number("LOG", |line: &Line| match line.replica.log_end {
        // The controller has not heard of it since its own start.
        0 if line.replica.offline => "unknown".to_owned(),
        end => bytes(end),
    }),
    Column::number("EPOCH", |line: &Line| line.epoch.to_string()),
    Column::text("STATE", |line: &Line| line.state.clone()),
];

pub(super) async fn show(admin: &Admin, global: &Global) -> Result<(), Failure> {
    let status = admin.controller().await.map_err(no_controller)?;
    let are_all_named = servers_of(global)?.named.split(';').count() >= status.servers.len();
    let name_server = |server| ServerRow::new(server, status.leader, are_all_named);
    let row = ControllerRow {
        leader: status.leader,
        name_servers: status.servers.iter().map(name_server).collect(),
        sets: status.sets.iter().map(SetRow::from).collect(),
        rejected: status.rejected.clone(),
    };
    if global.output == Form::Json {
        output::json("controller", &row)?;
    } else {
        output::list(global.output, "name_servers", &row.name_servers, SERVER_COLUMNS)?;
        output::print("\n")?;
        let lines: Vec<Line> = row.sets.into_iter().flat_map(SetRow::lines).collect();
        output::list(global.output, "replicas", &lines, REPLICA_COLUMNS)?;
        for why in &row.rejected {
            eprintln!("the controller rejects a broker: {}", output::line(why, 1000));
        }
    }
    check_majority(&status)?;
    let found = status.sets.iter().find_map(|set| Some((&set.name, fault(set)?)));
    found.map_or(Ok(()), |(name, (fault, advice))| {
        Err(Failure { exit: Exit::Unreachable, ..Failure::new(format!("{name}: {fault}"), advice) })
    })
}

pub(super) fn check_majority(status: &ControllerStatus) -> Result<(), Failure> {
    if status.leader.is_some() {
        return Ok(());
    }
    let message = "the controller has no quorum of name servers, so no master can be elected";
    let advice = match status.servers.iter().any(|server| server.fault.is_some()) {
        true => {
            "`ringmq cluster controller` shows the cause in the state of each name server; running \
             brokers keep working meanwhile"
        }
        false => "start the missing name servers; running brokers keep working meanwhile",
    };
    Err(Failure { exit: Exit::Unreachable, ..Failure::new(message.to_owned(), advice) })
}

/// The brokers of one set.
pub(super) async fn in_sync(admin: &Admin, set: &str, global: &Global) -> Result<(), Failure> {
    let status = admin.controller().await.map_err(no_controller)?;
    let Some(found) = status.sets.iter().find(|known| known.name == set) else {
        let message = format!("the controller has no replica set {set:?}");
        let advice = "`ringmq cluster controller` lists them";
        return Err(Failure { exit: Exit::NotFound, ..Failure::new(message, advice) });
    };
    let lines: Vec<Line> = SetRow::from(found).lines().collect();
    output::list(global.output, "replicas", &lines, REPLICA_COLUMNS)
}

pub(super) async fn go_on_alone(admin: &Admin, set: &str, global: &Global) -> Result<(), Failure> {
    let effect = format!(
        "lets the master of {set} accept messages without replication; they are lost if another \
         broker of the replica set becomes the master"
    );
    confirm::destructive(&effect, global.yes)?;
    admin.go_on_alone(set).await?;
    if !global.quiet {
        eprintln!("the master of {set} accepts messages again; start the name servers soon");
    }
    Ok(())
}

pub(super) fn no_controller(error: ringmq::Error) -> Failure {
    let advice = match error.kind() {
        ErrorKind::Unsupported => Some(
            "start three name servers with --controller; docs/operating/replication.md says how",
        ),
        ErrorKind::NotFound => Some("`ringmq cluster controller` lists the replica sets"),
        _ => None,
    };
    let mut failure = Failure::from(error);
    failure.advice = advice.map_or(failure.advice, str::to_owned);
    failure
}
