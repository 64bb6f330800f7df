//! Reusable builders of frames and records. After warm-up they allocate nothing.

use crate::checksum::crc32;
use crate::connection::{Refusal, RefusalArgs};
use crate::error::Status;
use crate::frame::{self, FLAG_RESPONSE, FrameHeader};
use crate::limits;
use crate::message_table::MessageFlatBufferWriter;
use crate::opcode::Opcode;
use crate::record::{self, RecordHeader, RecordKind};
use flatbuffers::{FlatBufferBuilder, WIPOffset};
use zerocopy::IntoBytes;

/// Appends complete frames to a buffer.
#[derive(Default)]
pub struct FrameBuilder {
    fbb: FlatBufferBuilder<'static>,
}

/// The fields of a frame header, without the lengths.
struct FrameEnvelope {
    opcode: u16,
    flags: u8,
    shard: u16,
    status: Status,
    correlation: u64,
}

impl FrameEnvelope {
    #[inline]
    fn request(opcode: Opcode, flags: u8, shard: u16, correlation: u64) -> FrameEnvelope {
        FrameEnvelope { opcode: opcode.code(), flags, shard, status: Status::Ok, correlation }
    }

    #[inline]
    fn response(opcode: u16, status: Status, correlation: u64) -> FrameEnvelope {
        FrameEnvelope { opcode, flags: FLAG_RESPONSE, shard: frame::ANY_SHARD, status, correlation }
    }
}

impl FrameBuilder {
    /// Creates a builder without allocating.
    pub fn new() -> FrameBuilder {
        FrameBuilder::default()
    }

    /// Appends a request with the FlatBuffers table that `build` returns, followed by a copy of the
    /// records in `records`.
    pub fn request<T>(
        &mut self,
        out: &mut Vec<u8>,
        opcode: Opcode,
        shard: u16,
        correlation: u64,
        records: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        let envelope = FrameEnvelope::request(opcode, 0, shard, correlation);
        self.build_frame(out, envelope, records.len(), build);
        out.extend_from_slice(records);
    }

    /// Appends a request whose table was built before.
    pub fn forward_request(out: &mut Vec<u8>, opcode: Opcode, correlation: u64, table: &[u8]) {
        let envelope = FrameEnvelope::request(opcode, 0, frame::ANY_SHARD, correlation);
        push_frame(out, envelope, table, 0);
    }

    /// Appends a request without its records: exactly `records_bytes` of records must follow on the
    /// wire. `flags` may hold [`frame::FLAG_ONE_WAY`].
    #[allow(clippy::too_many_arguments)]
    pub fn request_without_records<T>(
        &mut self,
        out: &mut Vec<u8>,
        opcode: Opcode,
        flags: u8,
        shard: u16,
        correlation: u64,
        records_bytes: usize,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        let envelope = FrameEnvelope::request(opcode, flags, shard, correlation);
        self.build_frame(out, envelope, records_bytes, build);
    }

    /// Appends a response without its records: exactly `records_bytes` of records must follow on the
    /// wire.
    pub fn response<T>(
        &mut self,
        out: &mut Vec<u8>,
        opcode: u16,
        correlation: u64,
        records_bytes: usize,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        let envelope = FrameEnvelope::response(opcode, Status::Ok, correlation);
        self.build_frame(out, envelope, records_bytes, build);
    }

    /// Appends an empty success response.
    pub fn empty_response(&mut self, out: &mut Vec<u8>, opcode: u16, correlation: u64) {
        let header = FrameHeader::new(
            opcode,
            FLAG_RESPONSE,
            frame::ANY_SHARD,
            Status::Ok,
            correlation,
            0,
            0,
        );
        out.extend_from_slice(header.as_bytes());
    }

    /// Appends an error response.
    pub fn error_response(
        &mut self,
        out: &mut Vec<u8>,
        opcode: u16,
        correlation: u64,
        status: Status,
        message: &str,
    ) {
        self.error_response_with(
            out,
            opcode,
            correlation,
            status,
            message,
            &RefusalArgs::default(),
        );
    }

    /// Appends an error response with the additional fields of `details`. Ignores
    /// `details.message`.
    pub fn error_response_with(
        &mut self,
        out: &mut Vec<u8>,
        opcode: u16,
        correlation: u64,
        status: Status,
        message: &str,
        details: &RefusalArgs<'_>,
    ) {
        let envelope = FrameEnvelope::response(opcode, status, correlation);
        self.build_frame(out, envelope, 0, |fbb| {
            let message = Some(fbb.create_string(message));
            Refusal::create(fbb, &RefusalArgs { message, ..*details })
        });
    }

    fn build_frame<T>(
        &mut self,
        out: &mut Vec<u8>,
        envelope: FrameEnvelope,
        records_bytes: usize,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.fbb.reset();
        let root = build(&mut self.fbb);
        self.fbb.finish_minimal(root);
        push_frame(out, envelope, self.fbb.finished_data(), records_bytes);
    }
}

fn push_frame(out: &mut Vec<u8>, envelope: FrameEnvelope, table: &[u8], records_bytes: usize) {
    let FrameEnvelope { opcode, flags, shard, status, correlation } = envelope;
    let header =
        FrameHeader::new(opcode, flags, shard, status, correlation, table.len(), records_bytes);
    out.extend_from_slice(header.as_bytes());
    out.extend_from_slice(table);
    out.resize(out.len() + frame::padded_len(table.len()) - table.len(), 0);
}

/// The content of a message. It is borrowed, so that building copies each byte once.
#[derive(Debug, Clone, Default)]
pub struct MessageSpec<'a> {
    /// The message body.
    pub body: &'a [u8],
    /// How the body is compressed: bits of [`record::FLAG_COMPRESSION_MASK`].
    pub compression: u16,
    /// The tag, if it has one.
    pub tag: Option<&'a str>,
    /// Keys for look-up.
    pub keys: &'a [&'a str],
    /// User properties.
    pub properties: &'a [(&'a str, &'a str)],
    /// Message group (sharding key).
    pub message_group: Option<&'a str>,
    /// Opaque user flag.
    pub flag: i32,
    /// Host that produced the message.
    pub born_host: Option<&'a str>,
    /// Born timestamp, ms since epoch.
    pub born_ms: i64,
    /// Earliest time of delivery, ms since epoch; 0: at once.
    pub deliver_ms: i64,
    /// UUID v7.
    pub message_id: [u8; 16],
    /// Requested flush mode: a `produce::Flush` value.
    pub flush: u8,
    /// Producer id and sequence number; (0, 0) without idempotence.
    pub producer_id_and_sequence: (u64, u32),
    /// Original topic, queue and offset of a message that is sent back for a retry.
    pub origin: Option<MessageOrigin<'a>>,
    /// The consumer's last error, at most [`limits::LAST_ERROR_BYTES_MAX`] bytes.
    pub last_error: Option<&'a str>,
    /// Set only for a half message: the producer group that receives its check-backs. `deliver_ms`
    /// is then the earliest time of a check-back; 0: the broker's default.
    pub producer_group: Option<&'a str>,
    /// For request-reply: the requester's inbox and the correlation id.
    pub reply: Option<ReplyTarget<'a>>,
    /// The message may have [`limits::LENIENT_COUNT_MAX`] keys, and as many properties.
    pub has_lenient_limits: bool,
}

impl MessageSpec<'_> {
    /// Whether the message's FlatBuffers table has nothing but a body. All else is in the header.
    fn has_only_body(&self) -> bool {
        let MessageSpec { tag, keys, properties, message_group: group, flag, born_host, .. } = self;
        let MessageSpec { origin, last_error, producer_group: half_of, reply, .. } = self;
        let texts = [tag, group, born_host, last_error, half_of];
        texts.iter().all(|text| text.is_none())
            && (keys.is_empty() && properties.is_empty() && *flag == 0)
            && (origin.is_none() && reply.is_none())
    }
}

/// Where the reply to a request message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyTarget<'a> {
    /// `broker/shard/name` of the inbox.
    pub inbox: &'a str,
    /// Correlation id that links the reply to its request.
    pub correlation: &'a str,
}

/// Where a message was stored before it was sent back for a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageOrigin<'a> {
    /// The original topic.
    pub topic: &'a str,
    /// Queue of the topic, on the same broker.
    pub queue: u32,
    /// Offset in the queue.
    pub offset: u64,
}

/// A limit of the protocol that a message exceeds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The body is larger than [`limits::BODY_BYTES_MAX`].
    #[error("the body has {bytes} bytes; at most {max} are allowed", max = limits::BODY_BYTES_MAX)]
    Body {
        /// Length of the body.
        bytes: usize,
    },
    /// The properties exceed [`limits::PROPERTIES_BYTES_MAX`] or [`limits::PROPERTIES_MAX`].
    #[error(
        "the message has {count} properties with {bytes} bytes; at most {max} with {max_bytes} bytes are allowed",
        max_bytes = limits::PROPERTIES_BYTES_MAX
    )]
    Properties {
        /// Number of properties.
        count: usize,
        /// Maximum number of properties.
        max: usize,
        /// Bytes of keys and values.
        bytes: usize,
    },
    /// There are more keys than [`limits::KEYS_MAX`], or tag, keys, group and host are too long
    /// together.
    #[error(
        "the message has {keys} keys, and its tag, keys, group and host have {bytes} bytes; at most {max} keys and {max_bytes} bytes are allowed",
        max_bytes = limits::RECORD_OVERHEAD_BYTES_MAX / 2
    )]
    Keys {
        /// Number of keys.
        keys: usize,
        /// Maximum number of keys.
        max: usize,
        /// Total bytes of tag, keys, group, host and reply address.
        bytes: usize,
    },
}

/// Appends message records to a buffer.
#[derive(Default)]
pub struct RecordBuilder {
    table: MessageFlatBufferWriter,
}

impl RecordBuilder {
    /// Creates a builder without allocating.
    pub fn new() -> RecordBuilder {
        RecordBuilder::default()
    }

    /// Appends one record for `queue` of `topic`, by the ids of the broker that gets it (see
    /// [`set_topic_and_queue`]). Returns its length.
    pub fn append(
        &mut self,
        out: &mut Vec<u8>,
        topic: u32,
        queue: u32,
        spec: &MessageSpec<'_>,
    ) -> Result<usize, MessageError> {
        let property_bytes = check_limits(spec)?;
        let start = out.len();
        out.resize(start + record::HEADER_BYTES, 0);
        self.append_payload(out, spec);
        let payload = &out[start + record::HEADER_BYTES..];
        let mut header = RecordHeader::new(RecordKind::Message, payload.len());
        header.prefix.key_count = spec.keys.len().min(u8::MAX.into()) as u8;
        header.payload_checksum = crc32(payload).into();
        header.topic = topic.into();
        header.queue = queue.into();
        header.deliver_ms = spec.deliver_ms.into();
        header.message_id = spec.message_id;
        header.producer_id = spec.producer_id_and_sequence.0.into();
        header.producer_sequence = spec.producer_id_and_sequence.1.into();
        header.tag_hash = spec.tag.map_or(0, record::tag_hash).into();
        let compression = spec.compression & record::FLAG_COMPRESSION_MASK;
        let half =
            if spec.producer_group.is_some() { half_message_flags(spec.properties) } else { 0 };
        let flush = u16::from(spec.flush) & record::FLAG_FLUSH_MASK;
        header.flags = (flush | compression | half).into();
        header.property_count = (spec.properties.len() as u16).into();
        header.property_bytes = (property_bytes as u16).into();
        for (slot, key) in header.key_hashes.iter_mut().zip(spec.keys) {
            *slot = record::key_hash(key).into();
        }
        header.born_ms = spec.born_ms.into();
        let bytes = record::record_bytes(payload.len());
        out.resize(start + bytes, 0);
        out[start..start + record::HEADER_BYTES].copy_from_slice(header.as_bytes());
        Ok(bytes)
    }

    /// Appends the FlatBuffers table of a message.
    fn append_payload(&mut self, out: &mut Vec<u8>, spec: &MessageSpec<'_>) {
        if spec.has_only_body() {
            out.reserve(spec.body.len() + record::BODY_ONLY_PREFIX.len() + record::ALIGNMENT);
            out.extend_from_slice(&record::BODY_ONLY_PREFIX);
            out.extend_from_slice(&(spec.body.len() as u32).to_le_bytes());
            out.extend_from_slice(spec.body);
            // A zero terminator, and padding to a multiple of four bytes.
            out.extend_from_slice(&[0; 4][spec.body.len() % 4..]);
            return;
        }
        self.table.append(out, spec);
    }
}

/// Changes the topic id and queue of the records in `records`, because a client chooses the broker
/// last.
///
/// `records` must have been made by [`RecordBuilder`].
pub fn set_topic_and_queue(records: &mut [u8], topic: u32, queue: u32) {
    let mut at = 0;
    while at + record::HEADER_BYTES <= records.len() {
        let length =
            u32::from_le_bytes([records[at], records[at + 1], records[at + 2], records[at + 3]])
                as usize;
        records[at + 20..at + 24].copy_from_slice(&topic.to_le_bytes());
        records[at + 24..at + 28].copy_from_slice(&queue.to_le_bytes());
        assert!(length >= record::HEADER_BYTES, "the run was made by RecordBuilder");
        at += length;
    }
}

/// Sets an idempotent producer's id and the batch's sequence number in the records of `records`.
///
/// `records` must have been made by [`RecordBuilder`].
pub fn set_producer_sequence(records: &mut [u8], producer_id: u64, sequence: u32) {
    const ID: usize = std::mem::offset_of!(record::RecordHeader, producer_id);
    const SEQUENCE: usize = std::mem::offset_of!(record::RecordHeader, producer_sequence);
    let mut at = 0;
    while let Some(header) = records.get_mut(at..at + record::HEADER_BYTES) {
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        header[ID..ID + 8].copy_from_slice(&producer_id.to_le_bytes());
        header[SEQUENCE..SEQUENCE + 4].copy_from_slice(&sequence.to_le_bytes());
        assert!(length >= record::HEADER_BYTES, "the run was made by RecordBuilder");
        at += length;
    }
}

/// Moves the delivery times in `records` by this many ms. The result is never 0, which would mean "at
/// once".
///
/// `records` must have been made by [`RecordBuilder`].
pub fn shift_delivery_times(records: &mut [u8], ms: i64) {
    const DELIVER_MS_AT: usize = std::mem::offset_of!(record::RecordHeader, deliver_ms);
    let mut at = 0;
    while let Some(header) = records.get_mut(at..at + record::HEADER_BYTES) {
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        if let Some(field) = header[DELIVER_MS_AT..].first_chunk_mut() {
            *field = i64::from_le_bytes(*field).saturating_add(ms).max(1).to_le_bytes();
        }
        assert!(length >= record::HEADER_BYTES, "the run was made by RecordBuilder");
        at += length;
    }
}

/// Checks a message against the limits of the protocol, and returns the bytes of its properties.
pub fn check_limits(spec: &MessageSpec<'_>) -> Result<usize, MessageError> {
    if spec.body.len() > limits::BODY_BYTES_MAX {
        return Err(MessageError::Body { bytes: spec.body.len() });
    }
    let bytes: usize = spec.properties.iter().map(|(k, v)| k.len() + v.len()).sum();
    let count = spec.properties.len();
    let count_limit =
        |usual| if spec.has_lenient_limits { limits::LENIENT_COUNT_MAX } else { usual };
    let max = count_limit(limits::PROPERTIES_MAX);
    if bytes > limits::PROPERTIES_BYTES_MAX || count > max {
        return Err(MessageError::Properties { count, max, bytes });
    }
    debug_assert!(spec.last_error.is_none_or(|e| e.len() <= limits::LAST_ERROR_BYTES_MAX));
    let (inbox, correlation) = spec.reply.map(|r| (r.inbox, r.correlation)).unzip();
    let texts = [spec.tag, spec.message_group, spec.born_host, inbox, correlation];
    let labels = texts.iter().flatten().map(|t| t.len()).sum::<usize>()
        + spec.keys.iter().map(|k| k.len()).sum::<usize>();
    let max = count_limit(limits::KEYS_MAX);
    if spec.keys.len() > max || labels > limits::RECORD_OVERHEAD_BYTES_MAX / 2 {
        return Err(MessageError::Keys { keys: spec.keys.len(), max, bytes: labels });
    }
    Ok(bytes)
}

#[cold]
fn half_message_flags(properties: &[(&str, &str)]) -> u16 {
    let is_delayed = properties.iter().any(|(key, _)| *key == record::DUE_PROPERTY);
    record::FLAG_TRANSACTION | if is_delayed { record::FLAG_DELAYED } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Message, MessageArgs};

    #[test]
    fn messages_round_trip() {
        let mut run = Vec::new();
        let mut builder = RecordBuilder::new();
        let spec = MessageSpec {
            body: b"hello",
            tag: Some("paid"),
            keys: &["42", "43"],
            properties: &[("region", "eu")],
            message_group: Some("user-7"),
            message_id: [7; 16],
            born_ms: 5,
            ..MessageSpec::default()
        };
        builder.append(&mut run, 1, 2, &spec).unwrap();
        builder.append(&mut run, 1, 2, &MessageSpec::default()).unwrap();
        set_topic_and_queue(&mut run, 9, 4);
        let all: Vec<_> = record::records(&run).map(Result::unwrap).collect();
        assert_eq!(all.len(), 2);
        let first = all[0];
        first.check_payload().unwrap();
        assert_eq!((first.header.topic.get(), first.header.queue.get()), (9, 4));
        assert_eq!(first.header.tag_hash.get(), record::tag_hash("paid"));
        assert_eq!(first.header.prefix.key_count, 2);
        let message = first.message().unwrap();
        assert_eq!(message.body().unwrap().bytes(), b"hello");
        assert_eq!(message.tag(), Some("paid"));
        assert_eq!(message.properties().unwrap().get(0).value(), "eu");
        assert_eq!(message.keys().unwrap().get(1), "43");
    }

    #[test]
    fn a_directly_copied_body_has_the_flatbuffers_layout() {
        let origin = Some(MessageOrigin { topic: "first", queue: 3, offset: 1 << 40 });
        let mut builder = RecordBuilder::new();
        for length in 0..70 {
            let body: Vec<u8> = (0..length).map(|at| at as u8 + 1).collect();
            for (tag, origin) in [(None, None), (Some("paid"), None), (None, origin)] {
                let spec = MessageSpec { body: &body, tag, origin, ..MessageSpec::default() };
                let mut ours = Vec::new();
                builder.append_payload(&mut ours, &spec);
                let mut fbb = FlatBufferBuilder::new();
                let body = Some(WIPOffset::new(fbb.create_byte_string(&body).value()));
                let tag = tag.map(|tag| fbb.create_string(tag));
                let origin_topic = origin.map(|origin| fbb.create_string(origin.topic));
                let (origin_queue, origin_offset) = origin.map_or((0, 0), |o| (o.queue, o.offset));
                let args = MessageArgs {
                    body,
                    tag,
                    origin_topic,
                    origin_queue,
                    origin_offset,
                    ..MessageArgs::default()
                };
                let root = Message::create(&mut fbb, &args);
                fbb.finish_minimal(root);
                assert_eq!(ours, fbb.finished_data(), "{length} bytes");
                let mut run = Vec::new();
                builder.append(&mut run, 1, 2, &spec).unwrap();
                let (_, found) = record::read_at(&run, 0).unwrap();
                let has_more = spec.tag.is_some() || spec.origin.is_some();
                assert_eq!(found.unwrap().body_if_only_field(), (!has_more).then_some(spec.body));
            }
        }
    }

    #[test]
    fn limits_are_checked() {
        let body = vec![0; limits::BODY_BYTES_MAX + 1];
        let spec = MessageSpec { body: &body, ..MessageSpec::default() };
        assert_eq!(check_limits(&spec), Err(MessageError::Body { bytes: body.len() }));
        let value = "v".repeat(limits::PROPERTIES_BYTES_MAX);
        let properties = [("k", value.as_str())];
        let spec = MessageSpec { properties: &properties, ..MessageSpec::default() };
        assert!(matches!(check_limits(&spec), Err(MessageError::Properties { count: 1, .. })));
        let properties = [("k", "v"); limits::PROPERTIES_MAX + 1];
        let spec = MessageSpec { properties: &properties, ..MessageSpec::default() };
        assert!(matches!(check_limits(&spec), Err(MessageError::Properties { count: 129, .. })));
    }

    #[test]
    fn the_largest_message_fits_a_record() {
        let body = vec![1; limits::BODY_BYTES_MAX];
        let key = "k".repeat(250);
        let value = "v".repeat(limits::PROPERTIES_BYTES_MAX / limits::PROPERTIES_MAX - 250);
        let properties = vec![(key.as_str(), value.as_str()); limits::PROPERTIES_MAX];
        let tag = "t".repeat(limits::RECORD_OVERHEAD_BYTES_MAX / 2);
        let spec = MessageSpec {
            body: &body,
            properties: &properties,
            tag: Some(&tag),
            origin: Some(MessageOrigin { topic: &"o".repeat(127), queue: 1, offset: 2 }),
            last_error: Some(&"e".repeat(limits::LAST_ERROR_BYTES_MAX)),
            ..MessageSpec::default()
        };
        let mut run = Vec::new();
        let bytes = RecordBuilder::new().append(&mut run, 1, 1, &spec).unwrap();
        assert!(bytes <= limits::RECORD_BYTES_MAX, "{bytes}");
    }
}
