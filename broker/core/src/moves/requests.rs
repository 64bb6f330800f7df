//! The requests of one move, to its source and to its target.

use crate::topic_moves::Move;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::move_terms::{BrokerProfile, Objection};
use ringmq_schema::moves::{self as wire, Cursor, Import, MoveTerms, Stage, StateKey};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{HOME_SHARD, shard_of_queue};
use ringmq_schema::places::Places;
use ringmq_schema::timer::ListTimersAnswer;
use ringmq_schema::{frame, names};
use std::sync::Arc;

/// Longest time for a request, with its repetitions.
const REQUEST_MS: u64 = 5_000;
/// Pause before a request is repeated for which a broker was not ready. It doubles up to 32 times this.
const RETRY_MS: u64 = 2;
/// Most bytes that are copied at once. Other topics' messages wait behind such a write.
const RUN_BYTES: u32 = 256 << 10;

/// The network and the clock of a [`Mover`](super::Mover).
pub trait Link {
    /// Sends a frame to a shard of this broker's master, and returns the frame of the response.
    fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        limit_ms: u64,
    ) -> impl Future<Output = Result<Vec<u8>, String>>;
    /// Returns after this time.
    fn sleep(&self, ms: u64) -> impl Future<Output = ()>;
    /// A monotonic clock.
    fn now_us(&self) -> u64;
}

/// Why an attempt to continue a move has ended.
#[derive(Debug)]
pub struct Failure {
    pub(super) status: Status,
    /// For the operator.
    pub reason: String,
    /// The terms under which the attempt would have continued.
    pub needs: Option<MoveTerms>,
}

pub(super) type Attempt<T> = Result<T, Failure>;

pub(super) fn failure(status: Status, reason: impl ToString) -> Failure {
    Failure { status, reason: reason.to_string(), needs: None }
}

/// Fails with all of these objections, if there are any.
pub(super) fn refuse_on(objections: impl IntoIterator<Item = Objection>) -> Attempt<()> {
    let (reasons, needs): (Vec<_>, Vec<_>) =
        objections.into_iter().map(|it| (it.reason, it.needs)).unzip();
    match needs.into_iter().reduce(MoveTerms::relaxed) {
        None => Ok(()),
        needs => Err(Failure { status: Status::Denied, reason: reasons.join("; "), needs }),
    }
}

/// Records that were read on the source.
pub(super) struct ExportedRun<Next> {
    pub(super) run: Vec<u8>,
    /// Where to continue.
    pub(super) next: Next,
    /// Corrupt records that were passed.
    pub(super) lost: u64,
}

pub(super) struct Response {
    pub(super) table: Vec<u8>,
    pub(super) run: Vec<u8>,
}

impl Response {
    pub(super) fn read<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> Attempt<T::Inner> {
        frame::read_large_table::<T>(&self.table).map_err(|error| failure(Status::BadFrame, error))
    }
}

/// Sends requests until a deadline.
pub(super) struct Caller<'a, L> {
    pub(super) link: &'a L,
    pub(super) source: &'a str,
    /// While the queue is frozen: when it must be served again.
    pub(super) deadline_us: Option<u64>,
}

/// A move as the source's home shard has it.
pub(super) struct Listed {
    pub(super) entry: Move,
    pub(super) topic: u32,
    pub(super) life: u64,
    pub(super) places: Places,
    pub(super) shards: u16,
    pub(super) rate: u64,
    pub(super) at_once: u32,
    pub(super) release_ms: u64,
    pub(super) freeze_ms: u64,
    pub(super) left_bytes: u64,
    /// The last attempt ended with an objection.
    pub(super) is_refused: bool,
}

/// The queue on the target.
pub(super) struct Target {
    pub(super) broker: Arc<str>,
    pub(super) shards: u16,
    topic: u32,
    pub(super) number: u32,
    shard: u16,
    pub(super) run_bytes: u32,
    pub(super) cursor: Cursor,
    /// The first offset of the copy.
    pub(super) min: u64,
}

/// Growing pauses between the attempts of a request, and its time limit.
pub(super) struct Backoff<'a, L> {
    link: &'a L,
    until_us: u64,
    pause_ms: u64,
}

impl<L: Link> Backoff<'_, L> {
    pub(super) fn left_ms(&self) -> u64 {
        self.until_us.saturating_sub(self.link.now_us()) / 1000
    }

    pub(super) async fn pause(&mut self) {
        self.link.sleep(self.pause_ms).await;
        self.pause_ms = (2 * self.pause_ms).min(32 * RETRY_MS);
    }
}

impl<L: Link> Caller<'_, L> {
    async fn ask<T>(
        &self,
        (broker, shard): (&str, u16),
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Attempt<Response> {
        let mut frame = Vec::with_capacity(run.len() + 256);
        FrameBuilder::new().request(&mut frame, opcode, shard, 1, run, build);
        let sent = self.send(broker, shard, &frame).await;
        sent.map_err(|it| failure(it.status, format!("broker {broker}: {}", it.reason)))
    }

    /// The retries of a request that begins at this moment.
    pub(super) fn backoff(&self) -> Backoff<'_, L> {
        let until_us = self.deadline_us.unwrap_or(self.link.now_us() + REQUEST_MS * 1000);
        Backoff { link: self.link, until_us, pause_ms: RETRY_MS }
    }

    async fn send(&self, broker: &str, shard: u16, request: &[u8]) -> Attempt<Response> {
        let mut backoff = self.backoff();
        let mut last = failure(Status::NotReady, "the queue was frozen for too long (move_freeze)");
        while let left_ms @ 1.. = backoff.left_ms() {
            let bytes = self.link.call(broker, shard, request, left_ms).await;
            let bytes = bytes.map_err(|error| failure(Status::NotReady, error))?;
            let Ok(Some(frame)) = frame::parse(&bytes, u32::MAX) else {
                return Err(failure(Status::BadFrame, "the response is malformed"));
            };
            let response = Response { table: frame.table.to_vec(), run: frame.run.to_vec() };
            let status = frame.header.status();
            if status == Status::Ok {
                return Ok(response);
            }
            last = failure(status, response.read::<Refusal<'_>>()?.message().unwrap_or_default());
            if !matches!(status, Status::NotReady | Status::Busy) {
                break;
            }
            backoff.pause().await;
        }
        Err(last)
    }

    /// Returns `None` if the move has ended.
    pub(super) async fn list(&self, topic: &str, id: u64) -> Attempt<Option<Listed>> {
        let response = self.ask((self.source, HOME_SHARD), Opcode::ListMoves, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            wire::ListMoves::create(fbb, &wire::ListMovesArgs { after: 0, topic, id })
        });
        let response = response.await?;
        let all = response.read::<wire::ListMovesAnswer<'_>>()?;
        let read = || {
            let topic = all.topics()?.iter().next()?;
            let listed = topic.moves()?.iter().next()?;
            Some(Listed {
                entry: Move::read(&listed.entry())?,
                topic: topic.id(),
                life: topic.life(),
                places: Places::read(topic.places()).ok()?,
                shards: all.shards().max(1),
                rate: all.rate(),
                at_once: all.max_moves(),
                release_ms: all.release_ms(),
                freeze_ms: all.freeze_ms(),
                left_bytes: listed.report().map_or(listed.entry().bytes(), |it| it.left_bytes()),
                is_refused: listed.report().is_some_and(|it| it.needs().is_some()),
            })
        };
        Ok(read())
    }

    pub(super) async fn report(
        &self,
        waits_for: Option<&str>,
        args: wire::ReportMoveArgs<'_>,
    ) -> Attempt<()> {
        let sent = self.ask((self.source, HOME_SHARD), Opcode::ReportMove, &[], |fbb| {
            let waits_for = waits_for.map(|it| fbb.create_string(it));
            wire::ReportMove::create(fbb, &wire::ReportMoveArgs { waits_for, ..args })
        });
        sent.await.map(drop)
    }

    /// Asks the first `shards` shards of a broker. The profile of an older broker stays empty.
    pub(super) async fn profile(
        &self,
        broker: &str,
        shards: u16,
        topic: &str,
    ) -> Attempt<BrokerProfile> {
        let mut profile = BrokerProfile::new(broker);
        for shard in 0..shards {
            let asked = self.ask((broker, shard), Opcode::QueryProfile, &[], |fbb| {
                BrokerProfile::query(fbb, &[topic])
            });
            match asked.await {
                Err(failed) if failed.status == Status::UnknownOpcode => break,
                response => profile.add(shard, &response?.read::<wire::QueryProfileAnswer<'_>>()?),
            }
        }
        Ok(profile)
    }

    pub(super) async fn relax_terms(
        &self,
        topic: &str,
        entry: &Move,
        terms: MoveTerms,
    ) -> Attempt<()> {
        let sent = self.ask((self.source, HOME_SHARD), Opcode::BeginMoves, &[], |fbb| {
            let target = Some(fbb.create_string(&entry.peer));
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

    pub(super) async fn step(
        &self,
        topic: &str,
        entry: &Move,
        next: Stage,
        to: Option<&Target>,
    ) -> Attempt<()> {
        let Move { id, stage, round, .. } = *entry;
        let (end, peer_number) = to.map_or((0, 0), |to| (to.cursor.next(), to.number));
        let sent = self.ask((self.source, HOME_SHARD), Opcode::StepMove, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            wire::StepMove::create(
                fbb,
                &wire::StepMoveArgs { topic, id, stage, round, next, end, peer_number },
            )
        });
        sent.await.map(drop)
    }

    /// Reserves the queue on the target, or opens it there. A queue that was given may have moved on.
    pub(super) async fn accept(&self, topic: &str, of: &Listed) -> Attempt<Target> {
        let Listed { entry, places, .. } = of;
        let broker = match entry.is_undecided() || names::is_per_shard(topic) {
            true => Arc::clone(&entry.peer),
            false => places.place(&entry.name.0, entry.name.1).host,
        };
        let response = self.ask((&broker, HOME_SHARD), Opcode::AcceptMove, &[], |fbb| {
            let (topic, entry) = (Some(fbb.create_string(topic)), Some(entry.write(fbb)));
            let args =
                wire::AcceptMoveArgs { topic, life: of.life, places: places.write(fbb), entry };
            wire::AcceptMove::create(fbb, &args)
        });
        let response = response.await?;
        let accepted = response.read::<wire::AcceptMoveAnswer<'_>>()?;
        let (topic, number) = (accepted.topic(), accepted.number());
        let shards = accepted.shards().max(1);
        let shard = shard_of_queue(topic, number, shards);
        let run_bytes = RUN_BYTES.min(accepted.run_bytes_max() / 4);
        let mut target = Target {
            broker,
            shards,
            topic,
            number,
            shard,
            run_bytes,
            cursor: Cursor::default(),
            min: 0,
        };
        self.import(of, &mut target, Import::Probe, &[], (0, 0)).await?;
        Ok(target)
    }

    /// `bytes` are records, or for `Probe` and `State` a page of the state.
    pub(super) async fn import(
        &self,
        of: &Listed,
        to: &mut Target,
        kind: Import,
        bytes: &[u8],
        (min, end): (u64, u64),
    ) -> Attempt<()> {
        let is_state = matches!(kind, Import::Probe | Import::State);
        let (Target { topic, number, .. }, step) = (&*to, to.cursor.step());
        let run = if is_state { &[] } else { bytes };
        let response = self.ask((&to.broker, to.shard), Opcode::ImportRun, run, |fbb| {
            let (id, state) = (of.entry.id, is_state.then(|| fbb.create_vector(bytes)));
            let args = wire::ImportRunArgs {
                topic: *topic,
                number: *number,
                id,
                kind,
                step,
                min,
                end,
                state,
            };
            wire::ImportRun::create(fbb, &args)
        });
        let response = response.await?;
        let imported = response.read::<wire::ImportRunAnswer<'_>>()?;
        to.min = imported.min();
        // A later probe must not hide that the target has lost imports, or has those of another mover.
        if kind != Import::Probe || bytes.is_empty() {
            to.cursor = imported.cursor().copied().unwrap_or_default();
        }
        Ok(())
    }

    pub(super) async fn inspect(
        &self,
        of: &Listed,
        offset: u64,
    ) -> Attempt<wire::InspectMoveAnswerArgs> {
        let Move { id, stage, round, .. } = of.entry;
        let args = wire::InspectMoveArgs { topic: of.topic, id, stage, round, offset };
        let response = self.ask((self.source, of.shard()), Opcode::InspectMove, &[], |fbb| {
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

    /// Returns the first messages of `from..to`. It passes what has expired or is corrupt, as
    /// consumers do.
    pub(super) async fn fetch(
        &self,
        of: &Listed,
        (from, to): (u64, u64),
        max_bytes: u32,
    ) -> Attempt<ExportedRun<u64>> {
        let response = self.ask((self.source, of.shard()), Opcode::Fetch, &[], |fbb| {
            let queue = FetchQueue::new(of.topic, of.entry.number, from, 0, 0, 0);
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
            return Err(failure(Status::ReadFailed, text));
        }
        let is_corrupt = queue.is_some_and(|it| it.status() == Status::Corrupt.code());
        Ok(ExportedRun { run: response.run, next, lost: if is_corrupt { next - from } else { 0 } })
    }

    pub(super) async fn export_state(
        &self,
        of: &Listed,
        shard: u16,
        from: StateKey,
    ) -> Attempt<Response> {
        let args =
            wire::ExportStateArgs { topic: of.topic, number: of.entry.number, from: Some(&from) };
        self.ask((self.source, shard), Opcode::ExportState, &[], |fbb| {
            wire::ExportState::create(fbb, &args)
        })
        .await
    }

    /// Returns delayed messages after this due time and position, and where the next ones begin.
    pub(super) async fn export_timers(
        &self,
        of: &Listed,
        (after_due_ms, after_position): (i64, u64),
        max_bytes: u32,
    ) -> Attempt<ExportedRun<Option<(i64, u64)>>> {
        let (topic, number) = (of.topic, of.entry.number);
        let args =
            wire::ExportTimersArgs { topic, number, after_due_ms, after_position, max_bytes };
        let response = self.ask((self.source, of.shard()), Opcode::ExportTimers, &[], |fbb| {
            wire::ExportTimers::create(fbb, &args)
        });
        let response = response.await?;
        let page = response.read::<ListTimersAnswer<'_>>()?;
        let next = page.more().then(|| (page.next_due_ms(), page.next_position()));
        let lost = page.unreadable().into();
        Ok(ExportedRun { run: response.run, next, lost })
    }
}

impl Listed {
    /// The queue's shard on the source.
    pub(super) fn shard(&self) -> u16 {
        shard_of_queue(self.topic, self.entry.number, self.shards)
    }
}
