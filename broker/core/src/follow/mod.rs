//! A shard of a slave: it copies the log of its master, unit by unit, to the same positions.
//!
//! A slave that is promoted opens the same files as a [`Shard`](crate::Shard), which replays them. So
//! nothing but the log itself has to be the same. Until then readers are served from tables that
//! follow the log (`readers`).
//!
//! | part | what it does |
//! |---|---|
//! | `open` | finds the end of the log, or cuts it first |
//! | `talk` | asks the master, and decides where to continue |
//! | `news` | takes the format of the log and the settings of the replica set |
//! | `take` | checks units and hands them to the device |
//! | `pass` | hands units on to the tables, once all replicas have them |
//! | `readers` | keeps those tables, and serves readers from them |
//! | `serve` | answers requests |
//! | `promise` | refuses masters that were replaced |
//!
//! Invariants:
//! - it writes nothing of its own into the log;
//! - a unit is checked whole, with its payloads, before it is written, and adjoins what is there. Only a range
//!   that the master declares corrupt is written as it is, for its intact records;
//! - every write is durable by itself, and only then reported to the master;
//! - nothing is cut off before the replica page says so durably. After a crash, the next start
//!   continues to cut.

mod news;
mod open;
mod pass;
mod promise;
mod readers;
mod serve;
mod take;
mod talk;

use crate::config::{Figures, Host, ShardConfig};
use crate::follow::pass::Passing;
use crate::follow::promise::Promises;
use crate::follow::readers::Readers;
use crate::follow::take::Writes;
use crate::follow::talk::CREDITS;
use crate::hole::Hole;
use crate::log::Segment;
use crate::log::replica_page::{PAGE_US, PageFile, Task};
use crate::position::LogPosition;
use crate::replicate::ranges::Ranges;
use crate::request::ReplyTo;
use crate::seam::{Action, DiskError, Input, Memory, Now, Outbox};
use ringmq_schema::build::FrameBuilder;
use std::collections::VecDeque;

/// Pause before a segment that could not be made is tried again.
const RETRY_US: u64 = 1_000_000;
/// A master that sends nothing for this long is asked on another connection.
const SILENCE_US: u64 = 3_000_000;

/// The connection to the master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    /// There is none.
    Away,
    /// The master was asked where to continue.
    Asked,
    /// The replica page gets the master's epochs: a copy of an epoch that it does not know would be cut
    /// off after a crash.
    Prepares,
    /// The master sends the log.
    Copies,
    /// The log must be cut, and the shard opened again, before anything else.
    Cuts,
}

/// What the master said last.
#[derive(Debug, Clone, Copy, Default)]
struct Heard {
    at_us: u64,
    end: LogPosition,
    watermark: LogPosition,
    /// Where its log begins.
    first: Option<LogPosition>,
}

/// One shard of a slave: it replicates its master's log, and serves reads from it.
pub struct Follower<M: Memory> {
    config: ShardConfig,
    now: Now,
    opened_us: u64,
    page: PageFile,
    page_under_way: bool,
    /// It changed since, and must be written again at once.
    page_owed: bool,
    /// `durable` and `watermark` of the page that is being written, and of the last one that was.
    page_says: [(LogPosition, LogPosition); 2],
    promises: Promises,
    /// It led before this start, may have lost what was not durable, and has nothing of another master yet.
    has_crashed: bool,
    /// The remains of a write lie behind its log. They are cut off when a master has no more use for them.
    has_torn_tail: bool,
    /// Where the log of the last master ended when it was greeted, unless an earlier such end was reached.
    catch_up_to: Option<LogPosition>,
    /// When a master last sent a part of the log or a heartbeat.
    served_us: u64,
    disk_has_room: bool,
    /// When it last told a master what it has.
    acknowledged_us: u64,
    page_due_us: u64,
    segments: VecDeque<Segment>,
    /// A segment that could not be made is tried again then.
    segment_retry_us: Option<u64>,
    /// Why it could not be made.
    segment_failure: Option<String>,
    /// End of what was taken from the master.
    next: LogPosition,
    /// Epoch of the last unit before `next`.
    epoch: u32,
    writes: Writes<M::Block>,
    passing: Passing<M::Block>,
    /// What readers see. It writes the indexes too.
    readers: Readers<M>,
    /// Holes of the master that are yet to be punched here, and the end of the record that says so.
    holes: VecDeque<(LogPosition, Hole)>,
    /// Ranges of holes that are to be punched.
    punches: VecDeque<(u64, u64)>,
    /// The master has nothing before the second position. This counts once the log is durable up to
    /// the first.
    first: Option<(LogPosition, LogPosition)>,
    link: Link,
    heard: Heard,
    /// The last time at which nothing was missing, in `Now::mono_us`.
    whole_us: u64,
    last_step_us: u64,
    /// Answers since this slave was last certain to be heard by its master.
    answers: usize,
    /// The slave was paused or is new, and its master may have gone on without it.
    is_in_doubt: bool,
    /// The doubt ends when the log is durable up to here.
    sure_from: Option<LogPosition>,
    correlation: u64,
    next_read: u64,
    ranges: Ranges,
    frames: FrameBuilder,
    figures: Figures,
    failed: Option<String>,
    stopping: bool,
    stopped: bool,
}

impl<M: Memory> std::fmt::Debug for Follower<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Follower")
            .field("shard", &self.config.shard)
            .field("next", &self.next)
            .field("link", &self.link)
            .finish_non_exhaustive()
    }
}

impl<M: Memory> Follower<M> {
    /// Handles one `input` at `now` and adds the resulting actions to `out`.
    #[inline(never)] // So that crates share one instance.
    pub fn handle(&mut self, now: Now, input: Input<'_, M::Block>, out: &mut Outbox<M::Block>) {
        let paused_us = now.mono_us.saturating_sub(self.last_step_us);
        if self.link == Link::Copies && paused_us > self.config.replication.silence_ms * 1000 {
            (self.is_in_doubt, self.answers, self.sure_from) = (true, 0, None);
        }
        (self.now, self.last_step_us) = (now, now.mono_us);
        match input {
            Input::Request { connection, frame } | Input::LateRequest { connection, frame, .. } => {
                self.serve(ReplyTo::of(connection, &frame), frame, out);
            }
            Input::GuardedRequest { connection, frame, caller, .. } => {
                self.guarded_request(ReplyTo::of(connection, &frame), frame, caller, out);
            }
            Input::Linked => self.greet(out),
            Input::Unlinked => self.unlinked(),
            Input::FromMaster { frame } => self.hear(&frame, out),
            Input::Written { write, result: Ok(()) } => self.written(write, out),
            Input::Written { result: Err(error), .. } | Input::DiskFailed { error } => {
                self.fail(&error);
            }
            Input::SegmentReady { base, result } => self.segment_ready(base, result, out),
            Input::IndexWritten { base, result } => self.readers.index_written(base, result),
            Input::PageWritten { result: Ok(()) } => self.page_written(out),
            Input::Promise { epoch, may_lose } => self.promise(epoch, may_lose, out),
            Input::PageWritten { result: Err(error) } => self.fail(&error),
            Input::Read { read, result } | Input::IndexRead { read, result } => {
                self.read_ended(read, result, out);
            }
            Input::ReplicaAnswered { .. } | Input::Mended { .. } if self.link == Link::Cuts => {}
            Input::ReplicaAnswered { result } => self.readers.replica_answered(result, out),
            Input::Mended { result } => self.readers.mended(result, out),
            Input::ConnectionClosed { connection } => self.readers.close(connection),
            Input::CanTransfer(can) => self.readers.can_transfer(can),
            Input::Settings(new) => {
                self.config.take_over(&new);
                self.readers.take_over(&new);
            }
            Input::DiskHasRoom(has_room) => self.disk_has_room = has_room,
            Input::SpareMemory(_) => {}
            Input::Roster(roster) => {
                if self.page.page.roster != roster {
                    self.page.page.roster = roster.to_vec();
                    self.store_page(out);
                }
            }
            Input::Punched { .. } => _ = self.punches.pop_front(),
            Input::Stop => {
                self.stopping = true;
                // The disk may have no room for the rest. The master still has it.
                self.next = self.writes.drop_waiting(self.next);
                self.readers.stop(out);
            }
            Input::Connected { .. }
            | Input::Authenticated { .. }
            | Input::Synced { .. }
            | Input::RingReady { .. }
            | Input::Staged { .. }
            | Input::Peer { .. }
            | Input::Routes(_)
            | Input::ChangeSettings(_)
            | Input::InSync(_)
            | Input::FunctionsConfirmed(_)
            | Input::CatchUp(_)
            | Input::TurnEnd => {}
            Input::Tick => {
                self.step(out);
                return self.readers.step_calls(out);
            }
        }
        self.step(out);
    }

    /// Does what is due.
    fn step(&mut self, out: &mut Outbox<M::Block>) {
        if self.failed.is_none() {
            self.retry_segment(out);
            self.pass(out);
            self.retire(out);
            self.punch(out);
            self.write_page(out);
        }
        self.readers.step(self.now, self.link == Link::Copies, out);
        if self.readers.is_outdated() {
            let why = "a corrupt range was repaired and must be reloaded for consumers".to_owned();
            out.actions.push(Action::Reopen { why });
        }
        if self.link == Link::Copies && self.writes.len() >= CREDITS {
            // The master may send nothing before this disk has taken what is here.
            (self.heard.at_us, self.served_us) = (self.now.mono_us, self.now.mono_us);
        }
        let is_linked = matches!(self.link, Link::Asked | Link::Copies);
        if is_linked && self.now.mono_us >= self.heard.at_us + SILENCE_US {
            self.unlinked();
            out.actions.push(Action::Unlink { why: "the master is not responding".to_owned() });
        }
        if self.stopping && !self.stopped && self.is_settled() {
            self.stopped = true;
            out.actions.push(Action::Stopped);
        }
    }

    /// Whether everything that was begun is done, and the page says where the log ends.
    fn is_settled(&self) -> bool {
        let is_written = self.writes.is_empty() && self.readers.is_quiet() && !self.page_under_way;
        self.failed.is_some() || is_written && !self.is_page_behind()
    }

    fn is_page_behind(&self) -> bool {
        let page = &self.page.page;
        page.durable != self.writes.flushed() || page.watermark < self.watermark()
    }

    /// The highest high watermark that this replica has known, of what it has had.
    fn watermark(&self) -> LogPosition {
        self.heard.watermark.min(self.writes.flushed()).max(self.page.page.watermark)
    }

    fn write_page(&mut self, out: &mut Outbox<M::Block>) {
        let after_gap = self.writes.end_after_gap();
        let durable = after_gap.unwrap_or(self.writes.flushed());
        let is_due = after_gap.is_some()
            || self.stopping && self.writes.is_empty()
            || self.now.mono_us >= self.page_due_us;
        let watermark = self.heard.watermark.min(durable).max(self.page.page.watermark);
        let is_known = (durable, watermark) == (self.page.page.durable, self.page.page.watermark);
        if self.page_under_way || !is_due || is_known {
            return;
        }
        (self.page.page.durable, self.page.page.watermark) = (durable, watermark);
        self.store_page(out);
    }

    fn store_page(&mut self, out: &mut Outbox<M::Block>) {
        if self.page_under_way {
            self.page_owed = true;
            return;
        }
        let (block, bytes) = self.page.next();
        self.page_under_way = true;
        self.page_says[0] = (self.page.page.durable, self.page.page.watermark);
        self.promises.under_way = self.page.page.promised;
        self.page_due_us = self.now.mono_us + PAGE_US;
        out.actions.push(Action::WritePage { block, bytes });
    }

    /// The page is durable with everything that the next step depends on.
    fn page_written(&mut self, out: &mut Outbox<M::Block>) {
        self.page_under_way = false;
        assert!(self.promises.under_way >= self.promises.durable, "promised epochs never fall");
        self.page_says[1] = self.page_says[0];
        self.writes.pass_gaps(self.page_says[1].0);
        self.promises.durable = self.promises.under_way;
        self.acknowledge(out);
        if std::mem::take(&mut self.page_owed) {
            return self.store_page(out);
        }
        match self.link {
            Link::Cuts => {
                assert_ne!(self.page.page.task, Task::None, "the page records the truncation");
                let why = match self.page.page.task == Task::Cut(self.next.0) {
                    true => "an incomplete write is truncated",
                    false => "its log has diverged from the master's",
                };
                out.actions.push(Action::Reopen { why: why.to_owned() });
            }
            Link::Prepares => self.begin_copying(out),
            Link::Away | Link::Asked | Link::Copies => {}
        }
    }

    /// Deletes the segments that the master has deleted.
    fn retire(&mut self, out: &mut Outbox<M::Block>) {
        let Some((_, first)) = self.first.filter(|(end, _)| *end <= self.writes.flushed()) else {
            return;
        };
        while let Some(segment) = self.segments.front().copied().filter(|s| s.range().end <= first)
            && self.segments.len() > 1
        {
            if !self.readers.retire(&segment) {
                return;
            }
            self.segments.pop_front();
            self.holes.retain(|(_, hole)| hole.base != segment.base);
            self.figures.segments_retired += 1;
            out.actions.push(Action::Retire { base: segment.base });
        }
        self.first = None;
    }

    /// Punches the holes of the master, whose records all replicas have. The next start must know that
    /// they are no torn tail, replay their records, and find the index of their segment.
    fn punch(&mut self, out: &mut Outbox<M::Block>) {
        if !self.punches.is_empty() {
            return;
        }
        let ((durable, watermark), readers) = (self.page_says[1], &self.readers);
        let is_due = |(end, hole): &mut (LogPosition, Hole)| {
            let is_whole =
                hole.ranges.iter().all(|&(at, bytes)| LogPosition(at) + bytes <= durable);
            is_whole && *end <= watermark && readers.has_index(hole.base)
        };
        let Some((_, hole)) = self.holes.pop_front_if(is_due) else { return };
        if self.segments.iter().any(|segment| segment.base == hole.base) {
            let punch = |&(position, bytes): &(u64, u64)| Action::Punch { position, bytes };
            out.actions.extend(hole.ranges.iter().map(punch));
            self.punches = hole.ranges.into();
        }
    }

    fn fail(&mut self, error: &DiskError) {
        let why = self.failed.get_or_insert(error.to_string());
        self.readers.fail(why);
    }

    /// When the next `Tick` is due at the latest, in `Now::mono_us`.
    pub fn next_wake(&self) -> Option<u64> {
        let has_page = self.is_page_behind() && !self.page_under_way && self.failed.is_none();
        let page = has_page.then_some(self.page_due_us);
        let own = page.into_iter().chain(self.segment_retry_us).chain(self.master_missed_us());
        own.chain(self.readers.next_wake()).min()
    }

    /// Whether the shard copies, or waits for its master.
    pub fn is_ready(&self) -> bool {
        self.failed.is_none() && !self.stopping
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.failed.as_deref()
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Sets what the runtime knows. Only the figures of the shard show it.
    pub fn set_host(&mut self, host: Host) {
        self.figures.host = host;
    }
}
