//! Consumer groups: membership, queue assignment and committed offsets.

pub(crate) mod admin;
mod assignment;
mod averagely;
mod backlog;
mod client_rebalance;
pub(crate) mod commit;
pub(crate) mod dead_letters;
pub(crate) mod expiries;
mod filter_updates;
mod filters;
mod gaps;
mod gateways;
pub(crate) mod heartbeat;
mod join_window;
pub(crate) mod lag;
mod leases;
pub(crate) mod leaving;
mod locks;
mod long_poll;
pub(crate) mod members;
pub(crate) mod progress;
pub(crate) mod retry;
pub(crate) mod settings;
mod splits;
pub(crate) mod start_offsets;
mod start_times;
pub(crate) mod subscriptions;
