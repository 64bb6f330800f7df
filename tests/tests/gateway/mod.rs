//! RocketMQ, MQTT, AMQP and HTTP at the gateway, with clients of our own.

mod amqp;
mod amqp_queues;
mod amqp_subscriptions;
mod amqp_teams;
mod budget;
mod compacted_topics;
mod ecosystem;
mod faults;
mod fixed_topics;
mod flow_control;
mod grpc;
mod grpc_fields;
mod http;
mod http_batches;
mod http_headers;
mod http_lag;
mod login_limits;
mod lost_brokers;
mod mirror;
mod mixed_groups;
mod monitors;
mod mqtt;
mod mqtt_acls;
mod mqtt_drops;
mod mqtt_fencing;
mod mqtt_gateways;
mod mqtt_order;
mod mqtt_outages;
mod mqtt_owners;
mod mqtt_retained;
mod mqtt_sessions;
mod neighbours;
mod proxies;
mod quotas;
mod readiness;
mod remoting;
mod remoting_faults;
mod remoting_fields;
mod reused_offsets;
mod revocation;
mod send_paths;
mod signatures;
mod stateless;
mod teams;
mod tls;
mod tool_settings;

use ringmq_tests::test_cluster::TestCluster;

/// Starts a broker that creates topics on demand, and a gateway with these flags.
fn gateway_cluster(flags: &[&str]) -> TestCluster {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let site = TestCluster::new(dir.path(), &["--shards=2", "--auto-create-topics=true"]);
    // Wait until the broker is registered, so that the gateway opens its port for the broker at
    // startup.
    site.run(async |_| {});
    site.with_temp_dir(dir).with_gateway(flags)
}
