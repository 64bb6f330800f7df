//! What every subject of a shard may use: the log, the tables replayed from it, disk reads, and the
//! list of steps that wait for the log.
//!
//! A subject (`fetch`, `pop`, `timers` …) owns its waiting requests and its work in progress. Its
//! methods take this context and, where they need one, another subject by name; none sees the whole
//! [`Shard`].
//!
//! [`Shard`]: crate::Shard

mod answers;
pub(crate) mod append;
pub(crate) mod catch_up;
pub(crate) mod checks;
pub(crate) mod discard;
mod functions;
pub(crate) mod indexes;
pub(crate) mod pages;
pub(crate) mod rates;
pub(crate) mod records;
pub(crate) mod repairs;
pub(crate) mod role;
mod trash;
pub(crate) mod waiting;

use crate::attempts::RecentAttempts;
use crate::calls::line::Line;
use crate::calls::runner::Runner;
use crate::calls::share::Share;
use crate::clock::Clock;
use crate::config::{Figures, ShardConfig};
use crate::context::discard::Deleter;
use crate::context::indexes::Indexes;
use crate::context::repairs::Repairs;
use crate::context::role::Role;
use crate::context::waiting::Waiting;
use crate::discard::ObjectId;
use crate::filter::Programs;
use crate::format::Format;
use crate::index::{Entry, PageCache};
use crate::left::Departures;
use crate::log::Log;
use crate::peer::{PeerMessage, QueueId};
use crate::position::LogPosition;
use crate::queue::Waiter;
use crate::reads::Reads;
use crate::seam::{Memory, Now};
use crate::state::State;
use crate::state::holdings::Holdings;
use crate::state::sealing::Sealing;
use ringmq_access::Caller;
use ringmq_schema::build::FrameBuilder;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// See the module.
pub(crate) struct Context<M: Memory> {
    pub(crate) config: ShardConfig,
    /// Time of the current step.
    pub(crate) now: Now,
    pub(crate) log: Log<M>,
    pub(crate) state: State,
    pub(crate) indexes: Indexes,
    /// Recently used pages of indexes.
    pub(crate) index_pages: PageCache,
    /// Buffer for entries read from an index.
    pub(crate) scratch: Vec<Entry>,
    pub(crate) sealing: Sealing,
    pub(crate) reads: Reads<M::Block>,
    pub(crate) repairs: Repairs,
    /// Recently used filters.
    pub(crate) programs: Programs,
    /// Calls functions, for the filters that share it.
    pub(crate) runner: Rc<RefCell<Runner>>,
    /// Requests that wait for a turn to call functions, and when the next turn is.
    pub(crate) line: Line<M::Block>,
    pub(crate) share: Share,
    /// From here on, the log lacks no deploy. The greatest position while that is not known.
    pub(crate) functions_from: LogPosition,
    pub(crate) catch_up: catch_up::CatchUpState,
    pub(crate) delays: DelayClock,
    /// Steps that wait for the log to reach a position.
    pub(crate) waiting: Waiting,
    /// Fetches and pops to serve again at the end of the step.
    pub(crate) woken: Vec<Waiter>,
    /// Queues that got messages while a pop waited for them.
    pub(crate) appended: Vec<u32>,
    /// Messages from this shard to itself: a shard that addresses another may address itself too.
    pub(crate) to_itself: VecDeque<PeerMessage>,
    pub(crate) frames: FrameBuilder,
    pub(crate) figures: Figures,
    pub(crate) opened: Now,
    pub(crate) epoch_is_durable: bool,
    pub(crate) disk_has_room: bool,
    pub(crate) can_transfer: bool,
    /// A consumer waits until the log is durable up to this position.
    pub(crate) sync_wanted: u64,
    pub(crate) stopping: bool,
    /// The format that the log needs.
    pub(crate) format: Format,
    /// The connected slave that reads the fewest formats: the newest of them, and its number.
    pub(crate) oldest_slave: Option<(Format, u32)>,
    pub(crate) has_slave_under_pressure: bool,
    /// Base of the segment that gets a hole as soon as all members have the hole's record.
    pub(crate) next_hole: Option<u64>,
    pub(crate) role: Role,
    /// The sender of the current request, if its answer depends on who that is: a list has only what the
    /// user may see, and limits apply. `None`: it may see and do everything.
    pub(crate) reader: Option<Caller>,
    pub(crate) holdings: Holdings,
    pub(crate) attempts: RecentAttempts,
    /// The topics and groups that are being deleted.
    pub(crate) deleters: BTreeMap<ObjectId, Deleter>,
    /// The broker is drained or a topic is being deleted. Sends test only this flag.
    pub(crate) restricts_sends: bool,
    /// Who left groups last.
    pub(crate) departures: Departures,
}

impl<M: Memory> Context<M> {
    /// Serves these fetches and pops again at the end of the current step.
    pub(crate) fn wake(&mut self, mut waiting: Vec<Waiter>) {
        self.woken.append(&mut waiting);
    }

    /// Up to where all members have the log. A new master does not know before they have the first
    /// unit of its epoch: its own log may be longer than theirs.
    pub(crate) fn common_end(&self) -> LogPosition {
        if self.epoch_is_durable { self.log.ends().watermark() } else { LogPosition::ZERO }
    }

    /// The record at this position is corrupt, and the scrubber looks at it at once. Returns whether its
    /// reader is to wait for the repair.
    pub(crate) fn awaits_repair(&mut self, position: u64) -> bool {
        self.reads.is_damaged(position);
        self.repairs.awaits(position, self.now)
    }

    /// Where a new owner of the queue would continue for the group.
    pub(crate) fn resume_offset(&self, group: u32, id: QueueId) -> u64 {
        let committed = self.state.offsets.get(group, id).committed;
        let start = committed.or_else(|| self.state.beginnings.end(group, id));
        start.max(self.state.queues.get(id).map(|queue| queue.min)).unwrap_or(0)
    }

    pub(crate) fn take_woken(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.woken)
    }
}

/// The time of day that decides when delayed messages are due. A leap of the wall clock counts only
/// after the clock has held its new time.
#[derive(Debug, Default)]
pub(crate) struct DelayClock {
    clock: Option<Clock>,
    /// The last result of [`DelayClock::read`], ms since epoch. Messages due by then are delivered.
    pub(crate) day_ms: i64,
}

impl DelayClock {
    /// Returns the time of day to go by.
    pub(crate) fn read(&mut self, hold_ms: u64, now: Now) -> i64 {
        self.day_ms = self.clock.get_or_insert_with(|| Clock::new(now, hold_ms)).read(now);
        self.day_ms
    }
}
