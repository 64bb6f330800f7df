//! An instance of a module: its memory, and one call in it.

use crate::FunctionLimits;
use crate::fault::{FunctionFault, FunctionFaultKind};
use crate::input::FunctionInput;
use wasmi::{Memory, Module, Store, StoreLimits, StoreLimitsBuilder, TrapCode, TypedFunc};

pub(crate) const MEMORY_EXPORT: &str = "memory";
pub(crate) const BUFFER_EXPORT: &str = "ringmq_buffer_v1";
pub(crate) const FILTER_EXPORT: &str = "ringmq_filter_v1";
/// Maximum size of a WebAssembly table: the engine's limit on functions per module.
const TABLE_ELEMENTS_MAX: usize = 10_000;
const TABLES_MAX: usize = 4;
const PAGE_BYTES: u64 = 64 << 10;

/// A store with its limits, and the exports that a call needs.
#[derive(Debug)]
pub(crate) struct WasmInstance {
    store: Store<StoreLimits>,
    memory: Memory,
    input_buffer_export: TypedFunc<u32, u32>,
    filter_export: TypedFunc<(u32, u32), i32>,
}

impl WasmInstance {
    pub(crate) fn new(
        module: &Module,
        limits: &FunctionLimits,
    ) -> Result<WasmInstance, FunctionFault> {
        let pages = module.get_export(MEMORY_EXPORT).and_then(|it| Some(it.memory()?.minimum()));
        let bytes = pages.unwrap_or(0).saturating_mul(PAGE_BYTES);
        let max = limits.memory_bytes;
        if bytes > max as u64 {
            let reason = format!(
                "it begins with {bytes} bytes of memory; at most {max} are allowed (function_memory)"
            );
            return Err(FunctionFault::new(FunctionFaultKind::OutOfMemory, reason));
        }
        // A function that saw `memory.grow` fail could go on, and reject a message for lack of memory.
        let limiter = StoreLimitsBuilder::new().trap_on_grow_failure(true).memory_size(max);
        let limiter = limiter.tables(TABLES_MAX).table_elements(TABLE_ELEMENTS_MAX);
        let mut store = Store::new(module.engine(), limiter.build());
        store.limiter(|limiter| limiter);
        // Fuel for the module's start function. AssemblyScript sets up its heap there.
        let fuelled = store.set_fuel(limits.fuel);
        let instance = fuelled.and_then(|()| wasmi::Instance::new(&mut store, module, &[]));
        let instance = instance.map_err(|error| {
            FunctionFault::new(
                FunctionFaultKind::InterfaceViolation,
                format!("it cannot be instantiated: {error}"),
            )
        })?;
        let missing_export = |name: &str, kind: &str| {
            FunctionFault::new(
                FunctionFaultKind::InterfaceViolation,
                format!("it must export `{name}`, {kind}"),
            )
        };
        let memory = instance
            .get_memory(&store, MEMORY_EXPORT)
            .ok_or_else(|| missing_export(MEMORY_EXPORT, "a memory"))?;
        let buffer = instance.get_typed_func(&store, BUFFER_EXPORT);
        let buffer =
            buffer.map_err(|_| missing_export(BUFFER_EXPORT, "a function (i32) -> i32"))?;
        let filter = instance.get_typed_func(&store, FILTER_EXPORT);
        let filter =
            filter.map_err(|_| missing_export(FILTER_EXPORT, "a function (i32, i32) -> i32"))?;
        Ok(WasmInstance { store, memory, input_buffer_export: buffer, filter_export: filter })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory.data_size(&self.store)
    }

    /// What the last call has left of its fuel.
    pub(crate) fn fuel_left(&self) -> u64 {
        self.store.get_fuel().unwrap_or(0)
    }

    pub(crate) fn call(
        &mut self,
        input: &FunctionInput,
        limits: &FunctionLimits,
    ) -> Result<Option<bool>, FunctionFault> {
        let fuel = limits.fuel_for(input);
        let bytes = input.bytes().len() as u32;
        let failed = |error: wasmi::Error| match error.as_trap_code() {
            Some(TrapCode::OutOfFuel) => {
                let reason = format!("it ran out of fuel, which was {fuel} (function_fuel)");
                FunctionFault::new(FunctionFaultKind::OutOfFuel, reason)
            }
            Some(TrapCode::GrowthOperationLimited) => {
                let max = limits.memory_bytes;
                let reason = format!("it needs more than {max} bytes of memory (function_memory)");
                FunctionFault::new(FunctionFaultKind::OutOfMemory, reason)
            }
            Some(TrapCode::UnreachableCodeReached) => FunctionFault::new(
                FunctionFaultKind::Trap,
                "it panicked or aborted (trap: unreachable)",
            ),
            _ => FunctionFault::new(FunctionFaultKind::Trap, format!("it trapped: {error}")),
        };
        self.store.set_fuel(fuel).map_err(failed)?;
        let at = self.input_buffer_export.call(&mut self.store, bytes).map_err(failed)?;
        self.memory.write(&mut self.store, at as usize, input.bytes()).map_err(|_| {
            let reason =
                format!("`{BUFFER_EXPORT}` returned a place where {bytes} bytes do not fit");
            FunctionFault::new(FunctionFaultKind::InterfaceViolation, reason)
        })?;
        match self.filter_export.call(&mut self.store, (at, bytes)).map_err(failed)? {
            0 => Ok(Some(false)),
            1 => Ok(Some(true)),
            2 => Ok(None),
            // The value may be a part of the message, and every user sees the reasons of faults.
            _ => Err(FunctionFault::new(
                FunctionFaultKind::InterfaceViolation,
                format!("`{FILTER_EXPORT}` must return 0, 1 or 2"),
            )),
        }
    }
}
