//! Lets unmodified clients of RocketMQ, MQTT and JMS use a RingMQ cluster.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! A gateway stands between: it speaks RocketMQ's two protocols, MQTT and AMQP 1.0 with those clients, and
//! is an ordinary client of the brokers. It keeps nothing on disk, so any number of them can run, and one
//! can be replaced at any time. `docs/clients/rocketmq.md`, `docs/clients/mqtt.md` and `docs/clients/jms.md` say what works.
//!
//! | in `src/` | |
//! |---|---|
//! | `server.rs` | listeners and background tasks; it alone knows all protocols |
//! | `rocketmq/`, `mqtt/`, `amqp/` | one protocol each, with its own state. None imports another |
//! | `base/` | what they build on: the client of the cluster, users, sockets, TLS, metrics |

mod amqp;
mod base;
mod config;
#[doc(hidden)]
pub mod fuzzing;
mod mqtt;
pub mod program;
mod rocketmq;
mod server;

pub use base::metrics::{METRICS, Metric};
#[doc(hidden)]
pub use base::{compacted, homes};
pub use config::{Config, MqttOrder};
pub use rocketmq::mirror;
pub use server::{Running, run, start};
