//! Binds expressions to the functions that the shard has, and says who may wait to call them.
//!
//! Invariant: a shard that may have missed a deploy calls nothing, because an older version could skip
//! messages that the newest one matches.

use crate::calls::line::TIMES_MAX;
use crate::calls::runner::FunctionUsage;
use crate::context::Context;
use crate::filter::Filter;
use crate::position::LogPosition;
use crate::request::{Refuse, refuse};
use crate::seam::Memory;
use ringmq_schema::error::Status;
use std::rc::Rc;

impl<M: Memory> Context<M> {
    /// Takes what the runtime of a master has found out from the other brokers.
    pub(crate) fn confirm_functions(&mut self, is_confirmed: bool) {
        self.functions_from = match is_confirmed {
            true => self.functions_from.min(self.log.written_to()),
            false => LogPosition::MAX,
        };
    }

    /// Whether the shard has missed no deploy.
    pub(crate) fn has_confirmed_functions(&self) -> bool {
        self.functions_from.0 <= self.log.appended()
    }

    /// Whether the functions that it has are called.
    pub(crate) fn calls_functions(&self) -> bool {
        let config = &self.config.functions;
        config.is_enabled && (self.has_confirmed_functions() || !config.needs_confirmation)
    }

    /// A filter with the current versions of its functions, or the name of one that cannot be called.
    pub(crate) fn bound(&self, filter: Filter) -> Result<Filter, String> {
        let sql = match &filter {
            Filter::Sql(sql) if !sql.calls().is_empty() => sql,
            _ => return Ok(filter),
        };
        let functions = self.state.registry.functions();
        let modules = sql.calls().iter().map(|call| {
            let module = functions.module(&call.name).filter(|_| self.calls_functions());
            module.cloned().ok_or_else(|| call.name.clone())
        });
        let modules = modules.collect::<Result<_, _>>()?;
        Ok(Filter::Sql(Rc::new(sql.bind(modules, functions.digest(), Rc::clone(&self.runner)))))
    }

    /// The same for a consumer, which waits for a missing function. `BadFilter` would end it.
    pub(crate) fn bind(&mut self, filter: Filter) -> Result<Filter, Refuse> {
        self.bound(filter).map_err(|name| {
            self.figures.function_missing += 1;
            let broker = &self.config.broker;
            let text = match self.config.functions.is_enabled {
                true if self.state.registry.functions().module(&name).is_some() => format!(
                    "{broker} may have missed a deploy of {name}, and calls it when it has reached \
                     the other brokers (confirm_functions)"
                ),
                true => {
                    format!("{broker} has no function {name}: `ringmq function deploy` adds it")
                }
                false => format!("{broker} cannot call {name}: it has functions = \"off\""),
            };
            Refuse { retry_after_ms: 500, ..refuse(Status::NotReady, text) }
        })
    }

    /// Whether a fetch or pop that has been in the line this often may wait for another turn.
    pub(crate) fn may_line_up(&self, times_in_line: u8) -> bool {
        times_in_line < TIMES_MAX && !self.stopping
    }

    /// The counters of each function, sorted by name.
    pub(crate) fn function_usage(&self) -> Vec<FunctionUsage> {
        let (registry, runner) = (&self.state.registry, self.runner.borrow());
        let all = registry.functions().modules().map(|(name, module)| {
            let mut usage = runner.usage(name, module);
            if let Some(fault) = &mut usage.last_fault {
                fault.topic = registry.topic(fault.queue.topic).map(|it| it.settings.name.clone());
            }
            usage
        });
        all.collect()
    }
}
