//! The frame, and its only parser.
//!
//! ```text
//!  0  u32 magic         "RMQ1"; all numbers are little-endian
//!  4  u32 length        bytes of the whole frame, including this header
//!  8  u8  version       of this header
//!  9  u8  flags         RESPONSE, ONE_WAY
//! 10  u16 opcode        of the request; a response repeats it
//! 12  u16 shard         that the request is for; 0xFFFF: the one of the connection
//! 14  u16 status        of a response. Of a request: the number of the user for whom a server acts, or 0
//! 16  u64 correlation   chosen by the requester, returned in the response
//! 24  u32 table_bytes   length of the flatbuffers table after the header
//! 28  u32 checksum      CRC-32 of bytes 0..28
//! 32  table, zero-padded to a multiple of 8, then the run of records
//! ```
//!
//! Invariants:
//! - a frame is not stored, and no memory is allocated for it, before its header is checked;
//! - `HEADER_BYTES + table_bytes <= length <= limit`.

use crate::checksum::{crc32, crc32_difference};
use crate::error::Status;
use crate::limits;
use crate::opcode::Opcode;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// "RMQ1" read as a little-endian number.
pub const MAGIC: u32 = u32::from_le_bytes(*b"RMQ1");
/// Version of the frame header. That of the protocol is in [`crate::hello`].
pub const VERSION: u8 = 1;
/// Length of the frame header.
pub const HEADER_BYTES: usize = 32;
/// The frame is a response.
pub const FLAG_RESPONSE: u8 = 1;
/// The request expects no response, or the server pushes this frame without a request.
pub const FLAG_ONE_WAY: u8 = 2;
/// In `shard`: the shard that serves the connection.
pub const ANY_SHARD: u16 = u16::MAX;

/// Header of a frame, as on the wire.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct FrameHeader {
    /// [`MAGIC`].
    pub magic: U32,
    /// Bytes of the whole frame.
    pub length: U32,
    /// [`VERSION`].
    pub version: u8,
    /// [`FLAG_RESPONSE`], [`FLAG_ONE_WAY`].
    pub flags: u8,
    /// See [`Opcode`].
    pub opcode: U16,
    /// The shard that the request is for, or [`ANY_SHARD`].
    pub shard: U16,
    /// See [`Status`]. Requests: see [`FrameHeader::acting_user`].
    pub status: U16,
    /// Links a response to its request.
    pub correlation: U64,
    /// Bytes of the table, without padding.
    pub table_bytes: U32,
    /// CRC-32 of all bytes before it.
    pub checksum: U32,
}

const _: () = assert!(size_of::<FrameHeader>() == HEADER_BYTES);

impl FrameHeader {
    /// Creates a header with its checksum. `records_bytes` is the length of the records after the
    /// table.
    pub fn new(
        opcode: u16,
        flags: u8,
        shard: u16,
        status: Status,
        correlation: u64,
        table_bytes: usize,
        records_bytes: usize,
    ) -> FrameHeader {
        let length = HEADER_BYTES + padded_len(table_bytes) + records_bytes;
        let mut header = FrameHeader {
            magic: MAGIC.into(),
            length: u32::try_from(length).expect("frames are limited far below 4 GiB").into(),
            version: VERSION,
            flags,
            opcode: opcode.into(),
            shard: shard.into(),
            status: status.code().into(),
            correlation: correlation.into(),
            table_bytes: (table_bytes as u32).into(),
            checksum: 0.into(),
        };
        header.checksum = header.computed_checksum().into();
        header
    }

    /// Whether this is a response.
    pub fn is_response(&self) -> bool {
        self.flags & FLAG_RESPONSE != 0
    }

    /// Whether no response is expected.
    pub fn is_one_way(&self) -> bool {
        self.flags & FLAG_ONE_WAY != 0
    }

    /// The kind of request, if this version knows it.
    pub fn opcode(&self) -> Option<Opcode> {
        Opcode::from_code(self.opcode.get())
    }

    /// The status of a response.
    pub fn status(&self) -> Status {
        Status::from_code(self.status.get())
    }

    /// In a request: the number that [`Opcode::ActFor`] assigned to the user on whose behalf it is
    /// sent. 0: the connection's own user.
    pub fn acting_user(&self) -> u16 {
        self.status.get()
    }

    /// Sets the user on whose behalf an encoded request is sent, and updates the checksum.
    pub fn set_acting_user(frame: &mut [u8], user_number: u16) {
        if let Ok((header, _)) = FrameHeader::mut_from_prefix(frame) {
            header.status = user_number.into();
            header.checksum = header.computed_checksum().into();
        }
    }

    fn computed_checksum(&self) -> u32 {
        crc32(&self.as_bytes()[..HEADER_BYTES - 4])
    }

    /// Returns this header, whose correlation is 0, with another correlation. Cheaper than
    /// [`FrameHeader::new`].
    #[inline]
    pub(crate) fn with_correlation(&self, correlation: u64) -> FrameHeader {
        debug_assert_eq!(self.correlation.get(), 0);
        let checksum = self.checksum.get() ^ crc32_difference(correlation);
        FrameHeader { correlation: correlation.into(), checksum: checksum.into(), ..*self }
    }
}

/// Length of a table in a frame, with padding.
pub fn padded_len(table_bytes: usize) -> usize {
    table_bytes.next_multiple_of(8)
}

/// A complete, parsed frame.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// The header, which was checked.
    pub header: &'a FrameHeader,
    /// The table, which [`read_table`] verifies.
    pub table: &'a [u8],
    /// The records after the table.
    pub records: &'a [u8],
}

/// Why bytes are not a frame. The connection cannot continue after any of these errors.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The peer uses another protocol.
    #[error(
        "this is not a RingMQ frame: it starts with {found:#010x} instead of {MAGIC:#010x} (\"RMQ1\")"
    )]
    Magic {
        /// First four bytes.
        found: u32,
    },
    /// The header is corrupt.
    #[error(
        "the frame header is corrupt: its checksum is {found:#010x} instead of {expected:#010x}"
    )]
    Checksum {
        /// The checksum in the header.
        found: u32,
        /// The computed checksum.
        expected: u32,
    },
    /// This side does not know the protocol version.
    #[error("protocol version {found} is not supported; expected {VERSION}")]
    Version {
        /// The version in the header.
        found: u8,
    },
    /// The frame is longer than allowed.
    #[error("the frame has {bytes} bytes; at most {limit} are allowed here")]
    TooLarge {
        /// The frame length in the header.
        bytes: u32,
        /// The maximum frame length.
        limit: u32,
    },
    /// The lengths in the header contradict each other.
    #[error("the frame has {length} bytes, which does not fit its metadata of {table_bytes} bytes")]
    Lengths {
        /// Length of the frame.
        length: u32,
        /// Length of the table.
        table_bytes: u32,
    },
}

impl FrameError {
    /// The status of the last response before the connection closes.
    pub fn status(&self) -> Status {
        match self {
            FrameError::TooLarge { .. } => Status::FrameTooLarge,
            FrameError::Version { .. } => Status::VersionMismatch,
            _ => Status::BadFrame,
        }
    }
}

/// Parses the frames of a connection faster than [`parse`]. Most headers differ from the one before
/// only in their correlation, so their checksum follows from the last one.
#[derive(Debug, Clone)]
pub struct FrameParser {
    /// The last header, with 0 as its correlation.
    last_header: FrameHeader,
}

impl Default for FrameParser {
    fn default() -> FrameParser {
        FrameParser { last_header: FrameHeader::new(0, 0, 0, Status::Ok, 0, 0, 0) }
    }
}

impl FrameParser {
    /// Returns the frame at the start of `bytes`, or `None` while it is incomplete, like [`parse`].
    #[inline]
    pub fn parse<'a>(
        &mut self,
        bytes: &'a [u8],
        limit: u32,
    ) -> Result<Option<Frame<'a>>, FrameError> {
        parse_with(bytes, limit, |header| {
            let last = &mut self.last_header;
            const CORRELATION_AT: usize = std::mem::offset_of!(FrameHeader, correlation);
            let matches_last = header.as_bytes()[..CORRELATION_AT]
                == last.as_bytes()[..CORRELATION_AT]
                && header.table_bytes == last.table_bytes;
            if !matches_last {
                *last = FrameHeader { correlation: 0.into(), ..*header };
                last.checksum = last.computed_checksum().into();
            }
            last.checksum.get() ^ crc32_difference(header.correlation.get())
        })
    }
}

/// Checks the header at the start of `bytes`. Returns `None` while it is incomplete.
pub fn parse_header(bytes: &[u8], limit: u32) -> Result<Option<&FrameHeader>, FrameError> {
    parse_header_with(bytes, limit, FrameHeader::computed_checksum)
}

#[inline]
fn parse_header_with(
    bytes: &[u8],
    limit: u32,
    checksum: impl FnOnce(&FrameHeader) -> u32,
) -> Result<Option<&FrameHeader>, FrameError> {
    // Four bytes are enough to recognise another protocol, which may not send more.
    if bytes.len() >= 4 {
        let found = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
        if found != MAGIC {
            return Err(FrameError::Magic { found });
        }
    }
    let Ok((header, _)) = FrameHeader::ref_from_prefix(bytes) else { return Ok(None) };
    let found = header.checksum.get();
    let expected = checksum(header);
    if found != expected {
        return Err(FrameError::Checksum { found, expected });
    }
    if header.version != VERSION {
        return Err(FrameError::Version { found: header.version });
    }
    let length = header.length.get();
    let table_bytes = header.table_bytes.get();
    if length > limit {
        return Err(FrameError::TooLarge { bytes: length, limit });
    }
    let table_max = (limit as usize).min(length as usize);
    let table_end = HEADER_BYTES + padded_len(table_bytes as usize);
    if (length as usize) < HEADER_BYTES || table_bytes as usize > table_max {
        return Err(FrameError::Lengths { length, table_bytes });
    }
    if table_end > length as usize {
        return Err(FrameError::Lengths { length, table_bytes });
    }
    Ok(Some(header))
}

/// Returns the frame at the start of `bytes`, or `None` while it is incomplete. Its length is in
/// its header.
pub fn parse(bytes: &[u8], limit: u32) -> Result<Option<Frame<'_>>, FrameError> {
    parse_with(bytes, limit, FrameHeader::computed_checksum)
}

#[inline]
fn parse_with(
    bytes: &[u8],
    limit: u32,
    checksum: impl FnOnce(&FrameHeader) -> u32,
) -> Result<Option<Frame<'_>>, FrameError> {
    let Some(header) = parse_header_with(bytes, limit, checksum)? else { return Ok(None) };
    let length = header.length.get() as usize;
    let table_bytes = header.table_bytes.get() as usize;
    if bytes.len() < length {
        return Ok(None);
    }
    Ok(Some(Frame {
        header,
        table: &bytes[HEADER_BYTES..HEADER_BYTES + table_bytes],
        records: &bytes[HEADER_BYTES + padded_len(table_bytes)..length],
    }))
}

/// Verifies a request's table within the limits for untrusted input.
pub fn read_table<'a, T>(table: &'a [u8]) -> Result<T::Inner, flatbuffers::InvalidFlatbuffer>
where
    T: flatbuffers::Follow<'a> + flatbuffers::Verifiable + 'a,
{
    read_table_with::<T>(table, limits::VERIFIER_TABLES_MAX)
}

/// Like [`read_table`], for responses and registrations, which may have many more tables.
pub fn read_large_table<'a, T>(table: &'a [u8]) -> Result<T::Inner, flatbuffers::InvalidFlatbuffer>
where
    T: flatbuffers::Follow<'a> + flatbuffers::Verifiable + 'a,
{
    read_table_with::<T>(table, limits::VERIFIER_RESPONSE_TABLES_MAX)
}

fn read_table_with<'a, T>(
    table: &'a [u8],
    max_tables: usize,
) -> Result<T::Inner, flatbuffers::InvalidFlatbuffer>
where
    T: flatbuffers::Follow<'a> + flatbuffers::Verifiable + 'a,
{
    let options = flatbuffers::VerifierOptions {
        max_depth: limits::VERIFIER_DEPTH_MAX,
        max_tables,
        max_apparent_size: 64 << 20,
        ignore_missing_null_terminator: false,
    };
    flatbuffers::root_with_opts::<T>(&options, table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::FrameBuilder;
    use crate::connection::{Ping, PingArgs};

    fn ping() -> Vec<u8> {
        let mut out = Vec::new();
        FrameBuilder::new().request(&mut out, Opcode::Ping, 3, 7, b"run8byte", |fbb| {
            Ping::create(fbb, &PingArgs { sent_ms: 42 })
        });
        out
    }

    #[test]
    fn round_trip() {
        let bytes = ping();
        let frame = parse(&bytes, 1 << 20).unwrap().unwrap();
        assert_eq!(frame.header.opcode(), Some(Opcode::Ping));
        assert_eq!(frame.header.correlation.get(), 7);
        assert_eq!(frame.header.shard.get(), 3);
        assert_eq!(frame.records, b"run8byte");
        assert_eq!(read_table::<Ping>(frame.table).unwrap().sent_ms(), 42);
    }

    #[test]
    fn the_caching_parser_agrees_with_the_stateless_one() {
        let mut parser = FrameParser::default();
        for (length, correlation) in [(0, 0), (8, 1), (8, 2), (8, u64::MAX), (0, 3), (0, 1 << 40)] {
            let run = vec![7; length];
            let mut header =
                FrameHeader::new(10, 0, 3, Status::Ok, correlation, 0, length).as_bytes().to_vec();
            header.extend_from_slice(&run);
            let stateless = parse(&header, 100).unwrap().unwrap();
            let frame = parser.parse(&header, 100).unwrap().unwrap();
            assert_eq!(frame.header.as_bytes(), stateless.header.as_bytes());
            assert_eq!((frame.table, frame.records), (stateless.table, &run[..]));
        }
    }

    #[test]
    fn every_prefix_is_incomplete_and_every_flipped_header_bit_is_rejected() {
        let bytes = ping();
        for end in 0..bytes.len() {
            assert!(parse(&bytes[..end], 1 << 20).unwrap().is_none(), "{end}");
        }
        for bit in 0..HEADER_BYTES * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let error = parse(&corrupt, 1 << 20).unwrap_err();
            let mut parser = FrameParser::default();
            for before in [None, Some(&bytes)] {
                let _ = before.map(|bytes| parser.parse(bytes, 1 << 20).unwrap().unwrap());
                assert_eq!(parser.parse(&corrupt, 1 << 20).unwrap_err(), error, "bit {bit}");
            }
        }
    }

    #[test]
    fn lengths_are_checked_before_the_body_arrives() {
        let header = FrameHeader::new(2, 0, 0, Status::Ok, 1, 0, 1 << 20);
        let error = parse(header.as_bytes(), 1 << 20).unwrap_err();
        assert_eq!(error.status(), Status::FrameTooLarge);
        let mut header = FrameHeader::new(2, 0, 0, Status::Ok, 1, 64, 0);
        header.length = 40.into();
        header.checksum = header.computed_checksum().into();
        assert!(matches!(parse(header.as_bytes(), 1 << 20), Err(FrameError::Lengths { .. })));
    }

    #[test]
    fn garbage_tables_do_not_verify() {
        for length in 0..64 {
            let garbage: Vec<u8> = (0..length).map(|i| (i * 37 + 11) as u8).collect();
            assert!(read_table::<crate::consume::Fetch>(&garbage).is_err());
        }
    }
}
