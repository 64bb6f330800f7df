//! Executes shards' file actions other than log I/O: indexes, retirement, holes, transfers from
//! file to socket.

use super::SingleBrokerSimulation;
use super::events::SimEvent;
use crate::disk::DiskOp;
use crate::protocol::{ParsedResponse, RequestIntent, parse_response};
use crate::{CheckResult, Violation, violation};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::record;
use ringmq_schema::zerocopy::FromBytes;

impl SingleBrokerSimulation {
    pub(super) fn retire_segment(&mut self, shard: u16, base: u64) -> CheckResult {
        self.start_disk_op(shard, DiskOp::RetireSegment { base })?;
        let files = self.shards[usize::from(shard)].host.disk.segments();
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

    /// Checks that an index matches its segment, and has the topics that are served.
    pub(super) fn check_written_index(&mut self, shard: u16, base: u64) -> CheckResult {
        self.oracle.summary.indexes += 1;
        let disk = &self.shards[usize::from(shard)].host.disk;
        let Some(index) = disk.index(base) else { return Ok(()) };
        let omitted = disk.topics_missing_from_index(base, index).map_err(Violation)?;
        match omitted.into_iter().find(|topic| self.oracle.topics.must_be_indexed(*topic)) {
            Some(topic) => violation(format!("index {base} leaves out topic {topic}")),
            None => Ok(()),
        }
    }

    /// Sends a response with records. If they `may_be_corrupt`, the broker has not verified them.
    pub(super) fn emit_records(
        &mut self,
        shard: u16,
        connection: u64,
        head: &[u8],
        run: &[u8],
        may_be_corrupt: bool,
    ) -> CheckResult {
        let is_unreadable = may_be_corrupt && record::records(run).any(has_corrupt_header);
        let bytes = [head, run].concat();
        if is_unreadable || may_be_corrupt && !self.is_consistent_response(&bytes) {
            self.fail_unreadable_fetch(connection, head);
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
        self.schedule_within(self.plan.network_us, SimEvent::Response { connection });
    }

    /// Closes a connection after a failed transfer, because a partly sent frame cannot be
    /// withdrawn.
    pub(super) fn abort_connection(&mut self, shard: u16, connection: u64) {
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
            let units = slot.host.disk.corruptible_units();
            if !units.is_empty() {
                let unit = random.pick(&units).range.clone();
                let at = random.between(unit.start, unit.end - 1);
                slot.host.disk.flip_bit(unit.clone(), at, random.below(8));
                self.oracle.summary.rotten += 1;
                if self.trace {
                    eprintln!("shard {shard}: a bit at {at} of unit {unit:?} is wrong");
                }
                self.oracle.messages.record_corruption(shard, unit);
                self.oracle.retries.record_corruption(shard);
            }
        }
        let corrupted: Vec<u64> = slot
            .host
            .disk
            .indexed_segment_bases()
            .into_iter()
            .filter(|_| random.percent(faults.indexes_percent))
            .collect();
        for base in corrupted {
            let fault = *random.pick(&crate::disk::IndexFault::ALL);
            slot.host.disk.corrupt_index(base, fault, random);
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
