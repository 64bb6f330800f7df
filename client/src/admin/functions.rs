//! Filter functions: WebAssembly modules that SQL92 filters call.

use super::Admin;
use super::fan_out::{FanOutRequest, is_no_response, new_change_id, time_of_change};
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, ResponseFrame, TableBuilder};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::types::{BrokerStatus, Queue};
use data_encoding::HEXLOWER;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringmq_schema::function as wire;
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::HOME_SHARD;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

const LIST: &str = "list functions";

/// The newest version of a filter function. The counters are sums over the masters that are online,
/// since the deploy or since their start.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Function {
    /// The name by which filters call the function.
    pub name: String,
    /// SHA-256 of the WebAssembly module, in hexadecimal.
    pub sha256: String,
    /// Size of the module.
    pub bytes: u64,
    /// The user who deployed it, if access control was on.
    pub deployed_by: Option<String>,
    /// When this version was deployed.
    pub deployed_at: SystemTime,
    /// All calls. A message can cause several.
    pub calls: u64,
    /// Calls that returned TRUE.
    pub matches: u64,
    /// Calls that failed. They counted as matches.
    pub faults: u64,
    /// Fuel that the calls used.
    pub fuel: u64,
    /// The last call that failed.
    pub last_fault: Option<FunctionFault>,
    /// Online brokers that do not run this version: they have another or none, may have missed a deploy, or
    /// have `functions = "off"`.
    pub missing_on: Vec<String>,
    /// Brokers where it runs on a shard whose `function_share` is more than half used.
    pub throttled_on: Vec<String>,
}

/// A call of a filter function that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FunctionFault {
    /// The cause of the failure.
    pub reason: String,
    /// Time since the call failed.
    pub ago: Duration,
    /// Queue and offset of the message, if the user may list its topic.
    pub message: Option<(Queue, u64)>,
}

impl Admin {
    /// Deploys a filter function, or replaces the one of this name. `wasm` is a WebAssembly module in
    /// binary format. Only for administrators.
    ///
    /// When it returns, all brokers that are online filter with this version. One that is offline
    /// calls no function until it has got this version from them. A module that one broker rejects
    /// is deployed on none.
    pub async fn deploy_function(&self, name: &str, wasm: &[u8]) -> Result<()> {
        let operation = "deploy function";
        if wasm.len() > FUNCTION_BYTES_MAX {
            let text = format!(
                "{} bytes in the module; max_function_bytes allows 256 KiB by default, and never \
                 more than {FUNCTION_BYTES_MAX} bytes",
                wasm.len()
            );
            return Err(Error::invalid(operation, text).on(name));
        }
        self.deploy_or_delete_function(operation, name, Some(wasm)).await
    }

    /// Deletes a filter function. Only for administrators. Without `force`, it fails while a connected
    /// consumer calls the function. Such consumers wait until it is deployed again, and skip nothing.
    pub async fn delete_function(&self, name: &str, force: bool) -> Result<()> {
        let operation = "delete function";
        if let Some(text) = self.function_name_error(vec![name.to_owned()], Vec::new()).await {
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(name));
        }
        let mut callers = BTreeSet::new();
        for client in if force { Vec::new() } else { self.clients().await? } {
            for it in client.subscriptions {
                if Filter::sql(&it.filter).functions().iter().any(|called| called == name) {
                    callers
                        .insert(it.group.map_or(client.name.clone(), |it| format!("group {it}")));
                }
            }
        }
        if !callers.is_empty() {
            let text = format!("it is in use by {}", Vec::from_iter(callers).join(", "));
            return Err(Error::invalid(operation, text).on(name));
        }
        self.deploy_or_delete_function(operation, name, None).await
    }

    /// Returns the filter functions, sorted by name.
    pub async fn functions(&self) -> Result<Vec<Function>> {
        self.collect_functions(self.masters(LIST).await?).await
    }

    /// Returns the module of a filter function. Only for administrators.
    pub async fn function_module(&self, name: &str) -> Result<Vec<u8>> {
        for master in self.masters(LIST).await? {
            let response = self.query_functions(&master.broker, HOME_SHARD, Some(name)).await?;
            if let Some(wasm) = response.read::<wire::ListFunctionsAnswer<'_>>(LIST)?.wasm() {
                return Ok(wasm.bytes().to_vec());
            }
        }
        Err(Error::new(ErrorKind::NotFound, "get function", "there is no such function").on(name))
    }

    /// Like [`Filter::check`], and also fails if the filter calls a function that no broker has, or
    /// has the name of a function without parentheses as a condition.
    /// Consumers do this when they start. While a broker does not respond, every name passes.
    pub async fn check_filter(&self, filter: &Filter) -> Result<()> {
        filter.check()?;
        self.check_functions(vec![filter]).await
    }

    /// Fails if it is certain that a filter calls a missing function, or names one without calling it.
    pub(crate) async fn check_functions(&self, filters: Vec<&Filter>) -> Result<()> {
        let called = filters.iter().flat_map(|it| it.functions()).collect();
        let bare = filters.iter().flat_map(|it| it.bare_names.to_vec()).collect();
        let mistake = self.function_name_error(called, bare).await;
        mistake.map_or(Ok(()), |text| Err(Error::new(ErrorKind::BadFilter, "subscribe", text)))
    }

    /// Returns an error text if no master has one of `called_names` as a function, or if one of `uncalled_names` is
    /// a function. `None` also if that cannot be determined.
    fn function_name_error(
        &self,
        mut called_names: Vec<String>,
        uncalled_names: Vec<String>,
    ) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            called_names.first().or(uncalled_names.first())?;
            let masters = self.masters(LIST).await.ok()?;
            let mut pending = FuturesUnordered::new();
            for master in &masters {
                pending.push(self.query_functions(&master.broker, HOME_SHARD, None));
            }
            let mut known = BTreeSet::new();
            while let Some(response) = pending.next().await {
                let response = response.ok()?;
                let table = response.read::<wire::ListFunctionsAnswer<'_>>(LIST).ok()?;
                known
                    .extend(table.functions().into_iter().flatten().map(|it| it.name().to_owned()));
                if let Some(name) = uncalled_names.iter().find(|name| known.contains(*name)) {
                    return Some(format!(
                        "{name} is a function: write `{name}()` to call it, or `{name} = TRUE` for the property"
                    ));
                }
                called_names.retain(|name| !known.contains(name));
                // The other brokers are not waited for.
                called_names.first()?;
            }
            let known =
                if known.is_empty() { "none".to_owned() } else { Vec::from_iter(known).join(", ") };
            Some(format!(
                "there is no function {}; deployed functions: {known}",
                called_names.first()?
            ))
        })
    }

    fn deploy_or_delete_function<'a>(
        &'a self,
        operation: &'static str,
        name: &'a str,
        wasm: Option<&'a [u8]>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let checked = ringmq_filter::check_function_name(name);
            checked.map_err(|error| Error::invalid(operation, error).on(name))?;
            let masters = self.masters(operation).await?;
            let brokers: Vec<&str> = masters.iter().map(|master| &*master.broker).collect();
            let request = FanOutRequest::new(Opcode::ChangeFunction, operation, name);
            let change = new_change_id();
            let deletes = wasm.is_none();
            let build = |dry_run| {
                move |fbb: &mut TableBuilder| {
                    let name = Some(fbb.create_string(name));
                    let wasm = wasm.map(|wasm| fbb.create_vector(wasm));
                    let args = wire::ChangeFunctionArgs { name, wasm, deletes, change, dry_run };
                    wire::ChangeFunction::create(fbb, &args)
                }
            };
            // A module that one broker accepts propagates to all, so each can reject it in a dry
            // run first.
            if !deletes
                && brokers.len() > 1
                && let Err(error) = self.fan_out(request, &brokers, build(true)).await
                && !is_no_response(error.kind())
            {
                return Err(error);
            }
            self.fan_out(request, &brokers, build(false)).await?;
            // A broker that has registered meanwhile may have synced with the others too early.
            let later = self.masters(operation).await?;
            let later = later.iter().filter(|it| {
                !masters
                    .iter()
                    .any(|known| known.instance == it.instance && known.broker == it.broker)
            });
            let later: Vec<&str> = later.map(|master| &*master.broker).collect();
            self.fan_out(request, &later, build(false)).await.map(drop)
        })
    }

    /// Lists the functions of one shard.
    async fn query_functions(
        &self,
        broker: &str,
        shard: u16,
        wasm_of: Option<&str>,
    ) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::ListFunctions, LIST).shard(shard);
        let pending = self.call_broker(broker, request, |fbb| {
            let wasm_of = wasm_of.map(|name| fbb.create_string(name));
            wire::ListFunctions::create(fbb, &wire::ListFunctionsArgs { wasm_of })
        });
        pending.await.map_err(|error| error.on(broker))
    }

    fn collect_functions(
        &self,
        masters: Vec<BrokerStatus>,
    ) -> BoxFuture<'_, Result<Vec<Function>>> {
        Box::pin(async move {
            let mut brokers = Vec::new();
            let mut pending = Vec::new();
            for master in &masters {
                for shard in 0..master.shards {
                    brokers.push(&*master.broker);
                    pending.push(self.query_functions(&master.broker, shard, None));
                }
            }
            let responses = try_join_all(pending).await?;
            let mut shards = Vec::new();
            for (broker, response) in brokers.into_iter().zip(&responses) {
                shards.push((broker, response.read::<wire::ListFunctionsAnswer<'_>>(LIST)?));
            }
            let mut all: Vec<_> =
                shards.iter().filter_map(|(_, table)| table.functions()).flatten().collect();
            all.sort_by_key(wire::Function::changed);
            let newest: BTreeMap<_, _> = all.into_iter().map(|it| (it.name(), it)).collect();
            Ok(newest.into_values().map(|newest| aggregate_stats(newest, &shards)).collect())
        })
    }
}

/// Sums the shards' statistics for one version of a function. The shards of a broker must be
/// adjacent.
fn aggregate_stats(
    newest: wire::Function<'_>,
    shards: &[(&str, wire::ListFunctionsAnswer<'_>)],
) -> Function {
    let mut total = Function {
        name: newest.name().to_owned(),
        sha256: HEXLOWER.encode(newest.sha256().bytes()),
        bytes: newest.bytes().into(),
        deployed_by: newest.deployed_by().filter(|user| !user.is_empty()).map(str::to_owned),
        deployed_at: time_of_change(newest.changed()),
        calls: 0,
        matches: 0,
        faults: 0,
        fuel: 0,
        last_fault: None,
        missing_on: Vec::new(),
        throttled_on: Vec::new(),
    };
    for &(broker, table) in shards {
        let mut all = table.functions().filter(|_| !table.disabled()).into_iter().flatten();
        let here = all.find(|it| it.name() == newest.name());
        let Some(here) = here.filter(|it| it.sha256().bytes() == newest.sha256().bytes()) else {
            total.missing_on.push(broker.to_owned());
            continue;
        };
        total.calls += here.calls();
        total.matches += here.matches();
        total.faults += here.faults();
        total.fuel += here.fuel();
        if here.calls() > 0 && table.saturated() {
            total.throttled_on.push(broker.to_owned());
        }
        let fault = here.fault().map(|reason| FunctionFault {
            reason: reason.to_owned(),
            ago: Duration::from_millis(here.fault_age_ms()),
            message: here
                .fault_topic()
                .map(|topic| (Queue::new(topic, broker, here.fault_queue()), here.fault_offset())),
        });
        total.last_fault = total.last_fault.into_iter().chain(fault).min_by_key(|fault| fault.ago);
    }
    total.missing_on.dedup();
    total.throttled_on.dedup();
    total
}
