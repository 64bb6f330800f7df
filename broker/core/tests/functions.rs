//! Filter functions: their limits, and their share of the shard's time. The simulation checks what
//! they deliver.

use crate::definitions::take_definition;
use crate::harness::{FilterSpec, TestResponse, TestShard, body_numbers, config};
use crate::pop::{PopSpec, numbers, parse_popped};
use ringmq_core::{FilterFunctionConfig, Input};
use ringmq_schema::admin::DefinitionArgs;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::function::{ChangeFunction, ChangeFunctionArgs};
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::FLAG_COMPRESSION_LZ4;
use ringmq_sim::modules::{FAULT_TRIGGER_BYTES, filter_wasm};

/// A shard with the function `f`, and a topic.
fn open(change: impl FnOnce(&mut FilterFunctionConfig)) -> (TestShard, u32) {
    let mut config = config();
    (config.functions.call_limits.fuel, config.functions.call_limits.fuel_per_byte) = (500, 0);
    change(&mut config.functions);
    let mut shard = TestShard::empty(config);
    shard.handle(Input::FunctionsConfirmed(true));
    let topic = shard.create_topic("orders", 1);
    assert_eq!(deploy(&mut shard, "f", &filter_wasm(false, 0)).status, Status::Ok);
    (shard, topic)
}

fn deploy(shard: &mut TestShard, name: &str, wasm: &[u8]) -> TestResponse {
    shard.call(Opcode::ChangeFunction, &[], |fbb| {
        let name = Some(fbb.create_string(name));
        let wasm = Some(fbb.create_vector(wasm));
        ChangeFunction::create(fbb, &ChangeFunctionArgs { name, wasm, ..Default::default() })
    })
}

/// Produces a message for each of `last_bytes`, which ends its body. They are numbered from 0.
fn produce(shard: &mut TestShard, topic: u32, last_bytes: &[u8], compression: u16) {
    let mut run = Vec::new();
    for (number, last) in (0u64..).zip(last_bytes) {
        let body = [&number.to_le_bytes()[..], &[*last]].concat();
        let spec = MessageSpec { body: &body, compression, ..MessageSpec::default() };
        RecordBuilder::new().append(&mut run, topic, 0, &spec).unwrap();
    }
    shard.store(topic, 0, &run, last_bytes.len() as u32);
}

fn send_fetch(shard: &mut TestShard, topic: u32, offset: u64, sql: &str) -> u64 {
    let args = FetchArgs { wait_ms: 50, ..FetchArgs::default() };
    shard.send_fetch(&[FetchQueue::new(topic, 0, offset, 0, 1, 0)], &[FilterSpec::Sql(sql)], args)
}

fn await_response(shard: &mut TestShard, sent: u64) -> TestResponse {
    let mut ticks = (0..100).map(|_| {
        shard.advance(1);
        shard.take_response(sent)
    });
    ticks.find_map(std::convert::identity).unwrap()
}

fn fetch_numbers(shard: &mut TestShard, topic: u32, offset: u64, sql: &str) -> Vec<u64> {
    let sent = send_fetch(shard, topic, offset, sql);
    body_numbers(&await_response(shard, sent).records)
}

fn call_count(shard: &TestShard) -> u64 {
    shard.core.function_usage().iter().map(|usage| usage.calls).sum()
}

/// promise: at-least-once
#[test]
fn a_fault_satisfies_its_call_and_no_other_term() {
    let (mut shard, topic) = open(|_| {});
    produce(&mut shard, topic, &FAULT_TRIGGER_BYTES, 0);
    produce(&mut shard, topic, b"b", FLAG_COMPRESSION_LZ4);
    for sql in ["f('a')", "NOT f('a')", "f('a') AND f('b') AND missing IS NULL"] {
        assert_eq!(fetch_numbers(&mut shard, topic, 0, sql), [0, 1], "the loop ends the fetch");
        assert_eq!(fetch_numbers(&mut shard, topic, 2, sql), [2, 3, 0]);
    }
    assert_eq!(shard.core.function_usage()[0].faults, [4, 4, 4, 4, 4, 0]);
    for sql in ["missing = 1 AND f('a')", "NOT (f('a') OR missing IS NULL)"] {
        assert!(fetch_numbers(&mut shard, topic, 2, sql).is_empty(), "{sql}");
    }
}

/// promise: isolation
#[test]
fn endless_loops_keep_to_their_share_and_others_are_served() {
    let (mut shard, topic) = open(|_| {});
    let loops: Vec<u64> = (0..1000).map(|_| send_fetch(&mut shard, topic, 0, "f('a')")).collect();
    shard.connection += 1;
    let plain = send_fetch(&mut shard, topic, 0, "TAGS IS NULL");
    produce(&mut shard, topic, b"@a", 0);
    assert!(
        shard.take_response(plain).is_some() && call_count(&shard) == 0,
        "they come before the first call"
    );
    let other = send_fetch(&mut shard, topic, 1, "f('a')");
    // Each turn takes 1 ms: until the next tick.
    shard.advance_in_steps(5, 1);
    assert!(shard.take_response(other).is_some(), "the next party has the second turn");
    (5..400).for_each(|_| shard.advance(1));
    assert_eq!((call_count(&shard), shard.core.metrics().function_busy_us), (101, 100_000));
    shard.advance_in_steps(2, 1000);
    assert!(
        loops.iter().all(|sent| shard.take_response(*sent).is_some()),
        "none waits until it times out"
    );
    let last = send_fetch(&mut shard, topic, 0, "f('a')");
    shard.handle(Input::Stop);
    assert!(shard.take_response(last).unwrap().records.is_empty());
}

#[test]
fn a_deploy_applies_to_requests_that_wait_and_to_messages_that_were_kept() {
    let (mut shard, topic) = open(|_| {});
    let group = shard.create_group("billing");
    let waiting = send_fetch(&mut shard, topic, 0, "f('a')");
    deploy(&mut shard, "f", &filter_wasm(true, 0));
    produce(&mut shard, topic, b"ab", 0);
    assert!(await_response(&mut shard, waiting).records.is_empty() && call_count(&shard) == 0);
    let pop = PopSpec { sql: Some("f('a')"), keeps_unmatched: true, ..PopSpec::new(group, topic) };
    for expected in [1, 0] {
        let sent = pop.send(&mut shard);
        assert_eq!(numbers(&parse_popped(&await_response(&mut shard, sent))), [expected]);
        deploy(&mut shard, "f", &filter_wasm(false, 0));
    }
}

/// promise: bounded
#[test]
fn each_limit_of_a_deploy_is_named() {
    let (mut shard, topic) =
        open(|it| (it.functions_max, it.module_bytes, it.total_bytes) = (3, 2000, 3000));
    let error = |shard: &mut TestShard, name, padding| {
        String::from_utf8_lossy(&deploy(shard, name, &filter_wasm(false, padding)).table)
            .into_owned()
    };
    assert!(error(&mut shard, "Big", 0).contains("a function name"));
    assert!(error(&mut shard, "g", 2000).contains("2000 are allowed (max_function_bytes)"));
    assert_eq!([error(&mut shard, "g", 1500), error(&mut shard, "g", 1600)], [""; 2]);
    assert!(error(&mut shard, "h", 1500).contains("(max_function_total_bytes)"));
    assert_eq!(error(&mut shard, "h", 0), "");
    assert!(error(&mut shard, "i", 0).contains("4 functions; at most 3"));
    let mut config = shard.core.config().clone();
    config.functions.is_enabled = false;
    let mut shard = TestShard::open(config, shard.files);
    assert!(error(&mut shard, "f", 0).contains("disabled"));
    let sent = send_fetch(&mut shard, topic, 0, "f('a')");
    assert_eq!(await_response(&mut shard, sent).status, Status::NotReady);
}

#[test]
fn the_largest_module_of_another_broker_fits_the_shortest_segment() {
    let (mut shard, _) = open(|_| {});
    for (name, bytes) in [("largest", FUNCTION_BYTES_MAX), ("larger", (1 << 20) - 200)] {
        take_definition(&mut shard, |fbb| {
            let function_name = Some(fbb.create_string(name));
            let function_wasm = Some(fbb.create_vector(&vec![0u8; bytes]));
            DefinitionArgs { function_name, function_wasm, ..Default::default() }
        });
    }
    shard.handle(Input::Stop);
    let usage = shard.reopen().core.function_usage();
    assert_eq!(usage.iter().map(|it| &it.name).collect::<Vec<_>>(), ["f", "largest"]);
}

/// promise: bounded
#[test]
fn the_least_recently_used_instance_is_dropped() {
    let only_first_call = r#"(module (memory (export "memory") 1) (global (mut i32) (i32.const 1))
        (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
        (func (export "ringmq_filter_v1") (param i32 i32) (result i32)
            global.get 0 (global.set 0 (i32.const 0))))"#;
    let (mut shard, topic) = open(|it| it.instances_max = 2);
    for name in ["a", "b", "c"] {
        deploy(&mut shard, name, &wat::parse_str(only_first_call).unwrap());
    }
    produce(&mut shard, topic, b"x", 0);
    let are_new = ["a()", "b()", "a()", "c()", "a()", "b()"]
        .map(|sql| fetch_numbers(&mut shard, topic, 0, sql).len());
    assert_eq!(are_new, [1, 1, 0, 1, 0, 1]);
}
