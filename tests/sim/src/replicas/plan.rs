//! What a seed decides beforehand about a replica set.

use crate::disk::{DeviceProfile, NewSegmentContent};
use crate::plan::{random_shard_config, reset_flush_and_timeouts};
use crate::random::SeededRng;
use ringmq_core::config::{ReplicationMode, ShardConfig};
use ringmq_test_support::settings::SeedSettings;

/// All parameters of a replica set run, drawn from its seed.
#[derive(Debug, Clone)]
pub(super) struct ReplicaSetPlan {
    /// Replicas, the master included.
    pub(super) brokers: usize,
    pub(super) config: ShardConfig,
    /// No setting is chosen, so no failover may lose a message.
    pub(super) has_default_settings: bool,
    pub(super) device: DeviceProfile,
    /// Typical latencies of a disk and of the network.
    pub(super) device_us: u64,
    pub(super) network_us: u64,
    /// Average time between two requests of a client.
    pub(super) request_interval_us: u64,
    pub(super) producers: usize,
    pub(super) topics: usize,
    /// Messages of the whole run.
    pub(super) messages: u64,
    /// For how long there are faults, and how far apart they are.
    pub(super) fault_phase_us: u64,
    pub(super) fault_interval_us: u64,
    /// Messages of every other topic expire after this time, ms; 0: never.
    pub(super) retention_ms: u64,
    /// In place of faults there are only handovers and slow slaves.
    pub(super) has_only_planned_changes: bool,
}

impl ReplicaSetPlan {
    /// Whether a consumer reads from slaves.
    pub(super) fn reads_from_slaves(&self) -> bool {
        self.messages.is_multiple_of(2)
    }

    /// Generates a plan from `random`.
    pub(super) fn generate(settings: SeedSettings, random: &mut SeededRng) -> ReplicaSetPlan {
        let mut config = random_shard_config(1, random);
        config.log_id = random.next_u64() | 1;
        config.waiting_produces = 4096;
        config.waiting_fetches = 1024;
        // Small enough that segments roll over often.
        config.first_segment_bytes = *random.pick(&[64 << 10, 128 << 10, 1 << 20]);
        let replication = &mut config.replication;
        replication.mode =
            if random.percent(60) { ReplicationMode::Sync } else { ReplicationMode::Async };
        replication.rejects_below_min = false;
        replication.heartbeat_ms = *random.pick(&[50, 200]);
        replication.slave_silence_ms_max = *random.pick(&[300, 600]);
        replication.slave_lag_ms_max = *random.pick(&[500, 2_000]);
        replication.slave_ack_timeout_ms = *random.pick(&[200, 3_000]);
        if settings.is_default() {
            config.replication = ShardConfig::new(0, 1, 0).replication;
            reset_flush_and_timeouts(&mut config);
        }
        let device = DeviceProfile {
            fua: random.percent(60),
            sector_bytes: *random.pick(&[512, 4096, 4096]),
            fill: *random.pick(&[
                NewSegmentContent::Zeros,
                NewSegmentContent::Garbage,
                NewSegmentContent::Recycled,
                NewSegmentContent::Recycled,
            ]),
            capacity: None,
            min_free_bytes: 0,
        };
        ReplicaSetPlan {
            brokers: *random.pick(&[2, 2, 3]),
            config,
            has_default_settings: settings.is_default(),
            device,
            device_us: *random.pick(&[10, 50, 400]),
            network_us: *random.pick(&[20, 200, 2_000]),
            request_interval_us: *random.pick(&[500, 5_000, 20_000]),
            producers: random.between(1, 3) as usize,
            topics: random.between(1, 3) as usize,
            messages: random.between(200, 3_000),
            fault_phase_us: random.between(1_000_000, 15_000_000),
            fault_interval_us: *random.pick(&[100_000, 500_000, 2_000_000]),
            retention_ms: *random.pick(&[0, 0, 500, 2_000]),
            has_only_planned_changes: false,
        }
    }

    /// Replaces the faults by planned changes, and spreads the traffic over all of their time.
    pub(super) fn keep_only_planned_changes(&mut self) {
        self.has_only_planned_changes = true;
        (self.producers, self.messages, self.request_interval_us) = (1, 3_000, 20_000);
        (self.fault_phase_us, self.fault_interval_us) = (8_000_000, 500_000);
    }
}
