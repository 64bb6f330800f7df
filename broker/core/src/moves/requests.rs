//! The requests of one move, to its source and to its target.

use crate::peer::QueueId;
use crate::state::timer_key::TimerKey;
use crate::topic_moves::QueueMove;
use ringmq_schema::admin::{QueryQueues, QueryQueuesAnswer, QueryQueuesArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::move_terms::{BrokerStorageProfile, MoveObjection};
use ringmq_schema::moves::{self as wire, Cursor, Forwarded, Import, MoveTerms, Stage, StateKey};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{HOME_SHARD, shard_of_queue};
use ringmq_schema::places::{QueueArrival, QueuePlaces};
use ringmq_schema::timer::ListTimersAnswer;
use ringmq_schema::{frame, names};
use std::ops::Range;
use std::sync::Arc;

/// Timeout of a request, including its retries.
const REQUEST_TIMEOUT_MS: u64 = 5_000;
/// Initial backoff after a broker was not ready. It doubles up to 32 times this.
const RETRY_BACKOFF_MS: u64 = 2;
/// Maximum bytes that are copied at once. Other topics' messages wait behind such a write.
const BATCH_BYTES_MAX: u32 = 256 << 10;

/// The network and the clock of a [`QueueMover`](super::QueueMover).
pub trait MoverTransport {
    /// Sends a frame to a shard of this broker's master, and returns the frame of the response.
    fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        timeout_ms: u64,
    ) -> impl Future<Output = Result<Vec<u8>, String>>;
    /// Returns after this time.
    fn sleep(&self, ms: u64) -> impl Future<Output = ()>;
    /// A monotonic clock.
    fn now_us(&self) -> u64;
    /// Whether the broker is neither retired nor forgotten.
    fn is_cluster_member(&self, _broker: &str) -> bool {
        true
    }
}

/// Why an attempt to continue a move has ended.
#[derive(Debug)]
pub struct MoveError {
    pub(super) status: Status,
    /// A description for the operator.
    pub reason: String,
    /// The terms under which the attempt would have continued.
    pub required_terms: Option<MoveTerms>,
}

pub(super) type MoveResult<T> = Result<T, MoveError>;

pub(super) fn move_error(status: Status, reason: impl ToString) -> MoveError {
    MoveError { status, reason: reason.to_string(), required_terms: None }
}

/// Fails with all of these objections, if there are any.
pub(super) fn fail_on_objections(
    objections: impl IntoIterator<Item = MoveObjection>,
) -> MoveResult<()> {
    let (reasons, needs): (Vec<_>, Vec<_>) =
        objections.into_iter().map(|it| (it.reason, it.required_terms)).unzip();
    match needs.into_iter().reduce(MoveTerms::relaxed_by) {
        None => Ok(()),
        needs => Err(MoveError {
            status: Status::Denied,
            reason: reasons.join("; "),
            required_terms: needs,
        }),
    }
}

/// Records that were read on the source.
pub(super) struct ExportedBatch<Next> {
    pub(super) records: Vec<u8>,
    /// Where to continue.
    pub(super) next: Next,
    /// Number of corrupt records that were skipped.
    pub(super) skipped_corrupt_records: u64,
}

pub(super) struct MoveResponse {
    pub(super) table: Vec<u8>,
    pub(super) records: Vec<u8>,
}

impl MoveResponse {
    pub(super) fn read<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> MoveResult<T::Inner> {
        frame::read_large_table::<T>(&self.table)
            .map_err(|error| move_error(Status::BadFrame, error))
    }
}

/// Sends the requests of a move, and retries them until a deadline.
pub(super) struct MoveRpc<'a, L> {
    pub(super) link: &'a L,
    pub(super) source: &'a str,
    /// While the queue is frozen: when it must be served again.
    pub(super) deadline_us: Option<u64>,
}

/// A move as the source's home shard has it.
pub(super) struct SourceMoveState {
    pub(super) entry: QueueMove,
    pub(super) topic: u32,
    pub(super) topic_incarnation: u64,
    pub(super) places: QueuePlaces,
    pub(super) shards: u16,
    pub(super) bytes_per_second: u64,
    pub(super) max_concurrent: u32,
    pub(super) release_ms: u64,
    pub(super) freeze_ms: u64,
    pub(super) left_bytes: u64,
    /// The last attempt ended with an objection.
    pub(super) has_objection: bool,
}

/// The queue on the target.
pub(super) struct MoveTargetQueue {
    pub(super) broker: Arc<str>,
    pub(super) shards: u16,
    pub(super) topic: u32,
    pub(super) number: u32,
    /// The id of the move, under which the target keeps the cursor.
    pub(super) id: u64,
    /// `ImportRun`, or `RestoreRun`.
    pub(super) opcode: Opcode,
    pub(super) batch_bytes: u32,
    pub(super) cursor: Cursor,
    /// The first offset of the copy.
    pub(super) first_offset: u64,
}

impl MoveTargetQueue {
    /// The queue before its first `Probe`.
    pub(super) fn new(
        broker: Arc<str>,
        shards: u16,
        QueueId { topic, queue: number }: QueueId,
        id: u64,
        opcode: Opcode,
    ) -> MoveTargetQueue {
        MoveTargetQueue {
            broker,
            shards: shards.max(1),
            topic,
            number,
            id,
            opcode,
            batch_bytes: BATCH_BYTES_MAX,
            cursor: Cursor::default(),
            first_offset: 0,
        }
    }

    fn limit_batches(&mut self, run_bytes_max: u32) {
        self.batch_bytes = BATCH_BYTES_MAX.min(run_bytes_max / 4);
    }
}

/// Exponential backoff between the attempts of a request, and its deadline.
pub(super) struct RequestBackoff<'a, L> {
    link: &'a L,
    until_us: u64,
    delay_ms: u64,
}

impl<L: MoverTransport> RequestBackoff<'_, L> {
    pub(super) fn remaining_ms(&self) -> u64 {
        self.until_us.saturating_sub(self.link.now_us()) / 1000
    }

    pub(super) async fn wait(&mut self) {
        self.link.sleep(self.delay_ms).await;
        self.delay_ms = (2 * self.delay_ms).min(32 * RETRY_BACKOFF_MS);
    }
}

impl<L: MoverTransport> MoveRpc<'_, L> {
    pub(super) async fn call<T>(
        &self,
        broker: &str,
        shard: u16,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> MoveResult<MoveResponse> {
        let mut frame = Vec::with_capacity(run.len() + 256);
        FrameBuilder::new().request(&mut frame, opcode, shard, 1, run, build);
        let sent = self.send_with_retries(broker, shard, &frame).await;
        sent.map_err(|it| move_error(it.status, format!("broker {broker}: {}", it.reason)))
    }

    /// The backoff for a request that begins now.
    pub(super) fn backoff(&self) -> RequestBackoff<'_, L> {
        let until_us = self.deadline_us.unwrap_or(self.link.now_us() + REQUEST_TIMEOUT_MS * 1000);
        RequestBackoff { link: self.link, until_us, delay_ms: RETRY_BACKOFF_MS }
    }

    async fn send_with_retries(
        &self,
        broker: &str,
        shard: u16,
        request: &[u8],
    ) -> MoveResult<MoveResponse> {
        let mut backoff = self.backoff();
        let mut last =
            move_error(Status::NotReady, "the queue was frozen for too long (move_freeze)");
        while let left_ms @ 1.. = backoff.remaining_ms() {
            let bytes = self.link.call(broker, shard, request, left_ms).await;
            let bytes = bytes.map_err(|error| move_error(Status::NotReady, error))?;
            let Ok(Some(frame)) = frame::parse(&bytes, u32::MAX) else {
                return Err(move_error(Status::BadFrame, "the response is malformed"));
            };
            let response =
                MoveResponse { table: frame.table.to_vec(), records: frame.records.to_vec() };
            let status = frame.header.status();
            if status == Status::Ok {
                return Ok(response);
            }
            last =
                move_error(status, response.read::<Refusal<'_>>()?.message().unwrap_or_default());
            if !matches!(status, Status::NotReady | Status::Busy) {
                break;
            }
            backoff.wait().await;
        }
        Err(last)
    }

    /// Reads a move from the source. Returns `None` if it has ended.
    pub(super) async fn query_move(
        &self,
        topic: &str,
        id: u64,
    ) -> MoveResult<Option<SourceMoveState>> {
        let response = self.call(self.source, HOME_SHARD, Opcode::ListMoves, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            wire::ListMoves::create(fbb, &wire::ListMovesArgs { after: 0, topic, id })
        });
        let response = response.await?;
        let all = response.read::<wire::ListMovesAnswer<'_>>()?;
        let read = || {
            let topic = all.topics()?.iter().next()?;
            let listed = topic.moves()?.iter().next()?;
            Some(SourceMoveState {
                entry: QueueMove::read(&listed.entry())?,
                topic: topic.id(),
                topic_incarnation: topic.life(),
                places: QueuePlaces::read(topic.places()).ok()?,
                shards: all.shards().max(1),
                bytes_per_second: all.rate(),
                max_concurrent: all.max_moves(),
                release_ms: all.release_ms(),
                freeze_ms: all.freeze_ms(),
                left_bytes: listed.report().map_or(listed.entry().bytes(), |it| it.left_bytes()),
                has_objection: listed.report().is_some_and(|it| it.needs().is_some()),
            })
        };
        Ok(read())
    }

    /// Whether the source of the move by which a queue has arrived still has steps of it left.
    pub(super) async fn is_still_forwarding(
        &self,
        topic: &str,
        arrival: &QueueArrival,
    ) -> MoveResult<bool> {
        let response = self.call(&arrival.source, HOME_SHARD, Opcode::ListMoves, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            wire::ListMoves::create(fbb, &wire::ListMovesArgs { after: 0, topic, id: 0 })
        });
        let response = response.await?;
        let all = response.read::<wire::ListMovesAnswer<'_>>()?;
        let listed = all.topics().into_iter().flatten().filter_map(|it| it.moves()).flatten();
        let is_forwarding = |it: QueueMove| {
            it.local_queue_number == arrival.number_on_source
                && it.is_outgoing()
                && !it.is_cancellable()
        };
        Ok(listed.filter_map(|it| QueueMove::read(&it.entry())).any(is_forwarding))
    }

    pub(super) async fn report_progress(
        &self,
        waits_for: Option<&str>,
        args: wire::ReportMoveArgs<'_>,
    ) -> MoveResult<()> {
        let sent = self.call(self.source, HOME_SHARD, Opcode::ReportMove, &[], |fbb| {
            let waits_for = waits_for.map(|it| fbb.create_string(it));
            wire::ReportMove::create(fbb, &wire::ReportMoveArgs { waits_for, ..args })
        });
        sent.await.map(drop)
    }

    /// Queries the first `shards` shards of a broker.
    pub(super) async fn query_profile(
        &self,
        broker: &str,
        shards: u16,
        topic: &str,
    ) -> MoveResult<BrokerStorageProfile> {
        let mut profile = BrokerStorageProfile::new(broker);
        for shard in 0..shards {
            let request = self.call(broker, shard, Opcode::QueryProfile, &[], |fbb| {
                BrokerStorageProfile::build_query(fbb, &[topic])
            });
            profile.add_report(shard, &request.await?.read::<wire::QueryProfileAnswer<'_>>()?);
        }
        Ok(profile)
    }

    pub(super) async fn relax_terms(
        &self,
        topic: &str,
        entry: &QueueMove,
        terms: MoveTerms,
    ) -> MoveResult<()> {
        let sent = self.call(self.source, HOME_SHARD, Opcode::BeginMoves, &[], |fbb| {
            let target = Some(fbb.create_string(&entry.peer_broker));
            let args = wire::TargetTermsArgs { target, terms: Some(&terms) };
            let terms = wire::TargetTerms::create(fbb, &args);
            let args = wire::BeginMovesArgs {
                topic: Some(fbb.create_string(topic)),
                moves: Some(fbb.create_vector::<WIPOffset<wire::Move<'_>>>(&[])),
                terms: Some(fbb.create_vector(&[terms])),
            };
            wire::BeginMoves::create(fbb, &args)
        });
        sent.await.map(drop)
    }

    /// `facts` has the fields that only some steps have.
    pub(super) async fn request_next_stage(
        &self,
        topic: &str,
        entry: &QueueMove,
        next: Stage,
        facts: Option<wire::StepMoveArgs<'static>>,
    ) -> MoveResult<()> {
        let QueueMove { id, stage, round, .. } = *entry;
        let args = wire::StepMoveArgs { id, stage, round, next, ..facts.unwrap_or_default() };
        let sent = self.call(self.source, HOME_SHARD, Opcode::StepMove, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            wire::StepMove::create(fbb, &wire::StepMoveArgs { topic, ..args })
        });
        sent.await.map(drop)
    }

    /// Reserves the queue on the target, or opens it there. A queue that was handed over may have
    /// moved on.
    pub(super) async fn reserve_or_open_on_target(
        &self,
        topic: &str,
        listed: &SourceMoveState,
    ) -> MoveResult<MoveTargetQueue> {
        let SourceMoveState { entry, places, .. } = listed;
        let broker = match entry.is_cancellable() || names::has_one_queue_per_shard(topic) {
            true => Arc::clone(&entry.peer_broker),
            false => places.place(&entry.name.0, entry.name.1).host,
        };
        let response = self.accept_move(&broker, topic, listed, entry, Forwarded::Nothing).await?;
        let accepted = response.read::<wire::AcceptMoveAnswer<'_>>()?;
        let queue = QueueId { topic: accepted.topic(), queue: accepted.number() };
        let mut target =
            MoveTargetQueue::new(broker, accepted.shards(), queue, entry.id, Opcode::ImportRun);
        target.limit_batches(accepted.run_bytes_max());
        self.import(&mut target, Import::Probe, &[], 0..0).await?;
        Ok(target)
    }

    /// Lets the target record that its copy of the frozen queue is complete. A target without that
    /// record does not open the queue as it is.
    pub(super) async fn confirm_copy(
        &self,
        topic: &str,
        listed: &SourceMoveState,
        target: &MoveTargetQueue,
    ) -> MoveResult<()> {
        let entry = QueueMove { end: target.cursor.next(), ..listed.entry.clone() };
        self.accept_move(&target.broker, topic, listed, &entry, Forwarded::Nothing).await.map(drop)
    }

    /// Lets the target record what it has got since the switch. A copy of it without that record
    /// fetches the rest from the source's trash.
    pub(super) async fn confirm_forwarded(
        &self,
        topic: &str,
        listed: &SourceMoveState,
        target: &mut MoveTargetQueue,
        forwarded: Forwarded,
    ) -> MoveResult<wire::StepMoveArgs<'static>> {
        self.accept_move(&target.broker, topic, listed, &listed.entry, forwarded).await?;
        let step = target.cursor.step();
        self.import(target, Import::Probe, &[], 0..0).await?;
        if target.cursor.step() != step {
            return Err(move_error(Status::Fenced, "the target has lost forwarded messages"));
        }
        Ok(wire::StepMoveArgs { forwarded, ..Default::default() })
    }

    /// Tells the target that it has all delayed messages that are due before this time. Fails if it
    /// has lost an import.
    pub(super) async fn report_forwarded_before(
        &self,
        to: &MoveTargetQueue,
        due_ms: i64,
    ) -> MoveResult<()> {
        let args = wire::ImportRunArgs {
            topic: to.topic,
            number: to.number,
            id: to.id,
            kind: Import::Probe,
            step: to.cursor.step(),
            forwarded_before_ms: due_ms,
            ..Default::default()
        };
        let shard = shard_of_queue(to.topic, to.number, to.shards);
        let sent =
            self.call(&to.broker, shard, to.opcode, &[], |fbb| wire::ImportRun::create(fbb, &args));
        sent.await.map(drop)
    }

    /// Lets the target record the stage of the source.
    pub(super) async fn confirm_stage(
        &self,
        topic: &str,
        listed: &SourceMoveState,
        target: &MoveTargetQueue,
    ) -> MoveResult<()> {
        self.accept_move(&target.broker, topic, listed, &listed.entry, Forwarded::Nothing)
            .await
            .map(drop)
    }

    /// Ends a restore of a queue of this broker, or its wait for a source, as the stage of `entry` says.
    pub(super) async fn end_wait(&self, topic: &str, entry: &QueueMove) -> MoveResult<()> {
        let sent = self.call(self.source, HOME_SHARD, Opcode::RestoreQueues, &[], |fbb| {
            let entry = entry.write(fbb);
            let args = wire::RestoreQueuesArgs {
                topic: Some(fbb.create_string(topic)),
                moves: Some(fbb.create_vector(&[entry])),
                ..Default::default()
            };
            wire::RestoreQueues::create(fbb, &args)
        });
        sent.await.map(drop)
    }

    /// Lets the target record that nothing more will be forwarded. An earlier backup of it may
    /// lack delayed messages.
    pub(super) async fn confirm_end(
        &self,
        topic: &str,
        listed: &SourceMoveState,
        target: &MoveTargetQueue,
    ) -> MoveResult<()> {
        let entry = QueueMove { stage: Stage::Done, ..listed.entry.clone() };
        self.accept_move(&target.broker, topic, listed, &entry, Forwarded::Nothing).await.map(drop)
    }

    async fn accept_move(
        &self,
        broker: &str,
        topic: &str,
        listed: &SourceMoveState,
        entry: &QueueMove,
        forwarded: Forwarded,
    ) -> MoveResult<MoveResponse> {
        let response = self.call(broker, HOME_SHARD, Opcode::AcceptMove, &[], |fbb| {
            let args = wire::AcceptMoveArgs {
                topic: Some(fbb.create_string(topic)),
                life: listed.topic_incarnation,
                places: listed.places.write(fbb),
                entry: Some(entry.write(fbb)),
                forwarded,
            };
            wire::AcceptMove::create(fbb, &args)
        });
        response.await
    }

    /// Sends an import to the target. `bytes` are records, or for `Probe` and `State` a page of the
    /// state.
    pub(super) async fn import(
        &self,
        to: &mut MoveTargetQueue,
        kind: Import,
        bytes: &[u8],
        bounds: Range<u64>,
    ) -> MoveResult<()> {
        let Range { start: min, end } = bounds;
        let is_state = matches!(kind, Import::Probe | Import::State);
        let MoveTargetQueue { topic, number, .. } = &*to;
        let step = to.cursor.step();
        let run = if is_state { &[] } else { bytes };
        let shard = shard_of_queue(*topic, *number, to.shards);
        let response = self.call(&to.broker, shard, to.opcode, run, |fbb| {
            let id = to.id;
            let state = is_state.then(|| fbb.create_vector(bytes));
            let args = wire::ImportRunArgs {
                topic: *topic,
                number: *number,
                id,
                kind,
                step,
                min,
                end,
                state,
                forwarded_before_ms: 0,
            };
            wire::ImportRun::create(fbb, &args)
        });
        let response = response.await?;
        let imported = response.read::<wire::ImportRunAnswer<'_>>()?;
        to.first_offset = imported.min();
        if imported.run_bytes_max() > 0 {
            to.limit_batches(imported.run_bytes_max());
        }
        // A later probe must not hide that the target has lost imports, or has those of another mover.
        if kind != Import::Probe || bytes.is_empty() {
            to.cursor = imported.cursor().copied().unwrap_or_default();
        }
        Ok(())
    }

    /// Imports the jumps that lie between the end of the copy and `offset`. The source has no message
    /// between them, and none that counts before `min`.
    pub(super) async fn import_jumps(
        &self,
        to: &mut MoveTargetQueue,
        jumps: &OffsetJumps,
        min: u64,
        offset: u64,
    ) -> MoveResult<()> {
        for jump in jumps.iter().filter(|it| it.end <= offset) {
            if jump.start > to.cursor.next() {
                self.import(to, Import::Bounds, &[], min.min(jump.start)..jump.start).await?;
            }
            if jump.start == to.cursor.next() {
                self.import(to, Import::Jump, &[], jump).await?;
            }
        }
        Ok(())
    }

    /// The offsets that the queue has jumped over on its source.
    pub(super) async fn query_jumps(&self, listed: &SourceMoveState) -> MoveResult<OffsetJumps> {
        let args = QueryQueuesArgs { topic: listed.topic };
        let response = self.call(self.source, listed.shard(), Opcode::QueryQueues, &[], |fbb| {
            QueryQueues::create(fbb, &args)
        });
        let response = response.await?;
        let all = response.read::<QueryQueuesAnswer<'_>>()?.jumps().into_iter().flatten();
        let own = all.filter(|it| it.queue() == listed.entry.local_queue_number);
        Ok(own.map(|it| it.from()..it.to()).collect())
    }

    pub(super) async fn inspect_move(
        &self,
        listed: &SourceMoveState,
        offset: u64,
    ) -> MoveResult<wire::InspectMoveAnswerArgs> {
        let QueueMove { id, stage, round, .. } = listed.entry;
        let args = wire::InspectMoveArgs { topic: listed.topic, id, stage, round, offset };
        let response = self.call(self.source, listed.shard(), Opcode::InspectMove, &[], |fbb| {
            wire::InspectMove::create(fbb, &args)
        });
        let response = response.await?;
        let queue = response.read::<wire::InspectMoveAnswer<'_>>()?;
        Ok(wire::InspectMoveAnswerArgs {
            min: queue.min(),
            next: queue.next(),
            bytes: queue.bytes(),
            is_owned: queue.is_owned(),
            delayed: queue.delayed(),
            transactions: queue.transactions(),
            delayed_transactions: queue.delayed_transactions(),
            wanted_from: queue.wanted_from(),
            wanted_to: queue.wanted_to(),
        })
    }

    /// Returns the first messages of `offsets`. It skips what has expired or is corrupt, as
    /// consumers do.
    pub(super) async fn fetch(
        &self,
        listed: &SourceMoveState,
        offsets: Range<u64>,
        max_bytes: u32,
    ) -> MoveResult<ExportedBatch<u64>> {
        let Range { start: from, end: to } = offsets;
        let response = self.call(self.source, listed.shard(), Opcode::Fetch, &[], |fbb| {
            let queue =
                FetchQueue::new(listed.topic, listed.entry.local_queue_number, from, 0, 0, 0);
            let args = FetchArgs {
                queues: Some(fbb.create_vector(&[queue])),
                max_bytes,
                max_records: u32::try_from(to - from).unwrap_or(u32::MAX),
                checked: true,
                moving: true,
                ..FetchArgs::default()
            };
            Fetch::create(fbb, &args)
        });
        let response = response.await?;
        let queue = response.read::<FetchAnswer<'_>>()?.queues().and_then(|all| all.iter().next());
        let next = queue.map_or(from, |it| it.next_offset().max(it.min_offset()));
        if next <= from {
            let text = format!(
                "broker {}: offset {from} cannot be read, and may wait for its repair",
                self.source
            );
            return Err(move_error(Status::ReadFailed, text));
        }
        let is_corrupt = queue.is_some_and(|it| it.status() == Status::Corrupt.code());
        Ok(ExportedBatch {
            records: response.records,
            next,
            skipped_corrupt_records: if is_corrupt { next - from } else { 0 },
        })
    }

    pub(super) async fn export_state(
        &self,
        listed: &SourceMoveState,
        shard: u16,
        from: StateKey,
    ) -> MoveResult<MoveResponse> {
        let args = wire::ExportStateArgs {
            topic: listed.topic,
            number: listed.entry.local_queue_number,
            from: Some(&from),
        };
        self.call(self.source, shard, Opcode::ExportState, &[], |fbb| {
            wire::ExportState::create(fbb, &args)
        })
        .await
    }

    /// Returns delayed messages after this due time and position, and where the next ones begin.
    pub(super) async fn export_timers(
        &self,
        listed: &SourceMoveState,
        after: TimerKey,
        max_bytes: u32,
    ) -> MoveResult<ExportedBatch<Option<TimerKey>>> {
        let (after_due_ms, after_position) = (after.due_ms, after.first_position);
        let topic = listed.topic;
        let number = listed.entry.local_queue_number;
        let args =
            wire::ExportTimersArgs { topic, number, after_due_ms, after_position, max_bytes };
        let response = self.call(self.source, listed.shard(), Opcode::ExportTimers, &[], |fbb| {
            wire::ExportTimers::create(fbb, &args)
        });
        let response = response.await?;
        let page = response.read::<ListTimersAnswer<'_>>()?;
        let next = page.more().then(|| TimerKey::new(page.next_due_ms(), page.next_position()));
        let lost = page.unreadable().into();
        Ok(ExportedBatch { records: response.records, next, skipped_corrupt_records: lost })
    }
}

impl SourceMoveState {
    /// The queue's shard on the source.
    pub(super) fn shard(&self) -> u16 {
        shard_of_queue(self.topic, self.entry.local_queue_number, self.shards)
    }
}
