//! A remoting client that outlives its servers. Like Java's 4.x, it caches routes, and knows a broker
//! only by its address.

use super::super::signatures::{AccessKeyPair, with_signature};
use super::checker::{TeamClientId, TrafficLedger};
use ringmq_test_kit::Cluster;
use ringmq_tests::FIRST_SET;
use ringmq_tests::random::SeededRng;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient};
use serde_json::json;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(super) const BROKERS: [&str; 2] = [FIRST_SET, "broker-b"];
/// The number of queues of each topic on each broker.
pub(super) const QUEUES: u32 = 2;
/// The request timeout of RocketMQ's clients.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const PASSWORD: &str = "a long password";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// A gateway bug whose effect the clients simulate, to test the checker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SimulatedGatewayBug {
    /// The port of one broker serves the other.
    PortsByDiscovery,
    /// A gateway grants a lock that a client has at the other one.
    LocalLocks,
    /// A queue whose broker is offline counts as deleted, and its group restarts at the max offset.
    OfflineIsDeleted,
}

/// The state that all clients of a fault run share.
pub(super) struct FaultRunContext {
    pub(super) gateways: [SocketAddr; 2],
    name_servers: [SocketAddr; 3],
    ledger: Mutex<TrafficLedger>,
    pub(super) is_producing: AtomicBool,
    /// The faults have ended. Clients then keep their connections, so that a stuck one is detected.
    pub(super) faults_ended: AtomicBool,
    is_running: AtomicBool,
    planted: Option<SimulatedGatewayBug>,
    pub(super) is_bug_active: AtomicBool,
    bug_hits: AtomicU64,
}

impl FaultRunContext {
    pub(super) fn new(set: &Cluster, planted: Option<SimulatedGatewayBug>) -> FaultRunContext {
        FaultRunContext {
            gateways: [0, 1].map(|number| set.gateways()[number].address()),
            name_servers: [0, 1, 2].map(|number| set.name_servers()[number].address()),
            ledger: Mutex::default(),
            is_producing: AtomicBool::new(true),
            faults_ended: AtomicBool::new(false),
            is_running: AtomicBool::new(true),
            planted,
            is_bug_active: AtomicBool::new(false),
            bug_hits: AtomicU64::new(0),
        }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, TrafficLedger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the clients when the result is dropped, including during a panic.
    pub(super) fn stop_guard(&self) -> impl Drop {
        DropGuard::new(&self.is_running, |is_running| is_running.store(false, Relaxed))
    }

    pub(super) fn faults_ended(&self) -> bool {
        self.faults_ended.load(Relaxed)
    }

    /// Sleeps for `ms`, and returns whether the run is still active.
    pub(super) fn sleep_then_is_running(&self, ms: u64) -> bool {
        std::thread::sleep(Duration::from_millis(ms));
        self.is_running.load(Relaxed)
    }

    pub(super) fn trigger_bug_if_active(&self, bug: SimulatedGatewayBug) -> bool {
        let strikes = self.planted == Some(bug) && self.is_bug_active.load(Relaxed);
        self.bug_hits.fetch_add(u64::from(strikes), Relaxed);
        strikes
    }

    /// Whether the planted bug has had enough effect to be detected.
    pub(super) fn bug_has_taken_effect(&self) -> bool {
        match self.planted {
            // Two consumers seldom want the same queue at once, and one overlap is proof.
            Some(SimulatedGatewayBug::LocalLocks) => !self.ledger().lock_overlaps().is_empty(),
            // A loss is only detected at the end, so trigger these bugs often enough to cause one.
            Some(SimulatedGatewayBug::PortsByDiscovery | SimulatedGatewayBug::OfflineIsDeleted) => {
                self.bug_hits.load(Relaxed) >= 40
            }
            None => false,
        }
    }
}

/// With `TEST_LOG`, logs a client's action, with a timestamp that matches the servers' logs.
pub(super) fn trace((team, id): TeamClientId, what: std::fmt::Arguments<'_>) {
    if std::env::var_os("TEST_LOG").is_some() {
        let ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
        eprintln!(
            "[{team} {id}] {:02}:{:02}.{:03} {what}",
            ms / 60_000 % 60,
            ms / 1000 % 60,
            ms % 1000
        );
    }
}

pub(super) fn access_key(team: &str) -> AccessKeyPair {
    (format!("key-of-{team}"), format!("secret-of-{team}"))
}

/// One remoting client of a team.
pub(super) struct RemotingSession<'a> {
    pub(super) context: &'a FaultRunContext,
    pub(super) team: &'static str,
    pub(super) id: &'static str,
    pub(super) random: SeededRng,
    heartbeat: Vec<u8>,
    route: BTreeMap<String, SocketAddr>,
    /// Open connections, each with the time of its last heartbeat.
    connections: BTreeMap<SocketAddr, (RemotingTestClient, Option<Instant>)>,
    /// Requests that gateways sent to this client, each with the broker at whose port it arrived.
    pub(super) server_requests: Vec<(&'static str, RemotingFrame)>,
}

impl<'a> RemotingSession<'a> {
    /// Every client claims to produce for the groups of both teams.
    pub(super) fn new(
        context: &'a FaultRunContext,
        team: &'static str,
        id: &'static str,
        group: Option<&str>,
        random: SeededRng,
    ) -> RemotingSession<'a> {
        let consumer = |group| json!({ "groupName": group, "subscriptionDataSet": [{ "topic": team, "subString": "*" }] });
        let producers = ["red", "blue"].map(|team| json!({ "groupName": team }));
        let consumers: Vec<_> = group.map(consumer).into_iter().collect();
        let heartbeat =
            json!({ "clientID": id, "producerDataSet": producers, "consumerDataSet": consumers });
        let heartbeat = heartbeat.to_string().into();
        let (route, connections, server_requests) = Default::default();
        RemotingSession {
            context,
            team,
            id,
            random,
            heartbeat,
            route,
            connections,
            server_requests,
        }
    }

    /// Queries a random name server or gateway. A broker that it does not list keeps its address.
    fn refresh_route(&mut self) -> Option<()> {
        let address =
            *self.random.pick(&[&self.context.gateways[..], &self.context.name_servers].concat());
        let mut namesrv = RemotingTestClient::try_connect(address, TIMEOUT)?;
        let route_response =
            with_signature(&access_key(self.team), &[("topic", self.team)], b"", |fields| {
                namesrv.try_call(105, fields, b"", &mut Vec::new())
            });
        for broker in
            route_response.filter(|route| route.code == 0)?.json()["brokerDatas"].as_array()?
        {
            if let Some(address) = broker["brokerAddrs"]["0"].as_str() {
                self.route.insert(broker["brokerName"].as_str()?.to_owned(), address.parse().ok()?);
            }
        }
        Some(())
    }

    /// Sends a request to the port of a broker. `None`: it has failed or timed out.
    pub(super) fn call(
        &mut self,
        broker: &'static str,
        code: i64,
        fields: &[(&str, &str)],
        body: &[u8],
    ) -> Option<RemotingFrame> {
        if !self.route.contains_key(broker) || self.random.once_in(200) {
            self.refresh_route();
        }
        let is_swapped = code == super::traffic::SEND
            && self.context.trigger_bug_if_active(SimulatedGatewayBug::PortsByDiscovery);
        let address =
            *self.route.get(BROKERS.into_iter().find(|other| (*other == broker) != is_swapped)?)?;
        let key = access_key(self.team);
        let mut server_requests = Vec::new();
        let mut attempt = || {
            let known = self.connections.remove(&address);
            let (mut connection, mut heartbeat_at) = known
                .or_else(|| Some((RemotingTestClient::try_connect(address, TIMEOUT)?, None)))?;
            let mut call = |code, fields: &[(&str, &str)], body: &[u8]| {
                with_signature(&key, fields, body, |fields| {
                    connection.try_call(code, fields, body, &mut server_requests)
                })
            };
            if heartbeat_at.is_none_or(|at| at.elapsed() > HEARTBEAT_INTERVAL) {
                heartbeat_at = (call(34, &[], &self.heartbeat)?.code == 0).then(Instant::now);
            }
            let response = call(code, fields, body)?;
            self.connections.insert(address, (connection, heartbeat_at));
            Some(response)
        };
        let response = attempt();
        self.server_requests.extend(server_requests.into_iter().map(|request| (broker, request)));
        // Sometimes keep the cached route, so that the client reaches a gateway that has restarted.
        if response.is_none() && self.random.percent(30) {
            self.refresh_route();
        }
        response
    }

    /// Like `call`, but returns `None` unless the response code is success.
    pub(super) fn call_ok(
        &mut self,
        broker: &'static str,
        code: i64,
        fields: &[(&str, &str)],
        body: &[u8],
    ) -> Option<RemotingFrame> {
        self.call(broker, code, fields, body).filter(|response| response.code == 0)
    }
}
