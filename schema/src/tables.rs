//! Reads and writes the tables of `Produce` and its answer without the verifier and builder of
//! flatbuffers.
//!
//! A single message needs one of each, and they have only numbers. Verifying and building them took
//! a quarter of the instructions that a shard spends on such a message (`cargo bench -p ringmq-core
//! --bench instructions`).
//!
//! Invariants:
//! - nothing outside of the table is read, whatever its offsets say;
//! - flatbuffers reads the same values from a request, and can read the answer.

use crate::error::Status;
use crate::frame::{ANY_SHARD, FLAG_ANSWER, FrameHeader};
use crate::opcode::Opcode;
use crate::produce::{Flush, Produce, ProduceAnswer, ProduceAnswerArgs, ProduceArgs, SendStatus};
use flatbuffers::VOffsetT;
use std::sync::LazyLock;
use zerocopy::little_endian::{I32, I64, U16, U32, U64};
use zerocopy::{Immutable, IntoBytes, Unaligned};

/// The offsets of a table lead out of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an offset in the FlatBuffers table is out of bounds")]
pub struct BadTable;

/// Reads one of the flags of a `Produce` request, such as [`Produce::VT_LENIENT`].
pub fn has_produce_flag(table: &[u8], flag: VOffsetT) -> bool {
    Table::of(table).is_some_and(|numbers| matches!(numbers.field(flag), Ok(Some([1..=u8::MAX]))))
}

/// Reads the table of a `Produce` request without its flags, which matter only to one that would be
/// refused.
pub fn read_produce(table: &[u8]) -> Result<ProduceArgs<'static>, BadTable> {
    let numbers = Table::of(table).ok_or(BadTable)?;
    let u32_of = |field| Ok(numbers.field(field)?.map_or(0, u32::from_le_bytes));
    Ok(ProduceArgs {
        topic: u32_of(Produce::VT_TOPIC)?,
        queue: u32_of(Produce::VT_QUEUE)?,
        records: u32_of(Produce::VT_RECORDS)?,
        flush: numbers.field(Produce::VT_FLUSH)?.map_or(Flush::Default, |[flush]| Flush(flush)),
        timeout_ms: u32_of(Produce::VT_TIMEOUT_MS)?,
        lenient: false,
        any_type: false,
        fences: None,
        unattended: false,
    })
}

/// Reads the response to a `Produce` without the store time, which receipts do not have.
pub fn read_produce_response(table: &[u8]) -> Result<ProduceAnswerArgs, BadTable> {
    let numbers = Table::of(table).ok_or(BadTable)?;
    let u64_of = |field| Ok(numbers.field(field)?.map_or(0, u64::from_le_bytes));
    Ok(ProduceAnswerArgs {
        base_offset: u64_of(ProduceAnswer::VT_BASE_OFFSET)?,
        records: numbers.field(ProduceAnswer::VT_RECORDS)?.map_or(0, u32::from_le_bytes),
        position: u64_of(ProduceAnswer::VT_POSITION)?,
        status: SendStatus(numbers.field(ProduceAnswer::VT_STATUS)?.map_or(0, u8::from_le_bytes)),
        store_ms: 0,
    })
}

/// Whether a `Produce` request has fences. Only the verifier can read them.
pub fn has_fences(table: &[u8]) -> bool {
    Table::of(table).is_some_and(|numbers| numbers.field::<4>(Produce::VT_FENCES) != Ok(None))
}

/// A table that is read with bounds checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Table<'a> {
    /// The table, in which the places of the fields are counted.
    fields: &'a [u8],
    /// Two lengths, then the place of each field, or 0 if it is missing.
    places: &'a [u8],
}

impl<'a> Table<'a> {
    pub(crate) fn of(bytes: &'a [u8]) -> Option<Table<'a>> {
        Table::at(bytes, u32::from_le_bytes(number(bytes, 0)?) as usize)
    }

    #[inline]
    pub(crate) fn at(bytes: &'a [u8], root: usize) -> Option<Table<'a>> {
        let fields = bytes.get(root..)?;
        let back = i32::from_le_bytes(number(fields, 0)?);
        let places = bytes.get(usize::try_from(root as i64 - i64::from(back)).ok()?..)?;
        let length = u16::from_le_bytes(number(places, 0)?);
        Some(Table { fields, places: places.get(..usize::from(length))? })
    }

    /// The bytes from a field to the end of the buffer, unless the field is missing.
    #[inline]
    pub(crate) fn rest_from(&self, field: VOffsetT) -> Option<&'a [u8]> {
        let place = u16::from_le_bytes(number(self.places, usize::from(field))?);
        self.fields.get(usize::from(place)..).filter(|_| place != 0)
    }

    /// Returns `None` for a missing field, which has its default value.
    fn field<const BYTES: usize>(&self, at: VOffsetT) -> Result<Option<[u8; BYTES]>, BadTable> {
        match number(self.places, usize::from(at)).map_or(0, u16::from_le_bytes) {
            0 => Ok(None),
            place => number(self.fields, usize::from(place)).map(Some).ok_or(BadTable),
        }
    }
}

pub(crate) fn number<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<[u8; BYTES]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// The table of an answer in the layout of flatbuffers: the table's place, the places of the
/// fields, and the fields.
#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct Answer {
    root: U32,
    places_bytes: U16,
    fields_bytes: U16,
    places: [U16; 5],
    padding: [u8; 2],
    /// The table begins here.
    back: I32,
    base_offset: U64,
    position: U64,
    store_ms: I64,
    records: U32,
    status: u8,
    end: [u8; 3],
}

/// Appends the whole frame that answers a `Produce`.
pub fn push_produce_answer(out: &mut Vec<u8>, correlation: u64, answer: &ProduceAnswerArgs) {
    const FIELDS: usize = std::mem::offset_of!(Answer, back);
    const PLACES: usize = std::mem::offset_of!(Answer, places_bytes);
    /// In the order of the schema, which begins with [`ProduceAnswer::VT_BASE_OFFSET`].
    const FIELD_PLACES: [usize; 5] = [
        std::mem::offset_of!(Answer, base_offset) - FIELDS,
        std::mem::offset_of!(Answer, records) - FIELDS,
        std::mem::offset_of!(Answer, position) - FIELDS,
        std::mem::offset_of!(Answer, store_ms) - FIELDS,
        std::mem::offset_of!(Answer, status) - FIELDS,
    ];
    const _: () = assert!(ProduceAnswer::VT_STATUS as usize == 4 + 2 * (FIELD_PLACES.len() - 1));
    let table = Answer {
        root: (FIELDS as u32).into(),
        places_bytes: ((4 + 2 * FIELD_PLACES.len()) as u16).into(),
        fields_bytes: ((size_of::<Answer>() - FIELDS) as u16).into(),
        places: FIELD_PLACES.map(|place| (place as u16).into()),
        padding: [0; 2],
        back: ((FIELDS - PLACES) as i32).into(),
        base_offset: answer.base_offset.into(),
        position: answer.position.into(),
        store_ms: answer.store_ms.into(),
        records: answer.records.into(),
        status: answer.status.0,
        end: [0; 3],
    };
    /// Only the correlation differs between answers.
    static HEADER: LazyLock<FrameHeader> = LazyLock::new(|| {
        let (opcode, bytes) = (Opcode::Produce.code(), size_of::<Answer>());
        FrameHeader::new(opcode, FLAG_ANSWER, ANY_SHARD, Status::Ok, 0, bytes, 0)
    });
    out.extend_from_slice(HEADER.numbered(correlation).as_bytes());
    out.extend_from_slice(table.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;
    use flatbuffers::FlatBufferBuilder;

    fn request(args: &ProduceArgs<'_>) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let root = Produce::create(&mut fbb, args);
        fbb.finish_minimal(root);
        fbb.finished_data().to_vec()
    }

    fn told(args: &ProduceArgs<'_>) -> (u32, u32, u32, u8, u32) {
        (args.topic, args.queue, args.records, args.flush.0, args.timeout_ms)
    }

    #[test]
    fn requests_are_read_as_flatbuffers_reads_them_and_damage_never_leads_out() {
        let number = |set: bool, number| if set { number } else { 0 };
        for set in 0..32u32 {
            let is = |bit: u32| set >> bit & 1 == 1;
            let args = ProduceArgs {
                topic: number(is(0), u32::MAX),
                queue: number(is(1), 70_000),
                records: number(is(2), 3),
                flush: if is(3) { Flush::Async } else { Flush::Default },
                timeout_ms: number(is(4), 10_000),
                ..Default::default()
            };
            let table = request(&args);
            assert_eq!(read_produce(&table).as_ref().map(told), Ok(told(&args)));
            for at in 0..table.len() {
                assert!(read_produce(&table[..at]).is_err() || at > 16, "cut at {at}");
                for bit in 0..8 {
                    let mut damaged = table.clone();
                    damaged[at] ^= 1 << bit;
                    let Ok(verified) = frame::read_table::<Produce<'_>>(&damaged) else {
                        let _ = read_produce(&damaged);
                        continue;
                    };
                    let expected = (
                        verified.topic(),
                        verified.queue(),
                        verified.records(),
                        verified.flush().0,
                        verified.timeout_ms(),
                    );
                    assert_eq!(read_produce(&damaged).as_ref().map(told), Ok(expected));
                }
            }
        }
    }

    #[test]
    fn flatbuffers_reads_the_answer() {
        let args = ProduceAnswerArgs {
            base_offset: u64::MAX - 1,
            records: 77,
            position: 1 << 40,
            store_ms: -5,
            status: SendStatus::FlushDiskTimeout,
        };
        let mut out = b"before".to_vec();
        push_produce_answer(&mut out, 42, &args);
        // The verifier needs aligned memory, which frames have.
        let frame = frame::parse(&out[6..], u32::MAX).unwrap().unwrap();
        let (header, table) = (frame.header, frame.table.to_vec());
        assert!(header.is_answer() && header.opcode() == Some(Opcode::Produce));
        assert_eq!((header.correlation.get(), frame.run.len()), (42, 0));
        let answer = frame::read_table::<ProduceAnswer<'_>>(&table).unwrap();
        assert_eq!((answer.base_offset(), answer.records()), (args.base_offset, 77));
        assert_eq!((answer.position(), answer.store_ms()), (1 << 40, -5));
        assert_eq!(answer.status(), SendStatus::FlushDiskTimeout);
    }

    #[test]
    fn a_response_is_read_as_the_generated_code_reads_it_whichever_bit_flips() {
        let mut fbb = FlatBufferBuilder::new();
        let status = SendStatus::FlushDiskTimeout;
        let args = ProduceAnswerArgs {
            base_offset: 7,
            records: 3,
            position: 1 << 40,
            store_ms: 5,
            status,
        };
        let table = ProduceAnswer::create(&mut fbb, &args);
        fbb.finish_minimal(table);
        for bit in 0..8 * fbb.finished_data().len() {
            let mut bytes = fbb.finished_data().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = read_produce_response(&bytes)
                .map(|it| (it.base_offset, it.records, it.position, it.status));
            if let Ok(it) = flatbuffers::root::<ProduceAnswer<'_>>(&bytes) {
                assert_eq!(read, Ok((it.base_offset(), it.records(), it.position(), it.status())));
            }
        }
        assert!(read_produce_response(&fbb.finished_data()[..24]).is_err());
    }
}
