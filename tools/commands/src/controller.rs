//! `cluster controller` and `cluster isr`.

use ringmq::{
    Admin, BrokerSetStatus, ControllerServer, ControllerStatus, ErrorKind, ReplicaStatus,
};
pub(super) use ringmq_inspect::elections::{is_unreachable, master_fault_and_advice};
use serde::Serialize;
use std::time::Duration;

use super::resolve_name_servers;
use ringmq_args::GlobalOptions;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, age_or_dash, bytes, milliseconds};

#[derive(Serialize)]
struct ControllerRow {
    leader: Option<u64>,
    name_servers: Vec<ControllerNodeRow>,
    sets: Vec<ReplicaSetRow>,
    rejected: Vec<String>,
}

#[derive(Serialize)]
struct ControllerNodeRow {
    number: u64,
    address: String,
    rack: Option<String>,
    state: String,
}

impl ControllerNodeRow {
    fn new(
        server: &ControllerServer,
        leader: Option<u64>,
        are_all_named: bool,
    ) -> ControllerNodeRow {
        let ControllerServer { number, address, rack, .. } = server;
        let state = match &server.fault {
            Some(fault) => fault,
            None if !server.answers && !are_all_named => "no answer; is it named in --namesrv?",
            None if !server.answers => "does not answer",
            None if leader == Some(*number) => "leads",
            None => "follows",
        };
        ControllerNodeRow {
            number: *number,
            address: address.clone(),
            rack: rack.clone(),
            state: state.to_owned(),
        }
    }
}

#[derive(Serialize)]
struct ReplicaSetRow {
    set: String,
    epoch: u32,
    /// The master's replica number; `None` during an election.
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
            offline: is_unreachable(replica),
            last_heard_ms: replica.idle.map(milliseconds),
            log_end: replica.log_end,
        }
    }
}

/// Describes the replicas of a serving replica set that could not take over, if any.
fn describe_degraded(set: &BrokerSetStatus) -> Option<String> {
    let problems =
        set.replicas.iter().filter(|replica| !replica.in_sync || is_unreachable(replica));
    let problems = problems.map(|replica| {
        let state = if is_unreachable(replica) { "offline" } else { "behind" };
        format!("replica {} is {state}", replica.number)
    });
    let mut problems: Vec<String> = problems.collect();
    if problems.is_empty() {
        return None;
    }
    problems.extend(set.loss_accepted.then(|| "a loss was accepted".to_owned()));
    Some(format!("degraded: {}", problems.join(", ")))
}

impl From<&BrokerSetStatus> for ReplicaSetRow {
    fn from(set: &BrokerSetStatus) -> ReplicaSetRow {
        let rivals: Vec<_> = set.rivals.iter().map(u32::to_string).collect();
        let state = match set.electing {
            _ if !rivals.is_empty() => {
                format!("replicas {} both claim to be the master", rivals.join(" and "))
            }
            Some(epoch) => match master_fault_and_advice(set) {
                Some((fault, _)) => fault,
                None => format!("elects a master for epoch {epoch}"),
            },
            None => {
                match master_fault_and_advice(set)
                    .map(|(fault, _)| fault)
                    .or_else(|| describe_degraded(set))
                {
                    Some(fault) => fault,
                    None if set.loss_accepted => "ok, a loss was accepted".to_owned(),
                    None => "ok".to_owned(),
                }
            }
        };
        // With rival masters it is unknown which log is authoritative, so no replica is shown as in
        // sync.
        let replica = |replica: &ReplicaStatus| ReplicaRow {
            in_sync: replica.in_sync && set.rivals.is_empty(),
            ..ReplicaRow::from(replica)
        };
        ReplicaSetRow {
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
fn display_state(state: &str) -> &str {
    match state {
        "leads" => "leader",
        "follows" => "follower",
        "does not answer" => "unreachable",
        "no answer; is it named in --namesrv?" => "unreachable; is it named in --namesrv?",
        other => other,
    }
}

const SERVER_COLUMNS: &[ListColumn<ControllerNodeRow>] = &[
    ListColumn::number("NAME SERVER", |row: &ControllerNodeRow| row.number.to_string()),
    ListColumn::text("ADDRESS", |row: &ControllerNodeRow| row.address.clone()),
    ListColumn::text("RACK", |row: &ControllerNodeRow| output::value_or_dash(row.rack.as_ref()))
        .optional(),
    ListColumn::text("STATE", |row: &ControllerNodeRow| display_state(&row.state).to_owned()),
];

/// A table row for one replica, with the state of its replica set.
#[derive(Serialize)]
struct ReplicaTableRow {
    set: String,
    epoch: u32,
    state: String,
    role: &'static str,
    replica: ReplicaRow,
}

impl ReplicaSetRow {
    fn into_table_rows(self) -> impl Iterator<Item = ReplicaTableRow> {
        let ReplicaSetRow { set, epoch, master, state, rivals, replicas, .. } = self;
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
            ReplicaTableRow { set: set.clone(), epoch, state: state.clone(), role, replica }
        })
    }
}

const REPLICA_COLUMNS: &[ListColumn<ReplicaTableRow>] = &[
    ListColumn::text("REPLICA SET", |line: &ReplicaTableRow| line.set.clone()),
    ListColumn::number("REPLICA", |line: &ReplicaTableRow| line.replica.replica.to_string()),
    ListColumn::text("ADDRESS", |line: &ReplicaTableRow| line.replica.address.clone()),
    ListColumn::text("ROLE", |line: &ReplicaTableRow| line.role.to_owned()),
    ListColumn::number("HEARTBEAT", |line: &ReplicaTableRow| {
        age_or_dash(line.replica.last_heard_ms.map(Duration::from_millis))
    }),
    ListColumn::number("LOG", |line: &ReplicaTableRow| match line.replica.log_end {
        // The controller has had no heartbeat from the replica since the controller started.
        0 if line.replica.offline => "unknown".to_owned(),
        end => bytes(end),
    }),
    ListColumn::number("EPOCH", |line: &ReplicaTableRow| line.epoch.to_string()),
    ListColumn::text("STATE", |line: &ReplicaTableRow| line.state.clone()),
];

pub(super) async fn show(admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let status = admin.controller().await.map_err(controller_failure)?;
    let are_all_named =
        lists_at_least_n_servers(&resolve_name_servers(global)?.addresses, status.servers.len());
    let name_server = |server| ControllerNodeRow::new(server, status.leader, are_all_named);
    let row = ControllerRow {
        leader: status.leader,
        name_servers: status.servers.iter().map(name_server).collect(),
        sets: status.sets.iter().map(ReplicaSetRow::from).collect(),
        rejected: status.rejected.clone(),
    };
    if global.output == OutputFormat::Json {
        output::json("controller", &row)?;
    } else {
        output::list(global.output, "name_servers", &row.name_servers, SERVER_COLUMNS)?;
        output::print("\n")?;
        let lines: Vec<ReplicaTableRow> =
            row.sets.into_iter().flat_map(ReplicaSetRow::into_table_rows).collect();
        output::list(global.output, "replicas", &lines, REPLICA_COLUMNS)?;
        for reason in &row.rejected {
            eprintln!("the controller rejects a broker: {}", output::sanitize_line(reason, 1000));
        }
    }
    check_quorum(&status)?;
    let found = status.sets.iter().find_map(|set| Some((&set.name, master_fault_and_advice(set)?)));
    found.map_or(Ok(()), |(name, (fault, advice))| {
        Err(CommandError::unreachable(format!("{name}: {fault}"), advice))
    })
}

/// Whether a value of `--namesrv` names this many name servers. A URL is taken to list all of them.
fn lists_at_least_n_servers(addresses: &str, count: usize) -> bool {
    ringmq_addresses::is_url(addresses) || ringmq_addresses::split(addresses).count() >= count
}

pub(super) fn check_quorum(status: &ControllerStatus) -> Result<(), CommandError> {
    if status.leader.is_some() {
        return Ok(());
    }
    let mut message =
        "the controller has no quorum of name servers, so no master can be elected".to_owned();
    let mut advice = "start the missing name servers; running brokers keep working meanwhile";
    if let Some((number, fault)) =
        status.servers.iter().find_map(|it| Some((it.number, it.fault.as_ref()?)))
    {
        message += &format!(". Name server {number}: {fault}");
        advice = "`ringmq cluster controller` shows the cause in the state of each name server; \
                  running brokers keep working meanwhile";
    }
    Err(CommandError::unreachable(message, advice))
}

/// `cluster isr`: lists the replicas of one replica set.
pub(super) async fn show_isr(
    admin: &Admin,
    set: &str,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let status = admin.controller().await.map_err(controller_failure)?;
    let Some(found) = status.sets.iter().find(|known| known.name == set) else {
        let message = format!("the controller has no replica set {set:?}");
        let advice = "`ringmq cluster controller` lists them";
        return Err(CommandError::not_found(message, advice));
    };
    let lines: Vec<ReplicaTableRow> = ReplicaSetRow::from(found).into_table_rows().collect();
    output::list(global.output, "replicas", &lines, REPLICA_COLUMNS)
}

pub(super) async fn continue_unreplicated(
    admin: &Admin,
    set: &str,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let effect = format!(
        "lets the master of {set} accept messages without replication; they are lost if another \
         broker of the replica set becomes the master"
    );
    confirm::require_confirmation(&effect, global.yes)?;
    admin.go_on_alone(set).await?;
    global.print_status(format_args!(
        "the master of {set} accepts messages again; start the name servers soon"
    ));
    Ok(())
}

pub(super) fn controller_failure(error: ringmq::Error) -> CommandError {
    let advice = match error.kind() {
        ErrorKind::Unsupported => Some(
            "start three name servers with --controller; docs/operating/replication.md says how",
        ),
        ErrorKind::NotFound => Some("`ringmq cluster controller` lists the replica sets"),
        _ => None,
    };
    let mut failure = CommandError::from(error);
    failure.advice = advice.map_or(failure.advice, str::to_owned);
    failure
}

#[cfg(test)]
mod tests {
    use super::lists_at_least_n_servers;

    #[test]
    fn name_servers_are_counted_as_the_client_does() {
        assert!(lists_at_least_n_servers("a:1,b:1;c:1", 3));
        assert!(lists_at_least_n_servers("http://names.example/list", 3));
        assert!(!lists_at_least_n_servers("a:1;b:1;", 3));
    }
}
