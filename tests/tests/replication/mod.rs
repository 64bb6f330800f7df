//! Replica sets: what is acknowledged survives its master.

mod promoted;
mod replicas;
mod slave_readers;
