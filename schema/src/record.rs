//! Records. A producer sends them, the log stores them, and a consumer gets them. The bytes stay
//! the same, except for the fields that the broker fills in.
//!
//! ```text
//!   0 u32 length            of the whole record, a multiple of 8
//!   4 u8  magic             0xA7
//!   5 u8  version
//!   6 u8  kind              see `RecordKind`
//!   7 u8  key_count
//!   8 u32 header_checksum   broker: CRC-32 of bytes 0..8 and 12..128
//!  12 u32 payload_checksum  producer: CRC-32 of the payload
//!  16 u32 payload_bytes     of the flatbuffers message, without padding
//!  20 u32 topic             id on this broker
//!  24 u32 queue
//!  28 u32 epoch             broker
//!  32 u64 offset            broker: in the queue
//!  40 u64 position          broker: in the shard's log
//!  48 i64 store_ms          broker
//!  56 i64 deliver_ms        earliest delivery; 0: at once. Kept after the delivery
//!  64 [16] message_id       UUID v7, big-endian like all UUIDs
//!  80 u64 producer_id       0: no idempotence
//!  88 u32 producer_sequence
//!  92 u32 tag_hash          CRC-32 of the tag; 0: no tag
//!  96 u16 flags             bits 0-1 flush, 2-3 compression, 4 transaction, 5 delayed, 6 kept, 7 moved
//!  98 u16 property_count
//! 100 u16 property_bytes
//! 102 u16 attempts          broker: earlier deliveries, if a consumer sent the message back
//! 104 [u32; 4] key_hashes   CRC-32 of the first four keys
//! 120 i64 born_ms
//! 128 payload, zero-padded to a multiple of 8
//! ```
//!
//! Control records have the same first eight bytes. `Pad` fills a gap of any multiple of 8 bytes,
//! `Unit` begins a write unit, and `Seal` ends a segment. Clients skip them.

use crate::checksum::{crc32, crc32_of_header};
use zerocopy::little_endian::{I64, U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Byte 4 of every record.
pub const MAGIC: u8 = 0xA7;
/// Version of the record format.
pub const VERSION: u8 = 1;
/// Length of a record's header.
pub const HEADER_BYTES: usize = 128;
/// Length of a write unit's header.
pub const UNIT_HEADER_BYTES: usize = 64;
/// Positions and lengths of records are multiples of this.
pub const ALIGNMENT: usize = 8;

/// Flush bits of `flags`: 0 the topic's setting, 1 SYNC, 2 ASYNC.
pub const FLAG_FLUSH_MASK: u16 = 0b11;
/// Compression bits of `flags`: 0 none, 1 lz4, 2 zstd.
pub const FLAG_COMPRESSION_MASK: u16 = 0b1100;
/// The body is a length (u32, little-endian) and an LZ4 block that has this length when
/// decompressed.
pub const FLAG_COMPRESSION_LZ4: u16 = 0b0100;
/// The body is one or more Zstandard frames (RFC 8878).
pub const FLAG_COMPRESSION_ZSTD: u16 = 0b1000;
/// Half message of a transaction. On a message or `Timer`: its transaction was committed, and
/// `producer_id` is the original position of its half message.
pub const FLAG_TRANSACTION: u16 = 0b1_0000;
/// The broker delivered the message after a delay. `producer_id` is the
/// [first position](RecordHeader::first_timer_position) of its `Timer` record, as it is on the copy
/// of a `Timer` with this flag. On a half message: it has [`DUE_PROPERTY`].
pub const FLAG_DELAYED: u16 = 0b10_0000;
/// The delivery time of a half message, ms since epoch. Its header has the time of the check-back.
pub const DUE_PROPERTY: &str = "RMQ_SYS_DUE";

/// The broker appended the message again because it is the newest of its key, in a compacted topic.
/// `producer_id` is when it was first stored, ms since epoch.
pub const FLAG_REAPPENDED: u16 = 0b100_0000;
/// The message came from another broker with its queue. `producer_id` and `store_ms` say nothing about
/// this log.
pub const FLAG_MOVED: u16 = 0b1000_0000;

/// `base_offset` in the response for delayed messages, which get their offsets when they are due.
pub const NO_OFFSET: u64 = u64::MAX;

/// Kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[non_exhaustive]
pub enum RecordKind {
    /// A user's message.
    Message = 1,
    /// A topic was created, changed or deleted.
    Topic = 16,
    /// A group was created, changed or deleted.
    Group = 17,
    /// Offsets were committed or reset.
    Offsets = 18,
    /// The owner and generation of a queue in a group.
    Owner = 19,
    /// A transaction was rolled back, or abandoned.
    TransactionEnd = 20,
    /// Changes of popped messages.
    Pop = 21,
    /// A delayed message that is not yet due. If `offset` is not 0, this is a copy, and the
    /// original was at position `offset - 1`.
    Timer = 22,
    /// A hole will be punched.
    Hole = 23,
    /// An epoch begins.
    Epoch = 24,
    /// A part of a snapshot of the shard's state.
    Snapshot = 25,
    /// A delayed message was recalled.
    TimerEnd = 26,
    /// A group starts in a topic, with the end offsets of the queues at that time.
    Begin = 27,
    /// The wall clock jumped.
    Leap = 28,
    /// A half message: it is delivered when its transaction is committed.
    Half = 29,
    /// Messages were purged, or dead letters were handled.
    Removal = 30,
    /// Control: padding.
    Pad = 128,
    /// Control: a write unit begins.
    Unit = 129,
    /// Control: the log continues in the next segment.
    Seal = 130,
}

impl RecordKind {
    /// Returns the kind with this number.
    pub fn from_code(code: u8) -> Option<RecordKind> {
        Some(match code {
            1 => RecordKind::Message,
            16 => RecordKind::Topic,
            17 => RecordKind::Group,
            18 => RecordKind::Offsets,
            19 => RecordKind::Owner,
            20 => RecordKind::TransactionEnd,
            21 => RecordKind::Pop,
            22 => RecordKind::Timer,
            23 => RecordKind::Hole,
            24 => RecordKind::Epoch,
            25 => RecordKind::Snapshot,
            26 => RecordKind::TimerEnd,
            27 => RecordKind::Begin,
            28 => RecordKind::Leap,
            29 => RecordKind::Half,
            30 => RecordKind::Removal,
            128 => RecordKind::Pad,
            129 => RecordKind::Unit,
            130 => RecordKind::Seal,
            _ => return None,
        })
    }

    /// Returns whether this is a control record.
    pub fn is_control(self) -> bool {
        self as u8 >= 128
    }
}

/// First eight bytes of every record.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct RecordPrefix {
    /// Length of the whole record.
    pub length: U32,
    /// [`MAGIC`].
    pub magic: u8,
    /// [`VERSION`].
    pub version: u8,
    /// See [`RecordKind`].
    pub kind: u8,
    /// Number of keys of a message.
    pub key_count: u8,
}

/// Header of a record, as on the wire and on disk.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
#[allow(missing_docs)] // The table at the top of this file explains the fields.
pub struct RecordHeader {
    pub prefix: RecordPrefix,
    pub header_checksum: U32,
    pub payload_checksum: U32,
    pub payload_bytes: U32,
    pub topic: U32,
    pub queue: U32,
    pub epoch: U32,
    pub offset: U64,
    pub position: U64,
    pub store_ms: I64,
    pub deliver_ms: I64,
    pub message_id: [u8; 16],
    pub producer_id: U64,
    pub producer_sequence: U32,
    pub tag_hash: U32,
    pub flags: U16,
    pub property_count: U16,
    pub property_bytes: U16,
    pub attempts: U16,
    pub key_hashes: [U32; 4],
    pub born_ms: I64,
}

const _: () = assert!(size_of::<RecordHeader>() == HEADER_BYTES);
const _: () = assert!(size_of::<UnitHeader>() == UNIT_HEADER_BYTES);

impl RecordHeader {
    /// Creates a header with lengths and kind; all else is zero. `payload_bytes` is without
    /// padding.
    pub fn new(kind: RecordKind, payload_bytes: usize) -> RecordHeader {
        let mut header = RecordHeader::new_zeroed();
        header.prefix = RecordPrefix {
            length: (record_bytes(payload_bytes) as u32).into(),
            magic: MAGIC,
            version: VERSION,
            kind: kind as u8,
            key_count: 0,
        };
        header.payload_bytes = (payload_bytes as u32).into();
        header
    }

    /// Computes the CRC-32 of the header without the checksum itself.
    pub fn computed_checksum(&self) -> u32 {
        crc32_of_header::<HEADER_BYTES>(self.as_bytes())
    }

    /// Where a `Timer` was first stored. Timers with one due time are delivered in this order. A
    /// copy without [`FLAG_DELAYED`], from a data format below 11, counts as a new timer.
    pub fn first_timer_position(&self) -> u64 {
        let first = self.producer_id.get();
        let is_kept =
            self.flags.get() & FLAG_DELAYED != 0 && (1..self.offset.get()).contains(&first);
        if is_kept { first } else { self.position.get() }
    }

    /// Sets the header checksum, after all other fields are set.
    pub fn update_checksum(&mut self) {
        self.header_checksum = self.computed_checksum().into();
    }
}

/// Header of a write unit: the records that the broker writes at once.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct UnitHeader {
    /// Length 64, kind `Unit`.
    pub prefix: RecordPrefix,
    /// CRC-32 of bytes 0..8 and 12..64.
    pub header_checksum: U32,
    /// Length of the whole unit: this header, records and padding.
    pub unit_bytes: U32,
    /// Position of the unit in the shard's log.
    pub position: U64,
    /// Epoch in which the unit was written.
    pub epoch: U32,
    /// The shard of the log.
    pub shard: U32,
    /// End of the durable part of the log, as known when the unit was built.
    pub flushed_position: U64,
    /// Identity of the log, by which a segment of another log is rejected.
    pub log_id: U64,
    /// Position of the newest snapshot that was complete and durable when the unit was built; 0:
    /// none.
    pub snapshot_position: U64,
    /// Random id of the epoch; 0: it was begun before epochs had ids.
    pub epoch_id: U64,
}

impl UnitHeader {
    /// Creates a header with its checksum.
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        unit_bytes: u32,
        position: u64,
        epoch: u32,
        shard: u16,
        flushed: u64,
        log_id: u64,
        snapshot: u64,
        epoch_id: u64,
    ) -> UnitHeader {
        let mut header = UnitHeader {
            prefix: RecordPrefix {
                length: (UNIT_HEADER_BYTES as u32).into(),
                magic: MAGIC,
                version: VERSION,
                kind: RecordKind::Unit as u8,
                key_count: 0,
            },
            header_checksum: 0.into(),
            unit_bytes: unit_bytes.into(),
            position: position.into(),
            epoch: epoch.into(),
            shard: u32::from(shard).into(),
            flushed_position: flushed.into(),
            log_id: log_id.into(),
            snapshot_position: snapshot.into(),
            epoch_id: epoch_id.into(),
        };
        header.header_checksum = header.computed_checksum().into();
        header
    }

    /// Returns the unit header at the start of `bytes`, if there is a valid one.
    pub fn read(bytes: &[u8]) -> Option<&UnitHeader> {
        let (header, _) = UnitHeader::ref_from_prefix(bytes).ok()?;
        let ok = header.prefix.magic == MAGIC
            && header.prefix.version == VERSION
            && header.prefix.kind == RecordKind::Unit as u8
            && header.prefix.length.get() as usize == UNIT_HEADER_BYTES
            && header.header_checksum.get() == header.computed_checksum();
        ok.then_some(header)
    }

    fn computed_checksum(&self) -> u32 {
        crc32_of_header::<UNIT_HEADER_BYTES>(self.as_bytes())
    }
}

/// Returns the length of a record with a payload of this many bytes.
pub fn record_bytes(payload_bytes: usize) -> usize {
    HEADER_BYTES + payload_bytes.next_multiple_of(ALIGNMENT)
}

/// Returns the hash of a tag for headers and filters. It is never 0, which means no tag.
pub fn tag_hash(tag: &str) -> u32 {
    crc32(tag.as_bytes()).max(1)
}

/// Returns the hash of a key for headers.
pub fn key_hash(key: &str) -> u32 {
    crc32(key.as_bytes())
}

/// Fills `gap` with a `Pad` record, or with a `Seal` if `seal` is set.
///
/// `gap` has a multiple of 8 bytes, so the header of a control record always fits.
pub fn write_padding(gap: &mut [u8], seal: bool) {
    assert!(gap.len().is_multiple_of(ALIGNMENT), "gaps between aligned records are aligned");
    if gap.is_empty() {
        return;
    }
    gap.fill(0);
    let prefix = RecordPrefix {
        length: (gap.len() as u32).into(),
        magic: MAGIC,
        version: VERSION,
        kind: if seal { RecordKind::Seal } else { RecordKind::Pad } as u8,
        key_count: 0,
    };
    gap[..8].copy_from_slice(prefix.as_bytes());
}

/// Why bytes are not a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// There are too few bytes.
    #[error("the run ends within a record: it has {have} of {need} bytes")]
    Short {
        /// Number of bytes available.
        have: usize,
        /// Number of bytes that the record needs.
        need: usize,
    },
    /// Magic, version, kind or lengths are wrong.
    #[error("there is no record at byte {at} of the run: {what}")]
    Malformed {
        /// Byte offset of the record in its batch.
        at: usize,
        /// What is wrong.
        what: &'static str,
    },
    /// The header does not match its checksum.
    #[error("the header checksum of the record at byte {at} does not match")]
    HeaderChecksum {
        /// Byte offset of the record in its batch.
        at: usize,
    },
    /// The payload does not match its checksum.
    #[error("the payload checksum of the record at byte {at} does not match")]
    PayloadChecksum {
        /// Byte offset of the record in its batch.
        at: usize,
    },
}

/// A borrowed record within a run of consecutive records.
#[derive(Debug, Clone, Copy)]
pub struct RecordRef<'a> {
    /// The header. Its lengths were checked, its checksum was not.
    pub header: &'a RecordHeader,
    /// The flatbuffers message.
    pub payload: &'a [u8],
    /// The whole record.
    pub bytes: &'a [u8],
    /// Byte offset of the record in its batch.
    pub byte_offset: usize,
}

/// The constant FlatBuffers prefix of a message that has only a body. Length and bytes of the body
/// follow.
///
/// ```text
///  0 u32 12: where the table is      6 [u16; 3] 6, 8, 4: lengths of this list and of the table, and
/// 12 i32 6: where the list is           where the body's place is in the table
/// 16 u32 4: where the body is
/// ```
pub(crate) const BODY_ONLY_PREFIX: [u8; 20] =
    [12, 0, 0, 0, 0, 0, 6, 0, 8, 0, 4, 0, 6, 0, 0, 0, 4, 0, 0, 0];

impl<'a> RecordRef<'a> {
    /// Returns the body if the message has nothing else. This costs much less than
    /// [`RecordRef::message`], which works for all messages.
    pub fn body_if_only_field(&self) -> Option<&'a [u8]> {
        let vector = self.payload.strip_prefix(&BODY_ONLY_PREFIX)?;
        let (length, rest) = vector.split_first_chunk()?;
        rest.get(..u32::from_le_bytes(*length) as usize)
    }

    /// Checks the header's checksum.
    pub fn check_header(&self) -> Result<(), RecordError> {
        if self.header.header_checksum.get() == self.header.computed_checksum() {
            Ok(())
        } else {
            Err(RecordError::HeaderChecksum { at: self.byte_offset })
        }
    }

    /// Checks the payload's checksum.
    pub fn check_payload(&self) -> Result<(), RecordError> {
        if self.header.payload_checksum.get() == crc32(self.payload) {
            Ok(())
        } else {
            Err(RecordError::PayloadChecksum { at: self.byte_offset })
        }
    }

    /// Verifies and reads the message.
    pub fn message(&self) -> Result<crate::message::Message<'a>, flatbuffers::InvalidFlatbuffer> {
        crate::frame::read_table::<crate::message::Message>(self.payload)
    }
}

/// Iterates over consecutive records; control records are skipped. Ends after the first error.
pub fn records(run: &[u8]) -> RecordIter<'_> {
    RecordIter { bytes: run, byte_offset: 0 }
}

/// Iterator over consecutive records, created by [`records`].
#[derive(Debug, Clone)]
pub struct RecordIter<'a> {
    bytes: &'a [u8],
    byte_offset: usize,
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = Result<RecordRef<'a>, RecordError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.byte_offset >= self.bytes.len() {
                return None;
            }
            match read_at(self.bytes, self.byte_offset) {
                Ok((end, record)) => {
                    self.byte_offset = end;
                    if let Some(record) = record {
                        return Some(Ok(record));
                    }
                }
                Err(error) => {
                    self.byte_offset = self.bytes.len();
                    return Some(Err(error));
                }
            }
        }
    }
}

/// Returns the record at `at` and where the next one begins. Instead of a control record, returns
/// `None`.
#[inline(always)]
pub fn read_at(run: &[u8], at: usize) -> Result<(usize, Option<RecordRef<'_>>), RecordError> {
    let rest = &run[at..];
    let Ok((prefix, _)) = RecordPrefix::ref_from_prefix(rest) else {
        return Err(RecordError::Short { have: rest.len(), need: size_of::<RecordPrefix>() });
    };
    let malformed = |what| Err(RecordError::Malformed { at, what });
    if prefix.magic != MAGIC {
        return malformed("wrong magic");
    }
    if prefix.version != VERSION {
        return malformed("unknown version");
    }
    let Some(kind) = RecordKind::from_code(prefix.kind) else { return malformed("unknown kind") };
    let length = prefix.length.get() as usize;
    if length < size_of::<RecordPrefix>() || !length.is_multiple_of(ALIGNMENT) {
        return malformed("length too small or not a multiple of 8");
    }
    if length > rest.len() {
        return Err(RecordError::Short { have: rest.len(), need: length });
    }
    if kind.is_control() {
        // `Message` and `Unit` differ in one bit, and nobody verifies a record that is skipped.
        if kind == RecordKind::Unit && length != UNIT_HEADER_BYTES {
            return malformed("wrong length for the header of a write unit");
        }
        return Ok((at + length, None));
    }
    let bytes = &rest[..length];
    let Ok((header, body)) = RecordHeader::ref_from_prefix(bytes) else {
        return malformed("length too small for a header");
    };
    let payload_bytes = header.payload_bytes.get() as usize;
    if payload_bytes > body.len() || record_bytes(payload_bytes) != length {
        return malformed("payload and record lengths do not fit");
    }
    Ok((
        at + length,
        Some(RecordRef { header, payload: &body[..payload_bytes], bytes, byte_offset: at }),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(payload: &[u8]) -> Vec<u8> {
        let mut header = RecordHeader::new(RecordKind::Message, payload.len());
        header.payload_checksum = crc32(payload).into();
        header.update_checksum();
        let mut bytes = header.as_bytes().to_vec();
        bytes.extend_from_slice(payload);
        bytes.resize(record_bytes(payload.len()), 0);
        bytes
    }

    #[test]
    fn runs_are_walked_and_control_records_skipped() {
        let mut run = record(b"one");
        let mut gap = vec![9; 8];
        write_padding(&mut gap, false);
        run.extend_from_slice(&gap);
        let unit = UnitHeader::new(4096, 0, 1, 0, 0, 7, 0, 0);
        run.extend_from_slice(unit.as_bytes());
        run.extend_from_slice(&record(b"second"));
        let payloads: Vec<&[u8]> = records(&run).map(|r| r.unwrap().payload).collect();
        assert_eq!(payloads, [&b"one"[..], b"second"]);
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let bytes = record(b"payload");
        // No checksum covers the padding after the payload.
        for bit in 0..(HEADER_BYTES + 7) * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let noticed = match records(&corrupt).next() {
                Some(Ok(r)) => r.check_header().is_err() || r.check_payload().is_err(),
                Some(Err(_)) => true,
                // It was skipped as a control record.
                None => false,
            };
            assert!(noticed, "bit {bit}");
        }
    }

    #[test]
    fn unit_headers_verify() {
        let unit = UnitHeader::new(8192, 4096, 3, 1, 512, 99, 512, 5);
        let bytes = unit.as_bytes();
        assert_eq!(UnitHeader::read(bytes).unwrap().unit_bytes.get(), 8192);
        for bit in 0..UNIT_HEADER_BYTES * 8 {
            let mut corrupt = bytes.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(UnitHeader::read(&corrupt).is_none(), "bit {bit}");
        }
    }
}
