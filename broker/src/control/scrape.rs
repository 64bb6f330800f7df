//! Encodes the metrics of `metrics.rs` for Prometheus.

use super::metrics::{Behind, Kind, METRICS, Source};
use super::shared::{Published, Shared};
use super::wall_ms;
use hdrhistogram::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use ringmq_core::discard::Reason;
use ringmq_core::{FaultKind, FunctionUsage, LATENESS_BOUNDS_MS, Left};
use ringmq_service::tls::Dial;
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

/// Most groups and topics in one scrape.
const LAGS_MAX: usize = 500;

/// Makes scrapes.
pub(crate) struct Scraper {
    registry: Registry,
}

impl Scraper {
    /// For the broker with this name, whose executors run on `runtime`.
    pub(crate) fn new(
        (cluster, broker): (&str, &str),
        runtime: &'static str,
        (shared, dial): (Arc<Shared>, Dial),
    ) -> Scraper {
        let label =
            |name: &'static str, value: &str| (Cow::Borrowed(name), value.to_owned().into());
        let labels =
            [label("cluster", cluster), label("node_type", "broker"), label("node_id", broker)];
        let mut registry = Registry::with_labels(labels.into_iter());
        registry.register_collector(Box::new(Figures { shared, runtime, dial }));
        Scraper { registry }
    }

    pub(crate) fn scrape(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[derive(Debug)]
struct Figures {
    shared: Arc<Shared>,
    runtime: &'static str,
    dial: Dial,
}

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let shards = self.shared.published();
        let behind = most_behind(&shards);
        let now_ms = wall_ms();
        for metric in METRICS {
            // The encoder appends these itself.
            let name = metric.name.trim_end_matches("_total").trim_end_matches("_info");
            let kind = match metric.kind {
                Kind::Counter => MetricType::Counter,
                Kind::Gauge => MetricType::Gauge,
                Kind::Histogram => MetricType::Histogram,
                Kind::Build => MetricType::Info,
            };
            let mut out = encoder.encode_descriptor(name, metric.help, None, kind)?;
            match metric.source {
                Source::Broker(value) => out.encode_gauge(&value(&self.shared))?,
                Source::Total(value) => {
                    let value = value(&self.shared).load(Ordering::Relaxed);
                    out.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
                }
                Source::AwaitedPeers => awaited_peers(&mut out, &self.shared)?,
                Source::Certificate => {
                    out.encode_gauge(&self.dial.tls().map_or(0, |tls| tls.expiry()))?;
                }
                Source::Build => {
                    let version = ("version", env!("CARGO_PKG_VERSION"));
                    out.encode_info(&[version, ("runtime", self.runtime)])?;
                }
                Source::Flags(flags) => {
                    for (shard, flag) in flags(&self.shared).into_iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        out.encode_family(&label)?.encode_gauge(&i64::from(flag))?;
                    }
                }
                Source::Shard(value) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        sample(out.encode_family(&label)?, metric.kind, value(published))?;
                    }
                }
                Source::Lag(value) => {
                    for ((group, topic), behind) in &behind {
                        let labels = [("consumer_group", &**group), ("topic", &**topic)];
                        out.encode_family(&labels)?.encode_gauge(&value(behind, now_ms))?;
                    }
                }
                Source::Left => {
                    for (shard, published) in shards.iter().enumerate() {
                        let shard = shard.to_string();
                        for (why, count) in
                            Left::ALL.into_iter().zip(published.figures.members_left)
                        {
                            let labels = [("shard", &*shard), ("reason", why.name())];
                            let out = out.encode_family(&labels)?;
                            sample(out, metric.kind, count)?;
                        }
                    }
                }
                Source::ByReason(value) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let shard = shard.to_string();
                        for reason in Reason::ALL {
                            let Some(count) = value(published, reason) else { continue };
                            let labels = [("shard", &*shard), ("reason", reason.label())];
                            sample(out.encode_family(&labels)?, metric.kind, count)?;
                        }
                    }
                }
                Source::Function(value) => {
                    for (shard, usage) in functions(&shards) {
                        let labels = [("shard", &*shard), ("function", &*usage.name)];
                        sample(out.encode_family(&labels)?, metric.kind, value(usage))?;
                    }
                }
                Source::FunctionFaults => faults(&mut out, &shards)?,
                Source::Lateness => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        lateness(out.encode_family(&label)?, &published.figures)?;
                    }
                }
                Source::Latency(of) => {
                    for (shard, published) in shards.iter().enumerate() {
                        let label = [("shard", shard as u64)];
                        buckets(out.encode_family(&label)?, of(&published.latency))?;
                    }
                }
            }
        }
        Ok(())
    }
}

type ByGroup = BTreeMap<(Arc<str>, Arc<str>), Behind>;

/// Returns the groups and topics with the most messages left or failed, up to the limit of a scrape.
fn most_behind(shards: &[Published]) -> ByGroup {
    let mut all = ByGroup::new();
    for lag in shards.iter().flat_map(|published| published.lags.iter()) {
        let behind = all.entry((Arc::clone(&lag.group), Arc::clone(&lag.topic))).or_default();
        behind.messages += lag.messages;
        behind.in_flight += lag.in_flight;
        behind.attempts += lag.attempts;
        if lag.oldest_ms > 0 && (behind.oldest_ms == 0 || lag.oldest_ms < behind.oldest_ms) {
            behind.oldest_ms = lag.oldest_ms;
        }
    }
    if all.len() > LAGS_MAX {
        let mut sorted: Vec<_> = all.into_iter().collect();
        sorted
            .sort_by_key(|(_, behind)| std::cmp::Reverse(behind.messages + behind.attempts.failed));
        sorted.truncate(LAGS_MAX);
        return sorted.into_iter().collect();
    }
    all
}

/// The functions of all shards, each with the number of its shard.
fn functions(shards: &[Published]) -> impl Iterator<Item = (String, &FunctionUsage)> {
    let shards = shards.iter().enumerate();
    shards.flat_map(|(shard, it)| it.functions.iter().map(move |usage| (shard.to_string(), usage)))
}

fn awaited_peers(out: &mut MetricEncoder<'_>, shared: &Shared) -> Result<(), fmt::Error> {
    let now_us = shared.roster.now_us();
    let awaited = shared.roster.peers().awaited(now_us);
    let seconds = shared.roster.peers().waited_us(now_us) as f64 / 1e6;
    for peer in awaited {
        let peer = peer.replace('\\', "\\\\").replace('"', "\\\"");
        out.encode_family(&[("peer", &*peer)])?.encode_gauge(&seconds)?;
    }
    Ok(())
}

fn faults(out: &mut MetricEncoder<'_>, shards: &[Published]) -> Result<(), fmt::Error> {
    for (shard, usage) in functions(shards) {
        for (kind, count) in FaultKind::ALL.into_iter().zip(usage.faults) {
            let labels = [("shard", &*shard), ("function", &*usage.name), ("kind", kind.name())];
            sample(out.encode_family(&labels)?, Kind::Counter, count)?;
        }
    }
    Ok(())
}

fn sample(mut out: MetricEncoder<'_>, kind: Kind, value: u64) -> Result<(), fmt::Error> {
    match kind {
        Kind::Counter => out.encode_counter::<NoLabelSet, u64, u64>(&value, None),
        _ => out.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
    }
}

fn lateness(mut out: MetricEncoder<'_>, figures: &ringmq_core::Figures) -> Result<(), fmt::Error> {
    let bounds = LATENESS_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
    let list: Vec<(f64, u64)> = bounds.zip(figures.timers_late).collect();
    let sum = figures.timers_late_ms as f64 / 1e3;
    out.encode_histogram::<NoLabelSet>(sum, figures.timers_late.iter().sum(), &list, None)
}

fn buckets(mut out: MetricEncoder<'_>, histogram: &Histogram<u64>) -> Result<(), fmt::Error> {
    let mut counts = [0; BOUNDS_NS.len() + 1];
    let (mut total, mut sum_ns) = (0, 0.0);
    for value in histogram.iter_recorded() {
        let (at, count) = (value.value_iterated_to(), value.count_since_last_iteration());
        // A step of the histogram that crosses a bound counts where most of it lies.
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
    use crate::control::shared::Latency;
    use std::collections::BTreeSet;

    /// The list and a scrape name the same metrics, once each.
    #[test]
    fn a_scrape_has_every_metric_of_the_list_and_no_other() {
        let shared = Arc::new(Shared::new(2));
        let lag = |messages, oldest_ms| {
            let (group, topic) = ("billing".into(), "orders".into());
            Arc::from([ringmq_core::GroupLag {
                group,
                topic,
                messages,
                in_flight: 1,
                oldest_ms,
                attempts: Default::default(),
            }])
        };
        let offline = BTreeSet::from(["other".to_owned()]);
        *shared.roster.peers() = ringmq_core::exchange::Peers::new(&offline, true, 0);
        shared.publish_lags(0, lag(3, 0));
        shared.publish_functions(0, vec![FunctionUsage::default()]);
        shared.publish_lags(1, lag(4, i64::MAX));
        let text =
            Scraper::new(("c", "b"), "io_uring", (shared, Dial::default())).scrape().unwrap();
        let lag = text.lines().find(|line| line.starts_with("rocketmq_consumer_lag_messages"));
        let lag = lag.unwrap();
        assert!(lag.contains("consumer_group=\"billing\",topic=\"orders\"} 7"), "{lag}");
        for (name, value) in [("ready", 5), ("inflight", 2)] {
            let name = format!("rocketmq_consumer_{name}_messages");
            let line = text.lines().find(|line| line.starts_with(&name)).unwrap();
            assert!(line.ends_with(&format!("}} {value}.0")), "{line}");
        }
        let mut samples: BTreeSet<&str> = BTreeSet::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            let histogram = METRICS.iter().filter(|m| m.kind == Kind::Histogram).find(|m| {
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
    fn figures_come_out_with_their_labels() {
        let shared = Arc::new(Shared::new(2));
        let mut latency = Latency::default();
        latency.flush.record(120_000).unwrap();
        latency.flush.record(9_000_000_000).unwrap();
        let figures = ringmq_core::Figures { messages_in: 42, ..Default::default() };
        shared.publish(1, figures, &latency);
        shared.connections(5);
        shared.connections(-2);
        let text =
            Scraper::new(("c", "b"), "io_uring", (shared, Dial::default())).scrape().unwrap();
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
