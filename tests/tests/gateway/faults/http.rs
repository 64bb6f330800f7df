//! The team `http`: it sends, receives and settles, each at a random gateway.

use super::session::{FaultRunContext, PASSWORD, TIMEOUT};
use ringmq_tests::http::{HttpResponse, HttpTestClient, receipt_handles_body};
use ringmq_tests::random::SeededRng;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Scope;

const TEAM: &str = "http";
/// Both gateways use this port, each on its own IP address.
pub(super) const PORT: u16 = 8083;

struct RandomGatewayHttpClient<'a> {
    context: &'a FaultRunContext,
    random: SeededRng,
    connections: [Option<HttpTestClient>; 2],
}

pub(super) fn start<'a>(
    scope: &'a Scope<'a, '_>,
    context: &'a FaultRunContext,
    random: &mut SeededRng,
) {
    for work in [produce, consume] {
        let balancer =
            RandomGatewayHttpClient { context, random: random.fork(), connections: [None, None] };
        scope.spawn(move || work(balancer));
    }
}

impl RandomGatewayHttpClient<'_> {
    fn post(&mut self, path: &str, body: &str) -> Option<HttpResponse> {
        let at = self.random.index(2);
        let address = SocketAddr::new(self.context.gateways[at].ip(), PORT);
        let connect = || {
            Some(
                HttpTestClient::try_connect(address, 2 * TIMEOUT)?.with_credentials(TEAM, PASSWORD),
            )
        };
        let mut connection = self.connections[at].take().or_else(connect)?;
        connection.send_post(path, body)?;
        let response = connection.read_response()?;
        self.connections[at] = Some(connection);
        Some(response)
    }
}

/// Sends each message once, alone or in a batch, and records the outcome that the response claims.
fn produce(mut balancer: RandomGatewayHttpClient<'_>) {
    let context = balancer.context;
    let mut bodies = (1..).map(|number| format!("{TEAM}:{number}"));
    while context.sleep_then_is_running(200) && context.is_producing.load(Relaxed) {
        let bodies: Vec<_> = bodies.by_ref().take(1 + balancer.random.index(2)).collect();
        let lines: Vec<_> = bodies.iter().map(|body| json!({ "body": body }).to_string()).collect();
        let response = match &bodies[..] {
            [body] => balancer.post("topics/http/messages", body),
            _ => balancer.post("topics/http/batch", &lines.join("\n")),
        };
        let Some(response) = response else { continue };
        let mut ledger = context.ledger();
        for (index, body) in bodies.into_iter().enumerate() {
            let problem = match response.json["failed"].as_array() {
                Some(failed) => failed.iter().find(|problem| problem["index"] == index),
                None => (response.status != 200).then_some(&response.json),
            };
            if problem.unwrap_or(&response.json)["maybe_stored"] == false {
                ledger.not_stored.insert(body.clone());
            }
            if problem.is_none() {
                ledger.record_operation(TEAM, "send", &body);
                ledger.acknowledged.insert(body, None);
            }
        }
    }
}

/// Receives and settles messages. Those that it releases, or extends and abandons, must be
/// redelivered.
fn consume(mut balancer: RandomGatewayHttpClient<'_>) {
    let context = balancer.context;
    while context.sleep_then_is_running(200) {
        let response = balancer.post("groups/http/receive?topic=http&max=32&invisible=10s", "");
        let Some(response) = response.filter(|response| response.status == 200) else { continue };
        let messages = response.messages();
        let is_first = messages.iter().all(|message| message["delivery_attempt"] == 1);
        let verbs = ["ack", "ack", "release", "extend?invisible=1s"];
        let verb = if is_first { *balancer.random.pick(&verbs) } else { "ack" };
        for message in messages.iter().filter(|_| verb == "ack") {
            context.ledger().record_consumed_is_first(
                TEAM,
                "receive",
                message["body"].as_str().unwrap(),
            );
        }
        balancer.post(&format!("groups/http/{verb}"), &receipt_handles_body(messages));
    }
}
