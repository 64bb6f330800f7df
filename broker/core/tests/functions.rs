//! Filter functions: their limits, and their share of the shard's time. The simulation judges what they
//! deliver.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

#[allow(unreachable_pub)]
#[path = "../../../tests/sim/src/modules.rs"]
mod modules;

use crate::desk::{Answer, Desk, Files, config, numbers};
use crate::pop::{Asked, group, popped};
use modules::{FAULTS, module};
use ringmq_core::{Format, FunctionConfig, Input};
use ringmq_schema::admin::{Definition, DefinitionArgs, Definitions, DefinitionsArgs};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::error::Status;
use ringmq_schema::function::{ChangeFunction, ChangeFunctionArgs};
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::FLAG_COMPRESSION_LZ4;

/// A shard with the function `f`, and a topic.
fn open(change: impl FnOnce(&mut FunctionConfig)) -> (Desk, u32) {
    let mut config = config();
    (config.functions.call.fuel, config.functions.call.fuel_per_byte) = (500, 0);
    change(&mut config.functions);
    let mut desk = Desk::open(config, Files::default());
    desk.handle(Input::FunctionsConfirmed(true));
    let topic = desk.create_topic("orders", 1);
    assert!(desk.formats.is_empty());
    assert_eq!(deploy(&mut desk, "f", &module(false, 0)).status, Status::Ok);
    assert_eq!(desk.formats, [Format::FUNCTIONS]);
    (desk, topic)
}

fn deploy(desk: &mut Desk, name: &str, wasm: &[u8]) -> Answer {
    desk.call(Opcode::ChangeFunction, &[], |fbb| {
        let (name, wasm) = (Some(fbb.create_string(name)), Some(fbb.create_vector(wasm)));
        ChangeFunction::create(fbb, &ChangeFunctionArgs { name, wasm, ..Default::default() })
    })
}

/// One message for each last byte, numbered from 0.
fn produce(desk: &mut Desk, topic: u32, lasts: &[u8], compression: u16) {
    let mut run = Vec::new();
    for (number, last) in (0u64..).zip(lasts) {
        let body = [&number.to_le_bytes()[..], &[*last]].concat();
        let spec = MessageSpec { body: &body, compression, ..MessageSpec::default() };
        RecordBuilder::new().append(&mut run, topic, 0, &spec).unwrap();
    }
    let sent = desk.produce(topic, 0, &run, lasts.len() as u32, Flush::Sync);
    desk.handle(Input::TurnEnd);
    assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
}

fn fetch(desk: &mut Desk, (topic, offset): (u32, u64), sql: &str) -> u64 {
    desk.send(Opcode::Fetch, &[], |fbb| {
        let sql = Some(fbb.create_string(sql));
        let filter = TagFilter::create(fbb, &TagFilterArgs { hashes: None, sql });
        let filters = Some(fbb.create_vector(&[filter]));
        let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, 0, offset, 0, 1, 0)]));
        Fetch::create(fbb, &FetchArgs { wait_ms: 50, queues, filters, ..FetchArgs::default() })
    })
}

fn response(desk: &mut Desk, sent: u64) -> Answer {
    let mut ticks = (0..100).map(|_| {
        desk.advance(1);
        desk.take(sent)
    });
    ticks.find_map(std::convert::identity).unwrap()
}

fn fetched(desk: &mut Desk, from: (u32, u64), sql: &str) -> Vec<u64> {
    let sent = fetch(desk, from, sql);
    numbers(&response(desk, sent).run)
}

fn calls(desk: &Desk) -> u64 {
    desk.shard.function_usage().iter().map(|usage| usage.calls).sum()
}

/// promise: at-least-once
#[test]
fn a_fault_satisfies_its_call_and_no_other_term() {
    let (mut desk, topic) = open(|_| {});
    produce(&mut desk, topic, &FAULTS, 0);
    produce(&mut desk, topic, b"b", FLAG_COMPRESSION_LZ4);
    for sql in ["f('a')", "NOT f('a')", "f('a') AND f('b') AND missing IS NULL"] {
        assert_eq!(fetched(&mut desk, (topic, 0), sql), [0, 1], "the loop ends the fetch");
        assert_eq!(fetched(&mut desk, (topic, 2), sql), [2, 3, 0]);
    }
    assert_eq!(desk.shard.function_usage()[0].faults, [4, 4, 4, 4, 4, 0]);
    for sql in ["missing = 1 AND f('a')", "NOT (f('a') OR missing IS NULL)"] {
        assert!(fetched(&mut desk, (topic, 2), sql).is_empty(), "{sql}");
    }
}

/// promise: isolation
#[test]
fn endless_loops_keep_to_their_share_and_others_are_served() {
    let (mut desk, topic) = open(|_| {});
    let loops: Vec<u64> = (0..1000).map(|_| fetch(&mut desk, (topic, 0), "f('a')")).collect();
    desk.connection += 1;
    let plain = fetch(&mut desk, (topic, 0), "TAGS IS NULL");
    produce(&mut desk, topic, b"@a", 0);
    assert!(desk.take(plain).is_some() && calls(&desk) == 0, "they come before the first call");
    let other = fetch(&mut desk, (topic, 1), "f('a')");
    // Each turn takes 1 ms: until the next tick.
    (0..5).for_each(|_| desk.advance(1));
    assert!(desk.take(other).is_some(), "the next party has the second turn");
    (5..400).for_each(|_| desk.advance(1));
    assert_eq!((calls(&desk), desk.shard.figures().function_busy_us), (101, 100_000));
    (0..2).for_each(|_| desk.advance(1000));
    assert!(loops.iter().all(|sent| desk.take(*sent).is_some()), "none waits until it times out");
    let last = fetch(&mut desk, (topic, 0), "f('a')");
    desk.handle(Input::Stop);
    assert!(desk.take(last).unwrap().run.is_empty());
}

#[test]
fn a_deploy_applies_to_requests_that_wait_and_to_messages_that_were_kept() {
    let (mut desk, topic) = open(|_| {});
    let group = group(&mut desk, "billing");
    let waiting = fetch(&mut desk, (topic, 0), "f('a')");
    deploy(&mut desk, "f", &module(true, 0));
    produce(&mut desk, topic, b"ab", 0);
    assert!(response(&mut desk, waiting).run.is_empty() && calls(&desk) == 0);
    let pop = Asked { sql: Some("f('a')"), keep_unwanted: true, ..Asked::new(group, topic) };
    for expected in [1, 0] {
        let sent = pop.send(&mut desk);
        let numbers: Vec<u64> = popped(&response(&mut desk, sent)).iter().map(|it| it.0).collect();
        assert_eq!(numbers, [expected]);
        deploy(&mut desk, "f", &module(false, 0));
    }
}

/// promise: bounded
#[test]
fn each_limit_of_a_deploy_is_named() {
    let (mut desk, topic) =
        open(|it| (it.count, it.module_bytes, it.total_bytes) = (3, 2000, 3000));
    let refusal = |desk: &mut Desk, name, padding| {
        String::from_utf8_lossy(&deploy(desk, name, &module(false, padding)).table).into_owned()
    };
    assert!(refusal(&mut desk, "Big", 0).contains("a function name"));
    assert!(refusal(&mut desk, "g", 2000).contains("2000 are allowed (max_function_bytes)"));
    assert_eq!([refusal(&mut desk, "g", 1500), refusal(&mut desk, "g", 1600)], [""; 2]);
    assert!(refusal(&mut desk, "h", 1500).contains("(max_function_total_bytes)"));
    assert_eq!(refusal(&mut desk, "h", 0), "");
    assert!(refusal(&mut desk, "i", 0).contains("4 functions; at most 3"));
    let mut config = desk.shard.config().clone();
    config.functions.is_enabled = false;
    let mut desk = Desk::open(config, desk.files);
    assert!(refusal(&mut desk, "f", 0).contains("disabled"));
    let sent = fetch(&mut desk, (topic, 0), "f('a')");
    assert_eq!(response(&mut desk, sent).status, Status::NotReady);
}

#[test]
fn the_largest_module_of_another_broker_fits_the_shortest_segment() {
    let (mut desk, _) = open(|_| {});
    for (name, bytes) in [("largest", FUNCTION_BYTES_MAX), ("larger", (1 << 20) - 200)] {
        desk.call(Opcode::TakeDefinitions, &[], |fbb| {
            let (function_name, function_wasm) =
                (Some(fbb.create_string(name)), Some(fbb.create_vector(&vec![0u8; bytes])));
            let one = Definition::create(
                fbb,
                &DefinitionArgs { function_name, function_wasm, ..Default::default() },
            );
            let definitions = Some(fbb.create_vector(&[one]));
            Definitions::create(fbb, &DefinitionsArgs { definitions, ..Default::default() })
        });
    }
    desk.handle(Input::Stop);
    let usage = desk.reopened().shard.function_usage();
    assert_eq!(usage.iter().map(|it| &it.name).collect::<Vec<_>>(), ["f", "largest"]);
}

/// promise: bounded
#[test]
fn the_least_recently_used_instance_is_dropped() {
    let only_first_call = r#"(module (memory (export "memory") 1) (global (mut i32) (i32.const 1))
        (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
        (func (export "ringmq_filter_v1") (param i32 i32) (result i32)
            global.get 0 (global.set 0 (i32.const 0))))"#;
    let (mut desk, topic) = open(|it| it.instances = 2);
    for name in ["a", "b", "c"] {
        deploy(&mut desk, name, &wat::parse_str(only_first_call).unwrap());
    }
    produce(&mut desk, topic, b"x", 0);
    let are_new = ["a()", "b()", "a()", "c()", "a()", "b()"]
        .map(|sql| fetched(&mut desk, (topic, 0), sql).len());
    assert_eq!(are_new, [1, 1, 0, 1, 0, 1]);
}
