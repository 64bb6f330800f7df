//! AMQP: everything that a client may send.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringmq_gateway_amqp::fuzzing::converse_amqp(bytes));
