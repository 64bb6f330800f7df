//! Version 1 of the interface to the broker. All texts are UTF-8.

use std::cell::RefCell;

thread_local! {
    static INPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Returns where the broker may write the input.
#[unsafe(no_mangle)]
pub extern "C" fn ringmq_buffer_v1(bytes: usize) -> *mut u8 {
    INPUT.with_borrow_mut(|input| {
        if input.len() < bytes {
            input.resize(bytes, 0);
        }
        input.as_mut_ptr()
    })
}

/// Returns 1 if the message matches, 0 if not, and 2 for unknown.
#[unsafe(no_mangle)]
pub extern "C" fn ringmq_filter_v1(_input: *const u8, bytes: usize) -> i32 {
    INPUT.with_borrow(|input| super::filter(&Message(&input[..bytes])).map_or(2, i32::from))
}

/// A message, and the arguments of the call.
pub struct Message<'a>(&'a [u8]);

/// Texts of a message.
pub struct List<'a> {
    left: u32,
    rest: &'a [u8],
}

impl<'a> Message<'a> {
    /// An argument, counted from 0. Numbers are texts too.
    pub fn argument(&self, index: usize) -> Option<&'a [u8]> {
        self.list(0).nth(index)
    }

    /// The tag.
    pub fn tag(&self) -> Option<&'a [u8]> {
        self.list(1).next()
    }

    /// The keys.
    pub fn keys(&self) -> List<'a> {
        self.list(2)
    }

    /// The message group.
    pub fn group(&self) -> Option<&'a [u8]> {
        self.list(3).next()
    }

    /// The value of a property.
    #[inline(always)]
    pub fn property(&self, name: &str) -> Option<&'a [u8]> {
        let mut all = self.list(4);
        loop {
            let (found, value) = (all.next()?, all.next()?);
            if found == name.as_bytes() {
                return Some(value);
            }
        }
    }

    /// The body. `None` if it is longer than `function_body_bytes`, or without `ringmq_reads_body`.
    pub fn body(&self) -> Option<&'a [u8]> {
        self.list(5).next()
    }

    /// The born timestamp, in ms since the epoch.
    pub fn born_ms(&self) -> i64 {
        i64::from_le_bytes(self.fixed(8))
    }

    /// The store timestamp, in ms since the epoch.
    pub fn stored_ms(&self) -> i64 {
        i64::from_le_bytes(self.fixed(16))
    }

    /// The failed attempts of a retried message or dead letter.
    pub fn attempts(&self) -> u32 {
        u32::from_le_bytes(self.fixed(24))
    }

    /// The length of the body, even of one that is too long.
    pub fn body_bytes(&self) -> u32 {
        u32::from_le_bytes(self.fixed(28))
    }

    fn fixed<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("the broker writes every field")
    }

    #[inline(always)]
    fn list(&self, index: usize) -> List<'a> {
        let mut rest = &self.0[u32::from_le_bytes(self.fixed(0)) as usize..];
        for _ in 0..index {
            for _ in 0..take_number(&mut rest) {
                take_item(&mut rest);
            }
        }
        List { left: take_number(&mut rest), rest }
    }
}

#[inline(always)]
fn take_number(rest: &mut &[u8]) -> u32 {
    let number;
    (number, *rest) = rest.split_first_chunk().expect("the broker writes every list");
    u32::from_le_bytes(*number)
}

#[inline(always)]
fn take_item<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let (bytes, item) = (take_number(rest) as usize, *rest);
    *rest = &item[bytes..];
    &item[..bytes]
}

impl<'a> Iterator for List<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        Some(take_item(&mut self.rest))
    }
}
