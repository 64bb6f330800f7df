//! What a seed decides before a run begins: the broker, its disks, its clients and what befalls it.

use crate::client::producer::TAGS;
use crate::disk::{CrashKind, Device, Fill};
use crate::random::Random;
use crate::talk::{Keep, Wish};
use ringmq_core::Format;
use ringmq_core::config::{FlushMode, ShardConfig};

/// An index without rows, and the units of a segment that do not become holes, take about this much.
const LEFT_BYTES: u64 = 48 << 10;

const DAY_MS: u64 = 86_400_000;

/// What a run is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scene {
    /// Everything at once: many clients, many faults, short lives. Some have transactions as well.
    Storm,
    /// Far more messages than all caches hold, and consumers that come to them later.
    Backlog,
    /// A disk that fills up, and messages that are kept for a short time only.
    NarrowDisk,
    /// Crowds of delayed messages that are due in the same millisecond.
    Crowds,
    /// Little happens, and now and then nobody asks for anything: time alone has to bring things about.
    Pauses,
}

/// One life of the broker, from its start to what ends it.
#[derive(Debug, Clone)]
pub struct Life {
    /// Time between two steps of a client, µs, on average. Dense lives try the disk, sparse ones the timers.
    pub pace_us: u64,
    /// Steps of time until the end: it comes after `pace_us * steps`.
    pub steps: u64,
    /// Ends earlier, in the middle of carrying out an outbox, at this many actions.
    pub crash_at_action: Option<u64>,
    /// How it ends.
    pub end: CrashKind,
    /// Before it ends nothing new is asked, until every request has its answer.
    pub rests: bool,
    /// Recovery of the next life is cut off after so many calls to the disk.
    pub recovery_calls: Option<u64>,
    /// What befell the disks before it.
    pub between: Between,
    /// What befalls the disks in this life.
    pub faults: Faults,
}

/// What is spoiled on the disks before a life begins.
#[derive(Debug, Clone, Copy, Default)]
pub struct Between {
    /// Chance of each index to be deleted, truncated or wrong in a bit.
    pub indexes_percent: u64,
    /// Chance of each shard that a bit of its log is wrong.
    pub rot_percent: u64,
}

/// Chances of one in n for each operation; 0: never.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// A write fails.
    pub write: u64,
    /// A sync fails.
    pub sync: u64,
    /// A segment cannot be made.
    pub make: u64,
    /// A read or transfer fails.
    pub read: u64,
    /// A bit of what is read from an index is wrong.
    pub index_flip: u64,
    /// An index cannot be written, a hole not punched.
    pub beside: u64,
    /// An operation takes a hundred times as long.
    pub slow: u64,
    /// The wall clock is set, the disk reported full and empty again: at a client's step.
    pub clock: u64,
    /// See `clock`.
    pub full: u64,
    /// The wall clock leaps ahead by days, and comes back after some seconds: at a client's step.
    pub leap: u64,
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Plan {
    /// What it is about.
    pub scene: Scene,
    /// Producers send only ASYNC messages. A SYNC one drains the staging ring.
    pub is_async: bool,
    /// Shards of the broker.
    pub shards: u16,
    /// The kind of disk all have.
    pub device: Device,
    /// Settings of every shard; number and log id are set for each.
    pub config: ShardConfig,
    /// The outbox is carried out when a turn ends, not after each input.
    pub batched: bool,
    /// A congested shard is left alone, as the seam asks; otherwise it is to defend itself.
    pub heeds_congestion: bool,
    /// Base time of a device operation, µs.
    pub device_us: u64,
    /// Longest time on the network, µs.
    pub network_us: u64,
    /// Another broker of the cluster has the topics as well.
    pub other_broker: bool,
    /// Producers, readers without a group, members of groups.
    pub producers: usize,
    /// See `producers`.
    pub readers: usize,
    /// See `producers`.
    pub members: usize,
    /// Those who take messages one by one.
    pub poppers: usize,
    /// What the two groups of members want, and the second group of poppers; `None`: everything.
    pub wishes: [Option<Wish>; 2],
    /// See `wishes`.
    pub pop_wish: Option<Wish>,
    /// So often a message is handed out to poppers.
    pub pop_attempts: u16,
    /// Those who send half messages and end their transactions.
    pub transactors: usize,
    /// Idempotent producers.
    pub repeaters: usize,
    /// Those who keep the newest message of each key, and how long and how much of others.
    pub keepers: usize,
    /// See `keepers`.
    pub table_keep: Keep,
    /// Connections that send garbage.
    pub vandals: usize,
    /// Topics made at the beginning.
    pub topics: usize,
    /// Messages that are sent at most.
    pub messages: u32,
    /// None are sent when a shard's log is so long.
    pub log_bytes: u64,
    /// Those among them that are kept, on a narrow disk.
    pub kept: u32,
    /// Session timeout of members, ms.
    pub session_ms: u32,
    /// Lives before the last one.
    pub lives: Vec<Life>,
    /// The last life ends by `Stop`, and after it nothing at all may be missing.
    pub stops: bool,
}

impl Plan {
    /// Drawn from `random`; the last digit of the seed says what it is about.
    pub fn draw(seed: u64, random: &mut Random) -> Plan {
        let mut plan = Plan::storm(random);
        match seed % 10 {
            0 | 1 if seed % 20 < 10 => plan.staging(random),
            2 => plan.tables(random),
            3 => plan.repeats(random),
            4 | 5 => plan.transactions(random),
            6 => plan.backlog(random),
            7 => plan.narrow_disk(random),
            8 => plan.crowds(random),
            9 => plan.pauses(random),
            _ => {}
        }
        plan
    }

    /// Whether the second group of poppers leaves to others what it does not want.
    pub fn pops_keep(&self) -> bool {
        self.pop_attempts > 3
    }

    fn storm(random: &mut Random) -> Plan {
        let shards = *random.pick(&[1, 1, 2, 2, 3, 4]);
        let device = Device {
            fua: random.percent(60),
            sector: *random.pick(&[512, 4096, 4096]),
            fill: *random.pick(&[Fill::Zeros, Fill::Zeros, Fill::Garbage, Fill::Recycled]),
            capacity: None,
            watermark: 0,
        };
        let count = random.between(1, 3);
        let hostile = random.percent(40);
        Plan {
            scene: Scene::Storm,
            is_async: false,
            messages: u32::MAX,
            log_bytes: u64::MAX,
            kept: 0,
            shards,
            device,
            config: config(shards, random),
            batched: random.percent(50),
            heeds_congestion: random.percent(70),
            device_us: *random.pick(&[10, 50, 100, 400]),
            network_us: *random.pick(&[5, 50, 500]),
            other_broker: random.percent(30),
            producers: random.between(1, 4) as usize,
            readers: random.between(0, 2) as usize,
            members: random.between(0, 4) as usize,
            poppers: random.between(0, 4) as usize,
            wishes: [wish(random), wish(random)],
            pop_wish: wish(random),
            pop_attempts: *random.pick(&[3, 16]),
            transactors: 0,
            repeaters: 0,
            keepers: 0,
            table_keep: Keep::default(),
            vandals: usize::from(random.percent(40)),
            topics: random.between(1, 3) as usize,
            session_ms: *random.pick(&[1000, 1500, 3000]),
            lives: (0..count).map(|_| life(hostile, random)).collect(),
            stops: random.percent(50),
        }
    }

    /// A storm that fills the staging ring, often faster than the disk drains it.
    fn staging(&mut self, random: &mut Random) {
        self.is_async = true;
        self.shards = 1;
        self.config.shards = 1;
        self.config.staging_bytes = *random.pick(&[32 << 10, 256 << 10, 256 << 10]);
        self.config.async_flush_ms = *random.pick(&[20, 20, 100]);
        self.device_us = *random.pick(&[50, 400, 400]);
        if random.once_in(8) {
            self.config.format_max = Format::METADATA;
        }
        if random.percent(50) {
            self.members = 0;
            self.poppers = 0;
        }
        for life in &mut self.lives {
            life.pace_us = *random.pick(&[500, 2_000, 5_000]);
            life.steps += 60;
            life.crash_at_action = life.crash_at_action.map(|action| action + 300);
            life.faults.slow = *random.pick(&[0, 50]);
        }
    }

    /// Transactions in a storm. Producers are asked so soon that several lives end meanwhile.
    fn transactions(&mut self, random: &mut Random) {
        self.transactors = random.between(1, 3) as usize;
        let config = &mut self.config;
        config.transaction_check_ms = *random.pick(&[5, 100, 1000]);
        config.transaction_check_pause_ms = *random.pick(&[20, 500]);
        config.transaction_checks = *random.pick(&[2, 1000, 1000]);
        config.transactions = *random.pick(&[4, 100_000]);
        config.transactions_ended = *random.pick(&[4, 100_000, 100_000]);
        // The wall clock leaps by days.
        config.transaction_memory_ms = u64::from(u32::MAX) * 1000;
        for life in &mut self.lives {
            // Long enough that transactions begin and end in most of them.
            life.pace_us = *random.pick(&[500, 500, 5_000, 5_000, 50_000]);
            life.steps += 20;
            life.crash_at_action = life.crash_at_action.map(|action| action + 300);
            // A spoiled record may be the end of a transaction.
            life.between.rot_percent = 0;
        }
    }

    /// Idempotent producers in a storm.
    fn repeats(&mut self, random: &mut Random) {
        self.repeaters = random.between(1, 3) as usize;
        // The wall clock may be set back by some hours, and then right.
        self.config.idempotence_memory_ms = DAY_MS;
        for life in &mut self.lives {
            life.pace_us = *random.pick(&[100, 500, 5_000]);
            life.steps += 40;
            life.crash_at_action = life.crash_at_action.map(|action| action + 200);
            // A batch that was spoiled is stored anew, behind.
            life.between.rot_percent = 0;
        }
    }

    /// Tables in a storm, or with the log for themselves, and then for so long that segments go.
    fn tables(&mut self, random: &mut Random) {
        self.keepers = random.between(1, 2) as usize;
        self.table_keep = Keep {
            ms: *random.pick(&[100, 1_000, 5_000]),
            bytes: *random.pick(&[0, 1, 100 << 10]),
        };
        self.config.deleted_keys_ms = *random.pick(&[0, 1_000, DAY_MS]);
        for life in &mut self.lives {
            life.pace_us = *random.pick(&[100, 500, 5_000]);
            life.steps += 200;
            life.crash_at_action = life.crash_at_action.map(|action| action + 500);
            // A spoiled record may be the newest of its key.
            life.between.rot_percent = 0;
        }
        if random.percent(50) {
            (self.producers, self.readers, self.members, self.poppers) = (0, 0, 0, 0);
            self.topics = 0;
            self.lives.push(quiet_life(20_000, 5_000));
        }
    }

    /// One shard, few clients, nothing that fails.
    fn calm(&mut self, random: &mut Random) {
        self.shards = 1;
        self.config.shards = 1;
        self.config.backlog_bytes = 256 << 10;
        self.config.waiting_fetches = 1024;
        self.config.waiting_produces = 4096;
        self.config.unindexed_segments = 8;
        self.device_us = *random.pick(&[10, 50]);
        self.network_us = 50;
        (self.producers, self.readers, self.members, self.poppers) = (1, 1, 0, 0);
        self.vandals = 0;
        self.topics = 1;
    }

    fn backlog(&mut self, random: &mut Random) {
        self.scene = Scene::Backlog;
        self.calm(random);
        self.members = random.index(2);
        self.wishes = [None; 2];
        let config = &mut self.config;
        config.segment_bytes = *random.pick(&[256 << 10, 1536 << 10, 1536 << 10]);
        config.tail_cache_bytes = *random.pick(&[64 << 10, 512 << 10]);
        config.unit_bytes = 64 << 10;
        config.index_cache_bytes = 64 << 10;
        config.transfer_bytes_min = *random.pick(&[1, 4 << 10, 32 << 10]);
        config.read_cache_bytes = *random.pick(&[0, 128 << 10]);
        // The newest segment is in memory, and a part of the one before.
        let behind = random.below(config.tail_cache_bytes as u64);
        self.log_bytes = config.segment_bytes + behind;
        self.lives = vec![quiet_life(1000, random.between(1500, 2500))];
    }

    /// Segments are large enough that an index and the units that stay beside holes are a small part of them, as on a
    /// real disk.
    fn narrow_disk(&mut self, random: &mut Random) {
        self.scene = Scene::NarrowDisk;
        self.calm(random);
        (self.members, self.poppers) = (random.index(2), random.index(2));
        self.kept = *random.pick(&[0, 1, 4]);
        // Messages that consumers send back are kept as well.
        let keeps = self.kept as usize + self.members + self.poppers > 0;
        let segment = if keeps { 512 << 10 } else { 256 << 10 };
        let capacity = segment * random.between(8, 12);
        if keeps {
            // What stays of the segments behind a kept message fills at most a quarter of the disk.
            self.log_bytes = capacity / 4 / LEFT_BYTES * segment;
        }
        self.messages = 6_000;
        self.config.segment_bytes = segment;
        self.config.hole_bytes_min = 4 << 10;
        self.config.snapshot_bytes = segment;
        self.device.capacity = Some(capacity);
        self.device.watermark = segment;
        let lives = random.between(1, 2);
        self.lives = (0..lives).map(|_| quiet_life(5_000, random.between(2000, 4000))).collect();
    }

    fn crowds(&mut self, random: &mut Random) {
        self.scene = Scene::Crowds;
        self.calm(random);
        self.config.segment_bytes = *random.pick(&[256 << 10, 512 << 10]);
        self.config.unit_bytes = 32 << 10;
        self.messages = random.between(1000, 4000) as u32;
        let lives = random.between(1, 3);
        self.lives = (0..lives).map(|_| quiet_life(1_000, random.between(500, 3000))).collect();
    }

    fn pauses(&mut self, random: &mut Random) {
        self.scene = Scene::Pauses;
        self.calm(random);
        (self.members, self.poppers) = (random.index(2), 2);
        self.pop_attempts = 3;
        self.config.pop_in_flight = 10_000;
        self.messages = random.between(20, 300) as u32;
        let lives = random.between(1, 2);
        self.lives = (0..lives).map(|_| quiet_life(50_000, random.between(500, 2000))).collect();
    }
}

/// Nothing fails in it.
fn quiet_life(pace_us: u64, steps: u64) -> Life {
    Life {
        pace_us,
        steps,
        crash_at_action: None,
        end: CrashKind::Kill,
        rests: false,
        recovery_calls: None,
        between: Between::default(),
        faults: Faults::default(),
    }
}

fn wish(random: &mut Random) -> Option<Wish> {
    random.percent(50).then(|| Wish::draw(random, &TAGS[1..]))
}

/// Settings of a shard, most of them so small that limits are reached.
pub(crate) fn config(shards: u16, random: &mut Random) -> ShardConfig {
    let mut config = ShardConfig::new(0, shards, 0);
    config.flush = *random.pick(&[FlushMode::Sync, FlushMode::Sync, FlushMode::Async]);
    config.small_unit_bytes = *random.pick(&[4 << 10, 8 << 10, 16 << 10]);
    config.small_units_in_flight = random.between(1, 3) as usize;
    config.unit_bytes = *random.pick(&[16 << 10, 32 << 10]);
    config.units_in_flight = random.between(1, 8) as usize;
    config.segment_bytes = *random.pick(&[64 << 10, 128 << 10, 256 << 10]);
    config.backlog_bytes = *random.pick(&[64 << 10, 256 << 10]);
    config.snapshot_bytes = *random.pick(&[64 << 10, 256 << 10, 1 << 20]);
    config.snapshot_pause_ms = *random.pick(&[0, 100, 1000, 10_000]);
    config.index_cache_bytes = *random.pick(&[64 << 10, 128 << 10, 1 << 20]);
    config.transfer_bytes_min = *random.pick(&[0, 1, 4 << 10, 32 << 10]);
    config.read_cache_bytes = *random.pick(&[0, 128 << 10, 1 << 20]);
    config.hole_bytes_min = *random.pick(&[4 << 10, 16 << 10]);
    config.tail_cache_bytes = *random.pick(&[16 << 10, 64 << 10, 512 << 10]);
    config.async_flush_ms = *random.pick(&[20, 100, 500]);
    // These follow from others: one more draw would change every seed.
    config.async_flush_bytes = 200 * config.async_flush_ms as usize;
    config.staging_bytes = [0, 32 << 10, 64 << 10, 256 << 10][config.units_in_flight % 4];
    // Reads beside all others would change every seed.
    config.scrub_rate = 0;
    config.idle_mark_ms = *random.pick(&[20, 100, 500]);
    // What is late is judged by the wall clock, which jumps.
    config.delay_hold_ms = 0;
    config.fetch_bytes = *random.pick(&[32 << 10, 256 << 10]);
    config.pop_in_flight = *random.pick(&[20, 10_000]);
    config.pop_unwanted = config.pop_in_flight;
    config.waiting_fetches = *random.pick(&[4, 1024]);
    config.waiting_produces = *random.pick(&[8, 4096]);
    config.unindexed_segments = *random.pick(&[1, 8]);
    config.request_wait_ms = *random.pick(&[1, 200]);
    config.topics = 32;
    config.groups = 16;
    config.members = 16;
    config.connection_reads = *random.pick(&[1, 16]);
    config
}

fn life(hostile: bool, random: &mut Random) -> Life {
    let pace_us = *random.pick(&[20, 100, 500, 5_000, 50_000]);
    let one_in = |random: &mut Random, percent, n| if random.percent(percent) { n } else { 0 };
    let mut faults = Faults::default();
    if hostile {
        faults.write = one_in(random, 15, 100);
        faults.sync = one_in(random, 15, 20);
        faults.make = one_in(random, 20, 4);
        faults.read = one_in(random, 40, 10);
        faults.index_flip = one_in(random, 30, 10);
        faults.beside = one_in(random, 30, 3);
        faults.slow = one_in(random, 40, 20);
        faults.full = one_in(random, 30, 100);
    }
    faults.clock = one_in(random, 40, 50);
    faults.leap = one_in(random, 10, 50);
    Life {
        pace_us,
        steps: random.between(5, 80),
        crash_at_action: random.percent(40).then(|| random.between(1, 400)),
        end: if random.percent(50) { CrashKind::Kill } else { CrashKind::PowerLoss },
        rests: random.percent(30),
        recovery_calls: random.percent(15).then(|| random.between(1, 60)),
        between: Between {
            indexes_percent: *random.pick(&[0, 0, 10, 50, 100]),
            rot_percent: *random.pick(&[0, 0, 0, 0, 0, 0, 20, 50]),
        },
        faults,
    }
}
