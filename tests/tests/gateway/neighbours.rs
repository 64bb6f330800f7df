//! Two teams at one gateway, of which one is at its limits.

use super::budget::amqp_data_section;
use super::clients::{
    access_key, connect_grpc, connect_mqtt_as, remoting_send_fields, start_teams_with_keys,
};
use super::codes::{GRPC_OK, SEND};
use super::{API_FLAG, secured_gateway};
use crate::access::teams::TEAMS;
use ringmq_test_kit::ServerProcess;
use ringmq_test_kit::users::password;
use ringmq_test_support::extent::{replay_on_panic, seeds_or};
use ringmq_tests::amqp::{ACCEPTED, AmqpValue, RawAmqpClient, described_list};
use ringmq_tests::grpc::{GrpcTestClient, receive_request, send_request};
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::mqtt::MqttTestClient;
use ringmq_tests::random::SeededRng;
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::signatures::{call_signed, grpc_headers};
use std::any::Any;

/// More than a user's share of each limit on consumers.
const CONSUMERS: u64 = 30;
/// More than a user's share of the budget.
const UPLOAD_BYTES: usize = 3 << 20;

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Http,
    Remoting,
    Grpc,
    Mqtt,
    Amqp,
}

const PROTOCOLS: [Protocol; 5] =
    [Protocol::Http, Protocol::Remoting, Protocol::Grpc, Protocol::Mqtt, Protocol::Amqp];

/// The clients of one team.
struct Team<'a> {
    gateway: &'a ServerProcess,
    name: &'a str,
    topic: String,
}

impl<'a> Team<'a> {
    fn new(gateway: &'a ServerProcess, name: &'a str) -> Team<'a> {
        Team { gateway, name, topic: format!("{name}-orders") }
    }

    fn http(&self) -> HttpTestClient {
        HttpTestClient::connect(self.gateway).with_credentials(self.name, &password(self.name))
    }

    /// A connection on which the team has asked for its route, as RocketMQ's clients do.
    fn remoting(&self) -> RemotingTestClient {
        let mut client = RemotingTestClient::connect(self.gateway.address());
        let route =
            call_signed(&mut client, &access_key(self.name), 105, &[("topic", &self.topic)], b"");
        assert_eq!(route.code, 0, "{route:?}");
        client
    }

    fn grpc(&self) -> GrpcTestClient {
        let mut client = connect_grpc(self.gateway, "c");
        client.headers = grpc_headers(&access_key(self.name));
        client.query_route(&self.topic);
        client
    }

    fn mqtt(&self) -> MqttTestClient {
        connect_mqtt_as(self.gateway, self.name, "")
    }

    fn amqp(&self) -> RawAmqpClient {
        let address = self.gateway.address_of("amqp");
        RawAmqpClient::login(address, self.name, &password(self.name)).unwrap()
    }

    /// Sends a message that needs a part of the budget.
    fn send(&self, protocol: Protocol) {
        let (topic, body) = (&*self.topic, &vec![b'x'; 100_000][..]);
        match protocol {
            Protocol::Http => {
                assert_eq!(self.http().post(&format!("topics/{topic}/messages"), body).status, 200)
            }
            Protocol::Remoting => {
                let (key, fields) = (access_key(self.name), remoting_send_fields(topic));
                let sent = call_signed(&mut self.remoting(), &key, SEND, &fields, body);
                assert_eq!(sent.code, 0, "{sent:?}");
            }
            Protocol::Grpc => {
                let sent = self.grpc().call_unary("SendMessage", &send_request(topic, body));
                assert_eq!(sent.status_code(), GRPC_OK);
            }
            Protocol::Mqtt => self.mqtt().publish(&format!("{}/a", self.name), body),
            Protocol::Amqp => {
                let mut amqp = self.amqp();
                let link = amqp.attach_sender(topic);
                let state = amqp.transfer(link, &amqp_data_section(body), None);
                assert_eq!(state, Some(described_list(ACCEPTED, &[])));
            }
        }
    }

    /// Polls with a consumer that no other `number` shares. Returns whether it got a message.
    fn poll(&self, protocol: Protocol, group: &str, number: u64, wait_s: u64) -> bool {
        let topic = &*self.topic;
        let invisible_s = 1_000 + number;
        match protocol {
            Protocol::Http => {
                let query = format!("topic={topic}&wait={wait_s}&invisible={invisible_s}");
                self.http().post(&format!("groups/{group}/receive?{query}"), "").json["messages"][0]
                    .is_object()
            }
            Protocol::Remoting => {
                let [invisible, wait] = [invisible_s, wait_s].map(|it| (it * 1_000).to_string());
                let fields = [
                    ("consumerGroup", group),
                    ("topic", topic),
                    ("invisibleTime", &invisible),
                    ("pollTime", &wait),
                    ("maxMsgNums", "1"),
                    ("initMode", "0"),
                ];
                call_signed(&mut self.remoting(), &access_key(self.name), 200_050, &fields, b"")
                    .code
                    == 0
            }
            Protocol::Grpc => {
                let request = receive_request(group, topic, 1, invisible_s, wait_s);
                self.grpc().call("ReceiveMessage", &request).unwrap()[0].status_code() == GRPC_OK
            }
            Protocol::Mqtt => {
                let mut mqtt = self.mqtt();
                assert_eq!(mqtt.subscribe(&format!("$share/{group}/{}/#", self.name), 1), 1);
                self.send(Protocol::Mqtt);
                mqtt.next_message().is_some()
            }
            Protocol::Amqp => {
                let mut amqp = self.amqp();
                amqp.attach_receiver(topic, 1);
                amqp.wait_for_message()
            }
        }
    }

    /// Asks for more consumers than the team may have. They last as long as the result.
    fn take_consumers(&self, protocol: Protocol, first_number: u64) -> Box<dyn Any> {
        let numbers = first_number..first_number + CONSUMERS;
        match protocol {
            Protocol::Mqtt => {
                let mut mqtt = self.mqtt();
                let codes =
                    numbers.map(|it| mqtt.subscribe(&format!("$share/g/{}/{it}", self.name), 1));
                assert_eq!(codes.max(), Some(0x97));
                Box::new(mqtt)
            }
            Protocol::Amqp => {
                let mut amqp = self.amqp();
                let links =
                    numbers.map(|_| amqp.attach_filtered_receiver(&self.topic, 0, AmqpValue::Null));
                assert!(links.filter(Result::is_err).count() > 0);
                Box::new(amqp)
            }
            _ => {
                numbers.for_each(|number| _ = self.poll(protocol, "alpha-greedy", number, 0));
                Box::new(())
            }
        }
    }

    /// Announces a large request, and sends only its beginning.
    fn stall_upload(&self, protocol: Protocol) -> Box<dyn Any> {
        match protocol {
            // The gRPC client cannot stop in the middle of a request.
            Protocol::Http | Protocol::Grpc => {
                let mut http = self.http();
                http.send_head("POST", &format!("topics/{}/messages", self.topic), UPLOAD_BYTES);
                Box::new(http)
            }
            Protocol::Remoting => {
                let mut remoting = self.remoting();
                let frame = remoting.encode_request(
                    310,
                    &remoting_send_fields(&self.topic),
                    &vec![0; UPLOAD_BYTES],
                );
                remoting.send_raw(&frame[..1_000]);
                Box::new(remoting)
            }
            Protocol::Mqtt => {
                let mut mqtt = self.mqtt();
                mqtt.send_raw(b"\x32\x80\x80\xc0\x01\0\x01a");
                Box::new(mqtt)
            }
            Protocol::Amqp => {
                let mut amqp = self.amqp();
                let link = amqp.attach_sender(&self.topic);
                amqp.begin_transfer(link, 70_000);
                Box::new(amqp)
            }
        }
    }
}

fn shuffled<T>(random: &mut SeededRng, mut items: Vec<T>) -> Vec<T> {
    (0..items.len()).map(|_| items.swap_remove(random.index(items.len()))).collect()
}

/// promise: teams
#[test]
fn whatever_one_user_does_another_sends_and_receives_with_every_protocol() {
    for seed in seeds_or([0]) {
        replay_on_panic(seed, run_beside_a_greedy_user);
    }
}

fn run_beside_a_greedy_user(seed: u64) {
    let mut random = SeededRng::new(seed);
    let cluster = start_teams_with_keys(&["a"]);
    // The gateway chooses the names of some groups.
    TEAMS.iter().for_each(|team| {
        _ = cluster.cli(&format!("acl create {team} --allow=all --group=*")).succeeds()
    });
    cluster.cli("config set a max_connections=110").succeeds();
    let gateway = secured_gateway(
        &cluster,
        &[
            API_FLAG,
            "--mqtt-topics=alpha/#=alpha-orders;omega/#=omega-orders",
            "--buffer-bytes-max=8MiB",
            "--receivers-max=24",
            "--user-consumer-connections-max=20",
            "--http-api-read-timeout=1h",
        ],
    );
    let [alpha, omega] = TEAMS.map(|team| Team::new(&gateway, team));
    let steps = [true, false].iter().flat_map(|stalls| PROTOCOLS.map(|it| (*stalls, it))).collect();
    let [sends, polls] = [(); 2].map(|()| shuffled(&mut random, PROTOCOLS.repeat(2)));
    let mut held = Vec::new();
    for (number, (stalls, protocol)) in (0..).zip(shuffled(&mut random, steps)) {
        let (send, poll) = (sends[number as usize], polls[number as usize]);
        println!("seed {seed}: {protocol:?} stalls: {stalls}; then {send:?} and {poll:?}");
        if stalls {
            held.extend((0..5).map(|_| alpha.stall_upload(protocol)));
        } else {
            held.push(alpha.take_consumers(protocol, number * CONSUMERS));
        }
        omega.send(send);
        assert!(omega.poll(poll, &format!("omega-{number}"), 0, 30));
    }
    cluster.cli("topic describe omega-orders").succeeds();
}

/// promise: teams
#[test]
fn polls_with_ever_new_parameters_keep_no_more_consumers_than_their_user_may_have_connections() {
    let cluster = start_teams_with_keys(&["a"]);
    cluster.cli("user alter alpha --max-connections=10").succeeds();
    cluster.cli("config set a max_connections=80").succeeds();
    let gateway = secured_gateway(&cluster, &[API_FLAG]);
    let [alpha, omega] = TEAMS.map(|team| Team::new(&gateway, team));
    let mut http = alpha.http();
    for number in 0..100 {
        let path = format!("groups/alpha-g/receive?topic=alpha-orders&wait=0&sql=due>{number}");
        let response = http.post(&path.replace('>', "%3E"), "");
        assert_eq!(response.status, 200, "{number}: {response:?}");
    }
    omega.send(Protocol::Http);
    assert!(omega.poll(Protocol::Http, "omega-g", 0, 30));
    cluster.cli("topic describe omega-orders").succeeds();
}

/// promise: teams
#[test]
fn http_and_grpc_deny_a_topic_of_another_team_like_one_that_does_not_exist() {
    let cluster = start_teams_with_keys(&["a"]);
    let gateway = secured_gateway(&cluster, &[API_FLAG]);
    let alpha = Team::new(&gateway, "alpha");
    let [exists, missing] = ["omega-orders", "omega-nobody"].map(|topic| {
        let (mut http, mut grpc) = (alpha.http(), alpha.grpc());
        let http = [
            http.post(&format!("topics/{topic}/messages"), "x"),
            http.post(&format!("topics/{topic}/batch"), r#"{"body":"x","group":"g"}"#),
            http.post(&format!("groups/alpha-g/receive?topic={topic}"), ""),
            http.post(&format!("groups/omega-g/receive?topic={topic}"), ""),
            http.get(&format!("groups/alpha-g/lag?topic={topic}")),
            http.post(
                "groups/alpha-g/ack",
                format!(r#"{{"receipt_handles":["a/0/1/0/0/1@{topic}"]}}"#),
            ),
        ];
        assert!(http.iter().all(|response| response.status == 403), "{http:?}");
        let grpc = [
            grpc.call_unary("SendMessage", &send_request(topic, b"x")).nested_at(1),
            grpc.call_unary("ReceiveMessage", &receive_request("alpha-g", topic, 1, 30, 0))
                .nested_at(1),
        ];
        let grpc = grpc.map(|status| (status.number_at(1), status.text_at(2)));
        format!("{:?} {grpc:?}", http.map(|response| response.json)).replace(topic, "TOPIC")
    });
    assert_eq!(exists, missing);
    assert_eq!(alpha.http().get("groups/omega-g/lag?topic=alpha-orders").status, 403);
    assert_eq!(alpha.http().post("topics/alpha-nobody/messages", "x").status, 404);
}
