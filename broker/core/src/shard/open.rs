//! Opening a shard: replays the log, begins an epoch, and sends the other shards what they need.

use crate::calls::line::Line;
use crate::calls::runner::Runner;
use crate::calls::share::Share;
use crate::clients::Clients;
use crate::config::{Figures, ShardConfig};
use crate::context::indexes::Indexes;
use crate::context::repairs::Repairs;
use crate::context::role::Role;
use crate::context::waiting::{Then, Waiting};
use crate::context::{Context, DelayClock};
use crate::fetch::waiting::Fetches;
use crate::filter::Programs;
use crate::groups::heartbeat::Groups;
use crate::groups::lag::Lags;
use crate::index::PageCache;
use crate::left::Departures;
use crate::log::epochs::Epoch;
use crate::log::error::OpenError;
use crate::log::recovery::{self, Recovered, TornTail, check_first_block};
use crate::log::replica_page::{PageFile, Task};
use crate::log::{Log, Resume};
use crate::lookup::Lookups;
use crate::moves::list::Reports;
use crate::peer::PeerMessage;
use crate::pop::parked::Poppers;
use crate::position::LogPosition;
use crate::reads::Reads;
use crate::replicate::Replicas;
use crate::replicate::cut::finish_cut;
use crate::replies::Replies;
use crate::scrub::Scrubber;
use crate::scrub::at_start::repair_log;
use crate::scrub::tail::{check_newest, repair_tail};
use crate::seam::{
    BLOCK_BYTES, DamagedRange, LogFiles, Memory, NoReplicas, Now, OtherReplicas, Outbox,
};
use crate::shard::Shard;
use crate::state::records::Committed;
use crate::state::replay::Tables;
use crate::state::sealing::Sealing;
use crate::state::{State, records as state};
use crate::timers::Timers;
use crate::topics::changes::{Changes, HomeState};
use crate::transactions::Transacting;
use crate::upkeep::Upkeep;
use crate::upkeep::early_roll::relief_bytes;
use crate::upkeep::retention::Retention;
use crate::upkeep::snapshots::Snapshots;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::placement::{HOME_SHARD, shard_of_group};
use ringmq_schema::record::Kind;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// Lower bound for the index cache: the pages that one fetch reads at once must fit, whatever the
/// setting.
const INDEX_CACHE_BYTES_MIN: usize = 512 << 10;

/// Checks the first block of a segment, before any file of a data directory is opened for use.
/// Refuses a file of another log or of a newer version.
pub fn check_segment(config: &ShardConfig, base: u64, first_block: &[u8]) -> Result<(), OpenError> {
    check_first_block(config.log_id, u32::from(config.shard), base, first_block)
}

/// What a shard is put together from, besides its log.
pub(crate) struct Parts {
    pub(crate) state: State,
    pub(crate) timers: Timers,
    pub(crate) touched: Sealing,
    /// See [`Tables::unsure`].
    pub(crate) unsure: BTreeSet<u64>,
    /// See [`Tables::last_ms`].
    pub(crate) last_ms: Option<i64>,
    /// Where the last snapshot begins, and its length.
    pub(crate) snapshot: (u64, u64),
    pub(crate) replicas: Replicas,
    pub(crate) damage: Vec<DamagedRange>,
    pub(crate) figures: Figures,
}

/// Reads the log of a master.
fn read_log(
    config: &ShardConfig,
    files: &mut dyn LogFiles,
    (page, tail): (&PageFile, TornTail),
    now: Now,
) -> Result<(Tables, Recovered), OpenError> {
    let mut tables = Tables::new(config, config.shard == HOME_SHARD, now);
    let mut recovered = recovery::recover(config, files, (&page.page, tail), &mut tables)?;
    let fenced = std::mem::take(&mut recovered.fenced);
    recovered.fenced = tables.finish(fenced, &recovered.segments, recovered.snapshot);
    Ok((tables, recovered))
}

/// Reads the log until the tables have everything that any replica has. A master derives state from
/// its tables and writes it down, so what they lack at this point stays lost. Also returns the bytes
/// that were repaired.
fn read_whole_log(
    config: &ShardConfig,
    (files, others): (&mut dyn LogFiles, &mut dyn OtherReplicas),
    page: &PageFile,
    now: Now,
) -> Result<(Tables, Recovered, u64), OpenError> {
    // Neither a controller nor an operator has compared this log with the others.
    let leads_again = (page.page.leads || !page.exists) && config.replication.elected.is_none();
    // It may be an acknowledged write. A master that is restarted while it waits must find it again.
    let tail = if page.exists && page.page.waits { TornTail::Keep } else { TornTail::Cut };
    let (mut tables, mut recovered) = read_log(config, files, (page, tail), now)?;
    // Only the reading that cuts the torn tail off sees it, and its epochs.
    let (torn_bytes, epoch) = (recovered.torn_bytes, recovered.epoch);
    if tables.remove_lacking_indexes((&recovered.segments, &recovered.fenced), files)? {
        (tables, recovered) = read_log(config, files, (page, tail), now)?;
    }
    let mut repaired_bytes = 0;
    if page.exists && !recovered.fenced.is_empty() {
        let log = (&recovered, &tables.state.holes, &page.page.epochs);
        repaired_bytes = repair_log(config, log, files, others)?;
    }
    if recovered.has_torn_tail || leads_again && page.exists && recovered.is_end_guessed {
        let waits = leads_again && recovered.has_torn_tail;
        repaired_bytes +=
            repair_tail(config, (&recovered, &page.page.epochs), waits, files, others)?;
    }
    if repaired_bytes > 0 || recovered.has_torn_tail {
        (tables, recovered) = read_log(config, files, (page, TornTail::Cut), now)?;
    }
    if leads_again && config.replication.waits && !config.replication.skips_unrepaired {
        check_newest(config, (&recovered, &page.page.epochs), others)?;
    }
    recovery::end_clean_stop(config, files, &recovered.segments)?;
    recovered.torn_bytes = torn_bytes.max(recovered.torn_bytes);
    recovered.epoch = epoch.max(recovered.epoch);
    Ok((tables, recovered, repaired_bytes))
}

impl<M: Memory> Shard<M> {
    /// Recovers the shard from its files and begins a new epoch. The first unit of the epoch and
    /// the messages to other shards are left in `out`. Requests are refused with `NotReady` until
    /// the epoch is durable.
    pub fn open(
        config: ShardConfig,
        memory: M,
        files: &mut dyn LogFiles,
        now: Now,
        out: &mut Outbox<M::Block>,
    ) -> Result<Shard<M>, OpenError> {
        Shard::open_in_set(config, memory, (files, &mut NoReplicas), now, out)
    }

    /// The same for a master that has other replicas. Corruption that recovery finds is repaired from
    /// them first. That may take long, and `now` is the time before it.
    #[inline(never)] // So that crates share one instance.
    pub fn open_in_set(
        config: ShardConfig,
        memory: M,
        (files, others): (&mut dyn LogFiles, &mut dyn OtherReplicas),
        now: Now,
        out: &mut Outbox<M::Block>,
    ) -> Result<Shard<M>, OpenError> {
        check_config(&config)?;
        let ids = (config.log_id, config.replication.replica_id);
        let mut page = PageFile::open(files, ids)?;
        let unreplayed_bytes = recovery::replay_ring(&config, files)?;
        match page.page.task {
            Task::None => {}
            // It was promoted meanwhile. Everything that all replicas had lies before the cut.
            Task::Cut(_) => _ = finish_cut(&mut page, files)?,
            Task::Anew(_) => {
                return Err(OpenError::Unfinished { what: "replicate its log from the start" });
            }
        }
        let is_home = config.shard == HOME_SHARD;
        let (tables, recovered, repaired_bytes) =
            read_whole_log(&config, (files, others), &page, now)?;
        let Recovered {
            mut segments,
            end,
            epoch,
            snapshot,
            records,
            torn_bytes,
            fenced,
            named,
            ..
        } = recovered;
        let torn_bytes = torn_bytes + unreplayed_bytes;
        let elected = config.replication.elected.as_ref();
        let epoch = elected.map_or(epoch, |elected| elected.epoch.max(epoch));
        let Tables { mut state, rows, touched, indexes, .. } = tables;
        state.begin_serving();
        state.latest.renewed(end);
        state.pops.open(epoch, now);
        for (number, pages) in indexes {
            segments[number as usize].index = Some(pages);
        }
        // A hole is only punched in a segment without pending timers.
        for segment in segments.iter().filter(|segment| state.holes.get(segment.base).is_some()) {
            state.marks.end_behind(segment.base, segment.end());
        }
        let mut waiting = tables.timer_rows;
        waiting.retain(|(base, _)| state.holes.get(*base).is_none());
        let indexed =
            segments.iter().filter_map(|segment| segment.index.map(|i| (segment.base, i)));
        let indexed = indexed.filter(|(base, _)| state.holes.get(*base).is_none());
        let timers = Timers::open(&state.marks, waiting, indexed);
        // Recovery made all of it durable, so consumers may see it.
        state.queues.show_all();
        let State { queues, offsets, .. } = &mut state;
        let set_back = offsets.set_back(|id| queues.get(id).map_or(0, |queue| queue.next));
        let fenced_bytes: u64 = fenced.iter().map(|range| range.to - range.from).sum();
        let is_first = |moved: &&Committed| queues.note_set_back(moved.queue);
        let queues_set_back = set_back.iter().filter(is_first).count() as u64;
        let figures = Figures {
            replayed: records,
            torn_bytes,
            fenced_bytes: fenced_bytes + repaired_bytes,
            repaired_bytes,
            queues_set_back,
            ..Figures::default()
        };
        let resume = Resume { segments, end, rows, snapshot, named };
        let begins =
            Epoch { number: epoch, id: config.replication.epoch_id, start: LogPosition(end) };
        // Promoted by hand, it no longer waits for a controller.
        page.page.is_governed = elected.is_some();
        if page.exists || elected.is_some() {
            // The units from here on are this replica's own.
            (page.page.leads, page.page.durable) = (true, begins.start);
            // Only an operator lets a replica lead that has lost a part of its log.
            page.page.watermark = page.page.watermark.min(begins.start);
            page.page.waits = config.replication.waits;
            page.page.epochs.cut(begins.start);
            page.page.epochs.begin(begins);
            page.store(files)?;
        }
        let mut replicas = Replicas::new(page, begins);
        replicas.open(&config.replication, now);
        let parts = Parts {
            state,
            timers,
            touched,
            unsure: tables.unsure,
            last_ms: tables.last_ms,
            snapshot: (snapshot, tables.snapshot_bytes),
            replicas,
            damage: fenced,
            figures,
        };
        let home = is_home.then(|| HomeState::new(config.shards, &parts.state.registry));
        let mut shard = Shard::assemble(config, memory, (epoch, resume), parts, home, now);
        shard.transacting.open(&shard.cx);
        shard.begin_epoch(&set_back, out);
        Ok(shard)
    }

    /// Puts a shard together whose tables were replayed.
    pub(crate) fn assemble(
        config: ShardConfig,
        memory: M,
        (epoch, resume): (u32, Resume),
        parts: Parts,
        home: Option<HomeState>,
        now: Now,
    ) -> Shard<M> {
        let Parts {
            mut state, timers, touched, unsure, last_ms, replicas, damage, figures, ..
        } = parts;
        let (snapshot, snapshot_bytes) = parts.snapshot;
        let end = resume.end;
        let mut log = Log::new(&config, memory, epoch, resume, now);
        let (active, hold_ms) = (log.active_segment(), config.clock_hold_ms);
        state.leaps.open(last_ms, now);
        let retention = Retention::new(&mut state.contents, active, last_ms, hold_ms, now);
        let snapshots = Snapshots::new(snapshot, snapshot_bytes, end);
        log.reserve(relief_bytes(&snapshots));
        log.go_by(retention.clock());
        let upkeep = Upkeep::new(retention, unsure, snapshots);
        let repairs = Repairs::new(&config.replication, replicas.is_in_set(), &damage);
        let mut shard = Shard {
            upkeep,
            fetches: Fetches::default(),
            poppers: Poppers::default(),
            lookups: Lookups::default(),
            timers,
            transacting: Transacting::default(),
            replies: Replies::default(),
            clients: Clients::default(),
            groups: Groups::new(now),
            settings_are_due: home.is_some(),
            changes: Changes { home },
            moves: Reports::default(),
            lags: Lags::default(),
            replicas,
            scrubber: Scrubber::new(&damage),
            damage,
            stopped: false,
            cx: Context {
                runner: Rc::new(RefCell::new(Runner::new(config.functions))),
                line: Line::default(),
                share: Share::default(),
                functions_from: LogPosition::MAX,
                catch_up: Default::default(),
                now,
                log,
                indexes: Indexes::new(state.holes.iter().map(|hole| hole.base)),
                deleters: BTreeMap::new(),
                restricts_sends: state.registry.is_drained(),
                state,
                index_pages: PageCache::new(config.index_cache_bytes.max(INDEX_CACHE_BYTES_MIN)),
                scratch: Vec::new(),
                sealing: touched,
                reads: Reads::new(config.read_cache_bytes),
                repairs,
                programs: Programs::default(),
                delays: DelayClock::default(),
                waiting: Waiting::default(),
                woken: Vec::new(),
                appended: Vec::new(),
                to_itself: VecDeque::new(),
                frames: FrameBuilder::new(),
                figures,
                opened: now,
                epoch_is_durable: false,
                disk_has_room: true,
                can_transfer: true,
                sync_wanted: 0,
                stopping: false,
                format: config.format,
                oldest_slave: None,
                has_slave_under_pressure: false,
                next_hole: None,
                role: Role::ALONE,
                reader: None,
                holdings: Default::default(),
                attempts: Default::default(),
                departures: Departures::default(),
                config,
            },
        };
        let State { registry, pops, .. } = &mut shard.cx.state;
        for group in registry.groups() {
            pops.set_attempts_max(group.id, group.settings.max_attempts);
        }
        shard
    }

    fn begin_epoch(&mut self, set_back: &[Committed], out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        let mut end = self.cx.log.append_state(Kind::Epoch, &[], true, now, out);
        for offsets in set_back.chunks(QUEUES_PER_REQUEST_MAX) {
            let payload = state::write_offsets(offsets);
            end = self.cx.log.append_state(Kind::Offsets, &payload, true, now, out);
        }
        self.replicas.epoch_ends_at(LogPosition(end));
        self.cx.waiting.push(end, true, Then::Epoch);
        self.cx.log.pump(now, out);
        let owners: Vec<_> = self.cx.state.offsets.owners().collect();
        for ownership in owners {
            let Some(group) = self.cx.state.registry.group(ownership.group) else { continue };
            let to = shard_of_group(&group.name, self.cx.config.shards);
            self.cx.send(to, PeerMessage::Owned(ownership), out);
        }
    }
}

pub(crate) fn check_config(config: &ShardConfig) -> Result<(), OpenError> {
    let fault = |text: String| Err(OpenError::Config(text));
    let (segment, unit) = (config.segment_bytes, config.unit_bytes as u64);
    if config.shards == 0 || config.shard >= config.shards {
        return fault(format!("there is no shard {} of {}", config.shard, config.shards));
    }
    if !segment.is_multiple_of(BLOCK_BYTES as u64) || segment < 2 * unit || segment > 1 << 40 {
        return fault(format!(
            "segment_bytes {segment} must be a multiple of {BLOCK_BYTES}, at least twice unit_bytes {unit}"
        ));
    }
    let first = config.first_segment_bytes;
    if !first.is_multiple_of(BLOCK_BYTES as u64) || first < 16 * BLOCK_BYTES as u64 {
        let least = 16 * BLOCK_BYTES;
        return fault(format!(
            "first_segment_bytes {first} must be a multiple of {BLOCK_BYTES}, at least {least}"
        ));
    }
    if !unit.is_multiple_of(BLOCK_BYTES as u64)
        || unit == 0
        || config.units_in_flight == 0
        || config.small_units_in_flight == 0
    {
        return fault(format!(
            "unit_bytes {unit} must be a multiple of {BLOCK_BYTES}, and units must be allowed in flight"
        ));
    }
    Ok(())
}
