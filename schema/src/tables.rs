//! Reads and writes the tables of `Produce` and its response without the verifier and builder of
//! flatbuffers.
//!
//! A single message needs one of each, and they have only scalar fields. Verifying and building
//! them took a quarter of the instructions that a shard spends on such a message (`cargo bench -p
//! ringmq-core --bench instructions`).
//!
//! Invariants:
//! - nothing outside of the table is read, whatever its offsets say;
//! - flatbuffers reads the same values from a request, and can read the response.

use crate::error::Status;
use crate::frame::{ANY_SHARD, FLAG_RESPONSE, FrameHeader};
use crate::opcode::Opcode;
use crate::produce::{Flush, Produce, ProduceAnswer, ProduceAnswerArgs, ProduceArgs, SendStatus};
use flatbuffers::VOffsetT;
use std::sync::LazyLock;
use zerocopy::little_endian::{I32, I64, U16, U32, U64};
use zerocopy::{Immutable, IntoBytes, Unaligned};

/// Error: an offset in a FlatBuffers table is out of bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an offset in the FlatBuffers table is out of bounds")]
pub struct TableBoundsError;

/// Reads one of the flags of a `Produce` request, such as [`Produce::VT_LENIENT`].
pub fn has_produce_flag(table: &[u8], flag: VOffsetT) -> bool {
    FlatBufferTableReader::root(table)
        .is_some_and(|numbers| matches!(numbers.field(flag), Ok(Some([1..=u8::MAX]))))
}

/// Reads the table of a `Produce` request without its flags, for which there is [`has_produce_flag`].
pub fn read_produce(table: &[u8]) -> Result<ProduceArgs<'static>, TableBoundsError> {
    let numbers = FlatBufferTableReader::root(table).ok_or(TableBoundsError)?;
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
        ends_earlier: false,
    })
}

/// Reads the response to a `Produce` without the store time, which receipts do not have.
pub fn read_produce_response(table: &[u8]) -> Result<ProduceAnswerArgs, TableBoundsError> {
    let numbers = FlatBufferTableReader::root(table).ok_or(TableBoundsError)?;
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
    FlatBufferTableReader::root(table)
        .is_some_and(|numbers| numbers.field::<4>(Produce::VT_FENCES) != Ok(None))
}

/// An unverified FlatBuffers table that is read with bounds checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlatBufferTableReader<'a> {
    /// The bytes from the start of the table, to which field offsets are relative.
    fields: &'a [u8],
    /// Two lengths, then the offset of each field, or 0 if it is missing.
    vtable: &'a [u8],
}

impl<'a> FlatBufferTableReader<'a> {
    pub(crate) fn root(bytes: &'a [u8]) -> Option<FlatBufferTableReader<'a>> {
        FlatBufferTableReader::at(bytes, u32::from_le_bytes(read_array(bytes, 0)?) as usize)
    }

    #[inline]
    pub(crate) fn at(bytes: &'a [u8], root: usize) -> Option<FlatBufferTableReader<'a>> {
        let fields = bytes.get(root..)?;
        let vtable_offset = i32::from_le_bytes(read_array(fields, 0)?);
        let vtable = bytes.get(usize::try_from(root as i64 - i64::from(vtable_offset)).ok()?..)?;
        let length = u16::from_le_bytes(read_array(vtable, 0)?);
        Some(FlatBufferTableReader { fields, vtable: vtable.get(..usize::from(length))? })
    }

    /// The bytes from a field to the end of the buffer, unless the field is missing.
    #[inline]
    pub(crate) fn bytes_from_field(&self, field: VOffsetT) -> Option<&'a [u8]> {
        let offset = u16::from_le_bytes(read_array(self.vtable, usize::from(field))?);
        self.fields.get(usize::from(offset)..).filter(|_| offset != 0)
    }

    /// Returns `None` for a missing field, which has its default value.
    fn field<const BYTES: usize>(
        &self,
        at: VOffsetT,
    ) -> Result<Option<[u8; BYTES]>, TableBoundsError> {
        match read_array(self.vtable, usize::from(at)).map_or(0, u16::from_le_bytes) {
            0 => Ok(None),
            offset => {
                read_array(self.fields, usize::from(offset)).map(Some).ok_or(TableBoundsError)
            }
        }
    }
}

pub(crate) fn read_array<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<[u8; BYTES]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// A produce response in FlatBuffers layout: root offset, vtable and fields.
#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct ProduceResponseTable {
    root: U32,
    vtable_bytes: U16,
    fields_bytes: U16,
    field_offsets: [U16; 5],
    padding: [u8; 2],
    /// The table begins here.
    vtable_offset: I32,
    base_offset: U64,
    position: U64,
    store_ms: I64,
    records: U32,
    status: u8,
    end_padding: [u8; 3],
}

/// Appends the complete response frame for a `Produce`.
pub fn push_produce_response(out: &mut Vec<u8>, correlation: u64, response: &ProduceAnswerArgs) {
    const FIELDS: usize = std::mem::offset_of!(ProduceResponseTable, vtable_offset);
    const VTABLE: usize = std::mem::offset_of!(ProduceResponseTable, vtable_bytes);
    /// In the order of the schema, which begins with [`ProduceAnswer::VT_BASE_OFFSET`].
    const FIELD_OFFSETS: [usize; 5] = [
        std::mem::offset_of!(ProduceResponseTable, base_offset) - FIELDS,
        std::mem::offset_of!(ProduceResponseTable, records) - FIELDS,
        std::mem::offset_of!(ProduceResponseTable, position) - FIELDS,
        std::mem::offset_of!(ProduceResponseTable, store_ms) - FIELDS,
        std::mem::offset_of!(ProduceResponseTable, status) - FIELDS,
    ];
    const _: () = assert!(ProduceAnswer::VT_STATUS as usize == 4 + 2 * (FIELD_OFFSETS.len() - 1));
    let table = ProduceResponseTable {
        root: (FIELDS as u32).into(),
        vtable_bytes: ((4 + 2 * FIELD_OFFSETS.len()) as u16).into(),
        fields_bytes: ((size_of::<ProduceResponseTable>() - FIELDS) as u16).into(),
        field_offsets: FIELD_OFFSETS.map(|offset| (offset as u16).into()),
        padding: [0; 2],
        vtable_offset: ((FIELDS - VTABLE) as i32).into(),
        base_offset: response.base_offset.into(),
        position: response.position.into(),
        store_ms: response.store_ms.into(),
        records: response.records.into(),
        status: response.status.0,
        end_padding: [0; 3],
    };
    /// Only the correlation differs between responses.
    static HEADER: LazyLock<FrameHeader> = LazyLock::new(|| {
        let opcode = Opcode::Produce.code();
        let bytes = size_of::<ProduceResponseTable>();
        FrameHeader::new(opcode, FLAG_RESPONSE, ANY_SHARD, Status::Ok, 0, bytes, 0)
    });
    out.extend_from_slice(HEADER.with_correlation(correlation).as_bytes());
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

    fn scalar_fields(args: &ProduceArgs<'_>) -> (u32, u32, u32, u8, u32) {
        (args.topic, args.queue, args.records, args.flush.0, args.timeout_ms)
    }

    #[test]
    fn requests_are_read_as_flatbuffers_reads_them_and_corrupt_ones_within_bounds() {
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
            assert_eq!(read_produce(&table).as_ref().map(scalar_fields), Ok(scalar_fields(&args)));
            for at in 0..table.len() {
                assert!(read_produce(&table[..at]).is_err() || at > 16, "cut at {at}");
                for bit in 0..8 {
                    let mut corrupt = table.clone();
                    corrupt[at] ^= 1 << bit;
                    let Ok(verified) = frame::read_table::<Produce<'_>>(&corrupt) else {
                        let _ = read_produce(&corrupt);
                        continue;
                    };
                    let expected = (
                        verified.topic(),
                        verified.queue(),
                        verified.records(),
                        verified.flush().0,
                        verified.timeout_ms(),
                    );
                    assert_eq!(read_produce(&corrupt).as_ref().map(scalar_fields), Ok(expected));
                }
            }
        }
    }

    #[test]
    fn flatbuffers_reads_the_response() {
        let args = ProduceAnswerArgs {
            base_offset: u64::MAX - 1,
            records: 77,
            position: 1 << 40,
            store_ms: -5,
            status: SendStatus::FlushDiskTimeout,
        };
        let mut out = b"before".to_vec();
        push_produce_response(&mut out, 42, &args);
        // The verifier needs aligned memory, which frames have.
        let frame = frame::parse(&out[6..], u32::MAX).unwrap().unwrap();
        let header = frame.header;
        let table = frame.table.to_vec();
        assert!(header.is_response() && header.opcode() == Some(Opcode::Produce));
        assert_eq!((header.correlation.get(), frame.records.len()), (42, 0));
        let response = frame::read_table::<ProduceAnswer<'_>>(&table).unwrap();
        assert_eq!((response.base_offset(), response.records()), (args.base_offset, 77));
        assert_eq!((response.position(), response.store_ms()), (1 << 40, -5));
        assert_eq!(response.status(), SendStatus::FlushDiskTimeout);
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
