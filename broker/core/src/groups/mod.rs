//! Groups: which member owns which queue, and how far each group has come.

pub(crate) mod admin;
mod assignment;
mod averagely;
pub(crate) mod begin;
pub(crate) mod commit;
mod gateways;
pub(crate) mod heartbeat;
mod joining;
pub(crate) mod lag;
mod leases;
pub(crate) mod leaving;
pub(crate) mod letters;
mod locks;
pub(crate) mod members;
pub(crate) mod progress;
pub(crate) mod retry;
pub(crate) mod settings;
mod sharing;
mod standing;
mod starts;
pub(crate) mod subscriptions;
