//! MQTT: everything that a client may send.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    ringmq_gateway_mqtt::fuzzing::serve_with_fuzzed_rejections(bytes)
});
