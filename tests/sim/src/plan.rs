//! What a seed decides before a run begins: the broker, its disks, its clients and its faults.

use crate::client::producer::TAGS;
use crate::disk::{CrashKind, DeviceProfile, NewSegmentContent};
use crate::host::limp::{DiskLimp, LIMP_US_MAX};
use crate::protocol::{RetentionLimits, SimFilter};
use crate::random::SeededRng;
use ringmq_core::DataFormat;
use ringmq_core::config::{FlushMode, ShardConfig};
use ringmq_test_support::settings::SeedSettings;

/// An index without rows, and the units of a segment that do not become holes, take about this much.
const SEGMENT_RESIDUE_BYTES: u64 = 48 << 10;

/// The default number of delivery attempts of a group, and the default session timeout of a client.
const DEFAULT_ATTEMPTS: u16 = 16;
const DEFAULT_SESSION_MS: u32 = 10_000;

const DAY_MS: u64 = 86_400_000;

/// The kind of workload that a run tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Everything at once: many clients, many faults, frequent crashes. Some runs have transactions
    /// as well.
    MixedFaults,
    /// Far more messages than all caches hold, and consumers that come to them later.
    Backlog,
    /// A disk that fills up, and messages that are kept for a short time only.
    SmallDisk,
    /// Bursts of delayed messages that are due in the same millisecond.
    TimerBursts,
    /// Little traffic, with idle periods in which only timers drive the broker.
    IdlePeriods,
}

/// The plan for one incarnation of the broker, from its start to its crash.
#[derive(Debug, Clone)]
pub struct IncarnationPlan {
    /// Average time between two steps of a client, µs. A fast pace stresses the disk, a slow one
    /// the timers.
    pub client_step_us: u64,
    /// The incarnation lasts `pace_us * steps`.
    pub steps: u64,
    /// Crashes earlier, after this many actions, in the middle of executing an outbox.
    pub crash_at_action: Option<u64>,
    /// The kind of crash that ends the incarnation.
    pub crash_kind: CrashKind,
    /// Before the crash, clients stop sending until every request has its response.
    pub quiesces_before_crash: bool,
    /// The next recovery crashes after this many disk calls.
    pub recovery_crash_after_calls: Option<u64>,
    /// Corruption applied to the disks before this incarnation.
    pub corruption_before_start: OfflineCorruption,
    /// Faults injected during this incarnation.
    pub faults: FaultRatesOneIn,
    /// A fault of all disks that lasts for a part of this incarnation.
    pub limp: Option<PlannedLimp>,
}

/// When and how the disks limp.
#[derive(Debug, Clone, Copy)]
pub struct PlannedLimp {
    /// The kind of fault.
    pub kind: DiskLimp,
    /// Time from the start of the incarnation to the fault, µs.
    pub after_us: u64,
    /// Its duration, µs.
    pub lasts_us: u64,
}

/// Corruption applied to the disks while the broker is down.
#[derive(Debug, Clone, Copy, Default)]
pub struct OfflineCorruption {
    /// Chance that an index is deleted, is truncated or has a bit flipped.
    pub indexes_percent: u64,
    /// Chance that a bit flips in a shard's log.
    pub log_bit_rot_percent: u64,
}

/// Fault probabilities, each as one in n operations; 0: never.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultRatesOneIn {
    /// A write fails.
    pub write_error: u64,
    /// A sync fails.
    pub sync_error: u64,
    /// A segment cannot be created.
    pub create_segment_error: u64,
    /// A read or transfer fails.
    pub read_error: u64,
    /// A bit flips in an index read.
    pub index_flip: u64,
    /// Writing an index or punching a hole fails.
    pub maintenance_error: u64,
    /// An operation takes a hundred times as long.
    pub slow_disk_op: u64,
    /// The wall clock jumps, at a client's step.
    pub clock_jump: u64,
    /// The disk is reported as full or as free again, at a client's step.
    pub disk_full_toggle: u64,
    /// The wall clock jumps ahead by days, and comes back after some seconds: at a client's step.
    pub transient_clock_jump: u64,
}

/// All parameters of a single-broker run, drawn from its seed.
#[derive(Debug, Clone)]
pub struct SimulationPlan {
    /// The run's scenario.
    pub scenario: Scenario,
    /// Producers send only ASYNC messages. A SYNC one drains the staging ring.
    pub sends_only_async: bool,
    /// Shards of the broker.
    pub shards: u16,
    /// The device properties of all disks.
    pub device: DeviceProfile,
    /// Settings of every shard; number and log id are set for each.
    pub config: ShardConfig,
    /// The outbox is executed at the end of an event loop iteration, not after each input.
    pub executes_outbox_per_turn: bool,
    /// A congested shard gets no requests, as its interface asks; otherwise it must protect itself.
    pub heeds_congestion: bool,
    /// Base time of a device operation, µs.
    pub device_us: u64,
    /// Longest time on the network, µs.
    pub network_us: u64,
    /// Another broker of the cluster has the topics as well.
    pub has_peer_broker: bool,
    /// Number of producers.
    pub producers: usize,
    /// Number of readers without a group.
    pub readers: usize,
    /// Number of consumer group members.
    pub members: usize,
    /// Number of pop consumers.
    pub pop_consumers: usize,
    /// The filters of the two queue-based groups; `None`: no filter.
    pub group_filters: [Option<SimFilter>; 2],
    /// The filter of the second pop group.
    pub pop_filter: Option<SimFilter>,
    /// Maximum delivery attempts in pop groups.
    pub pop_attempts: u16,
    /// Number of transactional producers.
    pub transactional_producers: usize,
    /// Number of idempotent producers.
    pub idempotent_producers: usize,
    /// Number of clients of compacted topics.
    pub compacted_topic_clients: usize,
    /// Retention of the compacted topics.
    pub compacted_retention: RetentionLimits,
    /// Number of clients that send invalid requests.
    pub invalid_request_clients: usize,
    /// Number of topics created at the start.
    pub topics: usize,
    /// Maximum messages to send.
    pub messages: u32,
    /// Producers stop when a shard's log reaches this length.
    pub log_bytes: u64,
    /// Maximum non-expiring messages in the `SmallDisk` scenario.
    pub max_non_expiring_messages: u32,
    /// Session timeout of members, ms.
    pub session_ms: u32,
    /// The incarnations before the last one.
    pub incarnations: Vec<IncarnationPlan>,
    /// The last incarnation ends by `Stop`, and after it nothing at all may be missing.
    pub ends_with_clean_stop: bool,
    /// The last incarnation begins with this fault, and must complete everything after it.
    pub last_limp: Option<PlannedLimp>,
    /// Clients send this many times the usual delayed messages and half messages.
    pub backlog_factor: u32,
    /// Some delayed messages stay pending while all others of their segments are delivered.
    pub has_long_delays: bool,
}

impl SimulationPlan {
    /// Generates a plan from `random`. The last digit of the seed selects the scenario.
    pub fn generate(seed: u64, settings: SeedSettings, random: &mut SeededRng) -> SimulationPlan {
        let mut plan = SimulationPlan::generate_mixed_faults(random);
        match seed % 10 {
            0 | 1 if seed % 20 < 10 => plan.configure_staging(random),
            2 => plan.configure_compacted_topics(random),
            3 => plan.configure_idempotence(random),
            4 | 5 => plan.configure_transactions(random),
            6 => plan.configure_backlog(random),
            7 => plan.configure_small_disk(random),
            8 => plan.configure_timer_bursts(random),
            9 => plan.configure_idle_periods(random),
            _ => {}
        }
        if settings.is_default() {
            reset_flush_and_timeouts(&mut plan.config);
            plan.pop_attempts = DEFAULT_ATTEMPTS;
            plan.session_ms = DEFAULT_SESSION_MS;
        }
        plan
    }

    /// Lets the disks limp in some incarnations and in the last, which finds all delayed messages
    /// due and none in memory.
    pub(crate) fn add_limping(&mut self, random: &mut SeededRng) {
        let kind = DiskLimp::generate(random);
        let lasts_us = random.between(LIMP_US_MAX / 2, LIMP_US_MAX);
        self.last_limp = Some(PlannedLimp { kind, after_us: 0, lasts_us });
        self.backlog_factor = *random.pick(&[1, 1, 10]);
        for incarnation in &mut self.incarnations {
            let length_us = incarnation.client_step_us * incarnation.steps;
            incarnation.limp = random.percent(50).then(|| PlannedLimp {
                kind: DiskLimp::generate(random),
                after_us: random.below(length_us / 2),
                lasts_us: random.below(length_us.min(LIMP_US_MAX)),
            });
        }
        self.has_long_delays = random.percent(50);
    }

    /// Whether the second pop group keeps unmatched messages for its other consumers.
    pub fn pops_keep_unmatched(&self) -> bool {
        self.pop_attempts > 3
    }

    fn generate_mixed_faults(random: &mut SeededRng) -> SimulationPlan {
        let shards = *random.pick(&[1, 1, 2, 2, 3, 4]);
        let device = DeviceProfile {
            fua: random.percent(60),
            sector_bytes: *random.pick(&[512, 4096, 4096]),
            fill: *random.pick(&[
                NewSegmentContent::Zeros,
                NewSegmentContent::Zeros,
                NewSegmentContent::Garbage,
                NewSegmentContent::Recycled,
            ]),
            capacity: None,
            min_free_bytes: 0,
        };
        let count = random.between(1, 3);
        let hostile = random.percent(40);
        SimulationPlan {
            scenario: Scenario::MixedFaults,
            sends_only_async: false,
            messages: u32::MAX,
            log_bytes: u64::MAX,
            max_non_expiring_messages: 0,
            shards,
            device,
            config: random_shard_config(shards, random),
            executes_outbox_per_turn: random.percent(50),
            heeds_congestion: random.percent(70),
            device_us: *random.pick(&[10, 50, 100, 400]),
            network_us: *random.pick(&[5, 50, 500]),
            has_peer_broker: random.percent(30),
            producers: random.between(1, 4) as usize,
            readers: random.between(0, 2) as usize,
            members: random.between(0, 4) as usize,
            pop_consumers: random.between(0, 4) as usize,
            group_filters: [random_filter(random), random_filter(random)],
            pop_filter: random_filter(random),
            pop_attempts: *random.pick(&[3, 16]),
            transactional_producers: 0,
            idempotent_producers: 0,
            compacted_topic_clients: 0,
            compacted_retention: RetentionLimits::default(),
            invalid_request_clients: usize::from(random.percent(40)),
            topics: random.between(1, 3) as usize,
            session_ms: *random.pick(&[1000, 1500, 3000]),
            incarnations: (0..count).map(|_| random_incarnation(hostile, random)).collect(),
            ends_with_clean_stop: random.percent(50),
            last_limp: None,
            backlog_factor: 1,
            has_long_delays: false,
        }
    }

    /// Makes the `MixedFaults` scenario fill the staging ring, often faster than the disk drains it.
    fn configure_staging(&mut self, random: &mut SeededRng) {
        self.sends_only_async = true;
        self.shards = 1;
        self.config.shards = 1;
        self.config.staging_bytes = *random.pick(&[32 << 10, 256 << 10, 256 << 10]);
        self.config.async_flush_ms = *random.pick(&[20, 20, 100]);
        self.device_us = *random.pick(&[50, 400, 400]);
        if random.once_in(8) {
            self.config.format = DataFormat::PREVIOUS;
        }
        if random.percent(50) {
            self.members = 0;
            self.pop_consumers = 0;
        }
        for incarnation in &mut self.incarnations {
            incarnation.client_step_us = *random.pick(&[500, 2_000, 5_000]);
            incarnation.steps += 60;
            incarnation.crash_at_action = incarnation.crash_at_action.map(|action| action + 300);
            incarnation.faults.slow_disk_op = *random.pick(&[0, 50]);
        }
    }

    /// Adds transactions to the `MixedFaults` scenario, with check-back delays that may span several
    /// crashes.
    fn configure_transactions(&mut self, random: &mut SeededRng) {
        self.transactional_producers = random.between(1, 3) as usize;
        let config = &mut self.config;
        config.transaction_check_ms = *random.pick(&[5, 100, 1000]);
        config.transaction_check_interval_ms = *random.pick(&[20, 500]);
        config.transaction_checks = *random.pick(&[2, 1000, 1000]);
        config.transactions = *random.pick(&[4, 100_000]);
        config.transactions_resolved = *random.pick(&[4, 100_000, 100_000]);
        // Outcomes must be remembered across wall clock jumps of days.
        config.transaction_memory_ms = u64::from(u32::MAX) * 1000;
        for incarnation in &mut self.incarnations {
            // Long enough that transactions begin and are resolved in most incarnations.
            incarnation.client_step_us = *random.pick(&[500, 500, 5_000, 5_000, 50_000]);
            incarnation.steps += 20;
            incarnation.crash_at_action = incarnation.crash_at_action.map(|action| action + 300);
            // No bit rot: it could destroy the record of a commit or rollback.
            incarnation.corruption_before_start.log_bit_rot_percent = 0;
        }
    }

    /// Adds idempotent producers to the `MixedFaults` scenario.
    fn configure_idempotence(&mut self, random: &mut SeededRng) {
        self.idempotent_producers = random.between(1, 3) as usize;
        // The wall clock may be set back by some hours, and then corrected.
        self.config.idempotence_memory_ms = DAY_MS;
        for incarnation in &mut self.incarnations {
            incarnation.client_step_us = *random.pick(&[100, 500, 5_000]);
            incarnation.steps += 40;
            incarnation.crash_at_action = incarnation.crash_at_action.map(|action| action + 200);
            // No bit rot: a corrupted batch would be stored again at a later offset.
            incarnation.corruption_before_start.log_bit_rot_percent = 0;
        }
    }

    /// Adds compacted topics to the `MixedFaults` scenario, or runs them alone for long enough that
    /// segments are deleted.
    fn configure_compacted_topics(&mut self, random: &mut SeededRng) {
        self.compacted_topic_clients = random.between(1, 2) as usize;
        self.compacted_retention = RetentionLimits {
            ms: *random.pick(&[100, 1_000, 5_000]),
            bytes: *random.pick(&[0, 1, 100 << 10]),
        };
        self.config.tombstone_retention_ms = *random.pick(&[0, 1_000, DAY_MS]);
        for incarnation in &mut self.incarnations {
            incarnation.client_step_us = *random.pick(&[100, 500, 5_000]);
            incarnation.steps += 200;
            incarnation.crash_at_action = incarnation.crash_at_action.map(|action| action + 500);
            // No bit rot: it could destroy the latest value of a key.
            incarnation.corruption_before_start.log_bit_rot_percent = 0;
        }
        if random.percent(50) {
            (self.producers, self.readers, self.members, self.pop_consumers) = (0, 0, 0, 0);
            self.topics = 0;
            self.incarnations.push(fault_free_incarnation(20_000, 5_000));
        }
    }

    /// One shard, few clients, nothing that fails.
    fn configure_minimal(&mut self, random: &mut SeededRng) {
        self.shards = 1;
        self.config.shards = 1;
        self.config.backlog_bytes = 256 << 10;
        self.config.waiting_fetches = 1024;
        self.config.waiting_produces = 4096;
        self.config.unindexed_segments = 8;
        self.device_us = *random.pick(&[10, 50]);
        self.network_us = 50;
        (self.producers, self.readers, self.members, self.pop_consumers) = (1, 1, 0, 0);
        self.invalid_request_clients = 0;
        self.topics = 1;
    }

    fn configure_backlog(&mut self, random: &mut SeededRng) {
        self.scenario = Scenario::Backlog;
        self.configure_minimal(random);
        self.members = random.index(2);
        self.group_filters = [None; 2];
        let config = &mut self.config;
        config.segment_bytes = *random.pick(&[256 << 10, 1536 << 10, 1536 << 10]);
        config.tail_cache_bytes = *random.pick(&[64 << 10, 512 << 10]);
        config.unit_bytes = 64 << 10;
        config.index_cache_bytes = 64 << 10;
        config.transfer_bytes_min = *random.pick(&[1, 4 << 10, 32 << 10]);
        config.read_cache_bytes = *random.pick(&[0, 128 << 10]);
        choose_direct_reads(config);
        // The newest segment is in memory, and a part of the one before.
        let extra_bytes = random.below(config.tail_cache_bytes as u64);
        self.log_bytes = config.segment_bytes + extra_bytes;
        self.incarnations = vec![fault_free_incarnation(1000, random.between(1500, 2500))];
    }

    /// Segments are large enough that an index and the units that stay beside holes are a small part of them, as on a
    /// real disk.
    fn configure_small_disk(&mut self, random: &mut SeededRng) {
        self.scenario = Scenario::SmallDisk;
        self.configure_minimal(random);
        (self.members, self.pop_consumers) = (random.index(2), random.index(2));
        self.max_non_expiring_messages = *random.pick(&[0, 1, 4]);
        // Messages that consumers send back are kept as well.
        let keeps = self.max_non_expiring_messages as usize + self.members + self.pop_consumers > 0;
        let segment = if keeps { 512 << 10 } else { 256 << 10 };
        let capacity = segment * random.between(8, 12);
        if keeps {
            // What stays of the segments after a retained message fills at most a quarter of the
            // disk.
            self.log_bytes = capacity / 4 / SEGMENT_RESIDUE_BYTES * segment;
        }
        self.messages = 6_000;
        self.config.segment_bytes = segment;
        self.config.hole_bytes_min = 4 << 10;
        self.config.snapshot_bytes = segment;
        self.device.capacity = Some(capacity);
        self.device.min_free_bytes = segment;
        let lives = random.between(1, 2);
        self.incarnations =
            (0..lives).map(|_| fault_free_incarnation(5_000, random.between(2000, 4000))).collect();
    }

    fn configure_timer_bursts(&mut self, random: &mut SeededRng) {
        self.scenario = Scenario::TimerBursts;
        self.configure_minimal(random);
        self.config.segment_bytes = *random.pick(&[256 << 10, 512 << 10]);
        self.config.unit_bytes = 32 << 10;
        self.messages = random.between(1000, 4000) as u32;
        let lives = random.between(1, 3);
        self.incarnations =
            (0..lives).map(|_| fault_free_incarnation(1_000, random.between(500, 3000))).collect();
    }

    fn configure_idle_periods(&mut self, random: &mut SeededRng) {
        self.scenario = Scenario::IdlePeriods;
        self.configure_minimal(random);
        (self.members, self.pop_consumers) = (random.index(2), 2);
        self.pop_attempts = 3;
        self.config.pop_in_flight = 10_000;
        self.messages = random.between(20, 300) as u32;
        let lives = random.between(1, 2);
        self.incarnations =
            (0..lives).map(|_| fault_free_incarnation(50_000, random.between(500, 2000))).collect();
    }
}

/// An incarnation without injected faults, ended by a kill.
pub(crate) fn fault_free_incarnation(pace_us: u64, steps: u64) -> IncarnationPlan {
    IncarnationPlan {
        client_step_us: pace_us,
        steps,
        crash_at_action: None,
        crash_kind: CrashKind::Kill,
        quiesces_before_crash: false,
        recovery_crash_after_calls: None,
        corruption_before_start: OfflineCorruption::default(),
        faults: FaultRatesOneIn::default(),
        limp: None,
    }
}

fn random_filter(random: &mut SeededRng) -> Option<SimFilter> {
    random.percent(50).then(|| SimFilter::generate(random, &TAGS[1..]))
}

/// Settings of a shard, most of them so small that limits are reached.
pub(crate) fn random_shard_config(shards: u16, random: &mut SeededRng) -> ShardConfig {
    let mut config = ShardConfig::new(0, shards, 0);
    // The hold of unread messages would hide that a shard believes a jump of its clock.
    config.is_retention_set = true;
    config.flush = *random.pick(&[FlushMode::Sync, FlushMode::Sync, FlushMode::Async]);
    config.small_unit_bytes = *random.pick(&[4 << 10, 8 << 10, 16 << 10]);
    config.small_units_in_flight = random.between(1, 3) as usize;
    config.unit_bytes = *random.pick(&[16 << 10, 32 << 10]);
    config.units_in_flight = random.between(1, 8) as usize;
    config.segment_bytes = *random.pick(&[64 << 10, 128 << 10, 256 << 10]);
    config.backlog_bytes = *random.pick(&[64 << 10, 256 << 10]);
    config.snapshot_bytes = *random.pick(&[64 << 10, 256 << 10, 1 << 20]);
    config.snapshot_interval_ms = *random.pick(&[0, 100, 1000, 10_000]);
    config.index_cache_bytes = *random.pick(&[64 << 10, 128 << 10, 1 << 20]);
    config.transfer_bytes_min = *random.pick(&[0, 1, 4 << 10, 32 << 10]);
    config.read_cache_bytes = *random.pick(&[0, 128 << 10, 1 << 20]);
    config.hole_bytes_min = *random.pick(&[4 << 10, 16 << 10]);
    config.tail_cache_bytes = *random.pick(&[16 << 10, 64 << 10, 512 << 10]);
    config.async_flush_ms = *random.pick(&[20, 100, 500]);
    // Derived from other settings: one more random draw would change every seed's run.
    config.async_flush_bytes = 200 * config.async_flush_ms as usize;
    config.staging_bytes = [0, 32 << 10, 64 << 10, 256 << 10][config.units_in_flight % 4];
    // The scrubber's extra reads would change every seed's run.
    config.scrub_rate = 0;
    choose_direct_reads(&mut config);
    config.idle_mark_ms = *random.pick(&[20, 100, 500]);
    // Lateness is measured by the wall clock, which jumps.
    config.delay_hold_ms = 0;
    config.fetch_bytes = *random.pick(&[32 << 10, 256 << 10]);
    config.pop_in_flight = *random.pick(&[20, 10_000]);
    config.pop_unmatched = config.pop_in_flight;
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

/// Gives a shard the default flush mode and timeouts. Its sizes stay small.
pub(crate) fn reset_flush_and_timeouts(config: &mut ShardConfig) {
    let default = ShardConfig::new(0, config.shards, 0);
    config.flush = default.flush;
    config.async_flush_ms = default.async_flush_ms;
    config.idle_mark_ms = default.idle_mark_ms;
    config.request_wait_ms = default.request_wait_ms;
    config.transaction_check_ms = default.transaction_check_ms;
    config.transaction_check_interval_ms = default.transaction_check_interval_ms;
    config.transaction_checks = default.transaction_checks;
}

fn random_incarnation(has_disk_faults: bool, random: &mut SeededRng) -> IncarnationPlan {
    let pace_us = *random.pick(&[20, 100, 500, 5_000, 50_000]);
    let one_in = |random: &mut SeededRng, percent, n| if random.percent(percent) { n } else { 0 };
    let mut faults = FaultRatesOneIn::default();
    if has_disk_faults {
        faults.write_error = one_in(random, 15, 100);
        faults.sync_error = one_in(random, 15, 20);
        faults.create_segment_error = one_in(random, 20, 4);
        faults.read_error = one_in(random, 40, 10);
        faults.index_flip = one_in(random, 30, 10);
        faults.maintenance_error = one_in(random, 30, 3);
        faults.slow_disk_op = one_in(random, 40, 20);
        faults.disk_full_toggle = one_in(random, 30, 100);
    }
    faults.clock_jump = one_in(random, 40, 50);
    faults.transient_clock_jump = one_in(random, 10, 50);
    IncarnationPlan {
        client_step_us: pace_us,
        steps: random.between(5, 80),
        crash_at_action: random.percent(40).then(|| random.between(1, 400)),
        crash_kind: if random.percent(50) { CrashKind::Kill } else { CrashKind::PowerLoss },
        quiesces_before_crash: random.percent(30),
        recovery_crash_after_calls: random.percent(15).then(|| random.between(1, 60)),
        corruption_before_start: OfflineCorruption {
            indexes_percent: *random.pick(&[0, 0, 10, 50, 100]),
            log_bit_rot_percent: *random.pick(&[0, 0, 0, 0, 0, 0, 20, 50]),
        },
        faults,
        limp: None,
    }
}

/// Lets some seeds read ahead of their consumers, with a cache that has space for several of them.
fn choose_direct_reads(config: &mut ShardConfig) {
    config.direct_read_step_bytes = 0;
    if config.transfer_bytes_min == 4 << 10 {
        config.direct_read_step_bytes = config.transfer_bytes_min;
        config.read_cache_bytes = 16 * config.segment_bytes.min(1 << 20) as usize;
    }
}
