//! Validates a module, and calls it in an instance that it keeps between calls.

use crate::FunctionLimits;
use crate::fault::{FunctionFault, FunctionFaultKind};
use crate::input::FunctionInput;
use crate::instance::WasmInstance;
use std::panic::{AssertUnwindSafe, catch_unwind};
use wasmi::{CompilationMode, Config, EnforcedLimits, Engine, Module};

/// Only a module with this export gets bodies.
const READS_BODY_EXPORT: &str = "ringmq_reads_body";
const RECURSION_DEPTH_MAX: usize = 256;
/// Maximum length of an error message. The engine quotes names from the module.
const REASON_CHARACTERS_MAX: usize = 300;

/// Why a WebAssembly module is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidModule(String);

/// The result and the resource usage of a filter function call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallOutcome {
    /// Whether the message matches. `None` is SQL's unknown.
    pub result: Result<Option<bool>, FunctionFault>,
    /// Fuel that the function used.
    pub fuel_used: u64,
    /// Bytes of memory that were set up for a new instance.
    pub new_instance_memory_bytes: usize,
}

/// A module that is ready to be called. It has an engine of its own, so threads share no lock, and
/// dropping it frees the code.
#[derive(Debug)]
pub struct WasmFunction {
    module: Module,
    limits: FunctionLimits,
    reads_body: bool,
    instance: Option<WasmInstance>,
}

impl WasmFunction {
    /// Validates and translates a module.
    pub fn new(wasm: &[u8], limits: FunctionLimits) -> Result<WasmFunction, InvalidModule> {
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
            let from = import.module();
            let name = import.name();
            return Err(invalid(&format!(
                "a function may import nothing, not even WASI, and this one imports `{from}.{name}`"
            )));
        }
        let reads_body = module.get_export(READS_BODY_EXPORT).is_some();
        Ok(WasmFunction { module, limits, reads_body, instance: None })
    }

    /// Like [`WasmFunction::new`], and checks the interface with an empty message. The function may fail
    /// on it: most need their arguments.
    pub fn new_with_trial_call(
        wasm: &[u8],
        limits: FunctionLimits,
    ) -> Result<WasmFunction, InvalidModule> {
        let mut function = WasmFunction::new(wasm, limits)?;
        let CallOutcome { result, fuel_used: fuel, .. } = function.call(&FunctionInput::empty());
        function.drop_instance();
        match result {
            Err(FunctionFault {
                kind: FunctionFaultKind::InterfaceViolation | FunctionFaultKind::Engine,
                reason,
            }) => Err(invalid(&reason)),
            // No fuel was used, so the memory fault came from instantiation.
            Err(FunctionFault { kind: FunctionFaultKind::OutOfMemory, reason }) if fuel == 0 => {
                Err(invalid(&reason))
            }
            _ => Ok(function),
        }
    }

    /// Whether the function needs message bodies in its input.
    pub fn reads_body(&self) -> bool {
        self.reads_body
    }

    /// Whether the function holds the memory of an instance.
    pub fn has_instance(&self) -> bool {
        self.instance.is_some()
    }

    /// Frees the instance and its memory. The next call gets a new instance.
    pub fn drop_instance(&mut self) {
        self.instance = None;
    }

    /// Calls the function for one message.
    pub fn call(&mut self, input: &FunctionInput) -> CallOutcome {
        let mut fuel = 0;
        let mut new_memory_bytes = 0;
        let run_call = || {
            let instance = match &mut self.instance {
                Some(instance) => instance,
                none => {
                    let instance = none.insert(WasmInstance::new(&self.module, &self.limits)?);
                    new_memory_bytes = instance.memory_bytes();
                    instance
                }
            };
            let result = instance.call(input, &self.limits);
            fuel = self.limits.fuel_for(input).saturating_sub(instance.fuel_left());
            result
        };
        let result = catch_unwind(AssertUnwindSafe(run_call)).unwrap_or_else(|_| {
            Err(FunctionFault::new(FunctionFaultKind::Engine, "the engine panicked"))
        });
        if result.is_err() {
            self.drop_instance();
        }
        CallOutcome { result, fuel_used: fuel, new_instance_memory_bytes: new_memory_bytes }
    }
}

fn invalid(reason: &str) -> InvalidModule {
    let printable = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    InvalidModule(printable.take(REASON_CHARACTERS_MAX).collect())
}
