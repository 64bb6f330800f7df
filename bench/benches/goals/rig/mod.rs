//! The benchmark harness: server processes, the bare client, a shard without I/O, the raw disk and
//! a cold page cache.

pub mod allocator;
pub mod bare_client;
pub mod bench_env;
pub mod consumer;
pub mod cpus;
pub mod java;
pub mod mosquitto;
pub mod mqtt;
pub mod open_loop;
pub mod page_cache;
pub mod peers;
pub mod pipelined;
pub mod process;
pub mod raw_disk;
pub mod remoting;
pub mod requests;
pub mod rocketmq;
pub mod server;
pub mod shard;
pub mod testbed;
pub mod traffic;
