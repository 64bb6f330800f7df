//! What users may rely on, tried through the public client on real processes: a folder for each
//! subject. One program, because each would compile the client anew, and because most tests wait more
//! than they work.

mod access;
mod cluster;
mod consume;
mod contract;
mod examples;
mod gateway;
mod operate;
mod produce;
mod replication;
mod storage;
