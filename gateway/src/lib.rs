//! Lets unmodified clients of RocketMQ, MQTT and JMS use a RingMQ cluster, and serves its HTTP API.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! A gateway is a proxy: it speaks RocketMQ's two protocols, MQTT and AMQP 1.0 with those clients,
//! and is an ordinary client of the brokers. It keeps nothing on disk, so any number of them can
//! run, and one can be replaced at any time. `docs/clients/rocketmq.md`, `docs/clients/mqtt.md` and
//! `docs/clients/jms.md` say what works.
//!
//! | in `gateway/` | |
//! |---|---|
//! | `src/server.rs` | listeners and background tasks; it alone knows all protocols |
//! | `rocketmq/`, `mqtt/`, `amqp/`, `http/` | one crate for each protocol, with its own state. None imports another |
//! | `base/` | what they build on: settings, the client of the cluster, users, sockets, TLS, metrics |
//! | `mirror/` | reads a RocketMQ cluster for `ringmq mirror`; no gateway links it |

pub mod program;
mod server;

pub use ringmq_gateway_base::metrics::{METRICS, MetricDescriptor};
pub use ringmq_gateway_base::{AdvertisedAddress, Config, MqttOrder};
pub use server::{RunningGateway, run, start};
