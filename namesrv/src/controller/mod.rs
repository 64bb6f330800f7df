//! The controller: which broker of a set leads. Three name servers agree on it.
//!
//! [`ringmq_rules`] decides, without I/O. This module is the Raft group around it:
//!
//! - [`store`]: the Raft log and its snapshot on disk. [`types`]: what the Raft library needs;
//! - [`node`]: the running controller. `health`: whether it commits. `restore`: a lost snapshot;
//! - `group`: how name servers find together. `peers`: what they say to each other, over a `link`;
//! - `requests`: the requests of brokers and operators. `admission`: which brokers may register.

pub(crate) mod admission;
mod group;
mod health;
mod link;
pub mod node;
mod peers;
pub(crate) mod requests;
mod restore;
pub mod store;
pub mod types;
