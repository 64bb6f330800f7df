//! Frames of the wire protocol, and the records in them.
#![no_main]

use ringmq_schema::{fields, frame, record, tables};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    fields::compare_with_flatbuffers(bytes);
    let _ = ringmq_schema::places::QueuePlaces::from_bytes(bytes);
    let Ok(Some(frame)) = frame::parse(bytes, 16 << 20) else { return };
    let _ = tables::read_produce(frame.table);
    for record in record::records(frame.records).map_while(Result::ok) {
        if record.check_header().is_ok() {
            let _ = record.message();
        }
    }
});
