//! RocketMQ's gRPC protocol: a message of a producer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    drop(ringmq_gateway_rocketmq::fuzzing::read_grpc(bytes));
});
