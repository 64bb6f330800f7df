//! Runs a shard at the second site: the learner, or a master on a promoted copy of its disk.

use crate::disk::{CrashKind, DiskOp};
use crate::host::recovery::SimLogFiles;
use crate::memory::{SimMemory, concat_blocks, concat_response};
use crate::random::SeededRng;
use crate::replicas::broker::SimReplica;
use crate::{CheckResult, violation};
use ringmq_core::interface::{Action, Input, LogBlock, Outbox};
use ringmq_core::{NoReplicas, ShardMetrics, ShardReplica};
use std::rc::Rc;

/// What a shard wants of the world beyond its disk.
pub(super) enum ShardOutput {
    ToMaster(Vec<u8>),
    Disconnect(String),
    Reopen,
    Response(Vec<u8>),
}

/// A shard with its disk, whose operations end when the caller says so.
pub(super) struct ShardHost {
    pub(super) replica: SimReplica,
    pub(super) outputs: Vec<ShardOutput>,
    ops_in_flight: Vec<u64>,
}

impl ShardHost {
    pub(super) fn new(replica: SimReplica) -> ShardHost {
        ShardHost { replica, outputs: Vec::new(), ops_in_flight: Vec::new() }
    }

    pub(super) fn open(&mut self, follows: bool, now_us: u64) -> CheckResult<ShardMetrics> {
        let now = self.replica.now(now_us);
        let SimReplica { config, disk, out, .. } = &mut self.replica;
        let files = &mut SimLogFiles::new(disk, None);
        let memory = Box::new(SimMemory);
        let opened =
            ShardReplica::open(config.clone(), follows, memory, files, &mut NoReplicas, now, out);
        let metrics = match opened {
            Ok(core) => self.replica.core.insert(core).metrics(),
            Err(error) => return violation(format!("the second site does not start: {error}")),
        };
        self.execute_actions().map(|()| metrics)
    }

    pub(super) fn crash(&mut self, kind: CrashKind) {
        (self.replica.core, self.replica.out) = (None, Outbox::default());
        self.replica.disk.crash(kind);
        self.outputs.clear();
        self.ops_in_flight.clear();
    }

    pub(super) fn handle(&mut self, now_us: u64, input: Input<'_>) -> CheckResult {
        let now = self.replica.now(now_us);
        let Some(core) = &mut self.replica.core else { return Ok(()) };
        core.handle(now, input, &mut self.replica.out);
        if let Some(reason) = core.failure() {
            return violation(format!("the second site stopped writing: {reason}"));
        }
        self.execute_actions()
    }

    fn execute_actions(&mut self) -> CheckResult {
        let mut out = std::mem::take(&mut self.replica.out);
        for action in out.actions.drain(..) {
            let output = match action {
                Action::ToMaster { head } => {
                    ShardOutput::ToMaster(out.response_heads[head].to_vec())
                }
                Action::DisconnectMaster { reason } => ShardOutput::Disconnect(reason),
                Action::Reopen { .. } => ShardOutput::Reopen,
                Action::Respond { connection: _, head, slices } => ShardOutput::Response(
                    concat_response(&out.response_heads[head], &out.record_slices[slices]),
                ),
                action => {
                    if let Some(op) = disk_op(action) {
                        self.ops_in_flight.push(self.replica.disk.start(op)?);
                    }
                    continue;
                }
            };
            self.outputs.push(output);
        }
        Ok(())
    }

    /// Completes most of the operations in flight, so that they end in any order.
    pub(super) fn complete_disk_ops(&mut self, now_us: u64, random: &mut SeededRng) -> CheckResult {
        for id in std::mem::take(&mut self.ops_in_flight) {
            if random.percent(25) || self.replica.disk.is_blocked_by_earlier_op(id) {
                self.ops_in_flight.push(id);
            } else if let Some(input) = completion(self.replica.disk.finish(id)) {
                self.handle(now_us, input)?;
            }
        }
        Ok(())
    }
}

/// The shards here use neither a staging ring nor transfers, and have no other replica.
fn disk_op(action: Action) -> Option<DiskOp> {
    let writes_completed_before = 0;
    Some(match action {
        Action::Write { write, position, block, durable } => {
            DiskOp::Write { write, position, block, durable, writes_completed_before }
        }
        Action::WriteUnits { write, position, blocks, durable } => {
            let block = concat_blocks(&blocks);
            DiskOp::Write { write, position, block, durable, writes_completed_before }
        }
        Action::Sync { sync, from, to } => DiskOp::Sync { sync, from, to, writes_completed_before },
        Action::MakeSegment { base, bytes } => DiskOp::CreateSegment { base, bytes },
        Action::Read { read, position, bytes } => {
            DiskOp::Read { read, position, bytes, data_read_at_start: None }
        }
        Action::WriteIndex { rows } => DiskOp::WriteIndex { rows },
        Action::ReadIndex { read, base, at, bytes } => DiskOp::ReadIndex { read, base, at, bytes },
        Action::RetireSegment { base } => DiskOp::RetireSegment { base },
        Action::PunchHole { position, bytes } => DiskOp::PunchHole { position, bytes },
        Action::WritePage { block, bytes } => DiskOp::WriteReplicaPage { block, bytes },
        _ => return None,
    })
}

fn completion((op, bytes): (DiskOp, Option<Vec<u8>>)) -> Option<Input<'static>> {
    let block = || Ok(Rc::new(LogBlock::from(bytes.expect("reads bring bytes"))));
    Some(match op {
        DiskOp::Write { write, .. } => Input::Written { write, result: Ok(()) },
        DiskOp::Sync { sync, .. } => Input::Synced { sync, result: Ok(()) },
        DiskOp::CreateSegment { base, .. } => Input::SegmentReady { base, result: Ok(()) },
        DiskOp::Read { read, .. } => Input::Read { read, result: block() },
        DiskOp::ReadIndex { read, .. } => Input::IndexRead { read, result: block() },
        DiskOp::WriteIndex { rows } => {
            Input::IndexWritten { base: rows.base, result: Ok(rows.summary()) }
        }
        DiskOp::PunchHole { position, .. } => Input::Punched { position, result: Ok(()) },
        DiskOp::WriteReplicaPage { .. } => Input::PageWritten { result: Ok(()) },
        DiskOp::RetireSegment { .. } | DiskOp::Repair { .. } | DiskOp::Transfer { .. } => {
            return None;
        }
    })
}
