//! Reads single fields of a message that has already passed the verifier.
//!
//! Safe code gets a FlatBuffers table only from the verifier, and cannot keep it beside the bytes
//! that it borrows. Verifying again for each field would cost more than the rest of a delivery.
//!
//! Invariants:
//! - for a message that the verifier accepts, each value is the one that flatbuffers reads;
//! - nothing outside of the payload is read, whatever its offsets say.

use crate::message::{Message, Property};
use crate::tables::{FlatBufferTableReader, read_array};
use flatbuffers::{SIZE_UOFFSET, VOffsetT};

/// The fields of a [`Message`].
#[derive(Debug, Clone, Copy)]
pub struct MessageFields<'a> {
    payload: &'a [u8],
    table: FlatBufferTableReader<'a>,
}

impl<'a> MessageFields<'a> {
    /// Returns `None` if the payload has no table.
    pub fn parse(payload: &'a [u8]) -> Option<MessageFields<'a>> {
        Some(MessageFields { payload, table: FlatBufferTableReader::root(payload)? })
    }

    /// Reads a string field, such as [`Message::VT_GROUP`].
    pub fn string_field(&self, field: VOffsetT) -> Option<&'a str> {
        as_utf8(read_string(self.table.bytes_from_field(field)?)?)
    }

    /// Reads the bytes of a scalar field, such as [`Message::VT_FLAG`]. Zeros if it is absent.
    pub fn scalar_field<const BYTES: usize>(&self, field: VOffsetT) -> [u8; BYTES] {
        self.table
            .bytes_from_field(field)
            .and_then(|rest| read_array(rest, 0))
            .unwrap_or([0; BYTES])
    }

    /// The message's keys.
    pub fn keys(&self) -> Vec<&'a str> {
        self.vector_elements(Message::VT_KEYS)
            .filter_map(|element| as_utf8(read_string(element)?))
            .collect()
    }

    /// The properties, in the producer's order.
    pub fn properties(&self) -> Vec<(&'a str, &'a str)> {
        self.raw_properties()
            .filter_map(|(key, value)| Some((as_utf8(key)?, as_utf8(value)?)))
            .collect()
    }

    /// The value of the first property with this key.
    pub fn property(&self, key: &str) -> Option<&'a str> {
        as_utf8(self.raw_properties().find(|(own, _)| *own == key.as_bytes())?.1)
    }

    fn raw_properties(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.vector_elements(Message::VT_PROPERTIES).filter_map(|element| {
            let table = FlatBufferTableReader::at(
                self.payload,
                self.payload.len() - follow_offset(element)?.len(),
            )?;
            let part = |field| read_string(table.bytes_from_field(field)?);
            Some((part(Property::VT_KEY)?, part(Property::VT_VALUE)?))
        })
    }

    /// For each offset in a vector, the payload from that offset on.
    fn vector_elements(&self, field: VOffsetT) -> impl Iterator<Item = &'a [u8]> {
        let (count, rest) =
            self.table.bytes_from_field(field).and_then(read_vector).unwrap_or_default();
        (0..count).map_while(move |index| rest.get(index * SIZE_UOFFSET..))
    }
}

/// Follows the offset with which `rest` begins.
fn follow_offset(rest: &[u8]) -> Option<&[u8]> {
    rest.get(u32::from_le_bytes(read_array(rest, 0)?) as usize..)
}

/// Follows an offset to a vector. Returns its length, and the payload from its first element on.
fn read_vector(rest: &[u8]) -> Option<(usize, &[u8])> {
    let (count, elements) = follow_offset(rest)?.split_first_chunk()?;
    Some((u32::from_le_bytes(*count) as usize, elements))
}

fn read_string(rest: &[u8]) -> Option<&[u8]> {
    read_vector(rest).and_then(|(bytes, rest)| rest.get(..bytes))
}

fn as_utf8(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok()
}

/// For tests and fuzzing: reads every field of any bytes, and panics if flatbuffers accepts them and
/// reads something else. Returns whether it accepts them.
#[doc(hidden)]
pub fn compare_with_flatbuffers(payload: &[u8]) -> bool {
    let texts = [
        Message::VT_GROUP,
        Message::VT_BORN_HOST,
        Message::VT_REPLY_TO,
        Message::VT_CORRELATION,
        Message::VT_LAST_ERROR,
    ];
    let read = MessageFields::parse(payload).map(|fields| {
        let numbers = (
            i32::from_le_bytes(fields.scalar_field(Message::VT_FLAG)),
            u32::from_le_bytes(fields.scalar_field(Message::VT_ORIGIN_QUEUE)),
            u64::from_le_bytes(fields.scalar_field(Message::VT_ORIGIN_OFFSET)),
        );
        let texts = texts.map(|field| fields.string_field(field));
        (numbers, texts, fields.keys(), fields.property("a"), fields.properties())
    });
    let Ok(it) = crate::frame::read_table::<Message<'_>>(payload) else { return false };
    let properties = || it.properties().into_iter().flatten().map(|p| (p.key(), p.value()));
    let expected = (
        (it.flag(), it.origin_queue(), it.origin_offset()),
        [it.group(), it.born_host(), it.reply_to(), it.correlation(), it.last_error()],
        it.keys().into_iter().flatten().collect(),
        properties().find(|(key, _)| *key == "a").map(|(_, value)| value),
        properties().collect(),
    );
    assert_eq!(read, Some(expected));
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{MessageArgs, PropertyArgs};
    use flatbuffers::FlatBufferBuilder;

    /// Builds a message with the fields that the bits of `mask` select.
    fn payload(mask: u32) -> Vec<u8> {
        let fbb = &mut FlatBufferBuilder::new();
        let is = |bit: u32| mask >> bit & 1 == 1;
        let [a, b, c, empty] = ["a", "größe", "last", ""].map(|text| fbb.create_string(text));
        let properties = [(b, empty), (a, b), (a, c)].map(|(key, value)| {
            Property::create(fbb, &PropertyArgs { key: Some(key), value: Some(value) })
        });
        let args = MessageArgs {
            keys: is(0).then(|| fbb.create_vector(&[c, empty, b])),
            properties: is(1).then(|| fbb.create_vector(&properties)),
            group: is(2).then_some(empty),
            flag: -i32::from(is(2)),
            born_host: is(3).then_some(a),
            reply_to: is(3).then_some(b),
            correlation: is(4).then_some(c),
            origin_queue: u32::from(is(4)) << 20,
            origin_offset: u64::from(is(5)) << 40,
            last_error: is(5).then_some(b),
            ..MessageArgs::default()
        };
        let root = Message::create(fbb, &args);
        fbb.finish_minimal(root);
        fbb.finished_data().to_vec()
    }

    #[test]
    fn fields_are_read_as_flatbuffers_reads_them_also_after_corruption() {
        let mut accepted = 0;
        for mut payload in (0..64).map(payload) {
            assert!(compare_with_flatbuffers(&payload));
            for at in 0..payload.len() {
                compare_with_flatbuffers(&payload[..at]);
                for bit in 0..8 {
                    payload[at] ^= 1 << bit;
                    accepted += u32::from(compare_with_flatbuffers(&payload));
                    payload[at] ^= 1 << bit;
                }
            }
        }
        assert!(accepted > 10_000, "{accepted} changed messages were compared");
    }
}
