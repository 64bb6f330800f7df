//! Measures how long a shard takes for messages, path by path, and how long building and checking
//! records takes, without disk and network.
//!
//! `cargo bench -p ringmq-core --bench hot [-- FILTER]` compares two builds on one machine. CI
//! counts instructions instead (`instructions.rs`).
#![allow(clippy::unwrap_used, missing_docs)] // A failure here is the benchmark's.

mod paths;

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use paths::PATHS;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::record;
use std::hint::black_box;

const BODY_SIZES: [usize; 3] = [64, 1024, 16 << 10];

#[divan::bench(args = PATHS.iter().map(|path| path.name))]
fn shard(bencher: Bencher<'_, '_>, name: &str) {
    let path = PATHS.iter().find(|path| path.name == name).unwrap();
    let mut round = (path.setup)();
    bencher.counter(ItemsCount::new(path.messages_per_round)).bench_local(&mut round);
}

#[divan::bench(args = BODY_SIZES)]
fn build_record(bencher: Bencher<'_, '_>, body_bytes: usize) {
    let body = vec![7; body_bytes];
    let spec = MessageSpec { body: &body, ..MessageSpec::default() };
    let mut builder = RecordBuilder::new();
    let mut run = Vec::new();
    bencher.counter(BytesCount::new(body_bytes)).bench_local(|| {
        run.clear();
        builder.append(&mut run, 1, 0, &spec).unwrap();
    });
}

#[divan::bench(args = BODY_SIZES)]
fn check_record(bencher: Bencher<'_, '_>, body_bytes: usize) {
    let body = vec![7; body_bytes];
    let spec = MessageSpec { body: &body, ..MessageSpec::default() };
    let mut run = Vec::new();
    RecordBuilder::new().append(&mut run, 1, 0, &spec).unwrap();
    bencher.counter(BytesCount::new(body_bytes)).bench_local(|| {
        for record in record::records(black_box(&run)) {
            record.unwrap().check_payload().unwrap();
        }
    });
}

fn main() {
    divan::main();
}
