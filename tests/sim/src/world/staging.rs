//! promise: ack-is-durable. Checks the staging ring at each step, because few crashes come in the moment
//! in which a mistake would lose a message.

use super::SingleBrokerSimulation;
use crate::disk::SimDisk;
use crate::host::SimHost;
use crate::oracle::TrackedRequest;
use crate::protocol::{ParsedResponse, RequestIntent};
use crate::{CheckResult, violation};
use ringmq_core::{NoReplicas, Shard, ShardConfig};
use ringmq_schema::record::NO_OFFSET;
use std::collections::VecDeque;
use std::ops::Range;

/// This many full units may be staged, however slow the disk is.
const WINDOW_UNITS: u64 = 4;

/// What a shard has staged in this incarnation.
#[derive(Default)]
pub(super) struct StagingHistory {
    /// Units that may not be durable yet, each with the time of its copy.
    staged_ranges_and_us: VecDeque<(Range<u64>, u64)>,
    /// Recent samples of time and flushed position.
    flushed_position_samples: VecDeque<(u64, u64)>,
    /// Position of an acknowledged message that a consumer waits for.
    position_awaited_by_fetch: Option<u64>,
}

impl SingleBrokerSimulation {
    /// Checks that staging a unit stays within the ring, the flush interval and the disk's recent
    /// throughput.
    pub(super) fn check_staging_limits(&mut self, shard: u16, unit: Range<u64>) -> CheckResult {
        let now_us = self.clock.mono_us();
        let config = &self.plan.config;
        let promised_us = config.async_flush_ms * 1000;
        let slot = &mut self.shards[usize::from(shard)];
        let Some(stats) = slot.host.master().map(Shard::metrics) else { return Ok(()) };
        let StagingHistory {
            staged_ranges_and_us: units, flushed_position_samples: flushed, ..
        } = &mut slot.staging;
        units.push_back((unit.clone(), now_us));
        units.retain(|(it, _)| it.end > stats.flushed);
        flushed.push_back((now_us, stats.flushed));
        // An outbox can be executed a little later.
        let is_old = |(at_us, _): &&(u64, u64)| at_us + promised_us + 1000 < now_us;
        flushed.drain(..flushed.iter().take_while(is_old).count().saturating_sub(1));
        let recently_flushed_bytes =
            stats.flushed - flushed.front().filter(is_old).map_or(0, |it| it.1);

        let Some((oldest, staged_us)) = units.front() else { return Ok(()) };
        let unwritten = || units.iter().map(|it| &it.0).filter(|it| it.end > stats.written);
        let ring_bytes = config.staging_bytes.min(config.segment_bytes);
        let window_bytes = recently_flushed_bytes.max(WINDOW_UNITS * config.unit_bytes as u64);
        let reason = if unwritten().any(|it| unit.end - it.start > ring_bytes) {
            "over a unit that the device lacks"
        } else if now_us > staged_us + promised_us {
            "while a flush is overdue"
        } else if unit.end - oldest.start > window_bytes {
            "beyond what the disk has lately flushed"
        } else if unwritten().map(|it| it.end - it.start).sum::<u64>() > stats.tail_bytes {
            "and has evicted a unit that the device lacks"
        } else {
            return Ok(());
        };
        violation(format!("shard {shard} stages {unit:?} {reason}"))
    }

    /// Records an acknowledged message for which an earlier fetch waits.
    pub(super) fn record_awaited_by_fetch(
        &mut self,
        send: &TrackedRequest,
        response: &ParsedResponse,
    ) {
        let (RequestIntent::Produce { queue, .. }, ParsedResponse::Produced(ack)) =
            (&send.intent, response)
        else {
            return;
        };
        let waits = |fetch: &TrackedRequest| {
            (1..send.delivered.event_number).contains(&fetch.delivered.event_number)
                && matches!(&fetch.intent, RequestIntent::Fetch { targets: wanted, reads_unflushed: false, .. }
                    if wanted.iter().any(|it| it.queue == *queue && it.offset == ack.base_offset))
        };
        if ack.base_offset != NO_OFFSET && self.pending.values().any(waits) {
            self.shards[usize::from(send.shard)].staging.position_awaited_by_fetch =
                Some(ack.position);
        }
    }

    /// Checks that the disk is not idle while a staged unit is awaited or overdue.
    pub(super) fn check_ring_drains_to_disk(&mut self, shard: u16, is_tick: bool) -> CheckResult {
        let slot = &mut self.shards[usize::from(shard)];
        let awaited = slot.staging.position_awaited_by_fetch.take();
        let units = &mut slot.staging.staged_ranges_and_us;
        let is_idle = slot.host.disk.is_idle() && !slot.host.has_failed_write && !self.crashing;
        if !is_idle || units.is_empty() || !is_tick && awaited.is_none() {
            return Ok(());
        }
        let flushed = slot.host.core.as_ref().map_or(u64::MAX, |core| core.metrics().flushed);
        units.retain(|(it, _)| it.end > flushed);
        let Some((unit, staged_us)) = units.front() else { return Ok(()) };
        if awaited.is_some_and(|position| position >= flushed) {
            return violation(format!("shard {shard} holds {unit:?} back from a waiting consumer"));
        }
        if is_tick && self.clock.mono_us() > staged_us + self.plan.config.async_flush_ms * 1000 {
            return violation(format!("shard {shard} holds {unit:?} beyond the promised time"));
        }
        Ok(())
    }

    /// Copies the files of shard 0, and pairs their ring and their log with those of the last copy. The
    /// wrong ring neither corrupts nor shortens a log.
    pub(super) fn check_mismatched_ring_harmless(&mut self) -> CheckResult {
        let slot = &self.shards[0];
        let mut newer = slot.host.disk.clone();
        newer.finish_all();
        let Some(older) = self.earlier_disk_copy.replace(newer.clone()) else { return Ok(()) };
        let config = ShardConfig { log_id: slot.log_id, ..self.plan.config.clone() };
        let now = self.clock.now();
        let open = |disk: SimDisk| {
            let mut host = SimHost::new(disk);
            let opened = host.recover(config.clone(), false, &mut NoReplicas, None, now).0;
            match opened {
                Ok(shard) => Ok((shard.corrupt_ranges().len(), shard.metrics().flushed)),
                Err(error) => violation(format!("a file copy does not open: {error}")),
            }
        };
        for (log, ring) in [(&older, &newer), (&newer, &older)] {
            let mut disk = log.clone();
            disk.remove_ring();
            let alone = open(disk.clone())?;
            disk.copy_ring_from(ring);
            let paired = open(disk)?;
            if paired.0 > alone.0 || paired.1 < alone.1 {
                return violation(format!(
                    "the wrong ring turns the corrupt ranges and end of a log from {alone:?} to {paired:?}"
                ));
            }
        }
        Ok(())
    }
}
