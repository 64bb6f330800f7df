//! Finds a field in JSON with little fuel. It neither validates the text nor decodes escapes.
//!
//! Each round of a loop costs the fuel of its whole body, so the loops are small, and no loop is
//! inlined into another.

/// How each byte changes the nesting.
static NESTING: [i8; 256] = {
    let mut all = [0; 256];
    (all[b'{' as usize], all[b'[' as usize]) = (1, 1);
    (all[b'}' as usize], all[b']' as usize]) = (-1, -1);
    all
};

/// The text of a top-level field of an object, with its quotes or brackets. Call it again for a nested
/// field.
pub fn field<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let object = object.strip_prefix("\u{feff}".as_bytes()).unwrap_or(object);
    let (text, mut at) = (object.trim_ascii_start().strip_prefix(b"{")?, 0);
    loop {
        while *text.get(at)? != b'"' {
            at += 1;
        }
        let (key, colon) = (at + 1, string_end(text, at + 1));
        at = value_end(text, colon + 1);
        if text.get(key..colon - 1)? == name.as_bytes() {
            return Some(text.get(colon..at)?.trim_ascii().strip_prefix(b":")?.trim_ascii());
        }
    }
}

/// The number in a value, an argument or a property.
pub fn number(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The text between the quotes of a value.
pub fn string(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(b"\"")?.strip_suffix(b"\"")
}

/// The position of the comma or bracket after a value.
#[inline(never)]
fn value_end(text: &[u8], mut at: usize) -> usize {
    let mut depth = 0;
    while let Some(&byte) = text.get(at) {
        depth += i32::from(NESTING[usize::from(byte)]);
        if depth < i32::from(byte == b',') {
            break;
        }
        at += 1;
        if byte == b'"' {
            at = string_end(text, at);
        }
    }
    at
}

/// The position after the quote that ends a string.
#[inline(never)]
fn string_end(text: &[u8], at: usize) -> usize {
    match next_quote(text, at) {
        Some(quote) if text[quote - 1] != b'\\' => quote + 1,
        _ => escaped_end(text, at),
    }
}

/// The position of the next quote. It tests 8 bytes at a time, so it can miss one in the last 7.
#[inline(always)]
fn next_quote(text: &[u8], mut at: usize) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    let last = text.len().checked_sub(8)?;
    while at <= last {
        // Quotes become zeros, and the first zero is the first byte that gains its high bit.
        let word = u64::from_le_bytes(*text[at..].first_chunk()?) ^ (ONES * b'"' as u64);
        let found = word.wrapping_sub(ONES) & !word & (ONES << 7);
        if found != 0 {
            return Some(at + found.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    None
}

/// The same as [`string_end`], byte by byte.
#[inline(never)]
fn escaped_end(text: &[u8], mut at: usize) -> usize {
    while let Some(&byte) = text.get(at) {
        if byte == b'"' {
            break;
        }
        at += 1 + usize::from(byte == b'\\');
    }
    at + 1
}
