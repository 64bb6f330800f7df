//! Filters as users write them.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| {
    let _ = ringmq_filter::FilterExpression::parse(text);
});
