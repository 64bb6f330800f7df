//! RocketMQ, MQTT, AMQP and HTTP at the gateway, with clients of our own.

mod amqp;
mod amqp_queues;
mod amqp_subscriptions;
mod amqp_teams;
mod budget;
mod clients;
mod cluster_access;
mod codes;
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
mod mapped_ports;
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

use ringmq_test_kit::{Cluster, TestServer};

/// The flag with which brokers create topics on demand.
const AUTO_CREATE: &str = "--auto-create-topics=true";
/// The flag with which a gateway serves its HTTP API.
const API_FLAG: &str = "--http-api-port=any";
/// The flag with which a gateway serves its metrics and health checks.
const METRICS_FLAG: &str = "--http-listen=127.0.0.1:0";

/// Starts a broker that creates topics on demand, and no gateway.
fn one_broker() -> Cluster {
    Cluster::single().broker_flags(&[AUTO_CREATE]).start()
}

/// Starts the brokers `a` and `b`, which create topics on demand. Each start takes a new port.
fn two_brokers() -> Cluster {
    Cluster::builder().brokers(&["a", "b"]).broker_flags(&[AUTO_CREATE, "--port=0"]).start()
}

/// Starts [`one_broker`], and a gateway with these flags.
fn gateway_cluster(flags: &[&str]) -> Cluster {
    // The broker is registered first, so that the gateway opens its port for the broker at startup.
    let mut cluster = one_broker();
    cluster.add_gateway(flags);
    cluster
}

/// Like [`gateway_cluster`], with two gateways.
fn two_gateways(flags: &[&str]) -> Cluster {
    let mut cluster = gateway_cluster(flags);
    cluster.add_gateway(flags);
    cluster
}

/// Starts a gateway that the test owns: [`Cluster::shut_down`] does not stop it.
fn new_gateway(cluster: &Cluster, flags: &[&str]) -> TestServer {
    TestServer::gateway(cluster.namesrv()).with_flags(flags).started()
}

/// Like [`new_gateway`], with this `RINGMQ_LOG`.
fn logging_gateway(cluster: &Cluster, log: &str, flags: &[&str]) -> TestServer {
    let gateway = TestServer::gateway(cluster.namesrv()).with_flags(flags);
    gateway.set_env("RINGMQ_LOG", log);
    gateway.started()
}

/// Like [`new_gateway`], for a cluster with access control.
fn secured_gateway(cluster: &Cluster, flags: &[&str]) -> TestServer {
    // With the cluster key, a gateway registers only the address from which it connects.
    let defaults = ["--listen=127.0.0.1:0", "--access=on", "--send-timeout=30 s"];
    let gateway = TestServer::gateway(cluster.namesrv()).with_flags(&defaults);
    gateway.with_flags(&[&cluster_key_flag(cluster)]).with_flags(flags).started()
}

fn cluster_key_flag(cluster: &Cluster) -> String {
    format!("--cluster-key-file={}", cluster.directory().join("key").display())
}
