//! Takes the units of a damaged range from another replica.
//!
//! Invariants:
//! - a unit is taken only if it is whole with its payloads, adjoins the one before it, ends where the
//!   next whole one begins or earlier, and is of an epoch between theirs;
//! - a replica is asked only if it has the same unit after the range, or a hole there: then both logs are
//!   the same. One whose log ends within the range gives what it has, if the master's epochs confirm it;
//! - of a unit that the replica has corrupt too, the intact records are taken (`merge`).

use crate::log::epochs::Epochs;
use crate::position::LogPosition;
use crate::scrub::damage::Damage;
use crate::scrub::merge::merge;
use crate::scrub::scan::{Log, Look, look};
use crate::seam::{BLOCK_BYTES, DiskError};
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::IntoBytes as _;

/// Longest range in one request.
pub(super) const PART_BYTES: u64 = 4 << 20;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// Why a replica cannot help.
pub(super) const NOT_INTACT: &str = "has no intact copy either";

/// See [`Repair::mended`].
type Mended<'a> = (&'a [u8], u64, (u32, u64));

/// What comes next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Ask the replica for this range.
    Ask { position: u64, bytes: u32 },
    /// Write this many bytes of [`Repair::held`] over the beginning of the range.
    Mend { bytes: usize },
    /// Read this range of the own log, for [`Repair::own_read`].
    ReadOwn { position: u64, bytes: u32 },
    /// The master has no units from the beginning of the range up to this position: it is a hole.
    Hole { to: u64 },
    /// Nothing is left, or nobody has it. The error says why.
    End(Result<(), String>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The unit after the range is compared.
    After,
    /// Units are received.
    Units,
    /// This many bytes are being written. Then the log is whole up to `to`, which is in this epoch. If `to`
    /// is where they begin, they only have fewer corrupt records.
    Mends { bytes: usize, to: u64, epoch: (u32, u64) },
}

/// See the module.
#[derive(Debug)]
pub(super) struct Repair {
    log: Log,
    /// It begins where the next missing unit does.
    pub(super) damage: Damage,
    /// Where it began.
    pub(super) from: u64,
    /// Addresses of replicas, the one that is asked last.
    replicas: Vec<String>,
    step: Step,
    /// What the replica has from the beginning of the range on.
    pub(super) held: Vec<u8>,
    /// A slave does not know all holes, so a corrupt range may include some.
    pub(super) may_have_holes: bool,
    /// Anything was written.
    pub(super) has_written: bool,
    /// Those of a master that serves.
    pub(super) epochs: Option<Epochs>,
    /// The replica has not sent the unit after the range, so only `epochs` tell which units belong here.
    is_unconfirmed: bool,
    /// Most bytes of the next request. A replica refuses a range that goes beyond its log.
    part_bytes: u64,
}

impl Repair {
    /// `replicas`: at least one.
    pub(super) fn new(log: Log, damage: Damage, replicas: Vec<String>) -> Repair {
        let (from, step) = (damage.range.from, Step::After);
        let held = Vec::new();
        Repair {
            log,
            damage,
            from,
            replicas,
            step,
            held,
            may_have_holes: false,
            has_written: false,
            epochs: None,
            is_unconfirmed: false,
            part_bytes: PART_BYTES,
        }
    }

    /// The replica that is asked.
    pub(super) fn replica(&self) -> &str {
        self.replicas.last().map_or("", String::as_str)
    }

    /// The first request to a replica.
    pub(super) fn begin(&mut self) -> Next {
        self.held.clear();
        (self.is_unconfirmed, self.part_bytes) = (false, PART_BYTES);
        if self.damage.after.is_some() {
            self.step = Step::After;
            return Next::Ask { position: self.damage.range.to, bytes: BLOCK_BYTES as u32 };
        }
        self.step = Step::Units;
        self.ask()
    }

    fn ask(&self) -> Next {
        let position = self.damage.range.from + self.held.len() as u64;
        let bytes = self.part_bytes.min(self.damage.range.to - position) as u32;
        Next::Ask { position, bytes }
    }

    /// The replica that was asked cannot help.
    pub(super) fn give_up(&mut self, why: &str) -> Next {
        let replica = self.replicas.pop().unwrap_or_default();
        let replica = if replica.is_empty() { "the master" } else { &replica };
        match self.replicas.is_empty() {
            true => Next::End(Err(format!("{replica} {why}"))),
            false => self.begin(),
        }
    }

    /// A replica answered, or did not.
    pub(super) fn answered(&mut self, result: Result<&[u8], String>) -> Next {
        let bytes = match result {
            Ok(bytes) => bytes,
            Err(why) => return self.unanswered(&why),
        };
        if self.step == Step::After {
            let is_same =
                self.damage.after.is_some_and(|after| bytes.starts_with(after.as_bytes()));
            if !is_same && bytes.iter().any(|byte| *byte != 0) {
                return self.give_up("has a different log after this range");
            }
            self.step = Step::Units;
            return self.ask();
        }
        self.part_bytes = PART_BYTES.min(2 * self.part_bytes);
        self.held.extend_from_slice(bytes);
        self.take_units()
    }

    /// A slave that is behind may have the beginning of the range, so it is asked for a single block, and
    /// then for more. An offline one costs one more request.
    fn unanswered(&mut self, why: &str) -> Next {
        let may_have_less = match self.step {
            Step::After => self.epochs.is_some(),
            _ => {
                !self.may_have_holes
                    && matches!(self.ask(), Next::Ask { bytes, .. } if u64::from(bytes) > BLOCK)
            }
        };
        if !may_have_less {
            return self.give_up(&format!("does not send it: {why}"));
        }
        self.is_unconfirmed |= self.step == Step::After;
        (self.step, self.part_bytes) = (Step::Units, BLOCK);
        self.ask()
    }

    fn take_units(&mut self) -> Next {
        let (from, to) = (self.damage.range.from, self.damage.range.to);
        let (mut at, mut epoch, mut is_full) = (0, self.damage.epoch, false);
        let is_short = loop {
            let position = from + at as u64;
            if is_full || position >= to {
                break false;
            }
            match look(self.log, position, to, epoch.0, &self.held[at..]) {
                Look::Unit(header, is_last) if self.fits(&header, epoch, is_last) => {
                    epoch = (header.epoch.get(), header.epoch_id.get());
                    at += header.unit_bytes.get() as usize;
                    is_full = is_last;
                }
                Look::Longer(_) => break true,
                Look::Nothing { .. } if self.held.len() < at + UNIT_HEADER_BYTES => break true,
                _ => break false,
            }
        };
        if at > 0 {
            let to = if is_full { to } else { from + at as u64 };
            self.step = Step::Mends { bytes: at, to, epoch };
            return Next::Mend { bytes: at };
        }
        match is_short {
            true => self.ask(),
            false if self.is_unconfirmed => self.give_up(NOT_INTACT),
            false if self.may_merge() => {
                Next::ReadOwn { position: from, bytes: self.held.len() as u32 }
            }
            false if self.damage.is_certain => self.pass_zeros(),
            false => self.pass_hole(),
        }
    }

    /// Whether what the replica sent is corrupt, and no hole.
    fn may_merge(&self) -> bool {
        let (from, to) = (self.damage.range.from, self.damage.range.to);
        let found = look(self.log, from, to, self.damage.epoch.0, &self.held);
        let Look::Nothing { is_ours, .. } = found else { return false };
        // A power failure may bring back some blocks of a hole, and so the header of a unit.
        let length =
            UnitHeader::read(&self.held).filter(|_| is_ours).map(|unit| unit.unit_bytes.get());
        let first =
            &self.held[..length.map_or(BLOCK_BYTES, |length| length as usize).min(self.held.len())];
        let has_zeros = first.chunks_exact(BLOCK_BYTES).any(|block| block == [0; BLOCK_BYTES]);
        (is_ours || self.damage.is_certain) && !(self.may_have_holes && has_zeros)
    }

    /// The own copy of what the replica sent was read. `None`: it cannot be, and may have what the replica lacks.
    pub(super) fn own_read(&mut self, own: Option<&[u8]>) -> Next {
        let Some(own) = own.filter(|own| own.len() == self.held.len()) else {
            return self.give_up(NOT_INTACT);
        };
        let (from, to, epoch) = (self.damage.range.from, self.damage.range.to, self.damage.epoch);
        let mut merged = own.to_vec();
        let fits = |header: &UnitHeader, epoch| {
            let end = header.position.get() + u64::from(header.unit_bytes.get());
            end <= to && self.fits(header, epoch, false)
        };
        let gained = merge((self.log, from), epoch, (&mut merged, &self.held), fits);
        let is_whole = matches!(
            look(self.log, from, to, epoch.0, &merged),
            Look::Unit(header, is_last) if self.fits(&header, epoch, is_last)
        );
        match gained {
            _ if is_whole => {
                self.held = merged;
                self.take_units()
            }
            Some((bytes, epoch)) => {
                (self.held, self.step) = (merged, Step::Mends { bytes, to: from, epoch });
                Next::Mend { bytes }
            }
            None if self.damage.is_certain => self.give_up(NOT_INTACT),
            None => self.pass_hole(),
        }
    }

    /// Passes a hole at the beginning of a corrupt range, or gives the replica up.
    fn pass_zeros(&mut self) -> Next {
        let is_zero = |block: &&[u8]| self.may_have_holes && block.iter().all(|byte| *byte == 0);
        match self.held.chunks_exact(BLOCK_BYTES).take_while(is_zero).count() as u64 {
            0 => self.give_up(NOT_INTACT),
            blocks => Next::Hole { to: self.damage.range.from + blocks * BLOCK },
        }
    }

    /// Whether a whole unit belongs between the units around the range. `epoch`: of the unit before it.
    fn fits(&self, header: &UnitHeader, epoch: (u32, u64), is_last: bool) -> bool {
        let of = |header: &UnitHeader| (header.epoch.get(), header.epoch_id.get());
        let (own, after) = (of(header), self.damage.after.as_ref().map(of));
        let is_behind = own.0 > epoch.0 || own == epoch;
        let is_before = after.is_none_or(|after| own.0 < after.0 || own == after);
        let written_by = || self.epochs.as_ref()?.at(LogPosition(header.position.get()));
        let is_ours =
            !self.is_unconfirmed || written_by().is_some_and(|it| (it.number, it.id) == own);
        is_ours && is_behind && is_before && !(is_last && after.is_some())
    }

    /// Looks for the next unit that the master has.
    fn pass_hole(&mut self) -> Next {
        let from = self.damage.range.from;
        let is_unit = |at: &usize| {
            let found =
                look(self.log, from + *at as u64, self.damage.range.to, 0, &self.held[*at..]);
            !matches!(found, Look::Nothing { .. })
        };
        let mut blocks = (BLOCK_BYTES..self.held.len()).step_by(BLOCK_BYTES);
        let bytes = blocks.find(is_unit).unwrap_or(self.held.len());
        Next::Hole { to: from + bytes as u64 }
    }

    /// The range is whole up to this position, or is a hole up to it.
    pub(super) fn pass(&mut self, to: u64, epoch: (u32, u64)) -> Next {
        if to == self.damage.range.from {
            // Records were gained, but no unit. The next replica may have the others.
            return self.give_up(NOT_INTACT);
        }
        let bytes = ((to - self.damage.range.from) as usize).min(self.held.len());
        self.held.drain(..bytes);
        (self.damage.range.from, self.damage.epoch, self.step) = (to, epoch, Step::Units);
        match (to >= self.damage.range.to, self.held.is_empty()) {
            (true, _) => Next::End(Ok(())),
            (false, true) => self.ask(),
            (false, false) => self.take_units(),
        }
    }

    /// A write over the beginning of the range ended. Returns the units, where the range begins after
    /// them, and the epoch there.
    pub(super) fn mended(&self, result: Result<(), DiskError>) -> Result<Mended<'_>, String> {
        result.map_err(|error| format!("it cannot be written: {error}"))?;
        match self.step {
            Step::Mends { bytes, to, epoch } => Ok((&self.held[..bytes], to, epoch)),
            Step::After | Step::Units => Err("nothing was being written".to_owned()),
        }
    }
}

const _: () = assert!(PART_BYTES.is_multiple_of(BLOCK));
