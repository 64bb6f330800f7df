//! A broker as a process, through its wire.

mod bad_input;
mod control;
mod serve;
mod wire;
