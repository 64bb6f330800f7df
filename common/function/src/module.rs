//! Validates a module, and calls it in an instance that it keeps between calls.

use crate::Limits;
use crate::fault::{Fault, FaultKind};
use crate::input::Input;
use crate::instance::Instance;
use std::panic::{AssertUnwindSafe, catch_unwind};
use wasmi::{CompilationMode, Config, EnforcedLimits, Engine, Module};

/// Only a module with this export gets bodies.
const READS_BODY: &str = "ringmq_reads_body";
const RECURSION_DEPTH_MAX: usize = 256;
/// Most characters of a reason. The engine quotes names from the module.
const REASON_CHARACTERS_MAX: usize = 300;

/// Why a module is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(String);

/// The end of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Whether the message matches. `None` is SQL's unknown.
    pub result: Result<Option<bool>, Fault>,
    /// Fuel that the function used.
    pub fuel: u64,
    /// Bytes of memory that were set up for a new instance.
    pub new_memory_bytes: usize,
}

/// A module that is ready to be called. It has an engine of its own, so threads share no lock, and
/// dropping it frees the code.
#[derive(Debug)]
pub struct Function {
    module: Module,
    limits: Limits,
    reads_body: bool,
    instance: Option<Instance>,
}

impl Function {
    /// Validates and translates a module.
    pub fn new(wasm: &[u8], limits: Limits) -> Result<Function, Invalid> {
        if !wasm.starts_with(b"\0asm") {
            return Err(invalid("it is not a WebAssembly module in binary format"));
        }
        let mut config = Config::default();
        config
            .consume_fuel(true)
            // Lazy translation would use the fuel of the first message.
            .compilation_mode(CompilationMode::Eager)
            .enforced_limits(EnforcedLimits::strict())
            .ignore_custom_sections(true)
            .set_max_recursion_depth(RECURSION_DEPTH_MAX);
        let module = catch_unwind(AssertUnwindSafe(|| Module::new(&Engine::new(&config), wasm)))
            .map_err(|_| invalid("the engine panicked while it read the module"))?
            .map_err(|error| invalid(&format!("invalid or unsupported WebAssembly: {error}")))?;
        if let Some(import) = module.imports().next() {
            let (from, name) = (import.module(), import.name());
            return Err(invalid(&format!(
                "a function may import nothing, not even WASI, and this one imports `{from}.{name}`"
            )));
        }
        let reads_body = module.get_export(READS_BODY).is_some();
        Ok(Function { module, limits, reads_body, instance: None })
    }

    /// Like [`Function::new`], and checks the interface with an empty message. The function may fail
    /// on it: most need their arguments.
    pub fn checked(wasm: &[u8], limits: Limits) -> Result<Function, Invalid> {
        let mut function = Function::new(wasm, limits)?;
        let Outcome { result, fuel, .. } = function.call(&Input::empty());
        function.drop_instance();
        match result {
            Err(Fault { kind: FaultKind::Interface | FaultKind::Engine, reason }) => {
                Err(invalid(&reason))
            }
            // It did not get as far as running.
            Err(Fault { kind: FaultKind::Memory, reason }) if fuel == 0 => Err(invalid(&reason)),
            _ => Ok(function),
        }
    }

    /// Whether its input must have the body.
    pub fn reads_body(&self) -> bool {
        self.reads_body
    }

    /// Whether it holds the memory of an instance.
    pub fn has_instance(&self) -> bool {
        self.instance.is_some()
    }

    /// Frees that memory. The next call gets a new instance.
    pub fn drop_instance(&mut self) {
        self.instance = None;
    }

    /// Calls the function for one message.
    pub fn call(&mut self, input: &Input) -> Outcome {
        let (mut fuel, mut new_memory_bytes) = (0, 0);
        let calling = || {
            let instance = match &mut self.instance {
                Some(instance) => instance,
                none => {
                    let instance = none.insert(Instance::new(&self.module, &self.limits)?);
                    new_memory_bytes = instance.memory_bytes();
                    instance
                }
            };
            let result = instance.call(input, &self.limits);
            fuel = self.limits.fuel_for(input).saturating_sub(instance.fuel_left());
            result
        };
        let result = catch_unwind(AssertUnwindSafe(calling))
            .unwrap_or_else(|_| Err(Fault::new(FaultKind::Engine, "the engine panicked")));
        if result.is_err() {
            self.drop_instance();
        }
        Outcome { result, fuel, new_memory_bytes }
    }
}

fn invalid(reason: &str) -> Invalid {
    let printable = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    Invalid(printable.take(REASON_CHARACTERS_MAX).collect())
}
