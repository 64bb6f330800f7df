//! Frames. A frame has its length, the place of its first value, a kind and a channel.

use super::codec;
use super::refusal::{Condition, Refusal};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;

/// Bytes before the first value.
pub(super) const HEADER_BYTES: usize = 8;
/// Every peer takes frames of this length.
pub(super) const FRAME_BYTES_MIN: usize = 512;

/// What a connection begins with, before SASL and before everything else.
pub(super) const SASL: [u8; 8] = *b"AMQP\x03\x01\0\0";
pub(super) const PLAIN: [u8; 8] = *b"AMQP\0\x01\0\0";

/// A frame of a peer.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) channel: u16,
    /// Empty: the peer is only still there.
    pub(super) body: Bytes,
}

/// Takes the next frame, once it is complete.
pub(super) fn take(input: &mut BytesMut, max: usize) -> Result<Option<Frame>, Refusal> {
    let Some(header) = input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [a, b, c, d, start, _, high, low] = *header;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    let start = usize::from(start) * 4;
    if start < HEADER_BYTES || length < start {
        return Err(Refusal::new(Condition::Framing, "a frame is shorter than its header"));
    }
    if length > max {
        let text = format!("a frame has {length} bytes, and at most {max} are allowed");
        return Err(Refusal::new(Condition::Framing, text));
    }
    if input.len() < length {
        return Ok(None);
    }
    let mut body = input.split_to(length).freeze();
    body.advance(start);
    Ok(Some(Frame { channel: u16::from_be_bytes([high, low]), body }))
}

/// Appends a frame. `kind` is 0, or 1 for SASL.
pub(super) fn put(
    out: &mut BytesMut,
    kind: u8,
    channel: u16,
    body: &impl Serialize,
    payload: &[u8],
) {
    let at = out.len();
    out.put_slice(&[0, 0, 0, 0, 2, kind]);
    out.put_u16(channel);
    codec::put(out, body);
    out.put_slice(payload);
    let length = (out.len() - at) as u32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

/// Appends a frame that only says that the gateway is still there.
pub(super) fn put_empty(out: &mut BytesMut) {
    out.put_slice(&[0, 0, 0, 8, 2, 0, 0, 0]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_as_they_were_put_and_not_before_they_are_complete() {
        let mut out = BytesMut::new();
        put(&mut out, 0, 7, &1_u32, b"payload");
        put_empty(&mut out);
        let mut first = BytesMut::from(&out[..10]);
        assert!(take(&mut first, 512).unwrap().is_none());
        let mut frame = take(&mut out, 512).unwrap().unwrap();
        assert_eq!((frame.channel, codec::take(&mut frame.body)), (7, Ok(1_u32)));
        assert_eq!(&frame.body[..], b"payload");
        assert!(take(&mut out, 512).unwrap().unwrap().body.is_empty() && out.is_empty());
    }

    #[test]
    fn frames_that_are_too_long_or_too_short_are_refused() {
        for (header, why) in [
            ([0, 1, 0, 0, 2, 0, 0, 0], "at most 512"),
            ([0, 0, 0, 7, 2, 0, 0, 0], "shorter"),
            ([0, 0, 0, 9, 1, 0, 0, 0], "shorter"),
        ] {
            let refusal = take(&mut BytesMut::from(&header[..]), 512).unwrap_err();
            assert!(refusal.text.contains(why), "{refusal}");
        }
    }
}
