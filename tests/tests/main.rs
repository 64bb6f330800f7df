//! End-to-end tests of what users may rely on, through the public client on real processes, in a
//! directory for each subject. They are one program, because each would compile the client anew,
//! and because most tests wait more than they work.
#![allow(clippy::unwrap_used)] // A panic fails the test.

mod access;
mod cluster;
mod consume;
mod contract;
mod gateway;
mod operate;
mod produce;
mod replication;
mod storage;
