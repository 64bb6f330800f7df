//! Binds SQL filters to the shard's functions, and decides which requests may queue to call them.
//!
//! Invariant: a shard that may have missed a deploy calls nothing, because an older version could skip
//! messages that the newest one matches.

use crate::calls::runner::FilterFunctionStats;
use crate::calls::wait_queue::ENQUEUES_MAX;
use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::filter::split::SplitFilter;
use crate::position::LogPosition;
use crate::request::{RequestError, request_error};
use ringmq_schema::error::Status;
use std::rc::Rc;

impl ShardContext {
    /// Records whether a master has confirmed with the other brokers that it missed no deploy.
    pub(crate) fn set_deploys_confirmed(&mut self, is_confirmed: bool) {
        self.functions_confirmed_from = match is_confirmed {
            true => self.functions_confirmed_from.min(self.log.first_unwritten_position()),
            false => LogPosition::MAX,
        };
    }

    /// Whether the shard has missed no deploy.
    pub(crate) fn has_all_function_deploys(&self) -> bool {
        self.functions_confirmed_from.0 <= self.log.appended()
    }

    /// Whether the shard may call its filter functions.
    pub(crate) fn may_call_functions(&self) -> bool {
        let config = &self.config.functions;
        config.is_enabled && (self.has_all_function_deploys() || !config.needs_confirmed_deploys)
    }

    /// Binds a filter to the current versions of its functions. Fails with the name of one that
    /// cannot be called.
    pub(crate) fn try_bind_filter(&self, filter: MessageFilter) -> Result<MessageFilter, String> {
        let sql = match &filter {
            MessageFilter::Sql(sql) if !sql.calls().is_empty() => sql,
            MessageFilter::Split(it) => {
                let bound =
                    it.subscription.clone().map(|it| self.try_bind_filter(it)).transpose()?;
                let bound = SplitFilter { rule: Rc::clone(&it.rule), subscription: bound };
                return Ok(MessageFilter::Split(Rc::new(bound)));
            }
            _ => return Ok(filter),
        };
        let functions = self.state.registry.functions();
        let modules = sql.calls().iter().map(|call| {
            let module = functions.module(&call.name).filter(|_| self.may_call_functions());
            module.cloned().ok_or_else(|| call.name.clone())
        });
        let modules = modules.collect::<Result<_, _>>()?;
        Ok(MessageFilter::Sql(Rc::new(sql.bind(
            modules,
            functions.digest(),
            Rc::clone(&self.function_runner),
        ))))
    }

    /// Binds a consumer's filter. A missing function is a retriable error, because `BadFilter`
    /// would stop the consumer.
    pub(crate) fn bind_filter(
        &mut self,
        filter: MessageFilter,
    ) -> Result<MessageFilter, RequestError> {
        self.try_bind_filter(filter).map_err(|name| {
            self.metrics.function_missing += 1;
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
            request_error(Status::NotReady, text).with_retry_after_ms(500)
        })
    }

    /// Whether a fetch or pop that has been queued this often may wait for another turn.
    pub(crate) fn may_queue_for_functions(&self, times_queued: u8) -> bool {
        times_queued < ENQUEUES_MAX && !self.stopping
    }

    /// The counters of each function, sorted by name.
    pub(crate) fn function_usage(&self) -> Vec<FilterFunctionStats> {
        let registry = &self.state.registry;
        let runner = self.function_runner.borrow();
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
