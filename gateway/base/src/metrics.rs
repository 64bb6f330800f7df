//! Metrics of a gateway, and the listener for metrics and health checks.

use super::GatewayBase;
use super::drops::{DroppedMessageCounters, Protocol};
use super::readiness::Readiness;
use super::stalls::RuntimeStallMonitor;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use ringmq_service::http::{self, StatusReporter};
use std::collections::BTreeMap;
use std::fmt;
use std::mem::DropGuard;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The counters and gauges of a gateway, since it started.
#[derive(Debug, Default)]
pub struct GatewayMetrics {
    /// Open connections, of each protocol.
    pub remoting_connections: AtomicU64,
    pub grpc_connections: AtomicU64,
    pub mqtt_connections: AtomicU64,
    pub amqp_connections: AtomicU64,
    pub http_connections: AtomicU64,
    /// Messages of MQTT clients that were stored.
    pub mqtt_in: AtomicU64,
    /// Messages of MQTT clients that were rejected or could not be stored.
    pub mqtt_rejected: AtomicU64,
    /// Messages sent to MQTT clients.
    pub mqtt_out: AtomicU64,
    /// Messages that were read from the log for clients that resumed a session or lagged.
    pub mqtt_reread_from_log: AtomicU64,
    /// Messages that map to no MQTT topic, and so are not visible to MQTT clients.
    pub messages_without_mqtt_topic: AtomicU64,
    /// Sessions of MQTT clients that continued on a new connection.
    pub mqtt_sessions_resumed: AtomicU64,
    /// Messages of AMQP clients that were stored.
    pub amqp_in: AtomicU64,
    /// Messages of AMQP clients that were rejected or could not be stored.
    pub amqp_rejected: AtomicU64,
    /// Messages sent to AMQP clients.
    pub amqp_out: AtomicU64,
    /// When the certificate expires, in seconds since 1970.
    certificate_expiry: AtomicU64,
    /// The part of `buffer_bytes_max` that is in use.
    reserved_bytes: AtomicU64,
    /// Responses of the HTTP API, by route and status.
    http_requests: Mutex<BTreeMap<(&'static str, u16), u64>>,
    pub drops: DroppedMessageCounters,
    pub stalls: RuntimeStallMonitor,
}

impl GatewayMetrics {
    pub fn count_http_request(&self, route: &'static str, status: u16) {
        let mut counts = self.http_requests.lock().expect("nothing panics with it locked");
        *counts.entry((route, status)).or_default() += 1;
    }

    /// Counts a connection in one of the gauges, until the result is dropped.
    pub fn count_connection(
        self: &Arc<Self>,
        gauge: fn(&GatewayMetrics) -> &AtomicU64,
    ) -> impl Drop + use<> {
        gauge(self).fetch_add(1, Relaxed);
        let metrics = Arc::clone(self);
        DropGuard::new((), move |()| _ = gauge(&metrics).fetch_sub(1, Relaxed))
    }
}

/// The samples of a metric, each with its labels.
type MetricSamples = Vec<(Vec<(&'static str, String)>, u64)>;

/// Describes one Prometheus metric of gateways.
pub struct MetricDescriptor {
    /// The name, without the `_total` suffix of counters.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// Whether the metric is a counter, and not a gauge.
    pub is_counter: bool,
    /// Reads the value, or one for each set of labels.
    values: fn(&GatewayMetrics) -> MetricSamples,
}

impl fmt::Debug for MetricDescriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// All metrics of gateways.
pub const METRICS: &[MetricDescriptor] = &[
    MetricDescriptor {
        name: "ringmq_gateway_connections",
        help: "Open client connections; the protocol label is remoting, grpc, mqtt, amqp or http.",
        is_counter: false,
        values: |metrics| {
            let GatewayMetrics {
                remoting_connections: remoting,
                grpc_connections: grpc,
                mqtt_connections: mqtt,
                amqp_connections: amqp,
                http_connections: http,
                ..
            } = metrics;
            let all = [
                ("remoting", remoting),
                ("grpc", grpc),
                ("mqtt", mqtt),
                ("amqp", amqp),
                ("http", http),
            ];
            all.map(|(protocol, count)| {
                (vec![("protocol", protocol.to_owned())], count.load(Relaxed))
            })
            .to_vec()
        },
    },
    MetricDescriptor {
        name: "ringmq_certificate_expiry_seconds",
        help: "Expiry time of tls_certificate as a Unix timestamp; 0 if there is none.",
        is_counter: false,
        values: |metrics| vec![(vec![], metrics.certificate_expiry.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_buffer_bytes",
        help: "Bytes of buffer_bytes_max that requests and HTTP responses have reserved.",
        is_counter: false,
        values: |metrics| vec![(vec![], metrics.reserved_bytes.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_http_requests",
        help: "Requests to the HTTP API, by status and route: messages, batch, receive, ack, release, \
               extend, lag, openapi or other.",
        is_counter: true,
        values: |metrics| {
            let counts = metrics.http_requests.lock().expect("nothing panics with it locked");
            let labelled = |(&(route, status), &count): (&(&str, u16), &u64)| {
                (vec![("route", route.to_owned()), ("status", status.to_string())], count)
            };
            counts.iter().map(labelled).collect()
        },
    },
    MetricDescriptor {
        name: "ringmq_gateway_longest_stall_microseconds",
        help: "Longest time for which a connection or a request held a thread of the runtime, in the \
               last one to two minutes. Other clients wait meanwhile.",
        is_counter: false,
        values: |metrics| {
            vec![(vec![], metrics.stalls.longest_recent_stall(Instant::now()).as_micros() as u64)]
        },
    },
    MetricDescriptor {
        name: "ringmq_gateway_messages_dropped",
        help: "Messages that the gateway dropped, by protocol and reason: expired, deleted (before the \
               client read them), corrupt, too_large or unrepresentable (for the client), slow_client \
               or no_member (MQTT with QoS 0), or rejected (and the producer cannot be told).",
        is_counter: true,
        values: |metrics| {
            let labelled = |(protocol, reason, count): (&str, &str, u64)| {
                (vec![("protocol", protocol.to_owned()), ("reason", reason.to_owned())], count)
            };
            metrics.drops.counts().map(labelled).collect()
        },
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_in",
        help: "Messages from MQTT clients that were stored.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.mqtt_in.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_refused",
        help: "Messages from MQTT clients that were rejected or could not be stored.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.mqtt_rejected.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_out",
        help: "Messages sent to MQTT clients.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.mqtt_out.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_dropped",
        help: "Messages not delivered to an MQTT client; ringmq_gateway_messages_dropped_total has the \
               reasons.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.drops.undelivered_message_count(Protocol::Mqtt))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_reread",
        help: "Messages read from the log for MQTT clients that resumed a session or were lagging.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.mqtt_reread_from_log.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_messages_unnamed",
        help: "Messages not visible to MQTT clients because their tag does not match mqtt_topics.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.messages_without_mqtt_topic.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_mqtt_sessions_resumed",
        help: "MQTT sessions resumed on a new connection.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.mqtt_sessions_resumed.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_amqp_messages_in",
        help: "Messages from AMQP clients that were stored.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.amqp_in.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_amqp_messages_refused",
        help: "Messages from AMQP clients that were rejected or could not be stored.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.amqp_rejected.load(Relaxed))],
    },
    MetricDescriptor {
        name: "ringmq_gateway_amqp_messages_out",
        help: "Messages sent to AMQP clients.",
        is_counter: true,
        values: |metrics| vec![(vec![], metrics.amqp_out.load(Relaxed))],
    },
];

#[derive(Debug)]
struct GatewayCollector(Arc<GatewayMetrics>);

impl Collector for GatewayCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for MetricDescriptor { name, help, is_counter, values } in METRICS {
            let kind = if *is_counter { MetricType::Counter } else { MetricType::Gauge };
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            let write = |value: u64, metric: MetricEncoder<'_>| match is_counter {
                true => ConstCounter::new(value).encode(metric),
                false => ConstGauge::new(value as i64).encode(metric),
            };
            for (labels, value) in values(&self.0) {
                if labels.is_empty() {
                    write(value, metric)?;
                    break;
                }
                write(value, metric.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

struct GatewayStatusReporter {
    base: Arc<GatewayBase>,
    readiness: watch::Receiver<Readiness>,
}

impl StatusReporter for GatewayStatusReporter {
    fn metrics(&self) -> Result<String, fmt::Error> {
        let metrics = Arc::clone(&self.base.metrics);
        let expiry =
            self.base.tls.configured_certificate().map_or(0, |tls| tls.certificate_expiry_unix_s());
        metrics.certificate_expiry.store(expiry.unsigned_abs(), Relaxed);
        metrics.reserved_bytes.store(self.base.budget.reserved_bytes() as u64, Relaxed);
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(GatewayCollector(metrics)));
        encode(&mut text, &registry).map(|()| text)
    }

    fn readiness(&self) -> Result<String, String> {
        if self.base.is_stopping() {
            return Err("stopping".to_owned());
        }
        self.readiness.borrow().clone()
    }
}

/// Serves `/metrics`, `/healthz` and `/readyz` until the task is ended.
pub async fn serve(
    listener: TcpListener,
    base: Arc<GatewayBase>,
    readiness: watch::Receiver<Readiness>,
) {
    let tls = base.tls.configured_certificate().filter(|_| base.config.tls_required).cloned();
    let token = base.metrics_token;
    http::serve(listener, tls, token, Arc::new(GatewayStatusReporter { base, readiness })).await;
}
