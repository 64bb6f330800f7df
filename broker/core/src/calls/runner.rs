//! The functions that a shard has loaded, their instances and their counters.

use crate::config::FilterFunctionConfig;
use crate::peer::{FunctionModule, QueueId};
use ringmq_filter::FunctionCall;
use ringmq_function::{
    FunctionFault, FunctionFaultKind, FunctionInput, InputBody, InputMessage, InvalidModule,
    WasmFunction,
};
use ringmq_schema::message;
use ringmq_schema::record::RecordHeader;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Translating a byte of a module counts as this much fuel.
const FUEL_PER_MODULE_BYTE: u64 = 32;
/// Copying or zeroing this many bytes counts as 1 fuel. Each decompressed byte counts as 1.
const COPIED_BYTES_PER_FUEL: u64 = 8;

/// Statistics of a filter function on one shard, since its deploy or the start of the broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterFunctionStats {
    /// Name of the function.
    pub name: String,
    /// Total number of calls.
    pub calls: u64,
    /// Calls that returned TRUE.
    pub matches: u64,
    /// Failed calls, for each of [`FunctionFaultKind::ALL`].
    pub faults: [u64; FunctionFaultKind::ALL.len()],
    /// Fuel that the calls used.
    pub fuel: u64,
    /// The last failed call.
    pub last_fault: Option<LastFunctionFault>,
}

/// The last failed call of a filter function, and the message it was called for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastFunctionFault {
    /// What went wrong.
    pub reason: String,
    /// Time of the call, in `Now::mono_us`.
    pub at_us: u64,
    /// Name of the topic, if it still exists.
    pub topic: Option<String>,
    /// The queue of the message.
    pub queue: QueueId,
    /// The offset of the message.
    pub offset: u64,
}

/// The running turn: a period in which one request may call filter functions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FilterFunctionTurn {
    /// Digest of the shard's functions. An expression that was bound with another digest may not
    /// call them.
    pub(crate) functions_digest: u64,
    pub(crate) now_us: u64,
    /// Work units that filters have used in this turn.
    pub(crate) work_units_used: u32,
}

#[derive(Debug)]
struct LoadedFunction {
    module: Arc<FunctionModule>,
    /// Another broker, or another release, may have accepted a module that this one rejects.
    function: Result<WasmFunction, InvalidModule>,
    /// Sequence number of its last call, for LRU eviction.
    last_call_sequence: u64,
    usage: FilterFunctionStats,
}

/// Loads a function on its first call, and keeps it until it is replaced or deleted.
#[derive(Debug, Default)]
pub(crate) struct FunctionRunner {
    pub(crate) turn: Option<FilterFunctionTurn>,
    config: FilterFunctionConfig,
    loaded: BTreeMap<String, LoadedFunction>,
    input: FunctionInput,
    calls: u64,
}

impl FunctionRunner {
    pub(crate) fn new(config: FilterFunctionConfig) -> FunctionRunner {
        FunctionRunner { config, ..FunctionRunner::default() }
    }

    /// Frees the functions that were replaced or deleted. Called before each turn.
    pub(crate) fn retain_current<'a>(
        &mut self,
        current: impl Fn(&str) -> Option<&'a Arc<FunctionModule>>,
    ) {
        self.loaded
            .retain(|name, it| current(name).is_some_and(|now| now.sha256 == it.module.sha256));
    }

    /// The counters of this version of a function.
    pub(crate) fn usage(&self, name: &str, module: &FunctionModule) -> FilterFunctionStats {
        let loaded = self.loaded.get(name).filter(|it| it.module.sha256 == module.sha256);
        let usage = loaded.map(|it| it.usage.clone()).unwrap_or_default();
        FilterFunctionStats { name: name.to_owned(), ..usage }
    }

    /// Calls a function for a message. Returns the result, and the cost in fuel with all preparation.
    pub(crate) fn call(
        &mut self,
        call: &FunctionCall,
        module: &Arc<FunctionModule>,
        header: &RecordHeader,
        message: message::Message<'_>,
    ) -> (Result<Option<bool>, FunctionFaultKind>, u64) {
        let mut cost = 0;
        let loaded = match self.loaded.get_mut(&call.name) {
            Some(loaded) => loaded,
            None => {
                cost += module.wasm.len() as u64 * FUEL_PER_MODULE_BYTE;
                let function = WasmFunction::new(&module.wasm, self.config.call_limits);
                let module = Arc::clone(module);
                let usage = FilterFunctionStats::default();
                self.loaded.entry(call.name.clone()).or_insert(LoadedFunction {
                    module,
                    function,
                    last_call_sequence: 0,
                    usage,
                })
            }
        };
        let usage = &mut loaded.usage;
        let mut has_new_instance = false;
        let function = loaded.function.as_mut();
        let function = function
            .map_err(|reason| FunctionFault::new(FunctionFaultKind::Engine, reason.to_string()));
        let result = function.and_then(|function| {
            let body_bytes = function.reads_body().then_some(self.config.call_limits.body_bytes);
            write_input(&mut self.input, call, header, message, body_bytes, &mut cost)?;
            has_new_instance = !function.has_instance();
            let outcome = function.call(&self.input);
            let copied = self.input.bytes().len() + outcome.new_instance_memory_bytes;
            cost += outcome.fuel_used + copied as u64 / COPIED_BYTES_PER_FUEL;
            usage.fuel += outcome.fuel_used;
            outcome.result
        });
        self.calls += 1;
        loaded.last_call_sequence = self.calls;
        usage.calls += 1;
        usage.matches += u64::from(result == Ok(Some(true)));
        let result = result.map_err(|FunctionFault { kind, reason }| {
            usage.faults[kind as usize] += 1;
            let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            let at_us = self.turn.map_or(0, |turn| turn.now_us);
            let offset = header.offset.get();
            usage.last_fault =
                Some(LastFunctionFault { reason, at_us, topic: None, queue, offset });
            kind
        });
        if has_new_instance {
            self.evict_lru_instance();
        }
        (result, cost)
    }

    /// Drops the least recently used instance if there are too many.
    fn evict_lru_instance(&mut self) {
        let all = self
            .loaded
            .values_mut()
            .filter_map(|it| Some((it.last_call_sequence, it.function.as_mut().ok()?)));
        let instances: Vec<_> = all.filter(|(_, function)| function.has_instance()).collect();
        if instances.len() > self.config.instances_max
            && let Some((_, oldest)) = instances.into_iter().min_by_key(|(used, _)| *used)
        {
            oldest.drop_instance();
        }
    }
}

/// `body_bytes` is the longest body that the function sees; `None`: it reads no bodies.
fn write_input(
    input: &mut FunctionInput,
    call: &FunctionCall,
    header: &RecordHeader,
    message: message::Message<'_>,
    body_bytes: Option<usize>,
    cost: &mut u64,
) -> Result<(), FunctionFault> {
    let stored = message.body().map(|body| body.bytes()).unwrap_or_default();
    let unpacked = body_bytes
        .map(|max| (ringmq_compression::decompress(header.flags.get(), stored, max), max));
    let body = match &unpacked {
        None => InputBody::NotRequested,
        Some((Ok(None), max)) => InputBody::with_limit(stored, *max),
        Some((Ok(Some(body)), _)) => {
            *cost += body.len() as u64;
            InputBody::Complete(body)
        }
        Some((Err(ringmq_compression::Error::TooLong { bytes, .. }), _)) => {
            InputBody::TooLong(*bytes)
        }
        Some((Err(error), max)) => {
            *cost += *max as u64;
            return Err(FunctionFault::new(
                FunctionFaultKind::UnusableMessage,
                format!("the message is unreadable: {error}"),
            ));
        }
    };
    let message = InputMessage {
        born_ms: header.born_ms.get(),
        store_ms: header.store_ms.get(),
        attempts: header.attempts.get().into(),
        tag: message.tag(),
        keys: message.keys().into_iter().flatten(),
        message_group: message.group(),
        properties: message.properties().into_iter().flatten().map(|it| (it.key(), it.value())),
        body,
    };
    input.encode(&call.arguments, message)
}
