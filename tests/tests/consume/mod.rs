//! Receiving: consumer groups, filters, retries, pop and look-ups.

mod attempts;
mod backlog;
mod backoff;
mod cancellation;
mod chaos;
mod filters;
mod groups;
mod lookups;
mod pop;
mod retry;
