//! The client against a fake broker.

mod backpressure;
mod choice;
mod closing;
mod consume;
mod fake;
mod firewall;
mod produce;
mod runtimes;
