//! Walks the bytes of a value before `serde_amqp` sees them.
//!
//! The crate trusts its input. It recurses without a limit, and reserves the length that a text
//! states before it looks for the bytes. It also ignores the size of a list, so it would take bytes
//! for a length that are none if it ever lost its place.
//!
//! Invariants of what [`checked`] returns:
//! - values are nested at most [`DEPTH_MAX`] levels deep;
//! - each length and each count matches the bytes that follow it;
//! - a list, map or array has at most [`BYTES_MAX`] bytes, and no more values than bytes;
//! - a map has a value for each key, and an array has only simple values.

use super::codec::Malformed;

/// Most levels of lists, maps, arrays and described values.
pub(super) const DEPTH_MAX: u8 = 16;
/// Longest list, map or array. A value in memory takes some seventy times its shortest bytes.
pub(super) const BYTES_MAX: usize = 128 << 10;

/// A descriptor and a value follow this code.
const DESCRIBED: u8 = 0;
/// Lists, maps and arrays have this code or a higher one.
const COMPOUND: u8 = 0xc0;
const ARRAY: u8 = 0xe0;
/// The crate does not read the code that an empty array names for its values, so it gets none.
const EMPTY_ARRAY: [u8; 3] = [ARRAY, 1, 0];

pub(super) const DEEP: Malformed = Malformed::new("values are nested too deeply");
pub(super) const SHORT: Malformed = Malformed::new("a value is longer than what surrounds it");
pub(super) const LONG: Malformed = Malformed::new("a list or map is too long");
pub(super) const COUNT: Malformed = Malformed::new("a count of values does not match their bytes");
pub(super) const NESTED: Malformed = Malformed::new("an array has compound or described values");

type Result<T> = std::result::Result<T, Malformed>;

/// Takes the first value. Returns bytes that are safe for the crate.
pub(super) fn checked(input: &mut &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(input.len().min(256));
    walk(input, DEPTH_MAX, &mut out)?;
    Ok(out)
}

/// Leaves out the first value, however long it is, and does not look inside.
pub(super) fn skip(input: &mut &[u8]) -> Result<()> {
    let mut left = 1;
    while left > 0 {
        let code = split(input, 1)?[0];
        if code != DESCRIBED {
            contents(input, code)?;
            left -= 1;
        } else if left < DEPTH_MAX {
            left += 1;
        } else {
            return Err(DEEP);
        }
    }
    Ok(())
}

fn walk(input: &mut &[u8], depth: u8, out: &mut Vec<u8>) -> Result<()> {
    let start = *input;
    let code = split(input, 1)?[0];
    let deeper = depth.checked_sub(1).ok_or(DEEP);
    if code == DESCRIBED {
        let deeper = deeper?;
        out.push(code);
        walk(input, deeper, out)?;
        return walk(input, deeper, out);
    }
    let mut inside = contents(input, code)?;
    let whole = &start[..start.len() - input.len()];
    if code < COMPOUND {
        out.extend_from_slice(whole);
        return Ok(());
    }
    let (deeper, size) = (deeper?, inside.len());
    if size > BYTES_MAX {
        return Err(LONG);
    }
    let count = length(&mut inside, code)?;
    let is_map = matches!(code, 0xc1 | 0xd1);
    // Without the first rule, a few bytes could stand for an array of billions of nulls.
    if count > size || (is_map && count % 2 == 1) {
        return Err(COUNT);
    }
    if code < ARRAY {
        out.extend_from_slice(&whole[..whole.len() - inside.len()]);
        (0..count).try_for_each(|_| walk(&mut inside, deeper, out))?;
    } else if count == 0 {
        out.extend_from_slice(&EMPTY_ARRAY);
        return Ok(());
    } else {
        // The crate remembers one code for all arrays, and loses its place in nested values.
        let code = split(&mut inside, 1)?[0];
        if code == DESCRIBED || code >= COMPOUND {
            return Err(NESTED);
        }
        (0..count).try_for_each(|_| contents(&mut inside, code).map(drop))?;
        out.extend_from_slice(whole);
    }
    if inside.is_empty() { Ok(()) } else { Err(COUNT) }
}

/// Takes the bytes of a value whose code was read. The upper half of a code says how many they are.
fn contents<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8]> {
    let length = match code >> 4 {
        0..=3 => return Err(Malformed::new("a value has an unknown kind")),
        4 => 0,
        width @ 5..=9 => 1 << (width - 5),
        _ => length(input, code)?,
    };
    split(input, length)
}

/// Takes a length or a count. It has one byte after the codes 0xa., 0xc. and 0xe., otherwise four.
fn length(input: &mut &[u8], code: u8) -> Result<usize> {
    let bytes = split(input, if code & 0x10 == 0 { 1 } else { 4 })?;
    Ok(bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
}

fn split<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8]> {
    input.split_off(..length).ok_or(SHORT)
}
