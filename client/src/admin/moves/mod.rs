//! Moving queues between brokers. The client plans and watches; the brokers do the moves, and go on
//! with them after restarts and failovers.

mod balance;
mod plan;
mod terms;

pub use plan::{MovePlan, Obstacle, PlannedMove};

use super::{Admin, ShardStatus};
use crate::boxed::BoxFuture;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::types::{Queue, time_of};
use ringmq_schema::move_terms::MoveRisk;
use ringmq_schema::moves::{self as wire, MoveTerms, Stage};
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, SystemTime};

const BEGIN: &str = "move queues";
const LIST: &str = "list moves";

/// A queue on its way to another broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueMove {
    /// The queue.
    pub queue: Queue,
    /// The broker that it leaves.
    pub from: String,
    /// The broker that it goes to.
    pub to: String,
    /// How far the move has come.
    pub stage: MoveStage,
    /// Size of the queue when the move was planned.
    pub bytes: u64,
    /// Bytes that are yet to be copied.
    pub bytes_left: u64,
    /// An estimate from the speed so far, or the longest wait for delayed messages.
    pub time_left: Option<Duration>,
    /// What it waits for, or why its last attempt failed.
    pub waits_for: Option<String>,
    /// Whether its last attempt failed. The broker tries again.
    pub has_failed: bool,
    /// Corrupt messages that it has skipped since its broker started.
    pub lost: u64,
    needs: Option<MoveTerms>,
}

impl QueueMove {
    /// Whether it has met corrupt messages, and continues only with [`MovePlan::accepts_loss`].
    pub fn is_corrupt(&self) -> bool {
        self.needs.is_some_and(|it| it.accept(MoveRisk::Loss))
    }
}

/// How far a move has come. It can be cancelled until it is `Forwarding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveStage {
    /// Other moves have their turn (`max_moves`).
    Queued,
    /// The old broker serves the queue, and copies it.
    Copying,
    /// Consumers release the queue, and it is frozen for a moment.
    Switching,
    /// The new broker has the queue. The old one passes on delayed and transactional messages.
    Forwarding,
}

impl fmt::Display for MoveStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MoveStage::Queued => "queued",
            MoveStage::Copying => "copying",
            MoveStage::Switching => "switching",
            MoveStage::Forwarding => "forwarding",
        })
    }
}

impl Admin {
    /// Has the brokers carry out a plan, and returns when they have recorded it. Fails before anything
    /// changes if the plan has [obstacles](MovePlan::obstacles).
    ///
    /// The plan of a retirement also drains its broker. Retries and dead letters leave after all other
    /// queues, so plan and begin again when the moves have ended, until the plan is empty.
    pub async fn begin_moves(&self, plan: &MovePlan) -> Result<()> {
        self.begin_plan(plan).await
    }

    fn begin_plan<'a>(&'a self, plan: &'a MovePlan) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !plan.obstacles.is_empty() {
                let reasons: Vec<&str> =
                    plan.obstacles.iter().map(|it| it.reason.as_str()).collect();
                return Err(Error::invalid(BEGIN, reasons.join("; ")));
            }
            // A drain names its broker, so it would succeed although no move can follow.
            self.check_one_cluster().await?;
            // Before the drain, which would send message groups to other queues.
            for topic in &plan.fixes {
                self.fix_existing(topic, true).await?;
            }
            let mut turn = plan.moves.iter().map(|it| turn_of(&it.queue)).min();
            if let Some(broker) = &plan.retires {
                self.drain_for(broker, plan).await?;
                let running = self.moves_from(broker).await?;
                turn = running.iter().map(|it| turn_of(&it.queue)).chain(turn).min();
            }
            let mut requests: BTreeMap<(&str, &str), Vec<&PlannedMove>> =
                plan.amended().map(|key| (key, Vec::new())).collect();
            for planned in plan.moves.iter().filter(|it| Some(turn_of(&it.queue)) == turn) {
                requests.entry((&planned.from, &planned.queue.topic)).or_default().push(planned);
            }
            for ((broker, topic), moves) in requests {
                let sent = self.ask(broker, Request::new(Opcode::BeginMoves, BEGIN), |fbb| {
                    let mut all = Vec::with_capacity(moves.len());
                    for PlannedMove { queue, to, bytes, .. } in &moves {
                        let (broker, peer) =
                            (Some(fbb.create_string(&queue.broker)), Some(fbb.create_string(to)));
                        let args = wire::MoveArgs {
                            broker,
                            queue: queue.id,
                            peer,
                            bytes: *bytes,
                            ..Default::default()
                        };
                        all.push(wire::Move::create(fbb, &args));
                    }
                    let terms = plan.write_terms(fbb, broker, topic);
                    let args = wire::BeginMovesArgs {
                        topic: Some(fbb.create_string(topic)),
                        moves: Some(fbb.create_vector(&all)),
                        terms: Some(fbb.create_vector(&terms)),
                    };
                    wire::BeginMoves::create(fbb, &args)
                });
                match sent.await {
                    // The running moves have ended with their topic.
                    Err(error) if moves.is_empty() && error.kind() == ErrorKind::NotFound => {}
                    sent => _ = sent.map_err(|error| error.on(format!("{topic}/{broker}")))?,
                }
            }
            Ok(())
        })
    }

    /// Drains a broker, unless a target of its plan is drained: two that retire to each other would wait for ever.
    async fn drain_for(&self, broker: &str, plan: &MovePlan) -> Result<()> {
        let is_drained = |shards: Vec<ShardStatus>| shards.iter().any(|it| it.drained);
        let was_drained = is_drained(self.shards(broker).await?);
        // First, so that at least one of the two sees the other.
        self.drain(broker).await?;
        for target in plan.moves.iter().map(|it| &it.to).collect::<BTreeSet<_>>() {
            if !was_drained && self.shards(target).await.is_ok_and(is_drained) {
                self.undrain(broker).await?;
                let text = format!(
                    "broker {target} was drained after the plan was made; nothing has moved"
                );
                return Err(Error::invalid(BEGIN, text));
            }
        }
        Ok(())
    }

    /// The moves that have not ended, sorted by queue. Those away from offline brokers are not known.
    pub async fn moves(&self) -> Result<Vec<QueueMove>> {
        let mut all = Vec::new();
        for master in self.masters(LIST).await? {
            all.extend(self.moves_from(&master.broker).await?);
        }
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }

    /// The moves away from one broker. Fails while it is offline.
    pub async fn moves_of(&self, broker: &str) -> Result<Vec<QueueMove>> {
        self.meet(broker).await?;
        self.moves_from(broker).await
    }

    /// Cancels the moves whose queues are still on their old brokers, of one topic or of all. Copies are
    /// discarded. Returns the moves that go on.
    pub async fn cancel_moves(&self, topic: Option<&str>) -> Result<Vec<QueueMove>> {
        let is_meant = |it: &QueueMove| topic.is_none_or(|name| *name == *it.queue.topic);
        let moves = self.moves().await?.into_iter().filter(is_meant);
        for (broker, topic) in moves.map(|it| (it.from, it.queue.topic)).collect::<BTreeSet<_>>() {
            let sent =
                self.ask(&broker, Request::new(Opcode::CancelMoves, "cancel moves"), |fbb| {
                    let topic = Some(fbb.create_string(&topic));
                    wire::CancelMoves::create(fbb, &wire::CancelMovesArgs { topic })
                });
            sent.await.map_err(|error| error.on(format!("{topic}/{broker}")))?;
        }
        Ok(self.moves().await?.into_iter().filter(is_meant).collect())
    }

    fn moves_from<'a>(&'a self, broker: &'a str) -> BoxFuture<'a, Result<Vec<QueueMove>>> {
        Box::pin(async move {
            let (mut all, mut after, mut speed) = (Vec::new(), 0, 0_u64);
            loop {
                let args = wire::ListMovesArgs { after, ..Default::default() };
                let asked = self.ask(broker, Request::new(Opcode::ListMoves, LIST), |fbb| {
                    wire::ListMoves::create(fbb, &args)
                });
                let answer = match asked.await {
                    // An older broker has none.
                    Err(error) if error.kind() == ErrorKind::Unsupported => break,
                    answer => answer.map_err(|error| error.on(broker))?,
                };
                let page = answer.read::<wire::ListMovesAnswer<'_>>(LIST)?;
                for topic in page.topics().into_iter().flatten() {
                    after = after.max(topic.id());
                    for listed in topic.moves().into_iter().flatten() {
                        speed = speed.saturating_add(listed.speed());
                        all.push(read_move(broker, topic.name(), &listed));
                    }
                }
                if !page.more() || after == args.after {
                    break;
                }
            }
            let left = all.iter().map(|it| it.bytes_left).fold(0, u64::saturating_add);
            for queued in all.iter_mut().filter(|it| it.stage == MoveStage::Queued) {
                queued.time_left = time_for(left, speed);
            }
            Ok(all)
        })
    }
}

/// Consumers of other queues add retries, and consumers of retries add dead letters.
fn turn_of(queue: &Queue) -> u8 {
    match &*queue.topic {
        topic if topic.starts_with(names::RETRY_PREFIX) => 1,
        topic if names::is_per_shard(topic) => 2,
        _ => 0,
    }
}

fn time_for(bytes: u64, speed: u64) -> Option<Duration> {
    (speed > 0).then(|| Duration::from_secs(bytes.div_ceil(speed)))
}

fn read_move(broker: &str, topic: &str, listed: &wire::ListedMove<'_>) -> QueueMove {
    let (entry, report) = (listed.entry(), listed.report());
    let (stage, bytes_left) = match (entry.stage(), report) {
        (Stage::Copying, None) => (MoveStage::Queued, entry.bytes()),
        (Stage::Copying, Some(report)) => (MoveStage::Copying, report.left_bytes()),
        (Stage::Releasing | Stage::Frozen, _) => (MoveStage::Switching, 0),
        _ => (MoveStage::Forwarding, 0),
    };
    QueueMove {
        queue: Queue::new(topic, entry.broker(), entry.queue()),
        from: broker.to_owned(),
        to: entry.peer().to_owned(),
        stage,
        bytes: entry.bytes(),
        bytes_left,
        time_left: match entry.stage() {
            Stage::Waiting => time_of(entry.cutoff_ms()).duration_since(SystemTime::now()).ok(),
            _ => time_for(bytes_left, listed.speed()),
        },
        waits_for: report
            .and_then(|it| it.waits_for())
            .filter(|it| !it.is_empty())
            .map(str::to_owned),
        has_failed: report.is_some_and(|it| it.has_failed()),
        lost: report.map_or(0, |it| it.lost()),
        needs: report.and_then(|it| it.needs().copied()),
    }
}
