//! Writes the FlatBuffers table of a message, without the bookkeeping of the generic builder.
//!
//! Invariant: the bytes are those that `FlatBufferBuilder` writes.
//!
//! A flatbuffer is written backwards, so an *offset* here is a distance from its end.

use crate::build::MessageSpec;
use crate::message::Message;
use crate::record;

/// Size of lengths and offsets, and the alignment of all but 64-bit numbers.
const WORD: usize = 4;
/// Size and alignment of a 64-bit number.
const LONG: usize = 8;
/// The vtable of a `Property`: its own length, the table's length, and the offsets of key and
/// value.
const PROPERTY_VTABLE: [u8; 8] = [8, 0, 12, 0, 4, 0, 8, 0];
/// Entries of the vtable of a message with all fields: two lengths, and one for each field.
const VTABLE_ENTRIES_MAX: usize = Message::VT_PRODUCER_GROUP as usize / 2 + 1;
/// Upper bounds of the encoding overhead of a key, a property and the rest of a message.
const KEY_OVERHEAD_BYTES: usize = 12;
const PROPERTY_OVERHEAD_BYTES: usize = 32;
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// Encodes the FlatBuffers table of a message, and reuses its buffers between messages.
#[derive(Default)]
pub(crate) struct MessageFlatBufferWriter {
    buffer: Vec<u8>,
    /// The offsets of the keys, and then of the properties.
    element_offsets: Vec<usize>,
}

impl MessageFlatBufferWriter {
    /// Appends the table. The body is copied once, from the user's memory to `out`: the buffer gets
    /// a few bytes in its place, which align everything else as the body would.
    pub(crate) fn append(&mut self, out: &mut Vec<u8>, spec: &MessageSpec<'_>) {
        let texts = string_fields(spec);
        let property_bytes =
            |(key, value): &(&str, &str)| key.len() + value.len() + PROPERTY_OVERHEAD_BYTES;
        let bytes_max = MESSAGE_OVERHEAD_BYTES
            + texts.iter().map(|(_, text)| text.map_or(0, str::len)).sum::<usize>()
            + spec.keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>()
            + spec.properties.iter().map(property_bytes).sum::<usize>();
        self.buffer.clear();
        self.buffer.resize(bytes_max, 0);
        let mut writer = BackwardWriter { zeroed_buffer: &mut self.buffer, used_bytes: 0 };

        let placeholder = &[0; LONG][..spec.body.len() % LONG];
        let body = writer.put_string(placeholder);
        let mut targets = [0; VTABLE_ENTRIES_MAX];
        targets[vtable_index(Message::VT_BODY)] = body;
        for (field, text) in texts {
            if let Some(text) = text {
                targets[vtable_index(field)] = writer.put_string(text.as_bytes());
            }
        }
        self.element_offsets.clear();
        self.element_offsets.extend(spec.keys.iter().map(|key| writer.put_string(key.as_bytes())));
        let mut vtable = None;
        for (key, value) in spec.properties {
            self.element_offsets.push(writer.put_property(key, value, &mut vtable));
        }
        let (keys, properties) = self.element_offsets.split_at(spec.keys.len());
        targets[vtable_index(Message::VT_KEYS)] = writer.put_vector(keys);
        targets[vtable_index(Message::VT_PROPERTIES)] = writer.put_vector(properties);
        let used = writer.put_root(spec, &targets);

        let (before, vector) = self.buffer[bytes_max - used..].split_at(used - body);
        out.reserve(used + spec.body.len() + record::ALIGNMENT);
        out.extend_from_slice(before);
        out.extend_from_slice(&(spec.body.len() as u32).to_le_bytes());
        out.extend_from_slice(spec.body);
        out.extend_from_slice(&vector[WORD + placeholder.len()..]);
    }
}

/// The fields that are single strings, in the order in which they are written.
fn string_fields<'a>(spec: &MessageSpec<'a>) -> [(u16, Option<&'a str>); 8] {
    [
        (Message::VT_TAG, spec.tag),
        (Message::VT_GROUP, spec.message_group),
        (Message::VT_BORN_HOST, spec.born_host),
        (Message::VT_ORIGIN_TOPIC, spec.origin.map(|origin| origin.topic)),
        (Message::VT_LAST_ERROR, spec.last_error),
        (Message::VT_PRODUCER_GROUP, spec.producer_group),
        (Message::VT_REPLY_TO, spec.reply.map(|reply| reply.inbox)),
        (Message::VT_CORRELATION, spec.reply.map(|reply| reply.correlation)),
    ]
}

/// The index of a field in its vtable.
fn vtable_index(field: u16) -> usize {
    usize::from(field / 2)
}

/// Fills a buffer from its end. Each method returns the offset of what it wrote.
struct BackwardWriter<'a> {
    zeroed_buffer: &'a mut [u8],
    used_bytes: usize,
}

impl BackwardWriter<'_> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) -> usize {
        let end = self.zeroed_buffer.len() - self.used_bytes;
        self.zeroed_buffer[end - bytes.len()..end].copy_from_slice(bytes);
        self.used_bytes += bytes.len();
        self.used_bytes
    }

    /// Pads, so that the next `bytes` begin at a multiple of `alignment`.
    #[inline]
    fn align(&mut self, bytes: usize, alignment: usize) {
        self.used_bytes += (self.used_bytes + bytes).wrapping_neg() & (alignment - 1);
    }

    #[inline]
    fn put_word(&mut self, word: usize) -> usize {
        self.put(&(word as u32).to_le_bytes())
    }

    #[inline]
    fn put_reference(&mut self, target: usize) -> usize {
        self.put_word(self.used_bytes + WORD - target)
    }

    fn put_string(&mut self, text: &[u8]) -> usize {
        // Space for the zero terminator.
        self.used_bytes += 1;
        self.align(text.len(), WORD);
        self.put(text);
        self.put_word(text.len())
    }

    /// An empty vector is left out, and has the offset 0.
    fn put_vector(&mut self, elements: &[usize]) -> usize {
        for element in elements.iter().rev() {
            self.put_reference(*element);
        }
        if elements.is_empty() { 0 } else { self.put_word(elements.len()) }
    }

    /// All properties share the `vtable` of the first.
    fn put_property(&mut self, key: &str, value: &str, vtable: &mut Option<usize>) -> usize {
        let key = self.put_string(key.as_bytes());
        let value = self.put_string(value.as_bytes());
        self.put_reference(value);
        self.put_reference(key);
        if let Some(vtable) = *vtable {
            return self.put_word(vtable.wrapping_sub(self.used_bytes + WORD));
        }
        let table = self.put_word(PROPERTY_VTABLE.len());
        *vtable = Some(self.put(&PROPERTY_VTABLE));
        table
    }

    /// Writes the message's root table. `targets` has the offsets of its strings and vectors.
    fn put_root(&mut self, spec: &MessageSpec<'_>, targets: &[usize; VTABLE_ENTRIES_MAX]) -> usize {
        let end = self.used_bytes;
        let mut fields = [0; VTABLE_ENTRIES_MAX];
        let mut alignment = WORD;
        if let Some(origin) = spec.origin.filter(|origin| origin.offset != 0) {
            alignment = LONG;
            self.align(LONG, LONG);
            fields[vtable_index(Message::VT_ORIGIN_OFFSET)] =
                self.put(&origin.offset.to_le_bytes());
        }
        let mut numbers = [0; VTABLE_ENTRIES_MAX];
        numbers[vtable_index(Message::VT_FLAG)] = spec.flag as u32;
        numbers[vtable_index(Message::VT_ORIGIN_QUEUE)] =
            spec.origin.map_or(0, |origin| origin.queue);
        let first = vtable_index(Message::VT_BODY);
        for index in (first..VTABLE_ENTRIES_MAX).rev() {
            if targets[index] != 0 {
                fields[index] = self.put_reference(targets[index]);
            } else if numbers[index] != 0 {
                fields[index] = self.put(&numbers[index].to_le_bytes());
            }
        }
        let entries = fields.iter().rposition(|field| *field != 0).unwrap_or(first) + 1;
        let table = self.put_word(2 * entries);
        for field in fields[first..entries].iter().rev() {
            let within = if *field == 0 { 0 } else { table - field };
            self.put(&(within as u16).to_le_bytes());
        }
        self.put(&((table - end) as u16).to_le_bytes());
        self.put(&(2 * entries as u16).to_le_bytes());
        self.align(WORD, alignment);
        self.put_reference(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::{MessageOrigin, ReplyTarget};
    use crate::message::{MessageArgs, Property, PropertyArgs};
    use crate::placement::mix_bits;
    use flatbuffers::{FlatBufferBuilder, WIPOffset};

    /// Encodes with the generated builder. Names every field, so that a new field fails to compile
    /// until it is handled.
    fn encode_with_flatbuffers(spec: &MessageSpec<'_>) -> Vec<u8> {
        let fbb = &mut FlatBufferBuilder::new();
        let body = Some(WIPOffset::new(fbb.create_byte_string(spec.body).value()));
        let tag = spec.tag.map(|tag| fbb.create_string(tag));
        let group = spec.message_group.map(|group| fbb.create_string(group));
        let born_host = spec.born_host.map(|host| fbb.create_string(host));
        let origin_topic = spec.origin.map(|origin| fbb.create_string(origin.topic));
        let last_error = spec.last_error.map(|error| fbb.create_string(error));
        let producer_group = spec.producer_group.map(|group| fbb.create_string(group));
        let reply_to = spec.reply.map(|reply| fbb.create_string(reply.inbox));
        let correlation = spec.reply.map(|reply| fbb.create_string(reply.correlation));
        let keys: Vec<_> = spec.keys.iter().map(|key| fbb.create_string(key)).collect();
        let mut properties = Vec::new();
        for (key, value) in spec.properties {
            let key = Some(fbb.create_string(key));
            let value = Some(fbb.create_string(value));
            properties.push(Property::create(fbb, &PropertyArgs { key, value }));
        }
        let args = MessageArgs {
            body,
            tag,
            keys: (!keys.is_empty()).then(|| fbb.create_vector(&keys)),
            properties: (!properties.is_empty()).then(|| fbb.create_vector(&properties)),
            group,
            flag: spec.flag,
            born_host,
            origin_topic,
            origin_queue: spec.origin.map_or(0, |origin| origin.queue),
            origin_offset: spec.origin.map_or(0, |origin| origin.offset),
            last_error,
            producer_group,
            reply_to,
            correlation,
        };
        let root = Message::create(fbb, &args);
        fbb.finish_minimal(root);
        fbb.finished_data().to_vec()
    }

    #[test]
    fn any_table_has_the_bytes_that_the_library_writes() {
        let drawn = std::cell::Cell::new(0);
        let below = |end: u64| mix_bits(drawn.replace(drawn.get() + 1)) % end;
        let mut writer = MessageFlatBufferWriter::default();
        for round in 0..50_000 {
            // Lengths that are multiples of four need the most padding.
            let step = if round % 2 == 0 { 1 } else { WORD };
            let text = || {
                let letters = &"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOP"[below(9) as usize..];
                &letters[..step * below(9) as usize]
            };
            let maybe = || (below(2) == 0).then(text);
            let count = || below(if round % 100 < 2 { 1_025 } else { 4 });
            let keys: Vec<_> = (0..count()).map(|_| text()).collect();
            let properties: Vec<_> = (0..count()).map(|_| (text(), text())).collect();
            let origin =
                |topic| MessageOrigin { topic, queue: below(3) as u32, offset: below(3) << 31 };
            let spec = MessageSpec {
                body: text().as_bytes(),
                tag: maybe(),
                keys: &keys,
                properties: &properties,
                message_group: maybe(),
                flag: below(3) as i32 - 1,
                born_host: maybe(),
                origin: maybe().map(origin),
                last_error: maybe(),
                producer_group: maybe(),
                reply: maybe().map(|inbox| ReplyTarget { inbox, correlation: text() }),
                ..MessageSpec::default()
            };
            let mut written = Vec::new();
            writer.append(&mut written, &spec);
            assert_eq!(written, encode_with_flatbuffers(&spec), "{spec:?}");
        }
    }
}
