//! The client against a fake broker.

mod choice;
mod consume;
mod fake;
mod firewall;
mod produce;
