//! Modules of filter functions as a deploy validates them, and messages as a call gets them.
#![no_main]

use ringmq_function::{FunctionInput, FunctionLimits, InputBody, InputMessage, WasmFunction};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    let message = InputMessage {
        born_ms: 0,
        store_ms: 0,
        attempts: 0,
        tag: text.lines().next(),
        keys: text.split('\0'),
        message_group: text.lines().last(),
        properties: text.split('\0').filter_map(|pair| pair.split_once('\u{1}')),
        body: InputBody::with_limit(bytes, 1024),
    };
    let mut input = FunctionInput::default();
    let written = input.encode(&[], message);
    let limits = FunctionLimits { fuel: 10_000, fuel_per_byte: 0, ..FunctionLimits::default() };
    if let (Ok(mut function), Ok(())) = (WasmFunction::new_with_trial_call(bytes, limits), written)
    {
        let first = function.call(&input);
        function.drop_instance();
        assert_eq!(first, function.call(&input));
    }
});
