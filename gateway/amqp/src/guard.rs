//! Validates the encoding of a value before `serde_amqp` sees it.
//!
//! The crate trusts its input. It recurses without a limit, and reserves the length that a string
//! declares before it looks for the bytes. It also ignores the size of a list, so it would read
//! arbitrary bytes as a length if it ever lost track of value boundaries.
//!
//! Invariants of what [`sanitize`] returns:
//! - values are nested at most [`DEPTH_MAX`] levels deep;
//! - each length and each count matches the bytes that follow it;
//! - a list, map or array has at most [`COMPOUND_BYTES_MAX`] bytes, and no more values than bytes;
//! - a map has a value for each key, and an array has only simple values.

use super::codec::AmqpDecodeError;

/// Maximum nesting depth of lists, maps, arrays and described values.
pub(super) const DEPTH_MAX: u8 = 16;
/// Longest list, map or array. A value in memory takes some seventy times its shortest encoding.
pub(super) const COMPOUND_BYTES_MAX: usize = 128 << 10;

/// A descriptor and a value follow this code.
const DESCRIBED: u8 = 0;
/// Lists, maps and arrays have this code or a higher one.
const COMPOUND: u8 = 0xc0;
const ARRAY: u8 = 0xe0;
/// `serde_amqp` does not consume the element type of an empty array, so it gets this encoding,
/// which has none.
const EMPTY_ARRAY: [u8; 3] = [ARRAY, 1, 0];

pub(super) const TOO_DEEP: AmqpDecodeError = AmqpDecodeError::new("values are nested too deeply");
pub(super) const TRUNCATED: AmqpDecodeError =
    AmqpDecodeError::new("a value is longer than what surrounds it");
pub(super) const TOO_LONG: AmqpDecodeError = AmqpDecodeError::new("a list or map is too long");
pub(super) const BAD_COUNT: AmqpDecodeError =
    AmqpDecodeError::new("a count of values does not match their bytes");
pub(super) const NESTED_ARRAY: AmqpDecodeError =
    AmqpDecodeError::new("an array has compound or described values");

type Result<T> = std::result::Result<T, AmqpDecodeError>;

/// Consumes and validates the first value. Returns an encoding that is safe for `serde_amqp`.
pub(super) fn sanitize(input: &mut &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(input.len().min(256));
    sanitize_value(input, DEPTH_MAX, &mut out)?;
    Ok(out)
}

/// Skips the first value, however long it is, without validating its contents.
pub(super) fn skip(input: &mut &[u8]) -> Result<()> {
    let mut left = 1;
    while left > 0 {
        let code = read_bytes(input, 1)?[0];
        if code != DESCRIBED {
            read_contents(input, code)?;
            left -= 1;
        } else if left < DEPTH_MAX {
            left += 1;
        } else {
            return Err(TOO_DEEP);
        }
    }
    Ok(())
}

fn sanitize_value(input: &mut &[u8], depth: u8, out: &mut Vec<u8>) -> Result<()> {
    let start = *input;
    let code = read_bytes(input, 1)?[0];
    let deeper = depth.checked_sub(1).ok_or(TOO_DEEP);
    if code == DESCRIBED {
        let deeper = deeper?;
        out.push(code);
        sanitize_value(input, deeper, out)?;
        return sanitize_value(input, deeper, out);
    }
    let mut inside = read_contents(input, code)?;
    let encoded = &start[..start.len() - input.len()];
    if code < COMPOUND {
        out.extend_from_slice(encoded);
        return Ok(());
    }
    let deeper = deeper?;
    let size = inside.len();
    if size > COMPOUND_BYTES_MAX {
        return Err(TOO_LONG);
    }
    let count = read_length(&mut inside, code)?;
    let is_map = matches!(code, 0xc1 | 0xd1);
    // Without the first rule, a few bytes could stand for an array of billions of nulls.
    if count > size || (is_map && count % 2 == 1) {
        return Err(BAD_COUNT);
    }
    if code < ARRAY {
        out.extend_from_slice(&encoded[..encoded.len() - inside.len()]);
        (0..count).try_for_each(|_| sanitize_value(&mut inside, deeper, out))?;
    } else if count == 0 {
        out.extend_from_slice(&EMPTY_ARRAY);
        return Ok(());
    } else {
        // `serde_amqp` remembers one element type for all arrays, and loses track of boundaries in
        // nested values.
        let code = read_bytes(&mut inside, 1)?[0];
        if code == DESCRIBED || code >= COMPOUND {
            return Err(NESTED_ARRAY);
        }
        (0..count).try_for_each(|_| read_contents(&mut inside, code).map(drop))?;
        out.extend_from_slice(encoded);
    }
    if inside.is_empty() { Ok(()) } else { Err(BAD_COUNT) }
}

/// Consumes the bytes of a value whose format code was read. The code's upper four bits determine
/// their number.
fn read_contents<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8]> {
    let length = match code >> 4 {
        0..=3 => return Err(AmqpDecodeError::new("a value has an unknown kind")),
        4 => 0,
        width @ 5..=9 => 1 << (width - 5),
        _ => read_length(input, code)?,
    };
    read_bytes(input, length)
}

/// Reads a length or a count. It has one byte after the codes 0xa., 0xc. and 0xe., otherwise four.
fn read_length(input: &mut &[u8], code: u8) -> Result<usize> {
    let bytes = read_bytes(input, if code & 0x10 == 0 { 1 } else { 4 })?;
    Ok(bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
}

fn read_bytes<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8]> {
    input.split_off(..length).ok_or(TRUNCATED)
}
