//! For each decoder of the gateway, ten times the input takes at most 15 times the instructions.
//!
//! Valgrind counts them in a second process of this program, which decodes every shape of input in
//! two sizes. Building the input is not counted. Each shape states the expected result of decoding,
//! so that a mistake in its bytes cannot make it cheap.

mod amqp;
mod mqtt;
mod rocketmq;
mod websocket;

use ringmq_test_support::counting;
use std::hint::black_box;

const SIZE_FACTOR: usize = 10;
const INSTRUCTION_RATIO_MAX: f64 = 15.0;
/// Below this, fixed costs could hide a quadratic part.
const INSTRUCTION_RATIO_MIN: f64 = 5.0;
/// The maximum size of one socket read in the gateway.
const READ_BYTES: usize = 64 << 10;

const TEST_NAME: &str = "decoders::ten_times_the_input_takes_at_most_15_times_the_instructions";
/// Marks the child process that Valgrind measures. As a test filter, it matches nothing.
const COUNTED_ARG: &str = "is-counted";

/// Decodes bytes that arrive in chunks of the given size.
type DecodeFn = fn(&[u8], usize) -> Result<(), String>;

/// A pattern of decoder input that can be generated in any size.
struct DecoderScalingCase {
    name: &'static str,
    decoder: DecodeFn,
    /// The argument to `generate_input` that generates the smaller input.
    base_size: usize,
    generate_input: fn(usize) -> Vec<u8>,
    chunk_bytes: usize,
    /// A substring of the error, if the decoder must reject both sizes.
    expected_error: Option<&'static str>,
}

impl DecoderScalingCase {
    fn new(
        name: &'static str,
        decoder: DecodeFn,
        size: usize,
        input: fn(usize) -> Vec<u8>,
    ) -> DecoderScalingCase {
        DecoderScalingCase {
            name,
            decoder,
            base_size: size,
            generate_input: input,
            chunk_bytes: READ_BYTES,
            expected_error: None,
        }
    }

    fn in_chunks_of(self, chunk_bytes: usize) -> DecoderScalingCase {
        DecoderScalingCase { chunk_bytes, ..self }
    }

    fn expect_error(self, error: &'static str) -> DecoderScalingCase {
        DecoderScalingCase { expected_error: Some(error), ..self }
    }

    fn decode_both_sizes(&self) {
        let inputs = [self.base_size, self.base_size * SIZE_FACTOR].map(self.generate_input);
        // Warm up, so that one-time initialization is not counted.
        let _ = (self.decoder)(&inputs[0], self.chunk_bytes);
        for input in inputs {
            match (decode_for_instruction_count(self, &input), self.expected_error) {
                (Ok(()), None) => {}
                (Err(error), Some(expected)) if error.contains(expected) => {}
                (decoded, _) => panic!("{}, {} bytes: {decoded:?}", self.name, input.len()),
            }
        }
    }
}

#[inline(never)]
fn decode_for_instruction_count(shape: &DecoderScalingCase, input: &[u8]) -> Result<(), String> {
    (shape.decoder)(input, shape.chunk_bytes)
}

/// Concatenates `part(0)` to `part(count - 1)`.
fn concat_parts(count: usize, part: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    (0..count).map(part).collect::<Vec<_>>().concat()
}

/// Names have one length, so that ten times as many take ten times the bytes.
fn key_name(number: usize) -> String {
    format!("k{number:05}")
}

/// Prefixes `bytes` with their length: seven bits in each byte, the lowest first, as MQTT and
/// Protocol Buffers write lengths.
fn with_varint_length(bytes: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    let mut length = bytes.len();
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

/// A control that shows that the test can fail: for each byte, its decoder scans all earlier ones.
fn quadratic_control() -> DecoderScalingCase {
    let decoder: DecodeFn = |bytes, _| {
        black_box((0..bytes.len()).filter(|at| !black_box(&bytes[..*at]).contains(&1)).count());
        Ok(())
    };
    DecoderScalingCase::new("control: a quadratic decoder", decoder, 500, |size| vec![0; size])
}

#[test]
fn ten_times_the_input_takes_at_most_15_times_the_instructions() {
    let all = [
        mqtt::scaling_cases(),
        websocket::scaling_cases(),
        amqp::scaling_cases(),
        rocketmq::scaling_cases(),
    ];
    let shapes: Vec<DecoderScalingCase> =
        all.into_iter().flatten().chain([quadratic_control()]).collect();
    if std::env::args().any(|arg| arg == COUNTED_ARG) {
        return shapes.iter().for_each(DecoderScalingCase::decode_both_sizes);
    }
    let function = std::any::type_name_of_val(&decode_for_instruction_count);
    let args = ["--exact", "--nocapture", TEST_NAME, COUNTED_ARG];
    let dir = tempfile::tempdir().unwrap();
    let counts = counting::count_instructions_per_call(function, &args, dir.path());
    assert_eq!(counts.len(), 2 * shapes.len());
    let mut superlinear = Vec::new();
    let mut too_small = Vec::new();
    for (shape, counts) in shapes.iter().zip(counts.chunks(2)) {
        let small = counts[0];
        let large = counts[1];
        let ratio = large as f64 / small as f64;
        println!("{small:>10} {large:>11} {ratio:>5.1}  {}", shape.name);
        superlinear.extend((ratio > INSTRUCTION_RATIO_MAX).then_some(shape.name));
        too_small.extend((ratio < INSTRUCTION_RATIO_MIN).then_some(shape.name));
    }
    assert_eq!(superlinear, [quadratic_control().name], "only the control may be superlinear");
    assert!(too_small.is_empty(), "these need a larger size: {too_small:?}");
}
