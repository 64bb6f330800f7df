//! The client against a fake broker.

mod backpressure;
mod broker_selection;
mod closing;
mod consume;
mod fake;
mod firewall;
mod order;
mod produce;
mod runtimes;
mod support;
