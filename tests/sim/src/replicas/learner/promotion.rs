//! Promotes a copy of the learner's disk, as after a crash of both sites, and reads all of it.
//!
//! - The log opens as a master's, without corruption;
//! - each queue has consecutive offsets, with messages that were sent, and those that consumers got;
//! - all messages and group offsets are there that were acknowledged before the printed time.

use super::LearnerBug;
use super::shard::SecondSiteShard;
use crate::disk::CrashKind;
use crate::host::HostAction;
use crate::host::recovery::SimLogFiles;
use crate::protocol::{FetchTarget, ParsedResponse, QueueKey, SimRequest, parse_response};
use crate::random::SeededRng;
use crate::replicas::ReplicaSimulation;
use crate::replicas::broker::SimReplica;
use crate::{CheckResult, violation};
use ringmq_core::interface::Input;
use ringmq_core::offline::{PromotionError, ShardPromotion};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_test_support::safety::SafetyException;
use std::collections::BTreeMap;

/// A promoted master responds within this many steps of a millisecond.
const STEPS_MAX: u32 = 2_000;

/// A master at the second site, with a time of its own.
struct PromotedMaster {
    shard: SecondSiteShard,
    random: SeededRng,
    now_us: u64,
}

impl PromotedMaster {
    fn step(&mut self) -> CheckResult {
        self.now_us += 1_000;
        self.shard.handle(self.now_us, Input::TurnEnd)?;
        self.shard.handle(self.now_us, Input::Tick)?;
        self.shard.complete_disk_ops(self.now_us, &mut self.random)
    }

    fn call(&mut self, request: &SimRequest) -> CheckResult<ParsedResponse> {
        let mut is_sent = false;
        for _ in 0..STEPS_MAX {
            if !is_sent && self.shard.replica.host.core.as_ref().is_some_and(|core| core.is_ready())
            {
                let frame = frame::parse(&request.bytes, u32::MAX).expect("a frame");
                let frame = frame.expect("a whole one");
                self.shard.handle(self.now_us, Input::Request { connection: 1, frame })?;
                is_sent = true;
            }
            if let Some(HostAction::Respond { bytes, .. }) = self.shard.outputs.pop() {
                let frame = frame::parse(&bytes, u32::MAX).expect("a frame").expect("a whole one");
                return parse_response(&frame, &request.intent);
            }
            self.step()?;
        }
        violation(format!("the promoted learner does not respond to {:?}", request.intent))
    }
}

impl ReplicaSimulation {
    /// Returns whether the promotion was accepted.
    pub(super) fn promote_copy_of_learner(&mut self) -> CheckResult<bool> {
        let now_us = self.now_us;
        let learner = self.learner();
        if learner.bug == Some(LearnerBug::IsWaitedFor) {
            return Ok(false);
        }
        let mut random = learner.random.fork();
        let mut config = learner.shard.replica.config.clone();
        let mut disk = learner.shard.replica.host.disk.clone();
        disk.crash(*random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
        let plan = match ShardPromotion::plan(&config, &mut SimLogFiles::new(&mut disk, None)) {
            Ok(plan) => plan,
            Err(PromotionError::IncompleteSync) => {
                learner.summary.refusals += 1;
                return Ok(false);
            }
            Err(error) => return violation(format!("the learner cannot be promoted: {error}")),
        };
        let calls = Some(random.below(8));
        if ShardPromotion::truncate(&mut SimLogFiles::new(&mut disk, calls), plan.end).is_err() {
            disk.crash(CrashKind::PowerLoss);
            let repeated =
                ShardPromotion::truncate(&mut SimLogFiles::new(&mut disk, None), plan.end);
            repeated.expect("nothing fails the second time");
        }
        disk.remove_page();
        config.replication = Default::default();
        (config.staging_bytes, config.transfer_bytes_min) = (0, 0);
        let mut replica = SimReplica::new(config, disk, &mut random);
        replica.make_clock_exact();
        let mut master = PromotedMaster { shard: SecondSiteShard::new(replica), random, now_us };
        let is_overstated = learner.bug == Some(LearnerBug::OverstatesTime);
        let until_ms = plan.checkpoint.complete_until_ms + if is_overstated { 300 } else { 0 };
        learner.summary.promotions += 1;
        self.trace(|| format!("a copy of the learner is promoted: {plan:?}"));
        master.shard.open(false, now_us)?;
        if let Some([range, ..]) =
            master.shard.replica.host.core.as_ref().map(|it| it.corrupt_ranges())
        {
            return violation(format!("the promoted learner has {range:?}, after {plan:?}"));
        }
        self.check_promoted_messages(&mut master, &plan, until_ms)?;
        self.check_promoted_offsets(&mut master, until_ms)?;
        Ok(true)
    }

    /// promise: learner-complete
    fn check_promoted_messages(
        &mut self,
        master: &mut PromotedMaster,
        plan: &ShardPromotion,
        until_ms: i64,
    ) -> CheckResult {
        let mut found = BTreeMap::new();
        for queue in self.queues() {
            found.insert(queue, self.read_promoted_queue(master, queue, plan)?);
        }
        let mut summary = self.learner().summary;
        for (at, acked) in &self.oracle.acked_by_position {
            let is_due = acked.acked_ms.is_some_and(|acked_ms| acked_ms < until_ms);
            let stored = found.get(&acked.queue).and_then(|queue| queue.get(&acked.offset));
            if stored == Some(&acked.number) {
                summary.messages_checked += u64::from(is_due);
            } else if self.has_retention_limit(acked.queue) {
                summary.excused.add(SafetyException::Retention, 1);
            } else if !is_due {
                summary.excused.add(SafetyException::LearnerLag, 1);
            } else {
                return violation(format!(
                    "the promoted learner lacks {acked:?} of position {at}, and is complete until \
                     {until_ms}: {plan:?}"
                ));
            }
        }
        self.learner().summary = summary;
        Ok(())
    }

    /// The numbers of a queue's messages, by offset.
    fn read_promoted_queue(
        &mut self,
        master: &mut PromotedMaster,
        queue: QueueKey,
        plan: &ShardPromotion,
    ) -> CheckResult<BTreeMap<u64, u32>> {
        let mut numbers = BTreeMap::new();
        let mut offset = 0;
        loop {
            let target = FetchTarget::new(queue, offset);
            let request = self.requests.fetch(0, 0, 0, 0, 1 << 20, 1000, vec![target]);
            let fetched = match master.call(&request)? {
                ParsedResponse::Fetched(mut all) if !all.is_empty() => all.remove(0),
                // The queue has no more, or its topic is newer than the learner's log.
                ParsedResponse::Fetched(_)
                | ParsedResponse::Rejected { status: Status::UnknownTopic, .. } => {
                    return Ok(numbers);
                }
                other => return violation(format!("the promoted learner responds {other:?}")),
            };
            if offset < fetched.min_offset && self.has_retention_limit(queue) {
                offset = fetched.min_offset;
                continue;
            }
            if fetched.records.is_empty() && offset >= fetched.high_watermark {
                return Ok(numbers);
            }
            if fetched.records.is_empty() {
                return violation(format!("the promoted learner has no prefix: {fetched:?}"));
            }
            for record in &fetched.records {
                let number = (u128::from_be_bytes(record.message_id) as u32).wrapping_sub(1);
                // Later ones may be of a master that was replaced.
                let is_final = record.position < plan.checkpoint.complete_end.0;
                let consumed = self.oracle.consumed_number_and_position(queue, offset);
                if record.offset != offset
                    || !self.oracle.was_sent(number, record.payload_checksum)
                    || is_final && consumed.is_some_and(|it| it != (number, record.position))
                {
                    return violation(format!(
                        "the promoted learner has {record:?} for offset {offset} of {queue:?}"
                    ));
                }
                numbers.insert(offset, number);
                offset += 1;
            }
        }
    }

    fn check_promoted_offsets(
        &mut self,
        master: &mut PromotedMaster,
        until_ms: i64,
    ) -> CheckResult {
        let Some(operator) = &self.operator else { return Ok(()) };
        let due = operator.acked_offsets.iter().filter(|(acked_ms, _)| *acked_ms < until_ms);
        // Each is at least as high as the one before.
        let due: BTreeMap<QueueKey, u64> = due.map(|(_, it)| (it.queue, it.offset)).collect();
        let Some(group) = operator.group.filter(|_| !due.is_empty()) else { return Ok(()) };
        let request = self.requests.query_offsets(0, group, due.keys().copied().collect());
        let response = master.call(&request)?;
        let has_offset = |(queue, offset): (&QueueKey, &u64)| {
            matches!(&response, ParsedResponse::Offsets(all)
                if all.iter().any(|it| it.queue == *queue && it.committed >= *offset as i64))
        };
        if !due.iter().all(has_offset) {
            return violation(format!("the promoted learner lacks some of {due:?}: {response:?}"));
        }
        self.learner().summary.offsets_checked += due.len() as u64;
        Ok(())
    }
}
