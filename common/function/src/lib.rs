//! Runs filter functions: WebAssembly modules that see one message and say whether it matches.
//! `docs/reference/function-interface.md` describes the interface from the module's side.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariants:
//! - a module imports nothing, so it has no I/O, clock or random numbers;
//! - a call ends within its fuel, and an instance stays within its memory;
//! - the same calls give the same results and use the same fuel;
//! - whatever goes wrong in a call, a panic of the engine included, is a [`FunctionFault`], and the next call
//!   gets a new instance.

#![forbid(unsafe_code)]

mod fault;
mod input;
mod instance;
mod module;

pub use fault::{FunctionFault, FunctionFaultKind};
pub use input::{FunctionInput, InputBody, InputMessage};
pub use module::{CallOutcome, InvalidModule, WasmFunction};

/// Limits of one function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FunctionLimits {
    /// Linear memory of an instance.
    pub memory_bytes: usize,
    /// Longest body that a function sees, after decompression.
    pub body_bytes: usize,
    /// Fuel of a call. An instruction uses about 1.
    pub fuel: u64,
    /// Additional fuel for each byte of input.
    pub fuel_per_byte: u64,
}

impl Default for FunctionLimits {
    fn default() -> FunctionLimits {
        FunctionLimits {
            memory_bytes: 4 << 20,
            body_bytes: 64 << 10,
            fuel: 100_000,
            fuel_per_byte: 64,
        }
    }
}

impl FunctionLimits {
    /// The fuel of a call with this input.
    pub fn fuel_for(&self, input: &FunctionInput) -> u64 {
        self.fuel.saturating_add(self.fuel_per_byte.saturating_mul(input.bytes().len() as u64))
    }
}
