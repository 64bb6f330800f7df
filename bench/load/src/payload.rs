//! The bodies of measured messages.
//!
//! Every body is a stamp of 40 bytes, little endian, and filler:
//!
//! ```text
//!  0 magic u32 | 4 crc32 u32 of all that follows | 8 run u64 | 16 sequence u64
//! 24 due u64, ns on the run's clock | 32 stream u32 | 36 reserved u32, zero | 40 filler ...
//! ```
//!
//! Invariants:
//! - the checksum covers stamp and filler, so a flipped bit anywhere is found;
//! - the filler does not compress, so that as many bytes are sent as were requested;
//! - `due` has a meaning only in the process that wrote it: it counts from its [`RunClock`].

use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Bytes of the stamp, hence the smallest body.
pub const STAMP_BYTES: usize = 40;

const MAGIC: u32 = u32::from_le_bytes(*b"RQb1");
const CHECKSUM_START: usize = 8;

/// The run's monotonic clock, in nanoseconds since its start.
#[derive(Debug, Clone, Copy)]
pub struct RunClock {
    origin: Instant,
}

impl RunClock {
    /// Starts at zero, now.
    pub fn start() -> RunClock {
        RunClock { origin: Instant::now() }
    }

    /// Nanoseconds since the start.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// The identity of a message, and when it was due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageStamp {
    /// The run that sent it. It distinguishes messages of other runs in the same topic.
    pub run_id: u64,
    /// The stream within the run: sequences count up within one.
    pub stream: u32,
    /// The message's number in its stream, from 0.
    pub sequence: u64,
    /// The scheduled send time, on the sender's clock.
    pub due_ns: u64,
}

/// Why a body has no valid stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StampError {
    /// The body has no stamp: another application sent it.
    Foreign,
    /// The body has a stamp, but its checksum is wrong.
    Corrupt,
}

/// Contents for message bodies, used in round-robin order. The stamp overwrites the first bytes.
#[derive(Debug, Clone)]
pub struct BodyFillers(Arc<[Vec<u8>]>);

impl BodyFillers {
    /// One filler of `size` bytes that does not compress.
    pub fn incompressible(seed: u64, size: usize) -> BodyFillers {
        BodyFillers::random(seed, size, 1.0, 1)
    }

    /// `filler_count` fillers of `size` bytes. The share `random_share` of each is noise, the rest zeros.
    pub fn random(seed: u64, size: usize, random_share: f64, filler_count: usize) -> BodyFillers {
        let size = size.max(STAMP_BYTES);
        let noise = ((size as f64 * random_share.clamp(0.0, 1.0)).round() as usize).min(size);
        // xorshift64: it does not compress, and is the same for the same seed.
        let mut state = seed ^ 0x9e37_79b9_7f4a_7c15;
        let filler = |_| {
            let mut bytes = vec![0; size];
            for chunk in bytes[..noise].chunks_mut(8) {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                chunk.copy_from_slice(&state.to_le_bytes()[..chunk.len()]);
            }
            bytes
        };
        BodyFillers((0..filler_count.max(1)).map(filler).collect())
    }

    /// One filler with these bytes.
    pub fn fixed(mut bytes: Vec<u8>) -> BodyFillers {
        bytes.resize(bytes.len().max(STAMP_BYTES), 0);
        BodyFillers([bytes].into())
    }
}

/// Generates the stamped bodies of one stream.
#[derive(Debug, Clone)]
pub struct BodyGenerator {
    fillers: BodyFillers,
    run: u64,
    stream: u32,
    sequence: u64,
}

impl BodyGenerator {
    /// Bodies of `size` bytes (at least [`STAMP_BYTES`]) for `stream` of `run`.
    pub fn new(run: u64, stream: u32, size: usize) -> BodyGenerator {
        BodyGenerator::with_fillers(
            run,
            stream,
            &BodyFillers::incompressible(run ^ (u64::from(stream) << 32), size),
        )
    }

    /// Bodies made of `fillers`.
    pub fn with_fillers(run: u64, stream: u32, fillers: &BodyFillers) -> BodyGenerator {
        BodyGenerator { fillers: fillers.clone(), run, stream, sequence: 0 }
    }

    /// The next body, and its sequence number.
    pub fn next(&mut self, due_ns: u64) -> (u64, Vec<u8>) {
        let mut body = Vec::with_capacity(self.body_bytes());
        (self.append(due_ns, &mut body), body)
    }

    /// Appends the next body; returns its sequence number.
    fn append(&mut self, due_ns: u64, out: &mut Vec<u8>) -> u64 {
        let sequence = self.sequence;
        self.sequence += 1;
        let filler_index = (sequence % self.fillers.0.len() as u64) as usize;
        let start = out.len();
        out.extend_from_slice(&self.fillers.0[filler_index]);
        let body = &mut out[start..];
        body[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        body[8..16].copy_from_slice(&self.run.to_le_bytes());
        body[16..24].copy_from_slice(&sequence.to_le_bytes());
        body[24..32].copy_from_slice(&due_ns.to_le_bytes());
        body[32..36].copy_from_slice(&self.stream.to_le_bytes());
        body[36..STAMP_BYTES].fill(0);
        let checksum = crc32fast::hash(&body[CHECKSUM_START..]);
        body[4..8].copy_from_slice(&checksum.to_le_bytes());
        sequence
    }

    /// The next bodies with their sequence numbers, in one allocation: with one for each body, a
    /// generator would measure itself.
    pub fn next_batch(&mut self, due_ns: u64, messages: u64) -> Vec<(u64, Bytes)> {
        if messages == 1 {
            let (sequence, body) = self.next(due_ns);
            return vec![(sequence, body.into())];
        }
        let mut all = Vec::with_capacity(messages as usize * self.body_bytes());
        let range = |_| {
            let start = all.len();
            (self.append(due_ns, &mut all), start..all.len())
        };
        let ranges: Vec<(u64, Range<usize>)> = (0..messages).map(range).collect();
        let all = Bytes::from(all);
        ranges.into_iter().map(|(sequence, range)| (sequence, all.slice(range))).collect()
    }

    /// Bytes of a body.
    pub fn body_bytes(&self) -> usize {
        self.fillers.0[0].len()
    }

    /// Number of bodies generated so far.
    pub fn generated_count(&self) -> u64 {
        self.sequence
    }
}

/// Reads a body's stamp and checks every byte of it.
pub fn read_stamp(body: &[u8]) -> Result<MessageStamp, StampError> {
    if body.len() < STAMP_BYTES || read_u32(body, 0) != MAGIC {
        return Err(StampError::Foreign);
    }
    if crc32fast::hash(&body[CHECKSUM_START..]) != read_u32(body, 4) {
        return Err(StampError::Corrupt);
    }
    Ok(MessageStamp {
        run_id: read_u64(body, 8),
        stream: read_u32(body, 32),
        sequence: read_u64(body, 16),
        due_ns: read_u64(body, 24),
    })
}

fn read_u32(body: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(body[at..at + 4].try_into().expect("a slice of four bytes"))
}

fn read_u64(body: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(body[at..at + 8].try_into().expect("a slice of eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamps_round_trip_and_count_up() {
        let mut template = BodyGenerator::new(7, 3, 100);
        for expected in 0..3 {
            let (sequence, body) = template.next(1_000 + expected);
            assert_eq!((sequence, body.len()), (expected, 100));
            let stamp = MessageStamp { run_id: 7, stream: 3, sequence, due_ns: 1_000 + expected };
            assert_eq!(read_stamp(&body), Ok(stamp));
        }
        assert_eq!(template.generated_count(), 3);
    }

    #[test]
    fn fillers_rotate_and_are_as_random_as_requested() {
        let fillers = BodyFillers::random(1, 1_000, 0.3, 3);
        let mut template = BodyGenerator::with_fillers(7, 3, &fillers);
        let bodies: Vec<Vec<u8>> = (0..6).map(|_| template.next(0).1).collect();
        assert_ne!(bodies[0][STAMP_BYTES..], bodies[1][STAMP_BYTES..]);
        assert_eq!(bodies[0][STAMP_BYTES..], bodies[3][STAMP_BYTES..]);
        assert!(bodies.iter().all(|body| body[300..].iter().all(|byte| *byte == 0)));
        assert!(bodies[0][290..300].iter().any(|byte| *byte != 0));
        assert!(bodies.iter().all(|body| read_stamp(body).is_ok()));
        let fixed =
            BodyGenerator::with_fillers(1, 1, &BodyFillers::fixed(vec![b'x'; 60])).next(0).1;
        assert_eq!(fixed[STAMP_BYTES..], [b'x'; 20]);
    }

    #[test]
    fn every_flipped_byte_is_found() {
        let (_, body) = BodyGenerator::new(1, 0, 64).next(5);
        for at in 0..body.len() {
            let mut corrupt = body.clone();
            corrupt[at] ^= 0x10;
            let expected = if at < 4 { StampError::Foreign } else { StampError::Corrupt };
            assert_eq!(read_stamp(&corrupt), Err(expected), "byte {at}");
        }
    }

    #[test]
    fn short_and_truncated_bodies_are_rejected() {
        assert_eq!(read_stamp(b""), Err(StampError::Foreign));
        let (_, body) = BodyGenerator::new(1, 0, 64).next(5);
        assert_eq!(read_stamp(&body[..STAMP_BYTES - 1]), Err(StampError::Foreign));
        assert_eq!(read_stamp(&body[..63]), Err(StampError::Corrupt));
    }

    #[test]
    fn a_size_below_the_stamp_is_raised_to_it() {
        assert_eq!(BodyGenerator::new(1, 0, 1).next(0).1.len(), STAMP_BYTES);
    }
}
