//! The team `http`: it sends, receives and settles, each at any gateway.

use super::session::{PASSWORD, TIMEOUT, World};
use ringmq_tests::http::{Http, HttpResponse, handles};
use ringmq_tests::random::Random;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Scope;

const TEAM: &str = "http";
/// Each gateway has an address of its own.
pub(super) const PORT: u16 = 8083;

struct Balancer<'a> {
    world: &'a World,
    random: Random,
    connections: [Option<Http>; 2],
}

pub(super) fn start<'a>(scope: &'a Scope<'a, '_>, world: &'a World, random: &mut Random) {
    for work in [produce, consume] {
        let balancer = Balancer { world, random: random.fork(), connections: [None, None] };
        scope.spawn(move || work(balancer));
    }
}

impl Balancer<'_> {
    fn post(&mut self, path: &str, body: &str) -> Option<HttpResponse> {
        let at = self.random.index(2);
        let address = SocketAddr::new(self.world.gateways[at].ip(), PORT);
        let connect = || Some(Http::try_connect(address, 2 * TIMEOUT)?.user(TEAM, PASSWORD));
        let mut connection = self.connections[at].take().or_else(connect)?;
        connection.begin(path, body)?;
        let response = connection.read()?;
        self.connections[at] = Some(connection);
        Some(response)
    }
}

/// Sends each message once, alone or in a batch, and notes what the response claims.
fn produce(mut balancer: Balancer<'_>) {
    let world = balancer.world;
    let mut bodies = (1..).map(|number| format!("{TEAM}:{number}"));
    while world.goes_on_after(200) && world.produces.load(Relaxed) {
        let bodies: Vec<_> = bodies.by_ref().take(1 + balancer.random.index(2)).collect();
        let lines: Vec<_> = bodies.iter().map(|body| json!({ "body": body }).to_string()).collect();
        let response = match &bodies[..] {
            [body] => balancer.post("topics/http/messages", body),
            _ => balancer.post("topics/http/batch", &lines.join("\n")),
        };
        let Some(response) = response else { continue };
        let mut ledger = world.ledger();
        for (index, body) in bodies.into_iter().enumerate() {
            let problem = match response.json["failed"].as_array() {
                Some(failed) => failed.iter().find(|problem| problem["index"] == index),
                None => (response.status != 200).then_some(&response.json),
            };
            if problem.unwrap_or(&response.json)["maybe_stored"] == false {
                ledger.not_stored.insert(body.clone());
            }
            if problem.is_none() {
                ledger.saw(TEAM, "send", &body);
                ledger.acknowledged.insert(body, None);
            }
        }
    }
}

/// Messages that it releases, or extends and abandons, have to come again.
fn consume(mut balancer: Balancer<'_>) {
    let world = balancer.world;
    while world.goes_on_after(200) {
        let response = balancer.post("groups/http/receive?topic=http&max=32&invisible=10s", "");
        let Some(response) = response.filter(|response| response.status == 200) else { continue };
        let messages = response.messages();
        let is_first = messages.iter().all(|message| message["delivery_attempt"] == 1);
        let verbs = ["ack", "ack", "release", "extend?invisible=1s"];
        let verb = if is_first { *balancer.random.pick(&verbs) } else { "ack" };
        for message in messages.iter().filter(|_| verb == "ack") {
            world.ledger().consume(TEAM, "receive", message["body"].as_str().unwrap());
        }
        balancer.post(&format!("groups/http/{verb}"), &handles(messages));
    }
}
