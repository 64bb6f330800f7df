//! What operators see and use: the dashboard, lists of clients, containers.

mod canaries;
mod capacity;
mod clients;
mod containers;
pub(crate) mod dashboard;
pub(crate) mod dashboard_access;
mod dashboard_changes;
mod dashboard_messages;
mod dashboard_sizes;
mod dead_letters;
mod failing_groups;
mod forget;
mod health;
mod lag;
mod mixed_versions;
mod mock_broker;
mod operator;
mod operator_cli;
mod partial_results;
mod purge;
mod racks;
