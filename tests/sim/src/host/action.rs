//! Turns a shard's actions into disk operations and frames, and the ends of those operations into
//! its inputs. The tests of a whole shard use this too, with files that they can edit.

use crate::disk::DiskOp;
use crate::{CheckResult, violation};
use ringmq_core::interface::{Action, DiskError, Input, LogBlock, Outbox};
use ringmq_schema::frame;
use std::fmt;
use std::rc::Rc;

/// How a disk operation has ended: with the bytes, if it has read any.
pub type DiskResult = Result<Option<Vec<u8>>, DiskError>;

/// An action that needs its outbox no more.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // Patterns could not look into a boxed `Action`.
pub enum HostAction {
    /// Start this operation.
    Disk(DiskOp),
    /// Send response frames.
    Respond {
        /// Where to send them.
        connection: u64,
        /// One frame with records, or several without.
        bytes: Vec<u8>,
        /// Where the records begin.
        head_bytes: usize,
    },
    /// Send these frames to the master.
    ToMaster(Vec<u8>),
    /// An action for the staging ring, or one that concerns neither files nor sockets.
    Other(Action),
}

/// Empties an outbox, and returns its actions in their order.
pub fn take_actions(out: &mut Outbox) -> Vec<HostAction> {
    let Outbox { actions, response_heads: heads, record_slices } = &mut *out;
    let writes_completed_before = 0;
    let convert = |action: Action| {
        HostAction::Disk(match action {
            Action::Write { write, position, block, durable } => {
                DiskOp::Write { write, position, block, durable, writes_completed_before }
            }
            Action::WriteUnits { write, position, blocks, durable } => {
                let units: Vec<&[u8]> = blocks.iter().map(|block| block.bytes()).collect();
                let block = Rc::new(LogBlock::from(units.concat()));
                DiskOp::Write { write, position, block, durable, writes_completed_before }
            }
            Action::Sync { sync, from, to } => {
                DiskOp::Sync { sync, from, to, writes_completed_before }
            }
            Action::MakeSegment { base, bytes } => DiskOp::CreateSegment { base, bytes },
            Action::Read { read, position, bytes } => {
                DiskOp::Read { read, position, bytes, data_read_at_start: None }
            }
            Action::WriteIndex { rows } => DiskOp::WriteIndex { rows },
            Action::ReadIndex { read, base, at, bytes } => {
                DiskOp::ReadIndex { read, base, at, bytes }
            }
            Action::RetireSegment { base } => DiskOp::RetireSegment { base },
            Action::PunchHole { position, bytes } => DiskOp::PunchHole { position, bytes },
            Action::WritePage { block, bytes } => DiskOp::WriteReplicaPage { block, bytes },
            Action::WriteRepair { position, block } => DiskOp::Repair { position, block },
            Action::Transfer { connection, head, position, bytes } => {
                DiskOp::Transfer { connection, head: heads[head].to_vec(), position, bytes }
            }
            Action::Respond { connection, head, slices } => {
                let mut bytes = heads[head].to_vec();
                let head_bytes = bytes.len();
                record_slices[slices].iter().for_each(|it| bytes.extend_from_slice(it.bytes()));
                return HostAction::Respond { connection, bytes, head_bytes };
            }
            Action::ToMaster { head } => return HostAction::ToMaster(heads[head].to_vec()),
            action => return HostAction::Other(action),
        })
    };
    let taken: Vec<HostAction> = actions.drain(..).map(convert).collect();
    out.clear();
    taken
}

/// Splits frames that are sent in a row.
pub fn split_frames(mut bytes: &[u8]) -> CheckResult<Vec<&[u8]>> {
    let mut frames = Vec::new();
    while let Ok(Some(header)) = frame::parse_header(bytes, u32::MAX)
        && let Some((one, rest)) = bytes.split_at_checked(header.length.get() as usize)
    {
        frames.push(one);
        bytes = rest;
    }
    match bytes.len() {
        0 => Ok(frames),
        left => violation(format!("{left} bytes that a shard sends are no frame")),
    }
}

impl DiskOp {
    /// The input that reports the end of the operation. A shard is not told of a retirement or a
    /// transfer.
    pub fn into_completion(self, result: DiskResult) -> Option<Input<'static>> {
        let to_block =
            |read: Option<Vec<u8>>| Rc::new(LogBlock::from(read.expect("reads bring bytes")));
        Some(match self {
            DiskOp::Write { write, .. } => Input::Written { write, result: result.map(drop) },
            DiskOp::Sync { sync, .. } => Input::Synced { sync, result: result.map(drop) },
            DiskOp::CreateSegment { base, .. } => {
                Input::SegmentReady { base, result: result.map(drop) }
            }
            DiskOp::Read { read, .. } => Input::Read { read, result: result.map(to_block) },
            DiskOp::ReadIndex { read, .. } => {
                Input::IndexRead { read, result: result.map(to_block) }
            }
            DiskOp::WriteIndex { rows } => {
                Input::IndexWritten { base: rows.base, result: result.map(|_| rows.summary()) }
            }
            DiskOp::PunchHole { position, .. } => {
                Input::Punched { position, result: result.map(drop) }
            }
            DiskOp::WriteReplicaPage { .. } => Input::PageWritten { result: result.map(drop) },
            DiskOp::Repair { .. } => Input::RepairWritten { result: result.map(drop) },
            DiskOp::RetireSegment { .. } | DiskOp::Transfer { .. } => return None,
        })
    }
}

/// Describes the operation for a trace, without its data.
impl fmt::Display for DiskOp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskOp::Write { write, position, block, durable, .. } => {
                let how = if *durable { "durable" } else { "plain" };
                write!(out, "{how} write {write} of {} bytes at {position}", block.bytes().len())
            }
            DiskOp::Sync { sync, from, to, .. } => write!(out, "sync {sync} of {from}..{to}"),
            DiskOp::CreateSegment { base, bytes } => write!(out, "segment {base} of {bytes} bytes"),
            DiskOp::Read { read, position, bytes, .. } => {
                write!(out, "read {read} of {bytes} bytes at {position}")
            }
            DiskOp::WriteIndex { rows } => write!(out, "index of {}..{}", rows.base, rows.end),
            DiskOp::ReadIndex { read, base, at, bytes } => {
                write!(out, "read {read} of {bytes} bytes at {at} of index {base}")
            }
            DiskOp::RetireSegment { base } => write!(out, "retirement of segment {base}"),
            DiskOp::PunchHole { position, bytes } => {
                write!(out, "hole of {bytes} bytes at {position}")
            }
            DiskOp::Transfer { connection, position, bytes, .. } => {
                write!(out, "transfer of {bytes} bytes at {position} to connection {connection}")
            }
            DiskOp::Repair { position, .. } => write!(out, "repair at {position}"),
            DiskOp::WriteReplicaPage { block, .. } => {
                write!(out, "block {block} of the replica page")
            }
        }
    }
}
