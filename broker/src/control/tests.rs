//! The control plane with real name servers and real HTTP.

use super::topics::tests::change;
use super::{ControlPlane, ControlPlaneConfig, ControlPlaneState, METRICS};
use ringmq_core::route::TopicRoutes;
use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_test_support::WAIT_TIMEOUT;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn start_name_server(listen: &str) -> NameServerHandle {
    let listen = listen.parse().unwrap();
    // No test waits for an expiry, and a busy machine must not cause one.
    let config =
        NamesrvConfig { listen, data_dir: None, expiry: WAIT_TIMEOUT, ..Default::default() };
    NameServer::start(config).unwrap()
}

fn config(broker: &str, name_servers: &[SocketAddr]) -> ControlPlaneConfig {
    let namesrv = name_servers.iter().map(ToString::to_string).collect();
    ControlPlaneConfig { broker: broker.to_owned(), namesrv, ..ControlPlaneConfig::sample() }
}

fn ready_shared_state() -> Arc<ControlPlaneState> {
    let shared = Arc::new(ControlPlaneState::new(2));
    shared.set_ready(true);
    shared
}

/// Polls the shard's route updates until one satisfies `predicate`.
fn wait_for_routes(
    shared: &ControlPlaneState,
    shard: u16,
    what: &str,
    predicate: impl Fn(&TopicRoutes) -> bool,
) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut last = None;
    while Instant::now() < deadline {
        for routes in shared.take_routes(shard) {
            if predicate(&routes) {
                return;
            }
            last = Some(routes);
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }
    panic!("{what} did not come; last: {last:?}");
}

fn broker_names(routes: &TopicRoutes) -> Vec<&str> {
    routes.brokers.iter().map(|route| route.broker.as_str()).collect()
}

fn http_get(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let status = text.split(' ').nth(1).unwrap().parse().unwrap();
    (status, text)
}

#[test]
fn brokers_get_route_updates_as_peers_join_and_leave() {
    let server = start_name_server("127.0.0.1:0");
    let a = ready_shared_state();
    let b = ready_shared_state();
    let control_a = ControlPlane::start(config("a", &[server.address()]), a.clone()).unwrap();
    let control_b = ControlPlane::start(config("b", &[server.address()]), b.clone()).unwrap();
    a.watch_routes("orders".to_owned(), 1);
    a.report_topic_change(change("orders", 3, 1, false));
    wait_for_routes(&a, 1, "a's own route", |routes| broker_names(routes) == ["a"]);
    b.report_topic_change(change("orders", 9, 1, false));
    wait_for_routes(&a, 1, "both routes", |routes| {
        broker_names(routes) == ["a", "b"]
            && routes.brokers[1].topic == 9
            && routes.brokers[1].shards == 2
    });
    // A shard that starts watching later gets the cached route.
    a.watch_routes("orders".to_owned(), 0);
    wait_for_routes(&a, 0, "the known route", |routes| broker_names(routes) == ["a", "b"]);
    b.report_topic_change(change("orders", 9, 2, true));
    wait_for_routes(&a, 1, "the deletion", |routes| broker_names(routes) == ["a"]);
    b.report_topic_change(change("orders", 10, 3, false));
    wait_for_routes(&a, 1, "the topic made again", |routes| broker_names(routes) == ["a", "b"]);
    // A drained broker leaves at once, and so does one that stops.
    b.set_ready(false);
    wait_for_routes(&a, 1, "b draining", |routes| broker_names(routes) == ["a"]);
    b.set_ready(true);
    wait_for_routes(&a, 1, "b back", |routes| broker_names(routes) == ["a", "b"]);
    control_b.stop().unwrap();
    wait_for_routes(&a, 1, "b gone", |routes| broker_names(routes) == ["a"]);
    control_a.stop().unwrap();
    server.stop().unwrap();
}

#[test]
fn one_of_two_name_servers_is_enough_and_one_that_returns_learns_all() {
    // On 127.0.0.1, any outgoing connection could take the port while this server is stopped.
    let first = start_name_server("127.0.0.2:0");
    let second = start_name_server("127.0.0.1:0");
    let addresses = [first.address(), second.address()];
    let a = ready_shared_state();
    let b = ready_shared_state();
    a.report_topic_change(change("t", 1, 1, false));
    let control_a = ControlPlane::start(config("a", &addresses), a.clone()).unwrap();
    let control_b = ControlPlane::start(config("b", &addresses), b.clone()).unwrap();
    b.watch_routes("t".to_owned(), 0);
    wait_for_routes(&b, 0, "a", |routes| broker_names(routes) == ["a"]);
    first.stop().unwrap();
    b.report_topic_change(change("t", 1, 1, false));
    wait_for_routes(&b, 0, "both by the second", |routes| broker_names(routes) == ["a", "b"]);
    // Both name servers are gone: the known routes stay, and no shard gets an update.
    second.stop().unwrap();
    let returned = start_name_server(&addresses[0].to_string());
    a.report_topic_change(change("t", 1, 2, true));
    wait_for_routes(&b, 0, "the change by the one that returned", |routes| {
        broker_names(routes) == ["b"]
    });
    control_a.stop().unwrap();
    control_b.stop().unwrap();
    returned.stop().unwrap();
}

#[test]
fn a_registration_of_many_frames_arrives_complete() {
    const TOPICS: u32 = 20_000;
    let server = start_name_server("127.0.0.1:0");
    let a = ready_shared_state();
    let b = ready_shared_state();
    for id in 1..=TOPICS {
        let name = format!("topic-with-a-long-name-{id:08}");
        a.report_topic_change(change(&name, id, u64::from(id), false));
    }
    let last = format!("topic-with-a-long-name-{TOPICS:08}");
    b.watch_routes(last.clone(), 1);
    let control_b = ControlPlane::start(config("b", &[server.address()]), b.clone()).unwrap();
    let control_a = ControlPlane::start(config("a", &[server.address()]), a.clone()).unwrap();
    wait_for_routes(&b, 1, "the last topic", |routes| {
        routes.topic == last && broker_names(routes) == ["a"]
    });
    control_a.stop().unwrap();
    wait_for_routes(&b, 1, "a's leaving", |routes| broker_names(routes).is_empty());
    control_b.stop().unwrap();
    server.stop().unwrap();
}

#[test]
fn unreachable_name_servers_do_not_block_shutdown() {
    // This port is bound but accepts nothing: connecting works, and no response comes.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let dead = TcpListener::bind("127.0.0.1:0").unwrap();
    let dead_address = dead.local_addr().unwrap();
    drop(dead);
    let shared = ready_shared_state();
    shared.watch_routes("t".to_owned(), 0);
    let addresses = [silent.local_addr().unwrap(), dead_address];
    let control = ControlPlane::start(config("a", &addresses), shared.clone()).unwrap();
    let (mut greeted, _) = silent.accept().unwrap();
    let mut magic = [0; 4];
    greeted.read_exact(&mut magic).unwrap();
    assert_eq!(&magic, b"RMQ1");
    // `stop` fails if the control plane exceeds its shutdown timeout.
    control.stop().unwrap();
    greeted.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    greeted.read_to_end(&mut Vec::new()).expect("the connection is closed");
    assert!(shared.take_routes(0).is_empty());
}

#[test]
fn health_readiness_and_metrics_over_http() {
    let shared = Arc::new(ControlPlaneState::new(2));
    let http_listen = Some("127.0.0.1:0".parse().unwrap());
    let alone = ControlPlaneConfig { http_listen, ..config("a", &[]) };
    let control = ControlPlane::start(alone.clone(), shared.clone()).unwrap();
    let address = control.http_address().unwrap();
    assert_eq!(http_get(address, "/healthz").0, 200);
    let (status, text) = http_get(address, "/readyz");
    assert_eq!(status, 503);
    assert!(text.contains("starting"), "{text}");
    shared.set_ready(true);
    assert_eq!(http_get(address, "/readyz").0, 200);
    shared.mark_failed(1, "the disk said EIO".to_owned());
    let (status, text) = http_get(address, "/readyz");
    assert_eq!(status, 503);
    assert!(text.contains("shard 1") && text.contains("EIO"), "{text}");
    let (status, text) = http_get(address, "/metrics");
    assert_eq!(status, 200);
    for metric in METRICS {
        assert!(text.contains(metric.name), "{} is not in\n{text}", metric.name);
    }
    assert_eq!(http_get(address, "/nothing").0, 404);
    let taken = ControlPlaneConfig { http_listen: Some(address), ..alone };
    let error = ControlPlane::start(taken, shared).unwrap_err();
    assert!(format!("{error:#}").contains(&address.to_string()), "{error:#}");
    control.stop().unwrap();
}
