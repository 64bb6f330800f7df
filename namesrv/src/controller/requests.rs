//! Handles requests from brokers and operators to the controller: FlatBuffers tables in, response
//! frames out.
//!
//! Many of them wait, for a majority or for a change, so each is a future. Input is checked before
//! the future is made.

use super::admission::{NUMBER_HOLD_MS, check_cluster, check_replica_number_free};
use super::node::{Controller, ProposalError};
use crate::config::NamesrvConfig;
use crate::wire::{check_address, check_label};
use ringmq_rules::candidates::{ElectionCandidates, ElectionPolicy};
use ringmq_rules::handover;
use ringmq_rules::liveness::{LivenessTracker, ReplicaHeartbeat};
use ringmq_rules::replica_set::{
    CommandRejection, ControllerCommand, ElectionPromise, ReplicaNumber, ReplicaRegistration,
    ReplicaSetState, ShardLogEnd,
};
use ringmq_rules::table::{CommandProposal, ReplicaSetEntry, unknown_replica_set};
use ringmq_rules::transitions::REPLICAS_MAX;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::controller::{
    ChangeInSync, FailOver, ForgetReplica, HandOver, HandOverArgs, PeerMessage, PeerMessageArgs,
    PromiseEpoch, QueryController, QueryControllerAnswer, QueryControllerAnswerArgs,
    RegisterReplica, ReplicaEntry, ReplicaEntryArgs, ReportReplica, SetEntry, SetEntryArgs,
    ShardLog, StepDown, Voter, VoterArgs, WatchSet,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Vector, Verifiable, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::limits::LONG_POLL_MS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_units::wall_ms;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// Maximum number of shards of a broker.
const SHARDS_MAX: usize = 1_024;

/// A future that yields a complete response frame.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Vec<u8>> + Send>>;

/// A decoded and validated request to the controller.
enum ControllerRequest {
    Propose(CommandProposal),
    /// An operator's failover, which a running master carries out itself.
    PlannedFailover(CommandProposal),
    Heartbeat {
        set: String,
        number: ReplicaNumber,
        heartbeat: ReplicaHeartbeat,
    },
    Watch {
        set: String,
        after: u64,
        wait: Duration,
    },
    Query,
    Peer(Vec<u8>),
}

struct ControllerRequestError(Status, String);

impl From<ProposalError> for ControllerRequestError {
    fn from(fault: ProposalError) -> ControllerRequestError {
        match fault {
            ProposalError::Rejected(rejection) => rejection.into(),
            ProposalError::NoMajority(text) => ControllerRequestError(Status::NotReady, text),
        }
    }
}

impl From<CommandRejection> for ControllerRequestError {
    fn from(rejection: CommandRejection) -> ControllerRequestError {
        let status = match rejection {
            CommandRejection::Outdated { .. } | CommandRejection::Electing(_) => {
                Status::EpochMismatch
            }
            CommandRejection::Disputed(_) => Status::BadRequest,
            CommandRejection::Unknown(_) => Status::NotFound,
            CommandRejection::Impossible(_) => Status::BadRequest,
        };
        ControllerRequestError(status, rejection.to_string())
    }
}

fn bad_request(text: String) -> ControllerRequestError {
    ControllerRequestError(Status::BadRequest, text)
}

/// Whether the controller handles requests with this opcode.
pub(crate) fn is_controller_opcode(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Controller
            | Opcode::RegisterReplica
            | Opcode::ReportReplica
            | Opcode::ChangeInSync
            | Opcode::StepDown
            | Opcode::WatchSet
            | Opcode::PromiseEpoch
            | Opcode::FailOver
            | Opcode::ForgetReplica
            | Opcode::QueryController
    )
}

/// Validates a controller request, and returns the future of its response.
pub(crate) fn handle_request(
    controller: &Arc<Controller>,
    config: &NamesrvConfig,
    opcode: Opcode,
    frame: &Frame<'_>,
) -> ResponseFuture {
    let correlation = frame.header.correlation.get();
    let request = decode_request(controller, config, opcode, frame);
    let controller = controller.clone();
    Box::pin(async move {
        let mut out = Vec::new();
        let mut builder = FrameBuilder::new();
        let result = match request {
            Ok(request) => {
                execute_request(&controller, request, opcode, correlation, &mut builder, &mut out)
                    .await
            }
            Err(error) => Err(error),
        };
        if let Err(ControllerRequestError(status, message)) = result {
            tracing::debug!(opcode = opcode.name(), %status, message, "refused");
            builder.error_response(&mut out, opcode.code(), correlation, status, &message);
        }
        out
    })
}

async fn execute_request(
    controller: &Controller,
    request: ControllerRequest,
    opcode: Opcode,
    correlation: u64,
    builder: &mut FrameBuilder,
    out: &mut Vec<u8>,
) -> Result<(), ControllerRequestError> {
    let code = opcode.code();
    let (set, entry) = match request {
        ControllerRequest::Propose(proposal) => {
            let set = proposal.set.clone();
            (set, controller.propose(proposal).await?)
        }
        ControllerRequest::PlannedFailover(proposal) => {
            match controller.ask_master_instead(&proposal) {
                Some(entry) => (proposal.set, entry),
                None => (proposal.set.clone(), controller.propose(proposal).await?),
            }
        }
        ControllerRequest::Watch { set, after, wait } => {
            let entry = controller.watch(&set, after, wait).await?;
            (set, entry)
        }
        ControllerRequest::Heartbeat { set, number, heartbeat } => {
            match controller.handle_heartbeat(&set, number, heartbeat)? {
                None => builder.empty_response(out, code, correlation),
                Some(request) => builder.response(out, code, correlation, 0, |fbb| {
                    let to = request.successor.map_or(-1, i64::from);
                    HandOver::create(fbb, &HandOverArgs { to })
                }),
            }
            return Ok(());
        }
        ControllerRequest::Query => {
            builder.response(out, code, correlation, 0, |fbb| encode_status(fbb, controller));
            return Ok(());
        }
        ControllerRequest::Peer(body) => {
            let body = controller.handle_peer_call(&body).await;
            builder.response(out, code, correlation, 0, |fbb| {
                let body = Some(fbb.create_vector(&body));
                PeerMessage::create(fbb, &PeerMessageArgs { body })
            });
            return Ok(());
        }
    };
    let encoder = SetEntryEncoder::new(controller);
    builder.response(out, code, correlation, 0, |fbb| encoder.write_entry(fbb, &set, &entry));
    Ok(())
}

fn decode_table<'a, T>(frame: &Frame<'a>) -> Result<T::Inner, ControllerRequestError>
where
    T: Follow<'a> + Verifiable + 'a,
{
    let read = frame::read_table::<T>(frame.table);
    read.map_err(|error| bad_request(format!("malformed request: {error}")))
}

fn decode_request(
    controller: &Controller,
    config: &NamesrvConfig,
    opcode: Opcode,
    frame: &Frame<'_>,
) -> Result<ControllerRequest, ControllerRequestError> {
    if !frame.records.is_empty() {
        return Err(bad_request(format!(
            "{} has no records, but bytes follow its metadata",
            opcode.name()
        )));
    }
    let (set, command) = match opcode {
        Opcode::RegisterReplica => {
            let table = decode_table::<RegisterReplica<'_>>(frame)?;
            let broker = decode_registration(&table)?;
            admit_replica(controller, config, table.set(), &broker)?;
            (table.set(), ControllerCommand::Register(broker))
        }
        Opcode::ReportReplica => {
            let table = decode_table::<ReportReplica<'_>>(frame)?;
            let set = table.set().to_owned();
            let heartbeat = decode_heartbeat(&table)?;
            return Ok(ControllerRequest::Heartbeat { set, number: table.replica(), heartbeat });
        }
        Opcode::ChangeInSync => {
            let table = decode_table::<ChangeInSync<'_>>(frame)?;
            (table.set(), in_sync_command(controller, &table)?)
        }
        Opcode::StepDown => {
            let table = decode_table::<StepDown<'_>>(frame)?;
            let epoch = table.epoch();
            let version = table.version();
            let leaving = Some(table.replica());
            (
                table.set(),
                ControllerCommand::Call {
                    epoch,
                    version,
                    leaving,
                    is_cut_off: false,
                    forbids_loss: false,
                },
            )
        }
        Opcode::PromiseEpoch => {
            let table = decode_table::<PromiseEpoch<'_>>(frame)?;
            let promise = decode_promise(controller, &table)?;
            (
                table.set(),
                ControllerCommand::Promise {
                    epoch: table.epoch(),
                    number: table.replica(),
                    promise,
                },
            )
        }
        Opcode::FailOver => {
            let table = decode_table::<FailOver<'_>>(frame)?;
            let to = decode_replica_number(table.to())?;
            let known = find_replica_set(controller, table.set())?;
            if let Some(to) = to.filter(|_| !known.rivals.is_empty() && !table.accept_loss()) {
                check_rival_has_longest_log(controller, table.set(), to, &known)?;
            }
            let ReplicaSetState { epoch, version, .. } = known;
            let accept_loss = table.accept_loss();
            let command = |epoch| ControllerCommand::FailOver { epoch, version, to, accept_loss };
            if table.epoch() == 0 {
                let proposal =
                    CommandProposal { set: table.set().to_owned(), command: command(epoch) };
                return Ok(ControllerRequest::PlannedFailover(proposal));
            }
            // A master asks all name servers, and a late duplicate must not depose its successor.
            (table.set(), command(table.epoch()))
        }
        Opcode::ForgetReplica => {
            let table = decode_table::<ForgetReplica<'_>>(frame)?;
            let set = table.set();
            let number = decode_replica_number(table.replica())?;
            let known = find_replica_set(controller, set)?;
            let liveness = controller.liveness();
            let now_ms = controller.now_ms();
            let is_running = |replica: &&ReplicaNumber| {
                let last = liveness.last_heartbeat(set, **replica, now_ms);
                last.is_some_and(|(idle_ms, _)| idle_ms < NUMBER_HOLD_MS)
            };
            let mut named =
                known.replicas.keys().filter(|n| number.is_none_or(|number| number == **n));
            if let Some(running) = named.find(is_running) {
                return Err(bad_request(format!(
                    "replica {running} of {set} is running: only an offline replica can be \
                     forgotten"
                )));
            }
            (set, ControllerCommand::Forget { number })
        }
        Opcode::WatchSet => {
            let table = decode_table::<WatchSet<'_>>(frame)?;
            let wait = Duration::from_millis(u64::from(table.wait_ms().min(LONG_POLL_MS_MAX)));
            return Ok(ControllerRequest::Watch {
                set: table.set().to_owned(),
                after: table.after(),
                wait,
            });
        }
        Opcode::QueryController => {
            decode_table::<QueryController<'_>>(frame)?;
            return Ok(ControllerRequest::Query);
        }
        _ => {
            return Ok(ControllerRequest::Peer(
                decode_table::<PeerMessage<'_>>(frame)?.body().bytes().to_vec(),
            ));
        }
    };
    Ok(ControllerRequest::Propose(CommandProposal { set: set.to_owned(), command }))
}

/// Returns the change of the in-sync set, or the election that takes its place.
fn in_sync_command(
    controller: &Controller,
    table: &ChangeInSync<'_>,
) -> Result<ControllerCommand, ControllerRequestError> {
    let epoch = table.epoch();
    let version = table.version();
    let number = table.replica();
    let change =
        ControllerCommand::Change { epoch, version, number, id: table.id(), add: table.add() };
    let known = find_replica_set(controller, table.set())?;
    let now_ms = controller.now_ms();
    let reviewed = handover::in_sync_change_or_handover(
        table.set(),
        &known,
        &mut controller.liveness(),
        change,
        table.min_in_sync(),
        now_ms,
    );
    reviewed.ok_or_else(|| {
        let text = format!("replica {number} may be running and able to take over: try again");
        ControllerRequestError(Status::NotReady, text)
    })
}

/// Rejects choosing a rival master while another replica has a longer log, which would be
/// truncated.
fn check_rival_has_longest_log(
    controller: &Controller,
    set: &str,
    to: ReplicaNumber,
    known: &ReplicaSetState,
) -> Result<(), ControllerRequestError> {
    let liveness = controller.liveness();
    let now_ms = controller.now_ms();
    let length = |number: ReplicaNumber| {
        let last = liveness.last_heartbeat(set, number, now_ms);
        last.map_or(0, |(_, heartbeat)| {
            heartbeat.log_end_by_shard.iter().fold(0, |all: u64, end| all.saturating_add(*end))
        })
    };
    let longest = known.replicas.keys().copied().max_by_key(|number| length(*number));
    match longest.filter(|longest| length(*longest) > length(to)) {
        None => Ok(()),
        Some(longest) => Err(bad_request(format!(
            "replica {longest} has {} bytes more than replica {to}, which would be lost: choose it, or add \
             --accept-loss",
            length(longest) - length(to)
        ))),
    }
}

fn find_replica_set(
    controller: &Controller,
    name: &str,
) -> Result<ReplicaSetState, CommandRejection> {
    let known = controller.with_table(|table| table.sets.get(name).map(|entry| entry.set.clone()));
    known.ok_or_else(|| unknown_replica_set(name))
}

/// -1 names no replica.
fn decode_replica_number(number: i64) -> Result<Option<ReplicaNumber>, ControllerRequestError> {
    let decoded = (number != -1).then(|| ReplicaNumber::try_from(number)).transpose();
    decoded.map_err(|_| bad_request(format!("{number} is not a valid replica number")))
}

fn check_shard_count(count: usize) -> Result<(), ControllerRequestError> {
    if (1..=SHARDS_MAX).contains(&count) {
        return Ok(());
    }
    Err(bad_request(format!("the request names {count} shards: 1 to {SHARDS_MAX} are possible")))
}

/// Returns the lowest of the shards' last epochs, the highest, and the end of each log.
fn decode_epoch_range_and_ends(
    list: Option<Vector<'_, ShardLog>>,
) -> Result<(u32, u32, Vec<u64>), ControllerRequestError> {
    let shards: Vec<_> = list.into_iter().flatten().copied().collect();
    check_shard_count(shards.len())?;
    let epochs = || shards.iter().map(ShardLog::epoch);
    let lowest = epochs().min().unwrap_or(0);
    let highest = epochs().max().unwrap_or(0);
    Ok((lowest, highest, shards.iter().map(ShardLog::end).collect()))
}

fn decode_registration(
    table: &RegisterReplica<'_>,
) -> Result<ReplicaRegistration, ControllerRequestError> {
    check_label("set", table.set()).map_err(bad_request)?;
    check_address(table.address()).map_err(bad_request)?;
    table
        .cluster()
        .map_or(Ok(()), |cluster| check_label("cluster", cluster))
        .map_err(bad_request)?;
    if table.id() == 0 || table.run() == 0 {
        return Err(bad_request("id and run must not be 0: both are random numbers".to_owned()));
    }
    let (log_epoch, highest, _) = decode_epoch_range_and_ends(table.shards())?;
    if table.roster().is_some_and(|roster| roster.len() > REPLICAS_MAX) {
        return Err(bad_request(format!("the roster names more than {REPLICAS_MAX} replicas")));
    }
    Ok(ReplicaRegistration {
        number: table.replica(),
        id: table.id(),
        run: table.run(),
        address: table.address().to_owned(),
        cluster: table.cluster().unwrap_or_default().to_owned(),
        log_epoch,
        begun: highest,
        seen: highest.max(table.promised()),
        votes: table.votes(),
        claims: table.claims(),
        leads: table.leads(),
        roster: table.roster().into_iter().flatten().collect(),
    })
}

/// Checks a registration, and records a rejection for operators.
fn admit_replica(
    controller: &Controller,
    config: &NamesrvConfig,
    set: &str,
    broker: &ReplicaRegistration,
) -> Result<(), ControllerRequestError> {
    controller.health().reachability.record_registration(Instant::now());
    let checked = check_registration(controller, config, set, broker);
    match &checked {
        Ok(()) => controller.rejections().remove(&broker.address),
        Err(ControllerRequestError(_, reason)) => {
            controller.rejections().add(&broker.address, reason, controller.now_ms())
        }
    }
    checked
}

/// Rejects a replica set above the limit, and a broker that does not belong in its replica set.
fn check_registration(
    controller: &Controller,
    config: &NamesrvConfig,
    set: &str,
    broker: &ReplicaRegistration,
) -> Result<(), ControllerRequestError> {
    let Ok(known) = find_replica_set(controller, set) else {
        let limit = config.brokers_max;
        if controller.with_table(|table| table.sets.len()) < limit {
            return Ok(());
        }
        let text = format!(
            "replica set {set} would be one too many: at most {limit} are allowed here (see \
             `brokers_max`)"
        );
        return Err(ControllerRequestError(Status::TooMany, text));
    };
    let denied = |text| ControllerRequestError(Status::Denied, text);
    check_cluster(set, &known, broker).map_err(denied)?;
    let liveness = controller.liveness();
    let now_ms = controller.now_ms();
    check_replica_number_free(set, &known, broker, &liveness, now_ms).map_err(denied)
}

fn decode_heartbeat(table: &ReportReplica<'_>) -> Result<ReplicaHeartbeat, ControllerRequestError> {
    let (_, _, ends) = decode_epoch_range_and_ends(table.shards())?;
    let watermarks: Vec<u64> = table.watermarks().into_iter().flatten().collect();
    let reached: Vec<ReplicaNumber> = table.reached().into_iter().flatten().collect();
    if watermarks.len() > ends.len() || reached.len() > REPLICAS_MAX {
        return Err(bad_request(
            "the report has more watermarks than shards, or too many replicas".to_owned(),
        ));
    }
    let clock_ms = Some(table.wall_ms()).filter(|ms| *ms != 0);
    Ok(ReplicaHeartbeat {
        data_dir_id: table.id(),
        incarnation: table.run(),
        log_end_by_shard: ends,
        master_epoch: table.leads(),
        began_without_controller: table.alone(),
        watermarks,
        members_with_epoch_start: reached,
        clock_ahead_ms: clock_ms.map(|ms| ms.saturating_sub(wall_ms())),
        is_disk_full: table.full(),
        is_disk_slow: table.slow(),
        master_unreachable: table.lacks_master(),
        can_hand_over: table.hands_over(),
    })
}

fn decode_promise(
    controller: &Controller,
    table: &PromiseEpoch<'_>,
) -> Result<ElectionPromise, ControllerRequestError> {
    let (log_epoch, _, ends) = decode_epoch_range_and_ends(table.shards())?;
    let known = find_replica_set(controller, table.set())?;
    let watermarks = table.watermarks().into_iter().flatten().chain(std::iter::repeat(0));
    let shards = table.shards().into_iter().flatten().zip(watermarks);
    let shards = shards.map(|(log, watermark)| ShardLogEnd {
        epoch: log.epoch(),
        end: log.end(),
        watermark,
    });
    Ok(ElectionPromise {
        id: table.id(),
        log_epoch,
        length: ends.iter().fold(0, |all, end| all.saturating_add(*end)),
        damaged: table.damaged(),
        crashed: table.crashed(),
        restarted: table.restarted(),
        shards: shards.collect(),
        outdated: controller.liveness().is_below_reported_watermark(table.set(), &known, &ends),
    })
}

fn encode_status<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    controller: &Controller,
) -> WIPOffset<QueryControllerAnswer<'a>> {
    let sets = controller.with_table(|table| table.sets.clone());
    let encoder = SetEntryEncoder::new(controller);
    let sets: Vec<_> =
        sets.iter().map(|(name, entry)| encoder.write_entry(fbb, name, entry)).collect();
    drop(encoder);
    let voters: Vec<_> = controller
        .committed_voters()
        .iter()
        .map(|(node, at)| {
            let address = Some(fbb.create_string(&at.address));
            Voter::create(fbb, &VoterArgs { node: *node, address })
        })
        .collect();
    let rejected = controller.rejections().recent(controller.now_ms());
    let rejected: Vec<_> = rejected.iter().map(|reason| fbb.create_string(reason)).collect();
    let args = QueryControllerAnswerArgs {
        node: controller.node_id(),
        leader: controller.leader_if_committing().unwrap_or(0),
        voters: Some(fbb.create_vector(&voters)),
        sets: Some(fbb.create_vector(&sets)),
        fault: controller.fault().map(|fault| fbb.create_string(&fault)),
        warning: controller.warning().map(|warning| fbb.create_string(&warning)),
        rejected: Some(fbb.create_vector(&rejected)),
        rack: Some(fbb.create_string(&controller.rack)),
    };
    QueryControllerAnswer::create(fbb, &args)
}

/// Encodes replica set entries, adding this name server's view of liveness.
struct SetEntryEncoder<'c> {
    raft_group_id: u64,
    liveness: MutexGuard<'c, LivenessTracker>,
    policy: ElectionPolicy,
    now_ms: u64,
}

impl SetEntryEncoder<'_> {
    fn new(controller: &Controller) -> SetEntryEncoder<'_> {
        let group = controller.with_table(|table| table.group);
        let now_ms = controller.now_ms();
        SetEntryEncoder {
            raft_group_id: group,
            liveness: controller.liveness(),
            policy: controller.policy,
            now_ms,
        }
    }

    fn write_entry<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
        name: &str,
        ReplicaSetEntry { set, change }: &ReplicaSetEntry,
    ) -> WIPOffset<SetEntry<'a>> {
        let election = set.election.as_ref();
        let replicas: Vec<_> = set
            .replicas
            .iter()
            .map(|(number, replica)| {
                let member = set.in_sync.get(number);
                let last = self.liveness.last_heartbeat(name, *number, self.now_ms);
                let last = last.filter(|(_, heartbeat)| heartbeat.data_dir_id == replica.id);
                let args = ReplicaEntryArgs {
                    replica: *number,
                    id: replica.id,
                    address: Some(fbb.create_string(&replica.address)),
                    in_sync: member.is_some_and(|member| member.id == replica.id),
                    other_disk: member.is_some_and(|member| member.id != replica.id),
                    votes: replica.votes,
                    promised: election
                        .is_some_and(|election| election.promises.contains_key(number)),
                    end: last.map_or(0, |(_, heartbeat)| {
                        heartbeat.log_end_by_shard.iter().fold(0, |a, e| a.saturating_add(*e))
                    }),
                    idle_ms: last.map_or(u32::MAX, |(idle_ms, _)| {
                        idle_ms.min(u64::from(u32::MAX - 1)) as u32
                    }),
                };
                ReplicaEntry::create(fbb, &args)
            })
            .collect();
        let rivals: Vec<u32> = set.rivals.iter().copied().collect();
        let candidates =
            ElectionCandidates::new(name, set, &self.liveness, self.policy, self.now_ms);
        let obstacle = candidates.and_then(|candidates| candidates.blocking_reason());
        let args = SetEntryArgs {
            loss_epoch: set.loss_epoch,
            obstacle: obstacle.map(|text| fbb.create_string(&text)),
            set: Some(fbb.create_string(name)),
            group: self.raft_group_id,
            change: *change,
            epoch: set.epoch,
            version: set.version,
            master: set.master.map_or(0, |master| master.number),
            master_run: set.master.map_or(0, |master| master.run),
            loss_accepted: set.loss_accepted,
            electing: election.map_or(0, |election| election.epoch),
            everyone: election.is_some_and(|election| election.accept_loss),
            replicas: Some(fbb.create_vector(&replicas)),
            rivals: Some(fbb.create_vector(&rivals)),
        };
        SetEntry::create(fbb, &args)
    }
}
