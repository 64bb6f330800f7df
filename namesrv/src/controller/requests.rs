//! Requests of brokers and operators to the controller: tables of the wire in, frames out.
//!
//! Many of them wait, for a majority or for a change, so each is a future. Input is checked before
//! the future is made.

use super::admission::{HOLDS_NUMBER_MS, check_cluster, check_number};
use super::node::{Controller, Fault};
use crate::clock::wall_ms;
use crate::config::NamesrvConfig;
use crate::wire::{check_address, check_label};
use ringmq_rules::candidates::{Candidates, Policy};
use ringmq_rules::decide::REPLICAS_MAX;
use ringmq_rules::handover;
use ringmq_rules::liveness::{Beat, Presence};
use ringmq_rules::set::{BrokerSet, Command, Number, Promise, Refused, Registration, ShardEnd};
use ringmq_rules::table::{Entry, Order, unknown};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::controller::{
    ChangeInSync, FailOver, ForgetReplica, PeerMessage, PeerMessageArgs, PromiseEpoch,
    QueryController, QueryControllerAnswer, QueryControllerAnswerArgs, RegisterReplica,
    ReplicaEntry, ReplicaEntryArgs, ReportReplica, SetEntry, SetEntryArgs, ShardLog, StepDown,
    Voter, VoterArgs, WatchSet,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Vector, Verifiable, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::limits::LONG_POLL_MS_MAX;
use ringmq_schema::opcode::Opcode;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

/// Most shards of a broker.
const SHARDS_MAX: usize = 1_024;

/// An answer to come: a whole frame.
pub(crate) type Answer = Pin<Box<dyn Future<Output = Vec<u8>> + Send>>;

/// What is asked.
enum Asked {
    Give(Order),
    Report { set: String, number: Number, beat: Beat },
    Watch { set: String, after: u64, wait: Duration },
    Query,
    Peer(Vec<u8>),
}

struct Refusal(Status, String);

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Refusal {
        let status = match &fault {
            Fault::Refused(refused) => return Refusal::from(refused.clone()),
            Fault::NoMajority(_) => Status::NotReady,
        };
        Refusal(status, fault.to_string())
    }
}

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Refusal {
        let status = match refused {
            Refused::Outdated { .. } | Refused::Electing(_) => Status::EpochMismatch,
            Refused::Disputed(_) => Status::BadRequest,
            Refused::Unknown(_) => Status::NotFound,
            Refused::Impossible(_) => Status::BadRequest,
        };
        Refusal(status, refused.to_string())
    }
}

fn bad(text: String) -> Refusal {
    Refusal(Status::BadRequest, text)
}

/// Whether the controller answers these requests.
pub(crate) fn are_for_controller(opcode: Opcode) -> bool {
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

/// Answers a request that is for the controller.
pub(crate) fn serve(
    controller: &Arc<Controller>,
    config: &NamesrvConfig,
    opcode: Opcode,
    frame: &Frame<'_>,
) -> Answer {
    let correlation = frame.header.correlation.get();
    let asked = read(controller, config, opcode, frame);
    let controller = controller.clone();
    Box::pin(async move {
        let (mut out, mut builder) = (Vec::new(), FrameBuilder::new());
        let answered = match asked {
            Ok(asked) => {
                answer(&controller, asked, opcode, correlation, (&mut builder, &mut out)).await
            }
            Err(refusal) => Err(refusal),
        };
        if let Err(Refusal(status, message)) = answered {
            tracing::debug!(opcode = opcode.name(), %status, message, "refused");
            builder.refuse(&mut out, opcode.code(), correlation, status, &message);
        }
        out
    })
}

async fn answer(
    controller: &Controller,
    asked: Asked,
    opcode: Opcode,
    correlation: u64,
    (builder, out): (&mut FrameBuilder, &mut Vec<u8>),
) -> Result<(), Refusal> {
    let code = opcode.code();
    let (set, entry) = match asked {
        Asked::Give(order) => {
            let set = order.set.clone();
            (set, controller.give(order).await?)
        }
        Asked::Watch { set, after, wait } => {
            let entry = controller.watch(&set, after, wait).await?;
            (set, entry)
        }
        Asked::Report { set, number, beat } => {
            controller.beat(&set, number, beat)?;
            builder.done(out, code, correlation);
            return Ok(());
        }
        Asked::Query => {
            builder.answer(out, code, correlation, 0, |fbb| status(fbb, controller));
            return Ok(());
        }
        Asked::Peer(body) => {
            let body = controller.answer(&body).await;
            builder.answer(out, code, correlation, 0, |fbb| {
                let body = Some(fbb.create_vector(&body));
                PeerMessage::create(fbb, &PeerMessageArgs { body })
            });
            return Ok(());
        }
    };
    let view = View::new(controller);
    builder.answer(out, code, correlation, 0, |fbb| view.write_entry(fbb, &set, &entry));
    Ok(())
}

fn table<'a, T>(frame: &Frame<'a>) -> Result<T::Inner, Refusal>
where
    T: Follow<'a> + Verifiable + 'a,
{
    let read = frame::read_table::<T>(frame.table);
    read.map_err(|error| bad(format!("malformed request: {error}")))
}

fn read(
    controller: &Controller,
    config: &NamesrvConfig,
    opcode: Opcode,
    frame: &Frame<'_>,
) -> Result<Asked, Refusal> {
    if !frame.run.is_empty() {
        return Err(bad(format!(
            "{} has no records, but bytes follow its metadata",
            opcode.name()
        )));
    }
    let (set, command) = match opcode {
        Opcode::RegisterReplica => {
            let table = table::<RegisterReplica<'_>>(frame)?;
            let broker = registration(&table)?;
            admit(controller, config, table.set(), &broker)?;
            (table.set(), Command::Register(broker))
        }
        Opcode::ReportReplica => {
            let table = table::<ReportReplica<'_>>(frame)?;
            let (set, beat) = (table.set().to_owned(), beat(&table)?);
            return Ok(Asked::Report { set, number: table.replica(), beat });
        }
        Opcode::ChangeInSync => {
            let table = table::<ChangeInSync<'_>>(frame)?;
            (table.set(), change(controller, &table)?)
        }
        Opcode::StepDown => {
            let table = table::<StepDown<'_>>(frame)?;
            let (epoch, version, leaving) = (table.epoch(), table.version(), Some(table.replica()));
            (
                table.set(),
                Command::Call { epoch, version, leaving, is_cut_off: false, forbids_loss: false },
            )
        }
        Opcode::PromiseEpoch => {
            let table = table::<PromiseEpoch<'_>>(frame)?;
            let promise = promise(controller, &table)?;
            (
                table.set(),
                Command::Promise { epoch: table.epoch(), number: table.replica(), promise },
            )
        }
        Opcode::FailOver => {
            let table = table::<FailOver<'_>>(frame)?;
            let to = Some(table.to()).filter(|to| *to != -1).map(Number::try_from).transpose();
            let to =
                to.map_err(|_| bad(format!("{} is not a valid replica number", table.to())))?;
            let known = set_of(controller, table.set()).ok_or_else(|| unknown(table.set()))?;
            if let Some(to) = to.filter(|_| !known.rivals.is_empty() && !table.accept_loss()) {
                check_rival(controller, table.set(), to, &known)?;
            }
            let BrokerSet { epoch, version, .. } = known;
            (
                table.set(),
                Command::FailOver { epoch, version, to, accept_loss: table.accept_loss() },
            )
        }
        Opcode::ForgetReplica => {
            let table = table::<ForgetReplica<'_>>(frame)?;
            let (set, number) = (table.set(), table.replica());
            let number = Some(number).filter(|n| *n != -1).map(Number::try_from).transpose();
            let number = number
                .map_err(|_| bad(format!("{} is not a valid replica number", table.replica())))?;
            let known = set_of(controller, set).ok_or_else(|| unknown(set))?;
            let (presence, now_ms) = (controller.presence(), controller.now_ms());
            let runs = |replica: &&Number| {
                let last = presence.last(set, **replica, now_ms);
                last.is_some_and(|(idle_ms, _)| idle_ms < HOLDS_NUMBER_MS)
            };
            let mut named =
                known.replicas.keys().filter(|n| number.is_none_or(|number| number == **n));
            if let Some(running) = named.find(runs) {
                return Err(bad(format!(
                    "replica {running} of {set} is running: only an offline replica can be \
                     forgotten"
                )));
            }
            (set, Command::Forget { number })
        }
        Opcode::WatchSet => {
            let table = table::<WatchSet<'_>>(frame)?;
            let wait = Duration::from_millis(u64::from(table.wait_ms().min(LONG_POLL_MS_MAX)));
            return Ok(Asked::Watch { set: table.set().to_owned(), after: table.after(), wait });
        }
        Opcode::QueryController => {
            table::<QueryController<'_>>(frame)?;
            return Ok(Asked::Query);
        }
        _ => return Ok(Asked::Peer(table::<PeerMessage<'_>>(frame)?.body().bytes().to_vec())),
    };
    Ok(Asked::Give(Order { set: set.to_owned(), command }))
}

/// Returns the change of the in-sync set, or the election that takes its place.
fn change(controller: &Controller, table: &ChangeInSync<'_>) -> Result<Command, Refusal> {
    let (epoch, version, number) = (table.epoch(), table.version(), table.replica());
    let change = Command::Change { epoch, version, number, id: table.id(), add: table.add() };
    let known = set_of(controller, table.set()).ok_or_else(|| unknown(table.set()))?;
    let (asked, now_ms) = ((change, table.min_in_sync()), controller.now_ms());
    let weighed = handover::weigh((table.set(), &known), &mut controller.presence(), asked, now_ms);
    weighed.ok_or_else(|| {
        let text = format!("replica {number} may be running and able to take over: try again");
        Refusal(Status::NotReady, text)
    })
}

/// Refuses to choose a rival while another broker has more: the others would cut their logs.
fn check_rival(
    controller: &Controller,
    set: &str,
    to: Number,
    known: &BrokerSet,
) -> Result<(), Refusal> {
    let (presence, now_ms) = (controller.presence(), controller.now_ms());
    let length = |number: Number| {
        let last = presence.last(set, number, now_ms);
        last.map_or(0, |(_, beat)| {
            beat.ends.iter().fold(0, |all: u64, end| all.saturating_add(*end))
        })
    };
    let longest = known.replicas.keys().copied().max_by_key(|number| length(*number));
    match longest.filter(|longest| length(*longest) > length(to)) {
        None => Ok(()),
        Some(longest) => Err(bad(format!(
            "replica {longest} has {} bytes more than replica {to}, which would be lost: choose it, or add \
             --accept-loss",
            length(longest) - length(to)
        ))),
    }
}

fn set_of(controller: &Controller, name: &str) -> Option<BrokerSet> {
    controller.table(|table| table.sets.get(name).map(|entry| entry.set.clone()))
}

fn check_shards(count: usize) -> Result<(), Refusal> {
    if (1..=SHARDS_MAX).contains(&count) {
        return Ok(());
    }
    Err(bad(format!("the request names {count} shards: 1 to {SHARDS_MAX} are possible")))
}

/// Returns the lowest of the shards' last epochs, the highest, and the end of each log.
fn shards(list: Option<Vector<'_, ShardLog>>) -> Result<(u32, u32, Vec<u64>), Refusal> {
    let shards: Vec<_> = list.into_iter().flatten().copied().collect();
    check_shards(shards.len())?;
    let epochs = || shards.iter().map(ShardLog::epoch);
    let (lowest, highest) = (epochs().min().unwrap_or(0), epochs().max().unwrap_or(0));
    Ok((lowest, highest, shards.iter().map(ShardLog::end).collect()))
}

fn registration(table: &RegisterReplica<'_>) -> Result<Registration, Refusal> {
    check_label("set", table.set()).map_err(bad)?;
    check_address(table.address()).map_err(bad)?;
    table.cluster().map_or(Ok(()), |cluster| check_label("cluster", cluster)).map_err(bad)?;
    if table.id() == 0 || table.run() == 0 {
        return Err(bad("id and run must not be 0: both are random numbers".to_owned()));
    }
    let (log_epoch, highest, _) = shards(table.shards())?;
    if table.roster().is_some_and(|roster| roster.len() > REPLICAS_MAX) {
        return Err(bad(format!("the roster names more than {REPLICAS_MAX} replicas")));
    }
    Ok(Registration {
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

/// Checks a registration, and notes a rejection for operators.
fn admit(
    controller: &Controller,
    config: &NamesrvConfig,
    set: &str,
    broker: &Registration,
) -> Result<(), Refusal> {
    let checked = check_room(controller, config, set, broker);
    match &checked {
        Ok(()) => controller.rejections().remove(&broker.address),
        Err(Refusal(_, why)) => {
            controller.rejections().add(&broker.address, why, controller.now_ms())
        }
    }
    checked
}

/// Refuses a set too many, and a broker that does not belong into its set.
fn check_room(
    controller: &Controller,
    config: &NamesrvConfig,
    set: &str,
    broker: &Registration,
) -> Result<(), Refusal> {
    let Some(known) = set_of(controller, set) else {
        let limit = config.brokers_max;
        if controller.table(|table| table.sets.len()) < limit {
            return Ok(());
        }
        let text = format!(
            "replica set {set} would be one too many: at most {limit} are allowed here (see \
             `brokers_max`)"
        );
        return Err(Refusal(Status::TooMany, text));
    };
    let denied = |text| Refusal(Status::Denied, text);
    check_cluster((set, &known), broker).map_err(denied)?;
    let (presence, now_ms) = (controller.presence(), controller.now_ms());
    check_number((set, &known), broker, (&presence, now_ms)).map_err(denied)
}

fn beat(table: &ReportReplica<'_>) -> Result<Beat, Refusal> {
    let (_, _, ends) = shards(table.shards())?;
    let watermarks: Vec<u64> = table.watermarks().into_iter().flatten().collect();
    let reached: Vec<Number> = table.reached().into_iter().flatten().collect();
    if watermarks.len() > ends.len() || reached.len() > REPLICAS_MAX {
        return Err(bad(
            "the report has more watermarks than shards, or too many replicas".to_owned()
        ));
    }
    let (id, run, leads, alone) = (table.id(), table.run(), table.leads(), table.alone());
    let clock_ms = Some(table.wall_ms()).filter(|ms| *ms != 0);
    let clock_ahead_ms = clock_ms.map(|ms| ms.saturating_sub(wall_ms()));
    let (is_full, lacks_master) = (table.full(), table.lacks_master());
    Ok(Beat {
        id,
        run,
        ends,
        leads,
        alone,
        watermarks,
        reached,
        clock_ahead_ms,
        is_full,
        lacks_master,
    })
}

fn promise(controller: &Controller, table: &PromiseEpoch<'_>) -> Result<Promise, Refusal> {
    let (log_epoch, _, ends) = shards(table.shards())?;
    let known = set_of(controller, table.set()).ok_or_else(|| unknown(table.set()))?;
    let watermarks = table.watermarks().into_iter().flatten().chain(std::iter::repeat(0));
    let shards = table.shards().into_iter().flatten().zip(watermarks);
    let shards =
        shards.map(|(log, watermark)| ShardEnd { epoch: log.epoch(), end: log.end(), watermark });
    Ok(Promise {
        id: table.id(),
        log_epoch,
        length: ends.iter().fold(0, |all, end| all.saturating_add(*end)),
        damaged: table.damaged(),
        crashed: table.crashed(),
        restarted: table.restarted(),
        shards: shards.collect(),
        outdated: controller.presence().is_outdated(table.set(), &known, &ends),
    })
}

fn status<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    controller: &Controller,
) -> WIPOffset<QueryControllerAnswer<'a>> {
    let sets = controller.table(|table| table.sets.clone());
    let view = View::new(controller);
    let sets: Vec<_> =
        sets.iter().map(|(name, entry)| view.write_entry(fbb, name, entry)).collect();
    drop(view);
    let voters: Vec<_> = controller
        .settled_voters()
        .iter()
        .map(|(node, at)| {
            let address = Some(fbb.create_string(&at.address));
            Voter::create(fbb, &VoterArgs { node: *node, address })
        })
        .collect();
    let rejected = controller.rejections().recent(controller.now_ms());
    let rejected: Vec<_> = rejected.iter().map(|why| fbb.create_string(why)).collect();
    let args = QueryControllerAnswerArgs {
        node: controller.node(),
        leader: controller.working_leader().unwrap_or(0),
        voters: Some(fbb.create_vector(&voters)),
        sets: Some(fbb.create_vector(&sets)),
        fault: controller.fault().map(|fault| fbb.create_string(&fault)),
        rejected: Some(fbb.create_vector(&rejected)),
    };
    QueryControllerAnswer::create(fbb, &args)
}

/// What this name server adds to an entry.
struct View<'c> {
    group: u64,
    presence: MutexGuard<'c, Presence>,
    policy: Policy,
    now_ms: u64,
}

impl View<'_> {
    fn new(controller: &Controller) -> View<'_> {
        let (group, now_ms) = (controller.table(|table| table.group), controller.now_ms());
        View { group, presence: controller.presence(), policy: controller.policy, now_ms }
    }

    fn write_entry<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
        name: &str,
        Entry { set, change }: &Entry,
    ) -> WIPOffset<SetEntry<'a>> {
        let election = set.election.as_ref();
        let replicas: Vec<_> = set
            .replicas
            .iter()
            .map(|(number, replica)| {
                let member = set.in_sync.get(number);
                let last = self.presence.last(name, *number, self.now_ms);
                let last = last.filter(|(_, beat)| beat.id == replica.id);
                let args = ReplicaEntryArgs {
                    replica: *number,
                    id: replica.id,
                    address: Some(fbb.create_string(&replica.address)),
                    in_sync: member.is_some_and(|member| member.id == replica.id),
                    other_disk: member.is_some_and(|member| member.id != replica.id),
                    votes: replica.votes,
                    promised: election
                        .is_some_and(|election| election.promises.contains_key(number)),
                    end: last.map_or(0, |(_, beat)| {
                        beat.ends.iter().fold(0, |a, e| a.saturating_add(*e))
                    }),
                    idle_ms: last.map_or(u32::MAX, |(idle_ms, _)| {
                        idle_ms.min(u64::from(u32::MAX - 1)) as u32
                    }),
                };
                ReplicaEntry::create(fbb, &args)
            })
            .collect();
        let rivals: Vec<u32> = set.rivals.iter().copied().collect();
        let candidates = Candidates::of((name, set), &self.presence, self.policy, self.now_ms);
        let obstacle = candidates.and_then(|candidates| candidates.obstacle());
        let args = SetEntryArgs {
            loss_epoch: set.loss_epoch,
            obstacle: obstacle.map(|text| fbb.create_string(&text)),
            set: Some(fbb.create_string(name)),
            group: self.group,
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
