//! The same client without async, for scripts and for bindings to other languages.
//!
//! Types and methods have the names, arguments and errors of the async ones in [`ringmq`](crate),
//! and wait on the calling thread. Each [`Client`] has a thread of its own for background work.
//!
//! ```toml
//! ringmq = { path = "../ringmq/client", features = ["blocking"] }
//! ```
//!
//! ```rust,no_run
//! use ringmq::blocking::Client;
//! use ringmq::{Filter, Message, TopicSpec};
//! use std::time::Duration;
//!
//! fn main() -> ringmq::Result<()> {
//!     let client = Client::connect("127.0.0.1:9876")?;
//!     client.admin().create_topic(TopicSpec::new("orders"))?;
//!     let billing = client.simple_consumer("billing").subscribe("orders", Filter::all()).build()?;
//!
//!     let producer = client.producer("shop").build()?;
//!     let receipt = producer.send(Message::new("orders", "a book"))?;
//!     println!("stored in queue {}", receipt.queue.id);
//!
//!     for message in billing.receive(32, Duration::from_secs(5))? {
//!         println!("bill {}", String::from_utf8_lossy(message.body()));
//!         message.ack()?;
//!     }
//!     client.shutdown(Duration::from_secs(5))
//! }
//! ```
//!
//! Async code must not block. There, calls that wait return an error of kind
//! [`Invalid`](crate::ErrorKind::Invalid); use [`ringmq::Client`](crate::Client) or `spawn_blocking`.

mod access;
mod admin;
mod client;
mod consumer;
mod macros;
mod producer;
mod runtime;
mod simple;
#[cfg(test)]
mod tests;

pub use access::GroupAccess;
pub use admin::Admin;
pub use client::{Client, ClientBuilder};
pub use consumer::{PullConsumer, PullConsumerBuilder, PushConsumer, PushConsumerBuilder};
pub use producer::{Delivery, Producer, ProducerBuilder, Transaction};
pub use simple::{Messages, Received, SimpleConsumer, SimpleConsumerBuilder};
