//! For each decoder of the gateway, ten times the input takes at most 15 times the instructions.
//!
//! Valgrind counts them in a second process of this program, which decodes every shape of input in
//! two sizes. Building the input is not counted. Each shape says how its decoding ends, so that a
//! mistake in its bytes cannot make it cheap.
#![allow(clippy::unwrap_used, clippy::expect_used)] // A failure here is the test's.

mod amqp;
#[allow(dead_code, reason = "the benchmarks use the rest")]
#[path = "../../../../broker/core/benches/counting/mod.rs"]
mod counting;
mod mqtt;
mod rocketmq;
mod websocket;

use std::hint::black_box;

const FACTOR: usize = 10;
const RATIO_MAX: f64 = 15.0;
/// Below this, fixed costs could hide a quadratic part.
const RATIO_MIN: f64 = 5.0;
/// What the gateway reads from a socket at a time, at most.
const READ_BYTES: usize = 64 << 10;

const TEST: &str = "decoders::ten_times_the_input_takes_at_most_15_times_the_instructions";
/// An argument of the process that is counted. As a filter, it matches no test.
const COUNTED: &str = "is-counted";

/// Takes bytes that arrive in pieces of this size.
type Decoder = fn(&[u8], usize) -> Result<(), String>;

/// A kind of input that can be repeated or stretched.
struct Shape {
    name: &'static str,
    decoder: Decoder,
    /// Of the smaller input.
    size: usize,
    input: fn(usize) -> Vec<u8>,
    piece_bytes: usize,
    /// A part of the error, if both sizes are refused.
    error: Option<&'static str>,
}

impl Shape {
    fn new(
        name: &'static str,
        decoder: Decoder,
        size: usize,
        input: fn(usize) -> Vec<u8>,
    ) -> Shape {
        Shape { name, decoder, size, input, piece_bytes: READ_BYTES, error: None }
    }

    fn in_pieces_of(self, piece_bytes: usize) -> Shape {
        Shape { piece_bytes, ..self }
    }

    fn refused(self, error: &'static str) -> Shape {
        Shape { error: Some(error), ..self }
    }

    fn decode_both_sizes(&self) {
        let inputs = [self.size, self.size * FACTOR].map(self.input);
        // What is initialized only once is not counted.
        let _ = (self.decoder)(&inputs[0], self.piece_bytes);
        for input in inputs {
            match (counted_decoding(self, &input), self.error) {
                (Ok(()), None) => {}
                (Err(error), Some(expected)) if error.contains(expected) => {}
                (decoded, _) => panic!("{}, {} bytes: {decoded:?}", self.name, input.len()),
            }
        }
    }
}

#[inline(never)]
fn counted_decoding(shape: &Shape, input: &[u8]) -> Result<(), String> {
    (shape.decoder)(input, shape.piece_bytes)
}

/// The parts with the numbers below `count`, one after the other.
fn each(count: usize, part: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    (0..count).map(part).collect::<Vec<_>>().concat()
}

/// Names have one length, so that ten times as many take ten times the bytes.
fn name(number: usize) -> String {
    format!("k{number:05}")
}

/// Seven bits in each byte, the lowest first, as MQTT and Protocol Buffers write lengths.
fn with_varint_length(bytes: &[u8]) -> Vec<u8> {
    let (mut prefix, mut length) = (Vec::new(), bytes.len());
    while length >= 0x80 {
        prefix.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&prefix[..], &[length as u8], bytes].concat()
}

fn with_u16_length(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn with_u32_length(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Shows that the check can fail: it looks for each byte among the earlier ones.
fn quadratic() -> Shape {
    let decoder: Decoder = |bytes, _| {
        black_box((0..bytes.len()).filter(|at| !black_box(&bytes[..*at]).contains(&1)).count());
        Ok(())
    };
    Shape::new("control: a quadratic decoder", decoder, 500, |size| vec![0; size])
}

#[test]
fn ten_times_the_input_takes_at_most_15_times_the_instructions() {
    let all = [mqtt::shapes(), websocket::shapes(), amqp::shapes(), rocketmq::shapes()];
    let shapes: Vec<Shape> = all.into_iter().flatten().chain([quadratic()]).collect();
    if std::env::args().any(|arg| arg == COUNTED) {
        return shapes.iter().for_each(Shape::decode_both_sizes);
    }
    let function = std::any::type_name_of_val(&counted_decoding);
    let (args, folder) = (["--exact", "--nocapture", TEST, COUNTED], tempfile::tempdir().unwrap());
    let counts = counting::count_calls(function, &args, folder.path());
    assert_eq!(counts.len(), 2 * shapes.len());
    let (mut superlinear, mut too_small) = (Vec::new(), Vec::new());
    for (shape, counts) in shapes.iter().zip(counts.chunks(2)) {
        let (small, large) = (counts[0], counts[1]);
        let ratio = large as f64 / small as f64;
        println!("{small:>10} {large:>11} {ratio:>5.1}  {}", shape.name);
        superlinear.extend((ratio > RATIO_MAX).then_some(shape.name));
        too_small.extend((ratio < RATIO_MIN).then_some(shape.name));
    }
    assert_eq!(superlinear, [quadratic().name], "only the control may be superlinear");
    assert!(too_small.is_empty(), "these need a larger size: {too_small:?}");
}
