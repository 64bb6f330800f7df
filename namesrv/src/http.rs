//! What a name server reports at `/metrics` and `/readyz`.

use crate::shared::NamesrvContext;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use ringmq_service::http::StatusReporter;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct NamesrvMetrics(pub(crate) Arc<NamesrvContext>);

impl std::fmt::Debug for NamesrvMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NamesrvMetrics")
    }
}

impl Collector for NamesrvMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let (counters, sizes) = {
            let state = self.0.lock();
            (state.service.counters, state.service.sizes())
        };
        let expiry = self.0.peer_dialer.tls().map_or(0, |tls| tls.certificate_expiry_unix_s());
        let mut gauge = |name: &str, help: &str, value: usize| {
            let mut out = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            out.encode_gauge(&(value as i64))
        };
        gauge("ringmq_namesrv_brokers", "Registered brokers, including slaves.", sizes.brokers)?;
        gauge(
            "ringmq_namesrv_brokers_away",
            "Known brokers that are offline.",
            sizes.offline_brokers,
        )?;
        gauge("ringmq_namesrv_topics", "Topics that at least one broker has.", sizes.topics)?;
        gauge(
            "ringmq_namesrv_subscriptions",
            "Subscriptions to topics, over all connections.",
            sizes.subscriptions,
        )?;
        gauge("ringmq_namesrv_connections", "Connections open.", counters.connections)?;
        gauge(
            "ringmq_certificate_expiry_seconds",
            "Expiry time of the certificate as a Unix timestamp; 0 if there is none.",
            usize::try_from(expiry).unwrap_or_default(),
        )?;
        if let Some(controller) = &self.0.controller {
            let is_leader = controller.leader_if_committing() == Some(controller.node_id());
            let help = "1 if this name server is the controller leader. Without a leader, no \
                        master can be elected.";
            gauge("ringmq_controller_is_leader", help, usize::from(is_leader))?;
            // The label tells apart the installations that one Prometheus watches. A name server has
            // no group before it has joined one.
            let group = controller.with_table(|table| table.group);
            let label = [("controller", format!("{group:016x}"))];
            let group_gauges = [
                (
                    "ringmq_controller_has_leader",
                    "1 if this name server knows a leader that commits. The label controller is the ID of its quorum.",
                    i64::from(controller.leader_if_committing().is_some()),
                ),
                (
                    "ringmq_controller_voters",
                    "Name servers that vote in this controller, including offline ones.",
                    controller.committed_voters().len() as i64,
                ),
            ];
            for (name, help, value) in group_gauges {
                let mut out = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
                if group != 0 {
                    out.encode_family(&label)?.encode_gauge(&value)?;
                }
            }
            let counter = ConstCounter::new(controller.with_table(|table| table.elections));
            let name = "ringmq_controller_elections";
            let help = "Master elections since the controller was first started.";
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        let counts: [(&str, &str, u64); 4] = [
            ("ringmq_namesrv_requests", "Requests received.", counters.requests),
            ("ringmq_namesrv_requests_refused", "Requests rejected.", counters.rejected_requests),
            ("ringmq_namesrv_routes_pushed", "Routes sent to subscribers.", counters.pushed_routes),
            (
                "ringmq_namesrv_brokers_expired",
                "Brokers marked offline after a heartbeat timeout.",
                counters.expired_brokers,
            ),
        ];
        for (name, help, value) in counts {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}

impl StatusReporter for NamesrvMetrics {
    fn metrics(&self) -> Result<String, std::fmt::Error> {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self.clone()));
        encode(&mut text, &registry).map(|()| text)
    }

    fn readiness(&self) -> Result<String, String> {
        Ok("ready".to_owned())
    }
}
