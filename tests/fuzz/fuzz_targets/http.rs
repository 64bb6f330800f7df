//! The HTTP API: URLs, credentials and bodies.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    ringmq_gateway_http::fuzzing::parses_as_valid_request(bytes);
});
