//! Receiving: consumer groups, filters, retries, pop and look-ups.

mod attempts;
mod backlog;
mod backoff;
mod cancellation;
mod chaos;
mod filters;
mod functions;
mod groups;
mod lookups;
mod pop;
mod priority;
pub(crate) mod rate_limits;
mod responders;
mod retry;
