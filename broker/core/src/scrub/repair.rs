//! Fetches the units of a corrupt range from another replica.
//!
//! Invariants:
//! - a unit is accepted only if it is intact with its payloads, adjoins the one before it, ends
//!   where the next intact one begins or earlier, and is of an epoch between theirs;
//! - a replica is used only if it has the same unit after the range, or a hole there: then both
//!   logs are the same. One whose log ends within the range gives what it has, if the master's
//!   epochs confirm it;
//! - a master accepts no unit that its epochs contradict. A slave may not have truncated its log
//!   yet, and neither zeros after the range nor a range without a next unit would show that;
//! - of a unit that the replica has corrupt too, the intact records are taken (`merge`).

use crate::interface::{BLOCK_BYTES, DiskError};
use crate::log::epochs::{EpochHistory, EpochKey};
use crate::position::LogPosition;
use crate::scrub::corruption::TrackedCorruption;
use crate::scrub::merge::merge_copies;
use crate::scrub::scan::{ShardLogId, UnitInspection, inspect_unit};
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::IntoBytes as _;

/// Longest range in one request.
pub(super) const REQUEST_BYTES_MAX: u64 = 4 << 20;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// Why a replica cannot help.
pub(super) const NOT_INTACT: &str = "has no intact copy either";

/// The units that a repair wrote, where the corrupt range begins after them, and the epoch there.
type RepairedUnits<'a> = (&'a [u8], u64, EpochKey);

/// What the caller must do next for a repair.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RepairAction {
    /// Request this range from the replica.
    Fetch { position: u64, bytes: u32 },
    /// Write this many bytes of [`CorruptRangeRepair::received`] over the beginning of the range.
    Write { bytes: usize },
    /// Read this range of the local log, for [`CorruptRangeRepair::merge_local`].
    ReadLocal { position: u64, bytes: u32 },
    /// The master has no units from the beginning of the range up to this position: it is a hole.
    Hole { to: u64 },
    /// The repair is complete, or no replica can help. The error has the reason.
    Finished(Result<(), String>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairPhase {
    /// The unit after the range is compared.
    CompareNextUnit,
    /// Units are received.
    FetchUnits,
    /// This many bytes are being written. Then the log is intact up to `to`, which is in this
    /// epoch. If `to` is where they begin, they only have fewer corrupt records.
    Writing { bytes: usize, to: u64, epoch: EpochKey },
}

/// The state machine that repairs one corrupt range from other replicas.
#[derive(Debug)]
pub(super) struct CorruptRangeRepair {
    log: ShardLogId,
    /// The range that is left; it begins at the next missing unit.
    pub(super) corruption: TrackedCorruption,
    /// The original start of the range.
    pub(super) original_start: u64,
    /// Addresses of the replicas left to try; the current one is last.
    replicas_to_try: Vec<String>,
    phase: RepairPhase,
    /// What the replica has from the beginning of the range on.
    pub(super) received: Vec<u8>,
    /// A slave does not know all holes, so a corrupt range may include some.
    pub(super) may_have_holes: bool,
    /// Whether the repair has written anything.
    pub(super) has_written: bool,
    /// The epoch history, if this is a serving master.
    pub(super) epochs: Option<EpochHistory>,
    /// The replica has not sent the unit after the range, so only `epochs` tell which units belong here.
    is_next_unit_unverified: bool,
    /// Maximum bytes of the next request. A replica rejects a range that goes beyond its log.
    request_bytes: u64,
}

impl CorruptRangeRepair {
    /// Prepares a repair. `replicas` must not be empty.
    pub(super) fn new(
        log: ShardLogId,
        corruption: TrackedCorruption,
        replicas: Vec<String>,
    ) -> CorruptRangeRepair {
        let from = corruption.range.from;
        let phase = RepairPhase::CompareNextUnit;
        let received = Vec::new();
        CorruptRangeRepair {
            log,
            corruption,
            original_start: from,
            replicas_to_try: replicas,
            phase,
            received,
            may_have_holes: false,
            has_written: false,
            epochs: None,
            is_next_unit_unverified: false,
            request_bytes: REQUEST_BYTES_MAX,
        }
    }

    /// Address of the current replica.
    pub(super) fn current_replica_address(&self) -> &str {
        self.replicas_to_try.last().map_or("", String::as_str)
    }

    /// The first request to a replica.
    pub(super) fn begin(&mut self) -> RepairAction {
        self.received.clear();
        (self.is_next_unit_unverified, self.request_bytes) = (false, REQUEST_BYTES_MAX);
        if self.corruption.next_intact_unit.is_some() {
            self.phase = RepairPhase::CompareNextUnit;
            return RepairAction::Fetch {
                position: self.corruption.range.to,
                bytes: BLOCK_BYTES as u32,
            };
        }
        self.phase = RepairPhase::FetchUnits;
        self.next_request()
    }

    fn next_position(&self) -> u64 {
        self.corruption.range.from + self.received.len() as u64
    }

    fn next_request(&self) -> RepairAction {
        let position = self.next_position();
        let bytes = self.request_bytes.min(self.corruption.range.to - position) as u32;
        RepairAction::Fetch { position, bytes }
    }

    /// Drops the current replica, and tries the next one or fails.
    pub(super) fn try_next_replica(&mut self, reason: &str) -> RepairAction {
        let replica = self.replicas_to_try.pop().unwrap_or_default();
        let replica = if replica.is_empty() { "the master" } else { &replica };
        match self.replicas_to_try.is_empty() {
            true => RepairAction::Finished(Err(format!("{replica} {reason}"))),
            false => self.begin(),
        }
    }

    /// Handles a replica's response, or its failure.
    pub(super) fn handle_response(&mut self, result: Result<&[u8], String>) -> RepairAction {
        let bytes = match result {
            Ok(bytes) => bytes,
            Err(reason) => return self.handle_failed_request(&reason),
        };
        if self.phase == RepairPhase::CompareNextUnit {
            let is_same = self
                .corruption
                .next_intact_unit
                .is_some_and(|after| bytes.starts_with(after.as_bytes()));
            if !is_same && bytes.iter().any(|byte| *byte != 0) {
                return self.try_next_replica("has a different log after this range");
            }
            self.phase = RepairPhase::FetchUnits;
            return self.next_request();
        }
        let missing_bytes = self.corruption.range.to - self.next_position();
        if !(1..=missing_bytes).contains(&(bytes.len() as u64))
            || !bytes.len().is_multiple_of(BLOCK_BYTES)
        {
            return self.try_next_replica("sends other blocks than were requested");
        }
        self.request_bytes = REQUEST_BYTES_MAX.min(2 * self.request_bytes);
        self.received.extend_from_slice(bytes);
        self.accept_units()
    }

    /// A slave that is behind may have the beginning of the range, so it is asked for a single block, and
    /// then for more. An offline one costs one more request.
    fn handle_failed_request(&mut self, reason: &str) -> RepairAction {
        let may_have_less = match self.phase {
            RepairPhase::CompareNextUnit => self.epochs.is_some(),
            _ => {
                !self.may_have_holes
                    && matches!(self.next_request(), RepairAction::Fetch { bytes, .. } if u64::from(bytes) > BLOCK)
            }
        };
        if !may_have_less {
            return self.try_next_replica(&format!("does not send it: {reason}"));
        }
        self.is_next_unit_unverified |= self.phase == RepairPhase::CompareNextUnit;
        (self.phase, self.request_bytes) = (RepairPhase::FetchUnits, BLOCK);
        self.next_request()
    }

    fn accept_units(&mut self) -> RepairAction {
        let from = self.corruption.range.from;
        let to = self.corruption.range.to;
        let mut at = 0;
        let mut epoch = self.corruption.preceding_epoch;
        let mut is_full = false;
        let is_short = loop {
            let position = from + at as u64;
            if is_full || position >= to {
                break false;
            }
            match inspect_unit(self.log, position, to, epoch.number, &self.received[at..]) {
                UnitInspection::Intact(header, is_last)
                    if self.unit_epoch_fits_range(&header, epoch, is_last) =>
                {
                    epoch = EpochKey::of(&header);
                    at += header.unit_bytes.get() as usize;
                    is_full = is_last;
                }
                UnitInspection::NeedsBytes(_) => break true,
                UnitInspection::Invalid { .. } if self.received.len() < at + UNIT_HEADER_BYTES => {
                    break true;
                }
                _ => break false,
            }
        };
        if at > 0 {
            let to = if is_full { to } else { from + at as u64 };
            return self.begin_write(at, to, epoch);
        }
        match is_short {
            true => self.next_request(),
            false if self.is_next_unit_unverified => self.try_next_replica(NOT_INTACT),
            false if self.may_merge_corrupt_copies() => {
                RepairAction::ReadLocal { position: from, bytes: self.received.len() as u32 }
            }
            false if self.corruption.is_confirmed => self.skip_zeros(),
            false => self.skip_hole(),
        }
    }

    fn begin_write(&mut self, bytes: usize, to: u64, epoch: EpochKey) -> RepairAction {
        assert!(bytes > 0 && bytes.is_multiple_of(BLOCK_BYTES), "a repair writes whole blocks");
        assert!(
            bytes <= self.received.len() && self.next_position() <= self.corruption.range.to,
            "a repair writes nothing beyond its range"
        );
        self.phase = RepairPhase::Writing { bytes, to, epoch };
        RepairAction::Write { bytes }
    }

    /// Whether what the replica sent is corrupt, and not a hole.
    fn may_merge_corrupt_copies(&self) -> bool {
        let from = self.corruption.range.from;
        let to = self.corruption.range.to;
        let found = inspect_unit(
            self.log,
            from,
            to,
            self.corruption.preceding_epoch.number,
            &self.received,
        );
        let UnitInspection::Invalid { belongs_to_this_log: is_ours, .. } = found else {
            return false;
        };
        // A power failure may bring back some blocks of a hole, and so the header of a unit.
        let length =
            UnitHeader::read(&self.received).filter(|_| is_ours).map(|unit| unit.unit_bytes.get());
        let first = &self.received
            [..length.map_or(BLOCK_BYTES, |length| length as usize).min(self.received.len())];
        let has_zeros = first.as_chunks().0.contains(&[0; BLOCK_BYTES]);
        (is_ours || self.corruption.is_confirmed) && !(self.may_have_holes && has_zeros)
    }

    /// Merges the local copy of the range with what the replica sent. `None`: the local copy is
    /// unreadable, and may have what the replica is missing.
    pub(super) fn merge_local(&mut self, own: Option<&[u8]>) -> RepairAction {
        let Some(own) = own.filter(|own| own.len() == self.received.len()) else {
            return self.try_next_replica(NOT_INTACT);
        };
        let from = self.corruption.range.from;
        let to = self.corruption.range.to;
        let epoch = self.corruption.preceding_epoch;
        let mut merged = own.to_vec();
        let fits = |header: &UnitHeader, epoch| {
            let end = header.position.get() + u64::from(header.unit_bytes.get());
            end <= to && self.unit_epoch_fits_range(header, epoch, false)
        };
        let gained = merge_copies(self.log, from, epoch, &mut merged, &self.received, fits);
        let is_intact = matches!(
            inspect_unit(self.log, from, to, epoch.number, &merged),
            UnitInspection::Intact(header, is_last) if self.unit_epoch_fits_range(&header, epoch, is_last)
        );
        match gained {
            _ if is_intact => {
                self.received = merged;
                self.accept_units()
            }
            Some((bytes, epoch)) => {
                self.received = merged;
                self.begin_write(bytes, from, epoch)
            }
            None if self.corruption.is_confirmed => self.try_next_replica(NOT_INTACT),
            None => self.skip_hole(),
        }
    }

    /// Skips a hole at the beginning of a corrupt range, or tries the next replica.
    fn skip_zeros(&mut self) -> RepairAction {
        let is_zero =
            |block: &&[u8; BLOCK_BYTES]| self.may_have_holes && **block == [0; BLOCK_BYTES];
        match self.received.as_chunks().0.iter().take_while(is_zero).count() as u64 {
            0 => self.try_next_replica(NOT_INTACT),
            blocks => RepairAction::Hole { to: self.corruption.range.from + blocks * BLOCK },
        }
    }

    /// Whether an intact unit belongs between the units around the range. `epoch` is that of the
    /// unit before it.
    fn unit_epoch_fits_range(&self, header: &UnitHeader, epoch: EpochKey, is_last: bool) -> bool {
        let own = EpochKey::of(header);
        let after = self.corruption.next_intact_unit.as_ref().map(EpochKey::of);
        let is_after = own.number > epoch.number || own == epoch;
        let is_before = after.is_none_or(|after| own.number < after.number || own == after);
        let position = LogPosition(header.position.get());
        let written_by = self.epochs.as_ref().and_then(|epochs| epochs.at(position));
        let is_ours = written_by.map_or(!self.is_next_unit_unverified, |it| it.key() == own);
        is_ours && is_after && is_before && !(is_last && after.is_some())
    }

    /// Looks for the next unit that the master has.
    fn skip_hole(&mut self) -> RepairAction {
        let from = self.corruption.range.from;
        let is_unit = |at: &usize| {
            let found = inspect_unit(
                self.log,
                from + *at as u64,
                self.corruption.range.to,
                0,
                &self.received[*at..],
            );
            !matches!(found, UnitInspection::Invalid { .. })
        };
        let mut blocks = (BLOCK_BYTES..self.received.len()).step_by(BLOCK_BYTES);
        let bytes = blocks.find(is_unit).unwrap_or(self.received.len());
        RepairAction::Hole { to: from + bytes as u64 }
    }

    /// Continues at `to`: the range before it is now intact, or is a hole.
    pub(super) fn advance(&mut self, to: u64, epoch: EpochKey) -> RepairAction {
        let range = &self.corruption.range;
        assert!((range.from..=range.to).contains(&to), "a repair advances within its range");
        if to == range.from {
            // Records were gained, but no unit. The next replica may have the others.
            return self.try_next_replica(NOT_INTACT);
        }
        let bytes = ((to - self.corruption.range.from) as usize).min(self.received.len());
        self.received.drain(..bytes);
        (self.corruption.range.from, self.corruption.preceding_epoch, self.phase) =
            (to, epoch, RepairPhase::FetchUnits);
        match (to >= self.corruption.range.to, self.received.is_empty()) {
            (true, _) => RepairAction::Finished(Ok(())),
            (false, true) => self.next_request(),
            (false, false) => self.accept_units(),
        }
    }

    /// A write over the beginning of the range ended. Returns the units, where the range begins after
    /// them, and the epoch there.
    pub(super) fn complete_write(
        &self,
        result: Result<(), DiskError>,
    ) -> Result<RepairedUnits<'_>, String> {
        result.map_err(|error| format!("it cannot be written: {error}"))?;
        match self.phase {
            RepairPhase::Writing { bytes, to, epoch } => Ok((&self.received[..bytes], to, epoch)),
            RepairPhase::CompareNextUnit | RepairPhase::FetchUnits => {
                Err("nothing was being written".to_owned())
            }
        }
    }
}

const _: () = assert!(REQUEST_BYTES_MAX.is_multiple_of(BLOCK));
