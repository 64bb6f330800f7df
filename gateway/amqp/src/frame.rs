//! AMQP framing. A frame header has the size, the data offset, the frame type and the channel.

use super::codec;
use super::error::{AmqpCondition, AmqpError};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;

/// Size of the fixed frame header.
pub(super) const HEADER_BYTES: usize = 8;
/// Every peer must accept frames of this length.
pub(super) const FRAME_BYTES_MIN: usize = 512;

/// Protocol headers: this one precedes SASL, the next one precedes all other frames.
pub(super) const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\0\0";
pub(super) const AMQP_HEADER: [u8; 8] = *b"AMQP\0\x01\0\0";

/// A frame received from a client.
#[derive(Debug)]
pub(super) struct AmqpFrame {
    pub(super) channel: u16,
    /// Empty for a heartbeat.
    pub(super) body: Bytes,
}

/// Removes the next frame from `input`, once it is complete.
pub(super) fn decode(input: &mut BytesMut, max: usize) -> Result<Option<AmqpFrame>, AmqpError> {
    let Some(header) = input.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [a, b, c, d, start, _, high, low] = *header;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    let start = usize::from(start) * 4;
    if start < HEADER_BYTES || length < start {
        return Err(AmqpError::new(AmqpCondition::Framing, "a frame is shorter than its header"));
    }
    if length > max {
        let text = format!("a frame has {length} bytes, and at most {max} are allowed");
        return Err(AmqpError::new(AmqpCondition::Framing, text));
    }
    if input.len() < length {
        return Ok(None);
    }
    let mut body = input.split_to(length).freeze();
    body.advance(start);
    Ok(Some(AmqpFrame { channel: u16::from_be_bytes([high, low]), body }))
}

/// Appends a frame. `kind` is 0, or 1 for SASL.
pub(super) fn encode(
    out: &mut BytesMut,
    kind: u8,
    channel: u16,
    body: &impl Serialize,
    payload: &[u8],
) {
    let at = out.len();
    out.put_slice(&[0, 0, 0, 0, 2, kind]);
    out.put_u16(channel);
    codec::encode(out, body);
    out.put_slice(payload);
    let length = (out.len() - at) as u32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

/// Appends an empty frame, which serves as a heartbeat.
pub(super) fn encode_heartbeat(out: &mut BytesMut) {
    out.put_slice(&[0, 0, 0, 8, 2, 0, 0, 0]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_are_decoded_only_when_complete() {
        let mut out = BytesMut::new();
        encode(&mut out, 0, 7, &1_u32, b"payload");
        encode_heartbeat(&mut out);
        let mut first = BytesMut::from(&out[..10]);
        assert!(decode(&mut first, 512).unwrap().is_none());
        let mut frame = decode(&mut out, 512).unwrap().unwrap();
        assert_eq!((frame.channel, codec::decode_next(&mut frame.body)), (7, Ok(1_u32)));
        assert_eq!(&frame.body[..], b"payload");
        assert!(decode(&mut out, 512).unwrap().unwrap().body.is_empty() && out.is_empty());
    }

    #[test]
    fn frames_that_are_too_long_or_too_short_are_rejected() {
        for (header, reason) in [
            ([0, 1, 0, 0, 2, 0, 0, 0], "at most 512"),
            ([0, 0, 0, 7, 2, 0, 0, 0], "shorter"),
            ([0, 0, 0, 9, 1, 0, 0, 0], "shorter"),
        ] {
            let error = decode(&mut BytesMut::from(&header[..]), 512).unwrap_err();
            assert!(error.text.contains(reason), "{error}");
        }
    }
}
