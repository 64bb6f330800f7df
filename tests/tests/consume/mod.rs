//! Receiving: consumer groups, filters, retries, pop and look-ups.

mod attempts;
mod backlog;
mod backoff;
mod cancellation;
mod chaos;
mod connections;
mod filters;
mod functions;
mod groups;
mod listeners;
mod lookups;
mod pop;
mod priority;
mod progress;
pub(crate) mod rate_limits;
mod responders;
mod retry;
mod slow_broker;
pub(crate) mod support;
mod unflushed;
