//! Replica sets: what is acknowledged survives its master.

mod candidates;
mod promoted;
mod replicas;
mod slave_readers;
