//! The machine that runs a simulated shard.

pub(crate) mod recovery;
