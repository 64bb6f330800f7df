//! Connected clients: handshakes, registrations, and how a shard lists them.

use crate::harness::{HeartbeatSpec, TestResponse, TestShard, config};
use ringmq_core::{ClientHello, Input, MemberLeaveReason, ShardConfig};
use ringmq_schema::client::{
    ListClients, ListClientsAnswer, ListClientsArgs, Place, PlaceArgs, RegisterClients,
    RegisterClientsArgs, Registration, RegistrationArgs, Subscribed, SubscribedArgs,
};
use ringmq_schema::consume::{GroupLeave, GroupLeaveArgs, LeaveReason, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;

/// Registers `clients` with this producer group, and unregisters those in `gone`.
fn register_clients(
    shard: &mut TestShard,
    clients: &[&str],
    group: &str,
    gone: &[&str],
) -> TestResponse {
    shard.call(Opcode::RegisterClients, &[], |fbb| {
        let clients: Vec<_> = clients
            .iter()
            .map(|client| {
                let topic = Some(fbb.create_string("orders"));
                let subscribed =
                    Subscribed::create(fbb, &SubscribedArgs { topic, ..Default::default() });
                let group = fbb.create_string(group);
                let args = RegistrationArgs {
                    user: None,
                    client: Some(fbb.create_string(client)),
                    language: Some(fbb.create_string("mqtt")),
                    version: Some(fbb.create_string("5")),
                    producer_groups: Some(fbb.create_vector(&[group])),
                    subscriptions: Some(fbb.create_vector(&[subscribed])),
                };
                Registration::create(fbb, &args)
            })
            .collect();
        let gone: Vec<_> = gone.iter().map(|client| fbb.create_string(client)).collect();
        let args = RegisterClientsArgs {
            clients: Some(fbb.create_vector(&clients)),
            gone: Some(fbb.create_vector(&gone)),
        };
        RegisterClients::create(fbb, &args)
    })
}

/// Everything that the shard lists, in pages of `max` entries: a line for each.
fn list_clients(shard: &mut TestShard, max: u32) -> Vec<String> {
    let mut all = Vec::new();
    let mut after = None::<(u64, String, u32, MemberId)>;
    loop {
        let response = shard.call(Opcode::ListClients, &[], |fbb| {
            let after = after.as_ref().map(|(connection, client, group, member)| {
                let client = Some(fbb.create_string(client));
                let member_high = member.high();
                let member_low = member.low();
                let connection = *connection;
                let group = *group;
                let args = PlaceArgs { connection, client, group, member_high, member_low };
                Place::create(fbb, &args)
            });
            ListClients::create(fbb, &ListClientsArgs { after, max })
        });
        let table = response.read_ok::<ListClientsAnswer>();
        let connected = table.connected().unwrap();
        let members = table.members().unwrap();
        assert!(connected.len() + members.len() <= max as usize);
        all.extend(connected.iter().map(|entry| {
            let number = entry.connection();
            match entry.registration() {
                Some(client) => {
                    let groups: Vec<_> = client.producer_groups().into_iter().flatten().collect();
                    format!("{number} client {} {}", client.client(), groups.join(","))
                }
                None => format!("{number} {} {}", entry.name().unwrap(), entry.address().unwrap()),
            }
        }));
        all.extend(members.iter().map(|member| {
            let topics: Vec<_> = member.subscriptions().into_iter().flatten().collect();
            let topic = topics[0].topic();
            let held: usize =
                member.held().into_iter().flatten().map(|h| h.queues().unwrap().len()).sum();
            let number = member.connection();
            let group = member.group().unwrap();
            format!("{number} member {} of {group}: {held} of {topic}", member.member_low())
        }));
        let Some(next) = table.next() else { return all };
        let member = MemberId::new(next.member_high(), next.member_low());
        let client = next.client().unwrap_or_default().to_owned();
        after = Some((next.connection(), client, next.group(), member));
    }
}

fn connect(shard: &mut TestShard, connection: u64, name: &str) {
    let greeting = ClientHello { name, client: "", address: "10.0.0.7:4711" };
    shard.handle(Input::Connected { connection, hello: greeting });
}

fn close(shard: &mut TestShard, connection: u64) {
    shard.handle(Input::ConnectionClosed { connection });
}

fn join_group(shard: &mut TestShard, member_id: u64) {
    HeartbeatSpec::new("billing", MemberId::new(0, member_id), &["orders"]).call_and_wait(shard);
}

fn leave_group(shard: &mut TestShard, member_id: u64, reason: LeaveReason) {
    shard.call_ok(Opcode::GroupLeave, |fbb| {
        let group = Some(fbb.create_string("billing"));
        let member = MemberId::new(0, member_id);
        GroupLeave::create(fbb, &GroupLeaveArgs { group, member: Some(&member), reason })
    });
}

#[test]
fn clients_are_listed_until_they_leave_or_their_connection_closes() {
    let mut shard = TestShard::empty(config());
    connect(&mut shard, 9, "gateway");
    connect(&mut shard, 10, "shop");
    assert_eq!(register_clients(&mut shard, &["a", "b"], "one", &[]).status, Status::Ok);
    // Another connection may name the same client: the old one may not be closed yet.
    shard.connection = 11;
    assert_eq!(register_clients(&mut shard, &["a"], "one", &[]).status, Status::Ok);
    shard.connection = 9;
    register_clients(&mut shard, &["b"], "two", &["a", "never there"]).assert_ok();
    let gateway = "9 gateway 10.0.0.7:4711";
    let shop = "10 shop 10.0.0.7:4711";
    for max in [1, 2, 1000] {
        let listed = list_clients(&mut shard, max);
        assert_eq!(listed, [gateway, "9 client b two", shop, "11 client a one"], "pages of {max}");
    }
    assert_eq!(shard.core.metrics().clients, 2);
    close(&mut shard, 9);
    assert_eq!(list_clients(&mut shard, 1000), [shop, "11 client a one"]);
    shard.connection = 11;
    assert_eq!(register_clients(&mut shard, &[], "", &["a"]).status, Status::Ok);
    assert_eq!(list_clients(&mut shard, 1000), [shop]);
    assert_eq!(shard.core.metrics().clients, 0);
}

#[test]
fn registered_clients_and_their_bytes_are_limited() {
    let limits = ShardConfig { connection_clients: 2, clients: 3, ..config() };
    let mut shard = TestShard::empty(limits);
    let assert_rejected = |response: TestResponse, setting: &str| {
        assert_eq!(response.status, Status::TooMany);
        let text = String::from_utf8_lossy(&response.table).into_owned();
        assert!(text.contains(setting), "{text}");
    };
    assert_eq!(register_clients(&mut shard, &["a", "b"], "g", &[]).status, Status::Ok);
    assert_rejected(register_clients(&mut shard, &["c"], "g", &[]), "max_connection_clients");
    assert_eq!(
        register_clients(&mut shard, &["c"], "g", &["a"]).status,
        Status::Ok,
        "one made room"
    );
    assert_eq!(register_clients(&mut shard, &["c"], "g", &[]).status, Status::Ok, "it was there");
    shard.connection = 10;
    assert_rejected(register_clients(&mut shard, &["d", "e"], "g", &[]), "max_clients");
    // A rejected request registers none of its clients.
    assert_eq!(list_clients(&mut shard, 1000), ["9 client b g", "9 client c g"]);
    close(&mut shard, 9);
    assert_eq!(register_clients(&mut shard, &["d", "e"], "g", &[]).status, Status::Ok);

    let mut shard = TestShard::empty(ShardConfig { client_bytes: 2500, ..config() });
    let long = "g".repeat(800);
    assert_eq!(register_clients(&mut shard, &["a"], &long, &[]).status, Status::Ok);
    assert_rejected(register_clients(&mut shard, &["b"], &long, &[]), "max_client_bytes");
    assert_eq!(register_clients(&mut shard, &["b"], &long, &["a"]).status, Status::Ok);
    for id in ["", &"i".repeat(256)] {
        assert_eq!(register_clients(&mut shard, &[id], "g", &[]).status, Status::BadRequest);
    }
}

#[test]
fn members_are_listed_with_their_queues_and_counted_when_they_leave() {
    let mut shard = TestShard::empty(config());
    shard.create_topic("orders", 3);
    join_group(&mut shard, 1);
    for max in [1, 1000] {
        assert_eq!(list_clients(&mut shard, max), ["9 member 1 of billing: 3 of orders"]);
    }
    leave_group(&mut shard, 1, LeaveReason::Failed);
    // A leave request of a non-member is not counted.
    leave_group(&mut shard, 1, LeaveReason::Closed);
    join_group(&mut shard, 2);
    leave_group(&mut shard, 2, LeaveReason::Rebalanced);
    join_group(&mut shard, 3);
    close(&mut shard, 9);
    while shard.leave_reasons.len() < 3 {
        shard.advance(1000);
    }
    assert_eq!(
        shard.leave_reasons,
        [MemberLeaveReason::Failed, MemberLeaveReason::Rebalanced, MemberLeaveReason::Lost]
    );
    assert_eq!(shard.core.metrics().members_left, [0, 1, 1, 1]);
    assert!(list_clients(&mut shard, 1000).is_empty());
}
