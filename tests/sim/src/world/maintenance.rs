//! Executes shards' file actions other than log I/O: indexes, retirement, holes, transfers from
//! file to socket.

use super::events::SimEvent;
use super::{SingleBrokerSimulation, trace};
use crate::disk::DiskOp;
use crate::protocol::{ParsedResponse, RequestIntent, parse_response};
use crate::{CheckResult, Violation, violation};
use ringmq_core::interface::{DiskError, Input, LogBlock};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::record;
use ringmq_schema::zerocopy::FromBytes;
use std::rc::Rc;

impl SingleBrokerSimulation {
    pub(super) fn retire_segment(&mut self, shard: u16, base: u64) -> CheckResult {
        self.start_disk_op(shard, DiskOp::RetireSegment { base })?;
        let files = self.shards[usize::from(shard)].disk.segments();
        let end = files.iter().find(|file| file.base == base).map(|file| file.base + file.bytes);
        self.oracle.summary.retired += 1;
        self.oracle.messages.record_retired(shard, base..end.expect("the disk has it"));
        Ok(())
    }

    pub(super) fn punch_hole(&mut self, shard: u16, position: u64, bytes: u64) -> CheckResult {
        let requested = position..position + bytes;
        let bytes = self.planted.tamper_hole_length(bytes);
        self.start_disk_op(shard, DiskOp::PunchHole { position, bytes })?;
        self.oracle.summary.holes += 1;
        self.oracle.messages.record_retired(shard, requested);
        Ok(())
    }

    /// Starts sending a fetch response from file to socket.
    pub(super) fn start_transfer(&mut self, shard: u16, op: DiskOp) -> CheckResult {
        let DiskOp::Transfer { connection, head, .. } = &op else { return Ok(()) };
        match self.connections.get(connection) {
            None => return violation(format!("a transfer on connection {connection}, never seen")),
            // The client has disconnected.
            Some(link) if !link.open => return Ok(()),
            Some(_) => {}
        }
        let correlation = FrameHeader::read_from_prefix(head).map(|(header, _)| header.correlation);
        let pending = correlation.ok().and_then(|number| self.pending.get_mut(&number.get()));
        if let Some(pending) = pending
            && let RequestIntent::Fetch { targets: wanted, .. } = &pending.intent
        {
            // Other clients may see a higher watermark while this response is in flight.
            let messages = &self.oracle.messages;
            let watermarks = wanted.iter().map(|w| (w.queue, messages.reported_watermark(w.queue)));
            pending.watermarks_at_response_start = Some(watermarks.collect());
        }
        self.oracle.summary.transfers += 1;
        self.start_disk_op(shard, op)
    }

    pub(super) fn report_maintenance_op(
        &mut self,
        shard: u16,
        op: DiskOp,
        read: Option<Vec<u8>>,
    ) -> CheckResult {
        match op {
            DiskOp::WriteIndex { rows } => {
                self.oracle.summary.indexes += 1;
                let base = rows.base;
                let result = Ok(rows.summary());
                drop(rows);
                let disk = &self.shards[usize::from(shard)].disk;
                if let Some(index) = disk.index(base) {
                    let omitted = disk.topics_missing_from_index(base, index).map_err(Violation)?;
                    if let Some(topic) =
                        omitted.into_iter().find(|topic| self.oracle.topics.must_be_indexed(*topic))
                    {
                        return violation(format!("index {base} leaves out topic {topic}"));
                    }
                }
                self.process_input(shard, Input::IndexWritten { base, result })
            }
            DiskOp::ReadIndex { read: number, base, at, bytes } => {
                let Some(mut page) = read else {
                    let operation = format!("read {bytes} bytes at {at} of index {base}");
                    let reason = "No such file or directory (os error 2)".to_owned();
                    let result = Err(DiskError { operation, reason });
                    return self.process_input(shard, Input::IndexRead { read: number, result });
                };
                let slot = &self.shards[usize::from(shard)];
                self.planted.tamper_index_read(&slot.disk, base, at, &mut page);
                let flips = self.incarnation_plan.faults.index_flip;
                if flips > 0 && self.random.once_in(flips) {
                    let bit = self.random.index(page.len() * 8);
                    trace!(self, "shard {shard} gets a wrong bit with page {at} of index {base}");
                    page[bit / 8] ^= 1 << (bit % 8);
                }
                let block = Rc::new(LogBlock::from(page));
                self.process_input(shard, Input::IndexRead { read: number, result: Ok(block) })
            }
            DiskOp::PunchHole { position, .. } => {
                self.process_input(shard, Input::Punched { position, result: Ok(()) })
            }
            DiskOp::Transfer { connection, head, position, .. } => {
                let mut run = read.expect("transfers bring their run");
                let slot = &self.shards[usize::from(shard)];
                self.planted.tamper_transfer(&slot.disk, position, &mut run);
                let has_bit_rot = slot.disk.is_corrupt(position..position + run.len() as u64);
                self.emit_records(shard, connection, head, run, has_bit_rot)
            }
            DiskOp::RetireSegment { .. } | DiskOp::Write { .. } | DiskOp::Sync { .. } => Ok(()),
            DiskOp::CreateSegment { .. }
            | DiskOp::Read { .. }
            | DiskOp::WriteReplicaPage { .. }
            | DiskOp::Repair { .. } => Ok(()),
        }
    }

    pub(super) fn report_maintenance_failure(
        &mut self,
        shard: u16,
        op: DiskOp,
        error: DiskError,
    ) -> CheckResult {
        match op {
            DiskOp::WriteIndex { rows } => {
                let base = rows.base;
                let result = Err(error);
                self.process_input(shard, Input::IndexWritten { base, result })
            }
            DiskOp::ReadIndex { read, .. } => {
                self.process_input(shard, Input::IndexRead { read, result: Err(error) })
            }
            DiskOp::PunchHole { position, .. } => {
                self.process_input(shard, Input::Punched { position, result: Err(error) })
            }
            DiskOp::Transfer { connection, .. } => {
                self.abort_connection(shard, connection);
                Ok(())
            }
            DiskOp::RetireSegment { .. } | DiskOp::Write { .. } | DiskOp::Sync { .. } => Ok(()),
            DiskOp::CreateSegment { .. }
            | DiskOp::Read { .. }
            | DiskOp::WriteReplicaPage { .. }
            | DiskOp::Repair { .. } => Ok(()),
        }
    }

    /// Sends a response with records. If they `may_be_corrupt`, the broker has not verified them.
    pub(super) fn emit_records(
        &mut self,
        shard: u16,
        connection: u64,
        head: Vec<u8>,
        mut run: Vec<u8>,
        may_be_corrupt: bool,
    ) -> CheckResult {
        let is_unreadable = may_be_corrupt && record::records(&run).any(has_corrupt_header);
        let head_bytes = head.len();
        let mut bytes = head;
        bytes.append(&mut run);
        if is_unreadable || may_be_corrupt && !self.is_consistent_response(&bytes) {
            self.fail_unreadable_fetch(connection, &bytes[..head_bytes]);
            return Ok(());
        }
        self.emit_response(shard, connection, &bytes)
    }

    /// Whether a response has the records that its table names.
    fn is_consistent_response(&self, bytes: &[u8]) -> bool {
        let Ok(Some(frame)) = frame::parse(bytes, u32::MAX) else { return false };
        let pending = self.pending.get(&frame.header.correlation.get());
        pending.is_none_or(|pending| parse_response(&frame, &pending.intent).is_ok())
    }

    /// Turns a response whose records cannot be parsed into `ReadFailed`, so that the client
    /// fetches again.
    fn fail_unreadable_fetch(&mut self, connection: u64, head: &[u8]) {
        let number = FrameHeader::read_from_prefix(head).map(|(header, _)| header.correlation);
        let Some(pending) = number.ok().and_then(|number| self.pending.remove(&number.get()))
        else {
            return;
        };
        let Some(link) = self.connections.get_mut(&connection).filter(|link| link.open) else {
            return;
        };
        let status = Status::ReadFailed;
        let message = "an unreadable run".to_owned();
        link.responses.push_back((
            pending.intent,
            ParsedResponse::Rejected { status, message, maybe_stored: false },
        ));
        let at_us = self.clock.mono_us() + self.random.between(1, self.plan.network_us);
        self.events
            .schedule(at_us, SimEvent::Response { incarnation: self.incarnation, connection });
    }

    /// Closes a connection after a failed transfer, because a partly sent frame cannot be
    /// withdrawn.
    fn abort_connection(&mut self, shard: u16, connection: u64) {
        let Some(link) = self.connections.get(&connection).filter(|link| link.open) else { return };
        let client = link.client;
        self.connection_ids.close(client, shard);
        self.close_connection(connection, shard);
        self.with_client(client, |client, context| client.handle_disconnect(context, shard));
    }

    /// Corrupts a shard's log and indexes before a restart, according to the plan.
    pub(super) fn corrupt_files(&mut self, shard: u16) {
        let random = &mut self.random;
        let slot = &mut self.shards[usize::from(shard)];
        let faults = self.incarnation_plan.corruption_before_start;
        if random.percent(faults.log_bit_rot_percent) {
            let units = slot.disk.corruptible_units();
            if !units.is_empty() {
                let unit = random.pick(&units).range.clone();
                let at = random.between(unit.start, unit.end - 1);
                slot.disk.flip_bit(unit.clone(), at, random.below(8));
                self.oracle.summary.rotten += 1;
                if self.trace {
                    eprintln!("shard {shard}: a bit at {at} of unit {unit:?} is wrong");
                }
                self.oracle.messages.record_corruption(shard, unit);
                self.oracle.retries.record_corruption(shard);
            }
        }
        let corrupted: Vec<u64> = slot
            .disk
            .indexed_segment_bases()
            .into_iter()
            .filter(|_| random.percent(faults.indexes_percent))
            .collect();
        for base in corrupted {
            let fault = *random.pick(&crate::disk::IndexFault::ALL);
            slot.disk.corrupt_index(base, fault, random);
            self.oracle.summary.spoiled += 1;
            if self.trace {
                eprintln!("shard {shard}: the index of {base} is spoiled: {fault:?}");
            }
        }
    }
}

/// Whether a record cannot be parsed, or fails its header check.
fn has_corrupt_header(record: Result<record::RecordRef<'_>, record::RecordError>) -> bool {
    !record.is_ok_and(|record| record.check_header().is_ok())
}
