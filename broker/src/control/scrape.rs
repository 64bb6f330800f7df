//! Encodes the metrics of `metrics.rs` for Prometheus.

use super::metrics::{GroupTopicLagTotal, METRICS, MetricKind, MetricSource};
use super::shared::{ControlPlaneState, PublishedMetrics};
use super::wall_ms;
use hdrhistogram::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use ringmq_core::discard::DiscardReason;
use ringmq_core::{
    DiskReadOwner, FilterFunctionStats, FunctionFaultKind, LATENESS_BOUNDS_MS, MemberLeaveReason,
    UnreadExpiry,
};
use ringmq_service::tls::PeerDialer;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Upper bounds of histogram buckets, in nanoseconds: from a write to memory to a stalled disk.
const BOUNDS_NS: [u64; 18] = [
    50_000,
    100_000,
    150_000,
    200_000,
    300_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    20_000_000,
    50_000_000,
    100_000_000,
    200_000_000,
    500_000_000,
    1_000_000_000,
    2_000_000_000,
    5_000_000_000,
];

/// Maximum number of (group, topic) pairs whose lag one scrape reports.
const LAGS_MAX: usize = 500;

/// Renders the broker's metrics in the Prometheus text format.
pub(crate) struct MetricsExporter {
    registry: Registry,
}

impl MetricsExporter {
    /// Creates the exporter of the broker with this name, whose executors run on `runtime`.
    pub(crate) fn new(
        cluster: &str,
        broker: &str,
        runtime: &'static str,
        shared: Arc<ControlPlaneState>,
        dial: PeerDialer,
    ) -> MetricsExporter {
        let label =
            |name: &'static str, value: &str| (Cow::Borrowed(name), value.to_owned().into());
        let labels =
            [label("cluster", cluster), label("node_type", "broker"), label("node_id", broker)];
        let mut registry = Registry::with_labels(labels.into_iter());
        registry.register_collector(Box::new(BrokerPrometheusCollector { shared, runtime, dial }));
        MetricsExporter { registry }
    }

    pub(crate) fn scrape(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[derive(Debug)]
struct BrokerPrometheusCollector {
    shared: Arc<ControlPlaneState>,
    runtime: &'static str,
    dial: PeerDialer,
}

impl Collector for BrokerPrometheusCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let shards = self.shared.published_metrics();
        let behind = largest_lags(&shards);
        let expiries = join_expiries(&shards);
        let now_ms = wall_ms();
        for metric in METRICS {
            // The encoder appends these suffixes itself.
            let name = metric.name.trim_end_matches("_total").trim_end_matches("_info");
            let kind = match metric.kind {
                MetricKind::Counter => MetricType::Counter,
                MetricKind::Gauge => MetricType::Gauge,
                MetricKind::Histogram => MetricType::Histogram,
                MetricKind::BuildInfo => MetricType::Info,
            };
            let mut out = encoder.encode_descriptor(name, metric.help, None, kind)?;
            match metric.source {
                MetricSource::BrokerGauge(value) => out.encode_gauge(&value(&self.shared))?,
                MetricSource::BrokerCounter(value) => {
                    let value = value(&self.shared).load(Ordering::Relaxed);
                    out.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
                }
                MetricSource::AwaitedPeers => encode_awaited_peers(&mut out, &self.shared)?,
                MetricSource::SlowReplica => encode_slow_replicas(&mut out, &shards)?,
                MetricSource::Certificate => {
                    out.encode_gauge(
                        &self.dial.tls().map_or(0, |tls| tls.certificate_expiry_unix_s()),
                    )?;
                }
                MetricSource::Build => {
                    let version = ("version", env!("CARGO_PKG_VERSION"));
                    out.encode_info(&[version, ("runtime", self.runtime)])?;
                }
                MetricSource::ShardFlags(flags) => {
                    for (shard, flag) in flags(&self.shared).into_iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        out.encode_family(&label)?.encode_gauge(&i64::from(flag))?;
                    }
                }
                MetricSource::Shard(value) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        encode_sample(out.encode_family(&label)?, metric.kind, value(published))?;
                    }
                }
                MetricSource::Lag(value) => {
                    for ((group, topic), behind) in &behind {
                        let labels = [("consumer_group", &**group), ("topic", &**topic)];
                        out.encode_family(&labels)?.encode_gauge(&value(behind, now_ms))?;
                    }
                }
                MetricSource::Expiry(value) => {
                    for (it, value) in expiries.iter().filter_map(|it| Some((it, value(it)?))) {
                        let labels = [("consumer_group", &*it.group), ("topic", &*it.topic)];
                        out.encode_family(&labels)?.encode_gauge(&value)?;
                    }
                }
                MetricSource::FailingReaders => {
                    for owner in DiskReadOwner::ALL {
                        let failing = shards.iter().map(|shard| shard.stats.failing_readers);
                        let count = failing.filter(|readers| readers.contains(owner)).count();
                        let label = [("reader", owner.name())];
                        encode_sample(out.encode_family(&label)?, metric.kind, count as u64)?;
                    }
                }
                MetricSource::MembersLeft => {
                    for (shard, published) in shards.iter().enumerate() {
                        let shard = shard.to_string();
                        for (reason, count) in
                            MemberLeaveReason::ALL.into_iter().zip(published.stats.members_left)
                        {
                            let labels = [("shard", &*shard), ("reason", reason.name())];
                            let out = out.encode_family(&labels)?;
                            encode_sample(out, metric.kind, count)?;
                        }
                    }
                }
                MetricSource::ByDiscardReason(value) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let shard = shard.to_string();
                        for reason in DiscardReason::ALL {
                            let Some(count) = value(published, reason) else { continue };
                            let labels = [("shard", &*shard), ("reason", reason.label())];
                            encode_sample(out.encode_family(&labels)?, metric.kind, count)?;
                        }
                    }
                }
                MetricSource::Function(value) => {
                    for (shard, usage) in function_usages(&shards) {
                        let labels = [("shard", &*shard), ("function", &*usage.name)];
                        encode_sample(out.encode_family(&labels)?, metric.kind, value(usage))?;
                    }
                }
                MetricSource::FunctionFaults => encode_function_faults(&mut out, &shards)?,
                MetricSource::TimerLateness => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        encode_timer_lateness(out.encode_family(&label)?, &published.stats)?;
                    }
                }
                MetricSource::Latency(select) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        encode_latency(out.encode_family(&label)?, select(&published.latency))?;
                    }
                }
            }
        }
        Ok(())
    }
}

type LagByGroupTopic = BTreeMap<(Arc<str>, Arc<str>), GroupTopicLagTotal>;

/// Returns the groups and topics with the most unconsumed or failed messages, up to the limit of a
/// scrape.
fn largest_lags(shards: &[PublishedMetrics]) -> LagByGroupTopic {
    let mut all = LagByGroupTopic::new();
    for lag in shards.iter().flat_map(|published| published.lags.iter()) {
        let total = all.entry((Arc::clone(&lag.group), Arc::clone(&lag.topic))).or_default();
        total.messages += lag.messages;
        total.in_flight += lag.in_flight;
        total.attempts += lag.attempts;
        if lag.oldest_store_ms > 0
            && (total.oldest_ms == 0 || lag.oldest_store_ms < total.oldest_ms)
        {
            total.oldest_ms = lag.oldest_store_ms;
        }
    }
    if all.len() > LAGS_MAX {
        let mut sorted: Vec<_> = all.into_iter().collect();
        sorted.sort_by_key(|(_, total)| std::cmp::Reverse(total.messages + total.attempts.failed));
        sorted.truncate(LAGS_MAX);
        return sorted.into_iter().collect();
    }
    all
}

/// Joins what the shards report of each group and topic, up to the limit of a scrape.
fn join_expiries(shards: &[PublishedMetrics]) -> Vec<UnreadExpiry> {
    let mut all = BTreeMap::new();
    for it in shards.iter().flat_map(|published| published.expiries.iter()) {
        let new = || UnreadExpiry { expired: 0, ..it.clone() };
        let total = all.entry((&it.group, &it.topic)).or_insert_with(new);
        total.expired += it.expired;
        total.time_left_ms = total.time_left_ms.into_iter().chain(it.time_left_ms).min();
    }
    let mut all: Vec<UnreadExpiry> = all.into_values().collect();
    all.sort_by_key(|it| std::cmp::Reverse(it.expired));
    all.truncate(LAGS_MAX);
    all
}

/// Returns the usage counters of all filter functions, each with the number of its shard.
fn function_usages(
    shards: &[PublishedMetrics],
) -> impl Iterator<Item = (String, &FilterFunctionStats)> {
    let shards = shards.iter().enumerate();
    shards.flat_map(|(shard, it)| it.functions.iter().map(move |usage| (shard.to_string(), usage)))
}

fn encode_awaited_peers(
    out: &mut MetricEncoder<'_>,
    shared: &ControlPlaneState,
) -> Result<(), fmt::Error> {
    let now_us = shared.peer_store.now_us();
    let awaited = shared.peer_store.peers().unsynced_peers(now_us);
    let seconds = shared.peer_store.peers().us_since_caught_up(now_us) as f64 / 1e6;
    for peer in awaited {
        let peer = peer.replace('\\', "\\\\").replace('"', "\\\"");
        out.encode_family(&[("peer", &*peer)])?.encode_gauge(&seconds)?;
    }
    Ok(())
}

fn encode_slow_replicas(
    out: &mut MetricEncoder<'_>,
    shards: &[PublishedMetrics],
) -> Result<(), fmt::Error> {
    for (shard, published) in shards.iter().enumerate() {
        let Some((replica, write_us)) = published.stats.slow_replica else { continue };
        let labels = [("shard", shard as u64), ("replica", u64::from(replica))];
        out.encode_family(&labels)?.encode_gauge(&(write_us as f64 / 1e6))?;
    }
    Ok(())
}

fn encode_function_faults(
    out: &mut MetricEncoder<'_>,
    shards: &[PublishedMetrics],
) -> Result<(), fmt::Error> {
    for (shard, usage) in function_usages(shards) {
        for (kind, count) in FunctionFaultKind::ALL.into_iter().zip(usage.faults) {
            let labels = [("shard", &*shard), ("function", &*usage.name), ("kind", kind.name())];
            encode_sample(out.encode_family(&labels)?, MetricKind::Counter, count)?;
        }
    }
    Ok(())
}

fn encode_sample(
    mut out: MetricEncoder<'_>,
    kind: MetricKind,
    value: u64,
) -> Result<(), fmt::Error> {
    match kind {
        MetricKind::Counter => out.encode_counter::<NoLabelSet, u64, u64>(&value, None),
        _ => out.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
    }
}

fn encode_timer_lateness(
    mut out: MetricEncoder<'_>,
    stats: &ringmq_core::ShardMetrics,
) -> Result<(), fmt::Error> {
    let bounds = LATENESS_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
    let list: Vec<(f64, u64)> = bounds.zip(stats.timers_late).collect();
    let sum = stats.timers_late_ms as f64 / 1e3;
    out.encode_histogram::<NoLabelSet>(sum, stats.timers_late.iter().sum(), &list, None)
}

fn encode_latency(
    mut out: MetricEncoder<'_>,
    histogram: &Histogram<u64>,
) -> Result<(), fmt::Error> {
    let mut counts = [0; BOUNDS_NS.len() + 1];
    let mut total = 0;
    let mut sum_ns = 0.0;
    for value in histogram.iter_recorded() {
        let at = value.value_iterated_to();
        let count = value.count_since_last_iteration();
        // A histogram bin that straddles a bucket bound is counted in the bucket of its midpoint.
        let middle = histogram.median_equivalent(at);
        counts[BOUNDS_NS.partition_point(|bound| *bound < middle)] += count;
        total += count;
        sum_ns += middle as f64 * count as f64;
    }
    let bounds = BOUNDS_NS.iter().map(|ns| *ns as f64 / 1e9).chain([f64::INFINITY]);
    let list: Vec<(f64, u64)> = bounds.zip(counts).collect();
    out.encode_histogram::<NoLabelSet>(sum_ns / 1e9, total, &list, None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::shared::ShardLatencies;
    use std::collections::BTreeSet;

    /// The list and a scrape name the same metrics, once each.
    #[test]
    fn a_scrape_has_every_metric_of_the_list_and_no_other() {
        let shared = Arc::new(ControlPlaneState::new(2));
        let lag = |messages, oldest_ms| {
            let group = "billing".into();
            let topic = "orders".into();
            Arc::from([ringmq_core::GroupLag {
                group,
                topic,
                messages,
                in_flight: 1,
                oldest_store_ms: oldest_ms,
                attempts: Default::default(),
            }])
        };
        let offline = BTreeSet::from(["other".to_owned()]);
        *shared.peer_store.peers() =
            ringmq_core::metadata_sync::PeerBrokers::new(&offline, true, 0);
        let stats =
            ringmq_core::ShardMetrics { slow_replica: Some((1, 200_000)), ..Default::default() };
        shared.publish_stats(0, stats, &ShardLatencies::default());
        shared.publish_lags(0, lag(3, 0));
        shared.publish_functions(0, vec![FilterFunctionStats::default()]);
        shared.publish_lags(1, lag(4, i64::MAX));
        for (shard, time_left_ms, expired) in [(0, None, 2), (1, Some(1500), 3)] {
            let (group, topic) = ("billing".into(), "orders".into());
            let expiry = UnreadExpiry { group, topic, time_left_ms, expired };
            shared.publish_expiries(shard, [expiry].into());
        }
        let text = MetricsExporter::new("c", "b", "io_uring", shared, PeerDialer::default())
            .scrape()
            .unwrap();
        let lag = text.lines().find(|line| line.starts_with("rocketmq_consumer_lag_messages"));
        let lag = lag.unwrap();
        assert!(lag.contains("consumer_group=\"billing\",topic=\"orders\"} 7"), "{lag}");
        for (name, value) in [("ready", 5), ("inflight", 2)] {
            let name = format!("rocketmq_consumer_{name}_messages");
            let line = text.lines().find(|line| line.starts_with(&name)).unwrap();
            assert!(line.ends_with(&format!("}} {value}.0")), "{line}");
        }
        for (name, value) in [("expiry_seconds", "1.5"), ("expired_messages", "5.0")] {
            let name = format!("ringmq_consumer_{name}");
            let line = text.lines().find(|line| line.starts_with(&name)).unwrap();
            assert!(line.ends_with(&format!("topic=\"orders\"}} {value}")), "{line}");
        }
        let mut samples: BTreeSet<&str> = BTreeSet::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            let histogram = METRICS.iter().filter(|m| m.kind == MetricKind::Histogram).find(|m| {
                name.strip_prefix(m.name)
                    .is_some_and(|s| ["_sum", "_count", "_bucket"].contains(&s))
            });
            samples.insert(histogram.map_or(name, |m| m.name));
        }
        let listed: BTreeSet<&str> = METRICS.iter().map(|metric| metric.name).collect();
        assert_eq!(listed.len(), METRICS.len(), "a name stands twice");
        assert_eq!(samples, listed);
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn metrics_are_exported_with_their_labels() {
        let shared = Arc::new(ControlPlaneState::new(2));
        let mut latency = ShardLatencies::default();
        latency.flush.record(120_000).unwrap();
        latency.flush.record(9_000_000_000).unwrap();
        let stats = ringmq_core::ShardMetrics { messages_in: 42, ..Default::default() };
        shared.publish_stats(1, stats, &latency);
        shared.add_connections(5);
        shared.add_connections(-2);
        let text = MetricsExporter::new("c", "b", "io_uring", shared, PeerDialer::default())
            .scrape()
            .unwrap();
        let labels = "cluster=\"c\",node_type=\"broker\",node_id=\"b\"";
        for sample in [
            format!("rocketmq_messages_in_total{{{labels},shard=\"0\"}} 0\n"),
            format!("rocketmq_messages_in_total{{{labels},shard=\"1\"}} 42\n"),
            format!("ringmq_connections{{{labels}}} 3\n"),
            format!("ringmq_flush_seconds_count{{{labels},shard=\"1\"}} 2\n"),
        ] {
            assert!(text.contains(&sample), "{sample} is not in\n{text}");
        }
        let bucket = |le: &str| {
            let line = text.lines().find(|line| {
                line.starts_with("ringmq_flush_seconds_bucket")
                    && line.contains(&format!("le=\"{le}\""))
                    && line.contains("shard=\"1\"")
            });
            line.and_then(|line| line.rsplit(' ').next()).unwrap().parse::<u64>().unwrap()
        };
        assert_eq!(
            [bucket("0.0001"), bucket("0.00015"), bucket("5.0"), bucket("+Inf")],
            [0, 1, 1, 2]
        );
    }
}
