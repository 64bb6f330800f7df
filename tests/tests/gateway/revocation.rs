//! Every way into a cluster, with every way to lose access while the connection is open.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::{Key, guarded_gateway, send, signed};
use crate::access::users::{Guarded, password};
use crate::operate::dashboard_access as dashboard;
use ringmq::access::{AccessKey, Action, Rule, UserSpec};
use ringmq::{ConsumeFrom, ErrorKind, Filter, Message, TopicSpec};
use ringmq_tests::amqp::{ACCEPTED, Amqp, Value};
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::http::Http;
use ringmq_tests::mqtt::{Mqtt, Version, packet::Packet};
use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::Process;
use ringmq_tests::signatures::grpc_headers;
use ringmq_tests::wait::{eventually, until_ok};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Door {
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
enum Loss {
    /// Others lose their access, and this user keeps it.
    None,
    NoRight,
    RightRemoved,
    GroupRightRemoved,
    /// With RocketMQ's protocols: its access key is deleted.
    PasswordChanged,
    UserDeleted,
}

/// A user, who has a topic and a group of its name.
#[derive(Debug)]
struct Case {
    name: String,
    door: Door,
    consumes: bool,
    loss: Loss,
}

/// Uses an open connection once. `None`: nothing has come yet. Otherwise whether it was served.
type Attempt<'a> = Box<dyn FnMut() -> Option<bool> + 'a>;

fn cases() -> Vec<Case> {
    use Door::*;
    use Loss::{GroupRightRemoved, NoRight, PasswordChanged, RightRemoved, UserDeleted};
    let mut all = Vec::new();
    for door in [Native, Remoting, Grpc, Mqtt, MqttShared, Amqp, Http, Dashboard] {
        for consumes in [false, true] {
            for loss in
                [Loss::None, NoRight, RightRemoved, GroupRightRemoved, PasswordChanged, UserDeleted]
            {
                let has_group = consumes && !matches!(door, Mqtt | Dashboard);
                if (consumes || !matches!(door, MqttShared | Dashboard))
                    && (has_group || loss != GroupRightRemoved)
                {
                    all.push(Case { name: format!("u{}", all.len()), door, consumes, loss });
                }
            }
        }
    }
    all
}

impl Case {
    fn key(&self) -> Key {
        (format!("key-of-{}", self.name), password(&self.name))
    }

    fn user(&self, has_topic: bool, has_groups: bool) -> UserSpec {
        let action = if self.consumes { Action::Subscribe } else { Action::Publish };
        let topic = has_topic.then(|| Rule::allow([action]).topics(&self.name));
        let groups = has_groups.then(|| Rule::allow([Action::Subscribe]).groups("*"));
        topic.into_iter().chain(groups).fold(UserSpec::new(&self.name), UserSpec::rule)
    }

    /// `None`: it is refused already.
    fn open<'a>(
        &'a self,
        cluster: &'a Guarded,
        gateway: &Process,
        web: &'a Process,
    ) -> Option<Attempt<'a>> {
        match self.door {
            Door::Native => self.native(cluster),
            Door::Remoting => Some(self.remoting(gateway)),
            Door::Grpc => Some(self.grpc(gateway)),
            Door::Mqtt | Door::MqttShared => self.mqtt(gateway),
            Door::Amqp => self.amqp(gateway),
            Door::Http => Some(self.http(gateway)),
            Door::Dashboard => {
                let (cookie, path) =
                    (dashboard::sign_in(web, &self.name), format!("/topics/{}", self.name));
                Some(Box::new(move || Some(dashboard::get(web, &path, &cookie).0 == 200)))
            }
        }
    }

    fn native<'a>(&'a self, cluster: &'a Guarded) -> Option<Attempt<'a>> {
        let (runtime, name) = (cluster.site.runtime(), &*self.name);
        let client = runtime.block_on(cluster.client(name)).unwrap();
        let refused = |error: ringmq::Error| (error.kind() == ErrorKind::Denied).then_some(false);
        if !self.consumes {
            let producer = runtime.block_on(client.producer(name).build()).unwrap();
            return Some(Box::new(move || {
                let sent = runtime.block_on(async { producer.send(Message::new(name, "x")).await });
                sent.map_or_else(refused, |_| Some(true))
            }));
        }
        let consumer = client.pull_consumer(name).subscribe(name, Filter::all());
        let mut consumer = runtime.block_on(consumer.from(ConsumeFrom::First).build()).ok()?;
        Some(Box::new(move || {
            let polled = runtime.block_on(consumer.poll(Duration::from_millis(100)));
            polled.map_or_else(refused, |records| (!records.is_empty()).then_some(true))
        }))
    }

    fn remoting(&self, gateway: &Process) -> Attempt<'_> {
        let (key, name) = (self.key(), &*self.name);
        let mut broker = Remoting::connect(gateway.address()).of_topic(name);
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
            let answer = match self.consumes {
                true => signed(&mut broker, &key, 11, &pull, b""),
                false => send(&mut broker, &key, name),
            };
            assert!([0, 16, 19].contains(&answer.code), "{self:?}: {answer:?}");
            (answer.code != 19).then_some(answer.code == 0)
        })
    }

    fn grpc(&self, gateway: &Process) -> Attempt<'_> {
        let (mut client, name) = (Grpc::connect(gateway.value("grpc"), "c"), &*self.name);
        client.headers = grpc_headers(&self.key());
        let (method, request) = if self.consumes {
            let request = Fields::new().name(1, name).part(2, &Fields::new().name(1, name));
            let invisible = Fields::new().number(1, 600);
            ("ReceiveMessage", request.number(4, 1).part(5, &invisible).part(7, &Fields::new()))
        } else {
            let system = Fields::new().text(3, "id").number(6, 1);
            let message = Fields::new().name(1, name).part(3, &system).text(4, "x");
            ("SendMessage", Fields::new().part(1, &message))
        };
        Box::new(move || {
            let code = client.call(method, &request).unwrap()[0].get_part(1).get_number(1);
            [20_000, 40_100, 40_300].contains(&code).then_some(code == 20_000)
        })
    }

    fn http(&self, gateway: &Process) -> Attempt<'_> {
        let name = &self.name;
        let mut client = Http::connect(gateway).user(name, &password(name));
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

    fn mqtt(&self, gateway: &Process) -> Option<Attempt<'_>> {
        let mut client = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
        assert_eq!(client.greet("c", Some((&self.name, &password(&self.name)))), 0, "{self:?}");
        let (name, share) = (&self.name, if self.door == Door::Mqtt { "" } else { "$share/s/" });
        if self.consumes && client.subscribe(&format!("{share}{name}/#"), 0) == 0x87 {
            return None;
        }
        Some(Box::new(move || {
            if !self.consumes {
                client.begin_publish(&format!("{name}/x"), 1, b"x");
            }
            Some(match client.read().expect("a response, or a reason") {
                Packet::V5_0Puback(ack) => ack.reason_code().is_none_or(|code| code as u8 == 0),
                packet => matches!(packet, Packet::V5_0Publish(_)),
            })
        }))
    }

    fn amqp(&self, gateway: &Process) -> Option<Attempt<'_>> {
        let address = gateway.value("amqp").parse().unwrap();
        let mut client = Amqp::login(address, &self.name, &password(&self.name)).unwrap();
        if self.consumes {
            client.filtered(&self.name, 1_000_000, Value::Null).ok()?;
            return Some(Box::new(move || Some(client.gets_message())));
        }
        let link = client.try_producer(Some(&self.name)).ok()?;
        Some(Box::new(move || {
            Some(matches!(client.send(link, "x", &[], None), Some(Value::Of(ACCEPTED, _))))
        }))
    }
}

#[test]
fn access_ends_on_open_connections_of_every_protocol() {
    let cluster = Guarded::start();
    let _brokers = [cluster.broker("a").start()];
    cluster.first_user();
    let (cases, runtime) = (cases(), cluster.site.runtime());
    let root = runtime.block_on(until_ok("a login", async || cluster.client("root").await));
    let (admin, producer) =
        (root.admin(), runtime.block_on(root.producer("root").build()).unwrap());
    runtime.block_on(async {
        for case in &cases {
            admin.create_topic(TopicSpec::new(&*case.name).queues(1)).await.unwrap();
            let user = case.user(case.loss != Loss::NoRight, true).password(password(&case.name));
            admin.create_user(user).await.unwrap();
            let (name, secret) = case.key();
            admin.create_access_key(&case.name, &AccessKey::new(name, secret)).await.unwrap();
        }
    });
    let topics: Vec<_> = cases.iter().map(|case| format!("{0}/#={0}", case.name)).collect();
    let gateway = guarded_gateway(
        &cluster,
        &["--http-api-port=any", &format!("--mqtt-topics={}", topics.join(";"))],
    );
    let web = dashboard::start(&cluster, &[]);
    let is_served = |case: &Case, attempt: &mut Attempt<'_>| {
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
        let mut attempt = case.open(&cluster, &gateway, &web);
        let served = attempt.as_mut().is_some_and(|attempt| is_served(case, attempt));
        assert_eq!(served, case.loss != Loss::NoRight, "{case:?}");
        open.extend(attempt.filter(|_| served).map(|attempt| (case, attempt)));
    }
    for (case, _) in &open {
        let changed = runtime.block_on(async {
            match case.loss {
                Loss::None | Loss::NoRight => Ok(()),
                Loss::RightRemoved => admin.alter_user(case.user(false, true)).await,
                Loss::GroupRightRemoved => admin.alter_user(case.user(true, false)).await,
                Loss::PasswordChanged if matches!(case.door, Door::Remoting | Door::Grpc) => {
                    admin.delete_access_key(&case.name, &case.key().0).await
                }
                Loss::PasswordChanged => {
                    admin.alter_user(case.user(true, true).password("another one")).await
                }
                Loss::UserDeleted => admin.delete_user(&case.name).await,
            }
        });
        changed.unwrap();
    }
    open.sort_by_key(|(case, _)| case.loss == Loss::None);
    for (case, attempt) in &mut open {
        match case.loss {
            Loss::None => assert!(is_served(case, attempt), "{case:?}"),
            _ => eventually(&format!("{case:?} is refused"), || !is_served(case, attempt)),
        }
    }
}

#[test]
fn a_gateway_learns_of_a_deletion_while_the_broker_that_it_asked_is_frozen() {
    let cluster = Guarded::start();
    let first = cluster.broker("a").start();
    cluster.first_user();
    assert_eq!(cluster.create_user("root", "shop", &[]).0, Some(0));
    let gateway = guarded_gateway(&cluster, &[]);
    let mut client = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
    assert_eq!(client.greet("c", Some(("shop", &password("shop")))), 0);
    let _second = cluster.broker("b").start();
    eventually("there are two", || {
        cluster.run("root", &["cluster", "brokers", "-o", "json"]).1.contains("\"b\"")
    });
    first.freeze();
    // It reports that the first broker is silent.
    cluster.run("root", &["user", "rm", "shop"]);
    assert!(matches!(client.read(), Some(Packet::V5_0Disconnect(_))));
}

#[test]
fn a_broker_that_missed_changes_of_users_does_not_undo_them_at_a_gateway() {
    let cluster = Guarded::start();
    let (stale, other) = (cluster.broker("a").start(), cluster.broker("b").start());
    cluster.first_user();
    let lists =
        |name: &str| cluster.run("root", &["cluster", "brokers", "-o", "json"]).1.contains(name);
    eventually("there are two", || lists("\"a\"") && lists("\"b\""));
    eventually("both have the user", || {
        cluster.run("root", &["user", "rm", "old"]);
        cluster.create_user("root", "old", &[]).0 == Some(0)
    });
    stale.kill();
    eventually("it is deleted", || {
        matches!(cluster.run("root", &["user", "rm", "old"]).0, Some(0 | 3))
    });
    assert_eq!(cluster.create_user("root", "new", &[]).0, Some(0));
    let gateway = guarded_gateway(&cluster, &[]);
    let greet = |user: &str| {
        Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0)
            .greet("c", Some((user, &password(user))))
    };
    eventually("the gateway has the changes", || greet("old") == 0x86);
    other.kill();
    let _stale = cluster.broker("a").start();
    eventually("it follows the broker that is left", || {
        let code = greet("old");
        assert_ne!(code, 0);
        code == 0x86
    });
    assert_ne!(greet("new"), 0x86);
}
