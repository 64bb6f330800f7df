//! A remoting client that outlives its servers. Like Java's 4.x, it caches routes, and knows a broker
//! only by its address.

use super::super::signatures::{Key, with_signature};
use super::judge::{Client, Ledger};
use ringmq_tests::random::Random;
use ringmq_tests::remoting::{Answer, Remoting};
use ringmq_tests::replica_set::{ReplicaSet, SECOND_SET, SET, Server};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(super) const BROKERS: [&str; 2] = [SET, SECOND_SET];
/// Of each topic on each broker.
pub(super) const QUEUES: u32 = 2;
/// As RocketMQ's clients have it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const PASSWORD: &str = "a long password";
const HEARTBEAT: Duration = Duration::from_secs(3);

/// A fault of a gateway, as its clients would see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Planted {
    /// The port of one broker serves the other.
    PortsByDiscovery,
    /// A gateway grants a lock that a client has at the other one.
    LocalLocks,
    /// A queue whose broker is offline counts as deleted, and its group begins anew at the end.
    OfflineIsDeleted,
}

/// What the clients of a run share.
pub(super) struct World {
    pub(super) gateways: [SocketAddr; 2],
    name_servers: [SocketAddr; 3],
    ledger: Mutex<Ledger>,
    pub(super) produces: AtomicBool,
    /// The faults have ended. Clients then keep their connections, so that one which is stuck shows.
    pub(super) is_calm: AtomicBool,
    goes_on: AtomicBool,
    planted: Option<Planted>,
    pub(super) is_planted: AtomicBool,
    strikes: AtomicU64,
}

/// Ends the clients when it is dropped, also by a panic.
pub(super) struct Ending<'a>(&'a World);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.goes_on.store(false, Relaxed);
    }
}

impl World {
    pub(super) fn new(set: &ReplicaSet, planted: Option<Planted>) -> World {
        World {
            gateways: [0, 1].map(|number| set.address(Server::Gateway(number))),
            name_servers: Server::NAMES.map(|server| set.address(server)),
            ledger: Mutex::default(),
            produces: AtomicBool::new(true),
            is_calm: AtomicBool::new(false),
            goes_on: AtomicBool::new(true),
            planted,
            is_planted: AtomicBool::new(false),
            strikes: AtomicU64::new(0),
        }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn ending(&self) -> Ending<'_> {
        Ending(self)
    }

    pub(super) fn is_calm(&self) -> bool {
        self.is_calm.load(Relaxed)
    }

    /// Pauses, and returns whether the run goes on.
    pub(super) fn goes_on_after(&self, ms: u64) -> bool {
        std::thread::sleep(Duration::from_millis(ms));
        self.goes_on.load(Relaxed)
    }

    pub(super) fn strikes(&self, fault: Planted) -> bool {
        let strikes = self.planted == Some(fault) && self.is_planted.load(Relaxed);
        self.strikes.fetch_add(u64::from(strikes), Relaxed);
        strikes
    }

    /// Whether the planted fault has done harm.
    pub(super) fn has_struck(&self) -> bool {
        match self.planted {
            // Two consumers seldom want the same queue at once, and one overlap is proof.
            Some(Planted::LocalLocks) => !self.ledger().overlaps().is_empty(),
            // A loss shows only in the end, so these strike often enough to cause one.
            Some(Planted::PortsByDiscovery | Planted::OfflineIsDeleted) => {
                self.strikes.load(Relaxed) >= 40
            }
            None => false,
        }
    }
}

/// With `TEST_LOG`, shows what a client does, at the time of day that the servers log.
pub(super) fn trace((team, id): Client, what: std::fmt::Arguments<'_>) {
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

pub(super) fn key(team: &str) -> Key {
    (format!("key-of-{team}"), format!("secret-of-{team}"))
}

/// One client of a team.
pub(super) struct Session<'a> {
    pub(super) world: &'a World,
    pub(super) team: &'static str,
    pub(super) id: &'static str,
    pub(super) random: Random,
    heartbeat: Vec<u8>,
    route: BTreeMap<String, SocketAddr>,
    /// With the time of their last heartbeats.
    connections: BTreeMap<SocketAddr, (Remoting, Option<Instant>)>,
    /// Requests of gateways, and the broker at whose port each came.
    pub(super) asked: Vec<(&'static str, Answer)>,
}

impl<'a> Session<'a> {
    /// Every client claims to produce for the groups of both teams.
    pub(super) fn new(
        world: &'a World,
        (team, id): (&'static str, &'static str),
        group: Option<&str>,
        random: Random,
    ) -> Session<'a> {
        let consumer = |group| json!({ "groupName": group, "subscriptionDataSet": [{ "topic": team, "subString": "*" }] });
        let producers = ["red", "blue"].map(|team| json!({ "groupName": team }));
        let consumers: Vec<_> = group.map(consumer).into_iter().collect();
        let heartbeat =
            json!({ "clientID": id, "producerDataSet": producers, "consumerDataSet": consumers });
        let (heartbeat, (route, connections, asked)) =
            (heartbeat.to_string().into(), Default::default());
        Session { world, team, id, random, heartbeat, route, connections, asked }
    }

    /// Asks any name server or gateway. A broker that it does not list keeps its address.
    fn find_route(&mut self) -> Option<()> {
        let address =
            *self.random.pick(&[&self.world.gateways[..], &self.world.name_servers].concat());
        let mut names = Remoting::try_connect(address, TIMEOUT)?;
        let asked = with_signature(&key(self.team), &[("topic", self.team)], b"", |fields| {
            names.try_call(105, fields, b"", &mut Vec::new())
        });
        for broker in asked.filter(|route| route.code == 0)?.json()["brokerDatas"].as_array()? {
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
    ) -> Option<Answer> {
        if !self.route.contains_key(broker) || self.random.once_in(200) {
            self.find_route();
        }
        let is_swapped =
            code == super::traffic::SEND && self.world.strikes(Planted::PortsByDiscovery);
        let address =
            *self.route.get(BROKERS.into_iter().find(|other| (*other == broker) != is_swapped)?)?;
        let (key, mut asked) = (key(self.team), Vec::new());
        let mut attempt = || {
            let known = self.connections.remove(&address);
            let (mut to, mut beaten) =
                known.or_else(|| Some((Remoting::try_connect(address, TIMEOUT)?, None)))?;
            let mut call = |code, fields: &[(&str, &str)], body: &[u8]| {
                with_signature(&key, fields, body, |fields| {
                    to.try_call(code, fields, body, &mut asked)
                })
            };
            if beaten.is_none_or(|at| at.elapsed() > HEARTBEAT) {
                beaten = (call(34, &[], &self.heartbeat)?.code == 0).then(Instant::now);
            }
            let answer = call(code, fields, body)?;
            self.connections.insert(address, (to, beaten));
            Some(answer)
        };
        let answer = attempt();
        self.asked.extend(asked.into_iter().map(|request| (broker, request)));
        // Sometimes it keeps the route, and meets a gateway that has restarted.
        if answer.is_none() && self.random.percent(30) {
            self.find_route();
        }
        answer
    }

    /// The same, if the answer says that it has worked.
    pub(super) fn ok(
        &mut self,
        broker: &'static str,
        code: i64,
        fields: &[(&str, &str)],
        body: &[u8],
    ) -> Option<Answer> {
        self.call(broker, code, fields, body).filter(|answer| answer.code == 0)
    }
}
