//! Moving queues between brokers. The client plans and watches; the brokers do the moves, and
//! resume them after restarts and failovers.

mod balance;
mod plan;
mod terms;

pub use plan::{MovePlan, Obstacle, PlannedMove, TruncatedFiles};

use super::{Admin, ShardStatus};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::types::{Queue, from_unix_ms};
use ringmq_schema::move_terms::MoveRisk;
use ringmq_schema::moves::{self as wire, MoveTerms, Stage};
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, SystemTime};

const BEGIN: &str = "move queues";
const LIST: &str = "list moves";

/// A move of a queue to another broker that is in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueMove {
    /// The queue.
    pub queue: Queue,
    /// The source broker.
    pub from: String,
    /// The target broker.
    pub to: String,
    /// How far the move has come.
    pub stage: MoveStage,
    /// Size of the queue when the move was planned.
    pub bytes: u64,
    /// Bytes that are yet to be copied.
    pub bytes_left: u64,
    /// An estimate from the speed so far, or the longest wait for delayed messages.
    pub time_left: Option<Duration>,
    /// What the move waits for, or why its last attempt failed.
    pub waits_for: Option<String>,
    /// Whether the move's last attempt failed. The broker tries again.
    pub has_failed: bool,
    /// Corrupt messages that the move has skipped since its broker started.
    pub lost: u64,
    required_terms: Option<MoveTerms>,
}

impl QueueMove {
    /// Whether the move has found corrupt messages, and continues only with
    /// [`MovePlan::accepts_loss`].
    pub fn is_corrupt(&self) -> bool {
        self.required_terms.is_some_and(|it| it.accepts(MoveRisk::Loss))
    }
}

/// How far a move has come. It can be cancelled until it is `Forwarding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveStage {
    /// The move waits for a free slot (`max_moves`).
    Queued,
    /// The old broker serves the queue, and copies it.
    Copying,
    /// Consumers release the queue, and it is frozen for a moment.
    Switching,
    /// The new broker has the queue. The old one forwards delayed and transactional messages.
    Forwarding,
    /// The queue is closed while its host gets its messages back: from the trash of the broker
    /// `from`, or from `ringmq topic restore`.
    Restoring,
}

impl fmt::Display for MoveStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MoveStage::Queued => "queued",
            MoveStage::Copying => "copying",
            MoveStage::Switching => "switching",
            MoveStage::Forwarding => "forwarding",
            MoveStage::Restoring => "restoring",
        })
    }
}

impl Admin {
    /// Makes the brokers execute a plan, and returns when they have recorded it. Fails before
    /// anything changes if the plan has [obstacles](MovePlan::obstacles).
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
                self.pin_existing_layout(topic, true).await?;
            }
            let mut phase = plan.moves.iter().map(|it| move_order_by_topic_kind(&it.queue)).min();
            if let Some(broker) = &plan.retiring_broker {
                self.drain_for_retirement(broker, plan).await?;
                let running = self.moves_from(broker).await?;
                phase =
                    running.iter().map(|it| move_order_by_topic_kind(&it.queue)).chain(phase).min();
            }
            let mut requests: BTreeMap<(&str, &str), Vec<&PlannedMove>> =
                plan.sources_with_changed_terms().map(|key| (key, Vec::new())).collect();
            for planned in
                plan.moves.iter().filter(|it| Some(move_order_by_topic_kind(&it.queue)) == phase)
            {
                requests.entry((&planned.from, &planned.queue.topic)).or_default().push(planned);
            }
            for ((broker, topic), moves) in requests {
                let sent = self.call_broker(
                    broker,
                    RequestHeader::new(Opcode::BeginMoves, BEGIN),
                    |fbb| {
                        let mut all = Vec::with_capacity(moves.len());
                        for PlannedMove { queue, to, bytes, .. } in &moves {
                            let broker = Some(fbb.create_string(&queue.broker));
                            let peer = Some(fbb.create_string(to));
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
                    },
                );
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
    async fn drain_for_retirement(&self, broker: &str, plan: &MovePlan) -> Result<()> {
        let is_drained = |shards: Vec<ShardStatus>| shards.iter().any(|it| it.drained);
        let was_drained = is_drained(self.shards(broker).await?);
        // Drain before checking, so that at least one of two concurrent retirements sees the other.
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

    /// The moves that have not ended, sorted by queue. Moves whose source is offline are not known.
    pub async fn moves(&self) -> Result<Vec<QueueMove>> {
        let mut all = Vec::new();
        for master in self.masters(LIST).await? {
            all.extend(self.moves_from(&master.broker).await?);
        }
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }

    /// The moves whose source is this broker. Fails while it is offline.
    pub async fn moves_of(&self, source_broker: &str) -> Result<Vec<QueueMove>> {
        self.discover_broker(source_broker).await?;
        self.moves_from(source_broker).await
    }

    /// Cancels the moves whose queues are still on their old brokers, of one topic or of all.
    /// Copies are discarded. A restore from a data directory ends too, and its queues open as they are.
    /// Returns the moves that continue.
    pub async fn cancel_moves(&self, topic: Option<&str>) -> Result<Vec<QueueMove>> {
        let is_selected = |it: &QueueMove| topic.is_none_or(|name| *name == *it.queue.topic);
        let moves = Vec::from_iter(self.moves().await?.into_iter().filter(is_selected));
        self.cancel_listed_moves(&moves).await?;
        Ok(self.moves().await?.into_iter().filter(is_selected).collect())
    }

    /// Like [`Admin::cancel_moves`], for the topics and brokers of moves that [`Admin::moves`] has listed.
    pub async fn cancel_listed_moves(&self, moves: &[QueueMove]) -> Result<()> {
        let drivers = moves.iter().map(|it| match it.stage {
            MoveStage::Restoring => (&*it.to, &*it.queue.topic),
            _ => (&*it.from, &*it.queue.topic),
        });
        for (broker, topic) in BTreeSet::from_iter(drivers) {
            let sent = self.call_broker(
                broker,
                RequestHeader::new(Opcode::CancelMoves, "cancel moves"),
                |fbb| {
                    let topic = Some(fbb.create_string(topic));
                    wire::CancelMoves::create(fbb, &wire::CancelMovesArgs { topic })
                },
            );
            sent.await.map_err(|error| error.on(format!("{topic}/{broker}")))?;
        }
        Ok(())
    }

    fn moves_from<'a>(&'a self, broker: &'a str) -> BoxFuture<'a, Result<Vec<QueueMove>>> {
        Box::pin(async move {
            let mut all = Vec::new();
            let mut after = 0;
            let mut speed = 0_u64;
            loop {
                let args = wire::ListMovesArgs { after, ..Default::default() };
                let pending =
                    self.call_broker(broker, RequestHeader::new(Opcode::ListMoves, LIST), |fbb| {
                        wire::ListMoves::create(fbb, &args)
                    });
                let response = pending.await.map_err(|error| error.on(broker))?;
                let page = response.read::<wire::ListMovesAnswer<'_>>(LIST)?;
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
                queued.time_left = copy_time(left, speed);
            }
            Ok(all)
        })
    }
}

/// The phase in which a queue moves: normal queues, then retries, then dead letters. Consumers of
/// each phase add messages to the next.
fn move_order_by_topic_kind(queue: &Queue) -> u8 {
    match &*queue.topic {
        topic if topic.starts_with(names::RETRY_PREFIX) => 1,
        topic if names::has_one_queue_per_shard(topic) => 2,
        _ => 0,
    }
}

fn copy_time(bytes: u64, bytes_per_second: u64) -> Option<Duration> {
    (bytes_per_second > 0).then(|| Duration::from_secs(bytes.div_ceil(bytes_per_second)))
}

fn read_move(broker: &str, topic: &str, listed: &wire::ListedMove<'_>) -> QueueMove {
    let entry = listed.entry();
    let report = listed.report();
    let (stage, bytes_left) = match (entry.stage(), report) {
        (Stage::Copying, None) => (MoveStage::Queued, entry.bytes()),
        (Stage::Copying, Some(report)) => (MoveStage::Copying, report.left_bytes()),
        (Stage::Releasing | Stage::Frozen, _) => (MoveStage::Switching, 0),
        (Stage::Restoring | Stage::Importing, _) => (MoveStage::Restoring, 0),
        _ => (MoveStage::Forwarding, 0),
    };
    let (from, to) = match stage {
        MoveStage::Restoring => (entry.peer(), broker),
        _ => (broker, entry.peer()),
    };
    let command = "`ringmq topic restore`; repeat that if it was interrupted";
    QueueMove {
        queue: Queue::new(topic, entry.broker(), entry.queue()),
        from: from.to_owned(),
        to: to.to_owned(),
        stage,
        bytes: entry.bytes(),
        bytes_left,
        time_left: match entry.stage() {
            Stage::Waiting => {
                from_unix_ms(entry.cutoff_ms()).duration_since(SystemTime::now()).ok()
            }
            _ => copy_time(bytes_left, listed.speed()),
        },
        waits_for: report
            .and_then(|it| it.waits_for())
            .filter(|it| !it.is_empty())
            .or((entry.stage() == Stage::Importing).then_some(command))
            .map(str::to_owned),
        has_failed: report.is_some_and(|it| it.has_failed()),
        lost: report.map_or(0, |it| it.lost()),
        required_terms: report.and_then(|it| it.needs().copied()),
    }
}
