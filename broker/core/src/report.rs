//! The response to `QueryShard`.

use crate::config::ShardMetrics;
use crate::replicate::SlaveState;
use crate::replicate::learners::LearnerState;
use ringmq_schema::admin::{
    Learner, LearnerArgs, QueryShardAnswer, QueryShardAnswerArgs, Slave, SlaveArgs,
};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};

/// How long queues that have lost their newest messages are reported.
const REWOUND_REPORTED_MS: u64 = 24 * 3600 * 1000;

/// The metrics and health of one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardStatusReport {
    pub(crate) shard: u16,
    pub(crate) metrics: ShardMetrics,
    pub(crate) uptime_ms: u64,
    pub(crate) failure: Option<String>,
    pub(crate) rejection_reason: Option<String>,
    pub(crate) slaves: Vec<SlaveState>,
    pub(crate) learners: Vec<LearnerState>,
}

impl ShardStatusReport {
    pub(crate) fn build<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
    ) -> WIPOffset<QueryShardAnswer<'a>> {
        let metrics = &self.metrics;
        let failed = self.failure.as_ref().map(|reason| fbb.create_string(reason));
        let refuses = self.rejection_reason.as_ref().map(|reason| fbb.create_string(reason));
        let slaves = self.slaves.iter().map(|slave| {
            let address = Some(fbb.create_string(&slave.address));
            let SlaveState { replica, is_in_sync: is_member, behind_bytes, behind_ms, .. } = *slave;
            Slave::create(fbb, &SlaveArgs { replica, address, is_member, behind_bytes, behind_ms })
        });
        let slaves: Vec<_> = slaves.collect();
        let slaves = (!slaves.is_empty()).then(|| fbb.create_vector(&slaves));
        let learners = self.learners.iter().map(|learner| {
            let address = Some(fbb.create_string(&learner.address));
            let LearnerState { id, behind_bytes, behind_ms, .. } = *learner;
            Learner::create(fbb, &LearnerArgs { id, address, behind_bytes, behind_ms })
        });
        let learners: Vec<_> = learners.collect();
        let learners = (!learners.is_empty()).then(|| fbb.create_vector(&learners));
        // After a complete repair, the messages that consumers could not read are back.
        let is_repaired = metrics.repaired_bytes > 0 && metrics.unrepaired_bytes == 0;
        let is_recent = self.uptime_ms < metrics.last_rewound_uptime_ms + REWOUND_REPORTED_MS;
        let args = QueryShardAnswerArgs {
            shard: self.shard,
            epoch: metrics.epoch,
            appended: metrics.appended,
            written: metrics.written,
            flushed: metrics.flushed,
            messages_in: metrics.messages_in,
            messages_out: metrics.messages_out,
            bytes_in: metrics.bytes_in,
            bytes_out: metrics.bytes_out,
            queues: metrics.queues as u32,
            connections: metrics.host.connections,
            uptime_ms: self.uptime_ms,
            failed,
            damaged_bytes: metrics.unrepaired_bytes,
            damaged_messages: if is_repaired { 0 } else { metrics.corrupt_reads },
            drained: metrics.drained,
            behind: metrics.backlog,
            refuses,
            log_bytes: metrics.log_bytes,
            queues_set_back: if is_recent { metrics.queues_rewound } else { 0 },
            follows: metrics.is_slave,
            watermark: metrics.watermark,
            slaves,
            learners,
            behind_bytes: metrics.replica_lag_bytes,
            behind_ms: metrics.replica_lag_ms,
            disk_bytes: metrics.host.disk_bytes,
            disk_free: metrics.host.disk_free,
            disk_reserve: metrics.host.disk_reserve,
            append_p99_us: metrics.host.append_p99_us,
            flush_p99_us: metrics.host.flush_p99_us,
            busy_us: metrics.host.busy_us,
        };
        QueryShardAnswer::create(fbb, &args)
    }
}
