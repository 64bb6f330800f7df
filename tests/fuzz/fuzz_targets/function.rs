//! Modules of filter functions as a deploy validates them, and messages as a call gets them.
#![no_main]

use ringmq_function::{Body, Function, Input, Limits, Message};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    let message = Message {
        born_ms: 0,
        store_ms: 0,
        attempts: 0,
        tag: text.lines().next(),
        keys: text.split('\0'),
        group: text.lines().last(),
        properties: text.split('\0').filter_map(|pair| pair.split_once('\u{1}')),
        body: Body::within(bytes, 1024),
    };
    let mut input = Input::default();
    let written = input.write(&[], message);
    let limits = Limits { fuel: 10_000, fuel_per_byte: 0, ..Limits::default() };
    if let (Ok(mut function), Ok(())) = (Function::checked(bytes, limits), written) {
        let first = function.call(&input);
        function.drop_instance();
        assert_eq!(first, function.call(&input));
    }
});
