//! Modules that are rejected, calls that fail, and the bytes of the input.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_function::{
    FunctionFaultKind, FunctionInput, FunctionLimits, InputBody, InputMessage, WasmFunction,
};

fn module_text(fields: &str, filter: &str) -> String {
    format!(
        r#"(module {fields} (memory (export "memory") 1)
            (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
            (func $filter (export "ringmq_filter_v1") (param i32 i32) (result i32) {filter}))"#
    )
}

fn limits() -> FunctionLimits {
    FunctionLimits {
        memory_bytes: 256 << 10,
        fuel: 10_000,
        fuel_per_byte: 1,
        ..FunctionLimits::default()
    }
}

fn function(fields: &str, filter: &str) -> WasmFunction {
    WasmFunction::new(&wat::parse_str(module_text(fields, filter)).unwrap(), limits()).unwrap()
}

fn input(body: InputBody<'_>, value: &str) -> Result<FunctionInput, FunctionFaultKind> {
    let message = InputMessage {
        born_ms: 5,
        store_ms: 6,
        attempts: 7,
        tag: Some("t"),
        keys: ["k"],
        message_group: None,
        properties: [("p", value)],
        body,
    };
    let mut input = FunctionInput::default();
    input.encode(&["a".to_owned()], message).map_err(|fault| fault.kind)?;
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
    assert_eq!(input(InputBody::with_limit(b"hi", 2), "v").unwrap().bytes(), expected.concat());
    let long = input(InputBody::with_limit(b"hi!", 2), "v").unwrap();
    assert!(long.bytes()[4] == 1 && long.bytes()[28] == 3 && long.bytes().ends_with(b"v\0\0\0\0"));
    assert_eq!(
        input(InputBody::NotRequested, &"v".repeat(1 << 20)).unwrap_err(),
        FunctionFaultKind::UnusableMessage
    );
}

#[test]
fn invalid_modules_are_rejected_with_the_reason() {
    let good = module_text("", "i32.const 1");
    for (module, words) in [
        (module_text(r#"(import "env" "abort" (func))"#, "i32.const 1"), "imports `env.abort`"),
        (module_text("(func $f (loop br 0)) (start $f)", "i32.const 1"), "fuel"),
        (module_text("(table 20000 funcref)", "i32.const 1"), "cannot be instantiated"),
        (module_text("", "i64.const 1"), "type mismatch"),
        (module_text("", "i32.const 3"), "must return 0, 1 or 2"),
        (good.replace("filter_v1", "filter_v2"), "must export `ringmq_filter_v1`"),
        (good.replace("(param i32) ", ""), "must export `ringmq_buffer_v1`"),
        (good.replace("\"memory\"", "\"heap\""), "must export `memory`"),
        (good.replace("i32.const 0", "i32.const -1"), "do not fit"),
        (good.replace(") 1)", ") 5)"), "327680 bytes of memory; at most 262144"),
    ] {
        let error = WasmFunction::new_with_trial_call(&wat::parse_str(&module).unwrap(), limits())
            .unwrap_err();
        assert!(error.to_string().contains(words), "{module}: {error}");
    }
    let error = WasmFunction::new_with_trial_call(good.as_bytes(), limits()).unwrap_err();
    assert!(error.to_string().contains("binary format"));
}

#[test]
fn every_failure_is_a_fault_and_drops_the_instance() {
    let input = input(InputBody::NotRequested, "v").unwrap();
    for (filter, kind) in [
        ("unreachable", FunctionFaultKind::Trap),
        ("(i32.load (i32.const 65535))", FunctionFaultKind::Trap),
        ("(call $filter (i32.const 0) (i32.const 0))", FunctionFaultKind::Trap),
        ("(loop br 0) i32.const 0", FunctionFaultKind::OutOfFuel),
        ("(return_call $filter (i32.const 0) (i32.const 0))", FunctionFaultKind::OutOfFuel),
        (
            "(loop (drop (memory.grow (i32.const 1))) br 0) i32.const 0",
            FunctionFaultKind::OutOfMemory,
        ),
        ("i32.const -1", FunctionFaultKind::InterfaceViolation),
    ] {
        let mut function = function("", filter);
        let first = function.call(&input);
        assert_eq!(first, function.call(&input), "{filter}");
        assert_eq!(first.result.unwrap_err().kind, kind, "{filter}");
        assert!(first.fuel_used <= limits().fuel_for(&input) && !function.has_instance());
    }
}

#[test]
fn an_instance_lasts_until_a_fault() {
    let count = "global.get 0 (global.set 0 (i32.add (global.get 0) (i32.const 1)))";
    let mut function = function("(global (mut i32) (i32.const 0))", count);
    let input = input(InputBody::NotRequested, "v").unwrap();
    let results = [(); 5].map(|()| function.call(&input).result.ok());
    assert_eq!(results, [Some(Some(false)), Some(Some(true)), Some(None), None, Some(Some(false))]);
}

#[test]
fn mutated_modules_never_panic_the_engine() {
    let fields = r#"(table 2 funcref) (elem (i32.const 0) $filter) (data (i32.const 200) "abc")"#;
    let filter = "(loop (br_if 0 (local.tee 1 (i32.shr_u (local.get 1) (i32.const 1)))))
        (i32.eq (i32.load8_u offset=200 (local.get 0)) (i32.const 97))";
    let module = wat::parse_str(module_text(fields, filter)).unwrap();
    let mut state = 1u64;
    let mut accepted = 0;
    for round in 0..3000 {
        let mut mutated = module.clone();
        for _ in 0..=round % 3 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            mutated[(state >> 32) as usize % module.len()] = (state >> 24) as u8;
        }
        match WasmFunction::new_with_trial_call(&mutated, limits()) {
            Ok(_) => accepted += 1,
            Err(error) => assert!(!error.to_string().contains("panicked"), "{mutated:?}"),
        }
    }
    assert!(accepted > 30, "{accepted}");
}
