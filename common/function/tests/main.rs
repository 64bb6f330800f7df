//! Modules that are refused, calls that fail, and the bytes of the input.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_function::{Body, FaultKind, Function, Input, Limits, Message};

fn text(fields: &str, filter: &str) -> String {
    format!(
        r#"(module {fields} (memory (export "memory") 1)
            (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
            (func $filter (export "ringmq_filter_v1") (param i32 i32) (result i32) {filter}))"#
    )
}

fn limits() -> Limits {
    Limits { memory_bytes: 256 << 10, fuel: 10_000, fuel_per_byte: 1, ..Limits::default() }
}

fn function(fields: &str, filter: &str) -> Function {
    Function::new(&wat::parse_str(text(fields, filter)).unwrap(), limits()).unwrap()
}

fn input(body: Body<'_>, value: &str) -> Result<Input, FaultKind> {
    let (tag, keys, properties) = (Some("t"), ["k"], [("p", value)]);
    let message =
        Message { born_ms: 5, store_ms: 6, attempts: 7, tag, keys, group: None, properties, body };
    let mut input = Input::default();
    input.write(&["a".to_owned()], message).map_err(|fault| fault.kind)?;
    Ok(input)
}

#[test]
fn the_input_keeps_its_layout() {
    let expected: [&[u8]; 7] = [
        b"\x20\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\x02\0\0\0",
        b"\x01\0\0\0\x01\0\0\0a",
        b"\x01\0\0\0\x01\0\0\0t",
        b"\x01\0\0\0\x01\0\0\0k",
        b"\0\0\0\0",
        b"\x02\0\0\0\x01\0\0\0p\x01\0\0\0v",
        b"\x01\0\0\0\x02\0\0\0hi",
    ];
    assert_eq!(input(Body::within(b"hi", 2), "v").unwrap().bytes(), expected.concat());
    let long = input(Body::within(b"hi!", 2), "v").unwrap();
    assert!(long.bytes()[4] == 1 && long.bytes()[28] == 3 && long.bytes().ends_with(b"v\0\0\0\0"));
    assert_eq!(input(Body::Unread, &"v".repeat(1 << 20)).unwrap_err(), FaultKind::Message);
}

#[test]
fn invalid_modules_are_refused_with_the_reason() {
    let good = text("", "i32.const 1");
    for (module, words) in [
        (text(r#"(import "env" "abort" (func))"#, "i32.const 1"), "imports `env.abort`"),
        (text("(func $f (loop br 0)) (start $f)", "i32.const 1"), "fuel"),
        (text("(table 20000 funcref)", "i32.const 1"), "cannot be instantiated"),
        (text("", "i64.const 1"), "type mismatch"),
        (text("", "i32.const 3"), "must return 0, 1 or 2"),
        (good.replace("filter_v1", "filter_v2"), "must export `ringmq_filter_v1`"),
        (good.replace("(param i32) ", ""), "must export `ringmq_buffer_v1`"),
        (good.replace("\"memory\"", "\"heap\""), "must export `memory`"),
        (good.replace("i32.const 0", "i32.const -1"), "do not fit"),
        (good.replace(") 1)", ") 5)"), "327680 bytes of memory; at most 262144"),
    ] {
        let error = Function::checked(&wat::parse_str(&module).unwrap(), limits()).unwrap_err();
        assert!(error.to_string().contains(words), "{module}: {error}");
    }
    let error = Function::checked(good.as_bytes(), limits()).unwrap_err();
    assert!(error.to_string().contains("binary format"));
}

#[test]
fn every_way_to_fail_is_a_fault_and_costs_the_instance() {
    let input = input(Body::Unread, "v").unwrap();
    for (filter, kind) in [
        ("unreachable", FaultKind::Trap),
        ("(i32.load (i32.const 65535))", FaultKind::Trap),
        ("(call $filter (i32.const 0) (i32.const 0))", FaultKind::Trap),
        ("(loop br 0) i32.const 0", FaultKind::Fuel),
        ("(return_call $filter (i32.const 0) (i32.const 0))", FaultKind::Fuel),
        ("(loop (drop (memory.grow (i32.const 1))) br 0) i32.const 0", FaultKind::Memory),
        ("i32.const -1", FaultKind::Interface),
    ] {
        let mut function = function("", filter);
        let first = function.call(&input);
        assert_eq!(first, function.call(&input), "{filter}");
        assert_eq!(first.result.unwrap_err().kind, kind, "{filter}");
        assert!(first.fuel <= limits().fuel_for(&input) && !function.has_instance());
    }
}

#[test]
fn an_instance_lasts_until_a_fault() {
    let count = "global.get 0 (global.set 0 (i32.add (global.get 0) (i32.const 1)))";
    let mut function = function("(global (mut i32) (i32.const 0))", count);
    let input = input(Body::Unread, "v").unwrap();
    let results = [(); 5].map(|()| function.call(&input).result.ok());
    assert_eq!(results, [Some(Some(false)), Some(Some(true)), Some(None), None, Some(Some(false))]);
}

#[test]
fn mutated_modules_never_panic_the_engine() {
    let fields = r#"(table 2 funcref) (elem (i32.const 0) $filter) (data (i32.const 200) "abc")"#;
    let filter = "(loop (br_if 0 (local.tee 1 (i32.shr_u (local.get 1) (i32.const 1)))))
        (i32.eq (i32.load8_u offset=200 (local.get 0)) (i32.const 97))";
    let module = wat::parse_str(text(fields, filter)).unwrap();
    let (mut state, mut accepted) = (1u64, 0);
    for round in 0..3000 {
        let mut mutated = module.clone();
        for _ in 0..=round % 3 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            mutated[(state >> 32) as usize % module.len()] = (state >> 24) as u8;
        }
        match Function::checked(&mutated, limits()) {
            Ok(_) => accepted += 1,
            Err(error) => assert!(!error.to_string().contains("panicked"), "{mutated:?}"),
        }
    }
    assert!(accepted > 30, "{accepted}");
}
