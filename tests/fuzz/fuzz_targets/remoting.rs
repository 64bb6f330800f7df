//! RocketMQ's remoting protocol: frames, stored messages, and responses with JSON.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = ringmq_gateway_rocketmq::fuzzing::read_frames(bytes, usize::MAX);
    let _ = ringmq_gateway_mirror::fuzzing::read_messages(bytes);
    let _ = ringmq_gateway_mirror::fuzzing::read_json(bytes);
});
