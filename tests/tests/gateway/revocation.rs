//! Tests every protocol with every way of revoking access while the connection is open.

use super::clients::{
    access_key, connect_grpc, connect_mqtt_as, connect_remoting, create_access_key, mqtt_login,
};
use super::{API_FLAG, secured_gateway};
use crate::access::secured_cluster;
use crate::access::users::wait_for_user;
use crate::operate::dashboard_access as dashboard;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{ConsumeFrom, ErrorKind, Filter, Message, TopicSpec};
use ringmq_test_kit::dashboard::start_dashboard;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, ServerProcess, eventually};
use ringmq_tests::amqp::{ACCEPTED, AmqpValue, RawAmqpClient};
use ringmq_tests::grpc::{receive_request, send_request};
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::mqtt::packet::Packet;
use ringmq_tests::signatures::{call_signed, grpc_headers, send_signed};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AccessProtocol {
    Native,
    Remoting,
    Grpc,
    Mqtt,
    MqttShared,
    Amqp,
    Http,
    Dashboard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Revocation {
    /// The control case: this user keeps its access while others lose theirs.
    None,
    NoRight,
    RightRemoved,
    GroupRightRemoved,
    /// With RocketMQ's protocols, the user's access key is deleted instead.
    PasswordChanged,
    UserDeleted,
}

/// One test case, with a user, a topic and a consumer group that all have its name.
#[derive(Debug)]
struct RevocationCase {
    name: String,
    protocol: AccessProtocol,
    consumes: bool,
    revocation: Revocation,
}

/// Uses an open connection once. Returns whether the request was served, or `None` if there is no
/// result yet.
type AccessProbe<'a> = Box<dyn FnMut() -> Option<bool> + 'a>;

fn all_cases() -> Vec<RevocationCase> {
    use AccessProtocol::*;
    use Revocation::{GroupRightRemoved, NoRight, PasswordChanged, RightRemoved, UserDeleted};
    let mut all = Vec::new();
    for protocol in [Native, Remoting, Grpc, Mqtt, MqttShared, Amqp, Http, Dashboard] {
        for consumes in [false, true] {
            for revocation in [
                Revocation::None,
                NoRight,
                RightRemoved,
                GroupRightRemoved,
                PasswordChanged,
                UserDeleted,
            ] {
                let has_group = consumes && !matches!(protocol, Mqtt | Dashboard);
                if (consumes || !matches!(protocol, MqttShared | Dashboard))
                    && (has_group || revocation != GroupRightRemoved)
                {
                    all.push(RevocationCase {
                        name: format!("u{}", all.len()),
                        protocol,
                        consumes,
                        revocation,
                    });
                }
            }
        }
    }
    all
}

impl RevocationCase {
    fn user_spec(&self, has_topic: bool, has_groups: bool) -> UserSpec {
        let action = if self.consumes { Action::Subscribe } else { Action::Publish };
        let topic = has_topic.then(|| Rule::allow([action]).topics(&self.name));
        let groups = has_groups.then(|| Rule::allow([Action::Subscribe]).groups("*"));
        topic.into_iter().chain(groups).fold(UserSpec::new(&self.name), UserSpec::rule)
    }

    /// Opens a connection with the case's protocol. Returns `None` if access is already denied.
    fn open_access_probe<'a>(
        &'a self,
        cluster: &'a Cluster,
        gateway: &ServerProcess,
        web: &'a ServerProcess,
    ) -> Option<AccessProbe<'a>> {
        match self.protocol {
            AccessProtocol::Native => self.open_native(cluster),
            AccessProtocol::Remoting => Some(self.open_remoting(gateway)),
            AccessProtocol::Grpc => Some(self.open_grpc(gateway)),
            AccessProtocol::Mqtt | AccessProtocol::MqttShared => self.open_mqtt(gateway),
            AccessProtocol::Amqp => self.open_amqp(gateway),
            AccessProtocol::Http => Some(self.open_http(gateway)),
            AccessProtocol::Dashboard => {
                let cookie = dashboard::sign_in(web, &self.name);
                let path = format!("/topics/{}", self.name);
                Some(Box::new(move || {
                    Some(dashboard::get_with_cookie(web, &path, &cookie).0 == 200)
                }))
            }
        }
    }

    fn open_native<'a>(&'a self, cluster: &'a Cluster) -> Option<AccessProbe<'a>> {
        let runtime = cluster.runtime();
        let name = &*self.name;
        let client = runtime.block_on(cluster.connect_as(name)).unwrap();
        let on_error = |error: ringmq::Error| (error.kind() == ErrorKind::Denied).then_some(false);
        if !self.consumes {
            let producer = runtime.block_on(client.producer(name).build()).unwrap();
            return Some(Box::new(move || {
                let sent = runtime.block_on(async { producer.send(Message::new(name, "x")).await });
                sent.map_or_else(on_error, |_| Some(true))
            }));
        }
        let consumer = client.pull_consumer(name).subscribe(name, Filter::all());
        let mut consumer = runtime.block_on(consumer.from(ConsumeFrom::First).build()).ok()?;
        Some(Box::new(move || {
            let polled = runtime.block_on(consumer.poll(Duration::from_millis(100)));
            polled.map_or_else(on_error, |records| (!records.is_empty()).then_some(true))
        }))
    }

    fn open_remoting(&self, gateway: &ServerProcess) -> AccessProbe<'_> {
        let key = access_key(&self.name);
        let name = &*self.name;
        let mut broker = connect_remoting(gateway, name);
        let pull = [
            ("consumerGroup", name),
            ("topic", name),
            ("queueId", "0"),
            ("queueOffset", "0"),
            ("maxMsgNums", "1"),
            ("sysFlag", "4"),
            ("subscription", "*"),
        ];
        Box::new(move || {
            let response = match self.consumes {
                true => call_signed(&mut broker, &key, 11, &pull, b""),
                false => send_signed(&mut broker, &key, name),
            };
            assert!([0, 16, 19].contains(&response.code), "{self:?}: {response:?}");
            (response.code != 19).then_some(response.code == 0)
        })
    }

    fn open_grpc(&self, gateway: &ServerProcess) -> AccessProbe<'_> {
        let mut client = connect_grpc(gateway, "c");
        let name = &*self.name;
        client.headers = grpc_headers(&access_key(&self.name));
        let (method, request) = match self.consumes {
            true => ("ReceiveMessage", receive_request(name, name, 1, 600, 0)),
            false => ("SendMessage", send_request(name, b"x")),
        };
        Box::new(move || {
            let code = client.call(method, &request).unwrap()[0].status_code();
            [20_000, 40_100, 40_300].contains(&code).then_some(code == 20_000)
        })
    }

    fn open_http(&self, gateway: &ServerProcess) -> AccessProbe<'_> {
        let name = &self.name;
        let mut client = HttpTestClient::connect(gateway).with_credentials(name, &password(name));
        let path = match self.consumes {
            true => format!("groups/{name}/receive?topic={name}&wait=0"),
            false => format!("topics/{name}/messages"),
        };
        Box::new(move || {
            let response = client.post(&path, "");
            let is_empty = response.json["messages"].as_array().is_some_and(Vec::is_empty);
            ([200, 401, 403].contains(&response.status) && !is_empty)
                .then_some(response.status == 200)
        })
    }

    fn open_mqtt(&self, gateway: &ServerProcess) -> Option<AccessProbe<'_>> {
        let mut client = connect_mqtt_as(gateway, &self.name, "c");
        let name = &self.name;
        let share = if self.protocol == AccessProtocol::Mqtt { "" } else { "$share/s/" };
        if self.consumes && client.subscribe(&format!("{share}{name}/#"), 0) == 0x87 {
            return None;
        }
        Some(Box::new(move || {
            if !self.consumes {
                client.publish_without_waiting(&format!("{name}/x"), 1, b"x");
            }
            Some(match client.read().expect("a response, or a reason") {
                Packet::V5_0Puback(ack) => ack.reason_code().is_none_or(|code| code as u8 == 0),
                packet => matches!(packet, Packet::V5_0Publish(_)),
            })
        }))
    }

    fn open_amqp(&self, gateway: &ServerProcess) -> Option<AccessProbe<'_>> {
        let address = gateway.address_of("amqp");
        let mut client = RawAmqpClient::login(address, &self.name, &password(&self.name)).unwrap();
        if self.consumes {
            client.attach_filtered_receiver(&self.name, 1_000_000, AmqpValue::Null).ok()?;
            return Some(Box::new(move || Some(client.wait_for_message())));
        }
        let link = client.try_attach_sender(Some(&self.name)).ok()?;
        Some(Box::new(move || {
            Some(matches!(
                client.send(link, "x", &[], None),
                Some(AmqpValue::Described(ACCEPTED, _))
            ))
        }))
    }
}

#[test]
fn access_ends_on_open_connections_of_every_protocol() {
    let cluster = secured_cluster(&["a"]);
    let cases = all_cases();
    let runtime = cluster.runtime();
    let root = runtime.block_on(wait_for_user(&cluster, "root"));
    let admin = root.admin();
    let producer = runtime.block_on(root.producer("root").build()).unwrap();
    runtime.block_on(async {
        for case in &cases {
            admin.create_topic(TopicSpec::new(&*case.name).queues(1)).await.unwrap();
            let user = case
                .user_spec(case.revocation != Revocation::NoRight, true)
                .password(password(&case.name));
            admin.create_user(user).await.unwrap();
            create_access_key(&root, &case.name).await;
        }
    });
    let topics: Vec<_> = cases.iter().map(|case| format!("{0}/#={0}", case.name)).collect();
    let gateway =
        secured_gateway(&cluster, &[API_FLAG, &format!("--mqtt-topics={}", topics.join(";"))]);
    let web = start_dashboard(&cluster, &[]);
    let is_served = |case: &RevocationCase, attempt: &mut AccessProbe<'_>| {
        let mut served = None;
        eventually(&format!("{case:?} is served or refused"), || {
            if case.consumes {
                let message = Message::new(&*case.name, "x").tag("x");
                let _ = runtime.block_on(async { producer.send(message).await }).unwrap();
            }
            served = attempt();
            served.is_some()
        });
        served.unwrap()
    };
    let mut open = Vec::new();
    for case in &cases {
        let mut attempt = case.open_access_probe(&cluster, &gateway, &web);
        let served = attempt.as_mut().is_some_and(|attempt| is_served(case, attempt));
        assert_eq!(served, case.revocation != Revocation::NoRight, "{case:?}");
        open.extend(attempt.filter(|_| served).map(|attempt| (case, attempt)));
    }
    for (case, _) in &open {
        let changed = runtime.block_on(async {
            match case.revocation {
                Revocation::None | Revocation::NoRight => Ok(()),
                Revocation::RightRemoved => admin.alter_user(case.user_spec(false, true)).await,
                Revocation::GroupRightRemoved => {
                    admin.alter_user(case.user_spec(true, false)).await
                }
                Revocation::PasswordChanged
                    if matches!(case.protocol, AccessProtocol::Remoting | AccessProtocol::Grpc) =>
                {
                    admin.delete_access_key(&case.name, &access_key(&case.name).0).await
                }
                Revocation::PasswordChanged => {
                    admin.alter_user(case.user_spec(true, true).password("another one")).await
                }
                Revocation::UserDeleted => admin.delete_user(&case.name).await,
            }
        });
        changed.unwrap();
    }
    open.sort_by_key(|(case, _)| case.revocation == Revocation::None);
    for (case, attempt) in &mut open {
        match case.revocation {
            Revocation::None => assert!(is_served(case, attempt), "{case:?}"),
            _ => eventually(&format!("{case:?} is refused"), || !is_served(case, attempt)),
        }
    }
}

#[test]
fn a_gateway_learns_of_a_deleted_user_while_the_broker_that_it_queried_is_frozen() {
    let mut cluster = secured_cluster(&["a"]);
    cluster.create_user("shop", &[]);
    let gateway = secured_gateway(&cluster, &[]);
    let mut client = connect_mqtt_as(&gateway, "shop", "c");
    cluster.add_broker("b", &[]);
    cluster.cli("cluster brokers -o json").eventually_prints("\"b\"");
    cluster.broker("a").freeze();
    // Ignore the exit code: the command reports that the first broker does not respond.
    cluster.cli("user rm shop --yes").output();
    assert!(matches!(client.read(), Some(Packet::V5_0Disconnect(_))));
}

#[test]
fn a_broker_that_missed_changes_of_users_does_not_undo_them_at_a_gateway() {
    let cluster = secured_cluster(&["a", "b"]);
    let [stale, other] = ["a", "b"].map(|name| cluster.broker(name));
    eventually("both have the user", || {
        cluster.cli("user rm old --yes").output();
        let create = cluster.cli("user create old --new-password-file");
        create.arg(cluster.password_file("old")).output().code == Some(0)
    });
    stale.kill();
    cluster.cli("user rm old --yes").eventually(|output| matches!(output.code, Some(0 | 3)));
    cluster.create_user("new", &[]);
    let gateway = secured_gateway(&cluster, &[]);
    let login = |user: &str| mqtt_login(&gateway, "c", user, &password(user)).0;
    eventually("the gateway has the changes", || login("old") == 0x86);
    other.kill();
    stale.start();
    eventually("it follows the broker that is left", || {
        let code = login("old");
        assert_ne!(code, 0);
        code == 0x86
    });
    assert_ne!(login("new"), 0x86);
}
