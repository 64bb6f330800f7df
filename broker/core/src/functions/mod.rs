//! Requests that deploy, delete and list filter functions. `calls/` runs them.
//!
//! Invariant: a module is stored only after it was validated.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, FunctionModule, RegistryChange, RegistryOp};
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::topics::changes::RegistryCoordinator;
use ringmq_access::AclResource;
use ringmq_function::WasmFunction;
use ringmq_schema::error::Status;
use ringmq_schema::function as wire;
use std::sync::Arc;

impl RegistryCoordinator {
    /// Whether some shard does not have this change yet.
    pub(crate) fn is_propagating(&self, change: Option<&RegistryChange>) -> bool {
        change.zip(self.home.as_ref()).is_some_and(|(it, home)| !home.is_durable_on_all(it.version))
    }

    pub(crate) fn change_function(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<wire::ChangeFunction<'_>>(table)?;
        let name = request.name();
        ringmq_filter::check_function_name(name)
            .map_err(|error| request_error(Status::BadName, error.to_string()))?;
        self.check_can_change_on_full_disk(cx)?;
        let registry = &cx.state.registry;
        let known = registry.functions().last_change(name);
        // After the response, every shard must filter with this version.
        if registry.has_staged_function() || self.is_propagating(known) {
            let text = "a function is being changed at this moment";
            return Err(request_error(Status::NotReady, text).with_retry_after_ms(20));
        }
        let known = known.map_or(0, |known| known.origin.changed_stamp);
        if request.change() > 0 && request.change() == known {
            // This change was already synced from another broker.
            cx.respond_ok(reply_to, out);
            return Ok(());
        }
        let module = match (request.wasm(), request.deletes()) {
            (Some(wasm), false) => {
                check_module(cx, name, wasm.bytes())?;
                let user = cx.caller.as_ref().map_or("", |caller| &*caller.user);
                Some(FunctionModule::new(wasm.bytes(), user))
            }
            // An unknown name can be deleted too: this broker may be about to get the function from
            // another.
            (None, true) => None,
            _ => {
                return Err(request_error(Status::BadRequest, "give either a module or `deletes`"));
            }
        };
        if request.dry_run() {
            cx.respond_ok(reply_to, out);
            return Ok(());
        }
        let changed = cx.change_stamp(request.change(), known);
        let origin = DefinitionOrigin {
            created_stamp: 0,
            changed_stamp: changed,
            is_cluster_wide: true,
            has_local_settings: false,
            is_declared: false,
        };
        let change = RegistryOp::Function { name: name.to_owned(), module };
        self.submit_change(cx, origin, change, Some(reply_to), out);
        Ok(())
    }
}

fn check_module(cx: &ShardContext, name: &str, wasm: &[u8]) -> RequestResult {
    let config = &cx.config.functions;
    let functions = cx.state.registry.functions();
    if !config.is_enabled {
        return Err(request_error(
            Status::BadRequest,
            "functions are disabled (functions = \"off\")",
        ));
    }
    let others = functions.modules().filter(|(other, _)| *other != name);
    let (count, total) =
        others.fold((1, wasm.len()), |(count, bytes), (_, it)| (count + 1, bytes + it.wasm.len()));
    for (found, max, what, setting) in [
        (wasm.len(), config.module_bytes, "bytes in the module", "max_function_bytes"),
        (count, config.functions_max, "functions", "max_functions"),
        (total, config.total_bytes, "bytes in all modules", "max_function_total_bytes"),
    ] {
        if found > max {
            let text = format!("{found} {what}; at most {max} are allowed ({setting})");
            return Err(request_error(Status::BadRequest, text));
        }
    }
    cx.check_can_write()?;
    cx.check_capacity(wasm.len())?;
    let checked = WasmFunction::new_with_trial_call(wasm, config.call_limits);
    checked.map(drop).map_err(|reason| {
        request_error(Status::BadRequest, format!("the module is refused: {reason}"))
    })
}

pub(crate) fn list_functions(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::ListFunctions<'_>>(table)?;
    let functions = cx.state.registry.functions();
    let now_us = cx.now.mono_us;
    let wasm = request.wasm_of().and_then(|name| functions.module(name)).cloned();
    let mut rows = Vec::new();
    for ((name, module), mut usage) in functions.modules().zip(cx.function_usage()) {
        if let Some(fault) = &mut usage.last_fault {
            fault.topic.take_if(|topic| !cx.may_list(AclResource::for_topic(topic)));
        }
        let changed = functions.last_change(name).map_or(0, |change| change.origin.changed_stamp);
        rows.push((usage, Arc::clone(module), changed));
    }
    let disabled = !cx.may_call_functions();
    let saturated = cx.function_share.is_saturated(now_us);
    cx.respond(reply_to, out, |fbb| {
        let mut list = Vec::new();
        for (usage, module, changed) in &rows {
            let fault = usage.last_fault.as_ref();
            let place = fault.filter(|it| it.topic.is_some());
            let args = wire::FunctionArgs {
                name: Some(fbb.create_string(&usage.name)),
                sha256: Some(fbb.create_vector(&module.sha256)),
                bytes: module.wasm.len() as u32,
                deployed_by: Some(fbb.create_string(&module.deployed_by)),
                changed: *changed,
                calls: usage.calls,
                matches: usage.matches,
                faults: usage.faults.iter().sum(),
                fuel: usage.fuel,
                fault: fault.map(|it| fbb.create_string(&it.reason)),
                fault_age_ms: fault.map_or(0, |it| now_us.saturating_sub(it.at_us) / 1000),
                fault_topic: place.and_then(|it| Some(fbb.create_string(it.topic.as_ref()?))),
                fault_queue: place.map_or(0, |it| it.queue.queue),
                fault_offset: place.map_or(0, |it| it.offset),
            };
            list.push(wire::Function::create(fbb, &args));
        }
        let functions = Some(fbb.create_vector(&list));
        let wasm = wasm.map(|module| fbb.create_vector(&module.wasm));
        let args = wire::ListFunctionsAnswerArgs { functions, wasm, disabled, saturated };
        wire::ListFunctionsAnswer::create(fbb, &args)
    });
    Ok(())
}
