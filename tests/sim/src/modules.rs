//! A filter function for tests. `f('a')` compares the last byte of the body with that of its argument,
//! and some bytes make it fail.

/// Last bytes on which the function traps, loops, runs out of memory, and returns an undefined
/// result.
pub const FAULT_TRIGGER_BYTES: [u8; 4] = *b"!@#$";

/// The function in WebAssembly text format. Its inverse version matches if the bytes differ. For
/// `?`, both return unknown.
pub fn filter_wat(is_inverse: bool) -> String {
    let compare = if is_inverse { "ne" } else { "eq" };
    format!(
        r#"(module
  (memory (export "memory") 2)
  (func (export "ringmq_reads_body"))
  (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
  (func (export "ringmq_filter_v1") (param i32) (param $bytes i32) (result i32) (local $last i32)
    (local.set $last (i32.load8_u (i32.sub (local.get $bytes) (i32.const 1))))
    (if (i32.eq (local.get $last) (i32.const 33)) (then unreachable))
    (if (i32.eq (local.get $last) (i32.const 64)) (then (loop br 0)))
    (if (i32.eq (local.get $last) (i32.const 35)) (then (drop (memory.grow (i32.const 1000)))))
    (if (i32.eq (local.get $last) (i32.const 36)) (then (return (i32.const 7))))
    (if (i32.eq (local.get $last) (i32.const 63)) (then (return (i32.const 2))))
    (i32.{compare} (local.get $last) (i32.load8_u (i32.const 40)))))"#
    )
}

/// The function in binary format, with a custom section of this length.
pub fn filter_wasm(is_inverse: bool, padding_bytes: usize) -> Vec<u8> {
    let padded = format!(r#"(module (@custom "padding" "{}")"#, "x".repeat(padding_bytes));
    wat::parse_str(filter_wat(is_inverse).replace("(module", &padded)).expect("the text is valid")
}
