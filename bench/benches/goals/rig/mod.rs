//! What subjects are measured with: server processes, the bare client, a shard without I/O, the raw
//! disk and a cold page cache.

pub mod allocator;
pub mod bed;
pub mod cold;
pub mod consumer;
pub mod cpus;
pub mod java;
pub mod lanes;
pub mod mosquitto;
pub mod mqtt;
pub mod open_loop;
pub mod peers;
pub mod place;
pub mod process;
pub mod raw;
pub mod remoting;
pub mod requests;
pub mod rocketmq;
pub mod server;
pub mod shard;
pub mod traffic;
pub mod wire;
