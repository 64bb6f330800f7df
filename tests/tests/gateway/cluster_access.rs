//! A gateway authenticates its clients whenever the brokers do.

use super::http::{SEND_PATH, expect_ok};
use super::{API_FLAG, cluster_key_flag, new_gateway};
use crate::access::secured_cluster;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{CliCommand, Cluster, TestServer, eventually};
use ringmq_tests::http::HttpTestClient;

fn anonymous_send_status(gateway: &TestServer) -> u16 {
    HttpTestClient::connect(gateway).post(SEND_PATH, "x").status
}

#[test]
fn a_gateway_lends_neither_the_cluster_key_nor_the_user_of_its_environment() {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create t --queues=1").eventually_succeeds();
    let gateway = new_gateway(&cluster, &[API_FLAG, &cluster_key_flag(&cluster)]);
    assert_eq!(anonymous_send_status(&gateway), 401);
    let mut root = HttpTestClient::connect(&gateway).with_credentials("root", &password("root"));
    expect_ok(root.post(SEND_PATH, "x"));
    assert!(!cluster.cli("doctor").output().stdout.contains("anonymous_user"));

    gateway.set_flag("--anonymous-user", "root");
    gateway.stop_and_restart();
    assert_eq!(anonymous_send_status(&gateway), 200);
    cluster.cli("doctor").eventually(|it| it.stdout.contains("anonymous_user admits"));

    let keyless = TestServer::gateway(cluster.namesrv());
    keyless.set_env("RINGMQ_USER", "root");
    keyless.set_env("RINGMQ_PASSWORD_FILE", cluster.password_file("root"));
    assert!(keyless.try_start().is_err());
    assert!(keyless.read_log_to_end().contains("set cluster_key_file"));
}

#[test]
fn a_gateway_restarts_if_the_brokers_turn_on_access_control_before_it() {
    let cluster = Cluster::builder().broker("a").build();
    CliCommand::new("generate cluster-key").arg(cluster.directory().join("key")).succeeds();
    let (broker, key) = (cluster.broker("a"), cluster_key_flag(&cluster));
    broker.set_flags(&[&key]);
    cluster.name_servers().iter().for_each(|server| server.set_flags(&[&key]));
    cluster.start_all();
    cluster.cli("topic create t --queues=1").eventually_succeeds();
    cluster.cli("user create root --administrator yes --no-password").succeeds();
    let late = new_gateway(&cluster, &[API_FLAG, &key]);
    let early = new_gateway(&cluster, &[API_FLAG, &key, "--access=on", "--anonymous-user=root"]);
    assert_eq!([&late, &early].map(anonymous_send_status), [200, 200]);

    broker.set_flag("--access", "on");
    broker.stop_and_restart();
    assert_eq!(late.wait_for_exit(), Some(1));
    late.start();
    assert_eq!(anonymous_send_status(&late), 401);
    eventually("the other one goes on", || anonymous_send_status(&early) == 200);
}
