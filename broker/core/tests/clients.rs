//! Who is connected: greetings, registered clients, and what a shard lists of them.

use crate::desk::{Answer, Desk, Files, config};
use ringmq_core::{Greeting, Input, Left, ShardConfig};
use ringmq_schema::client::{
    ListClients, ListClientsAnswer, ListClientsArgs, Place, PlaceArgs, RegisterClients,
    RegisterClientsArgs, Registration, RegistrationArgs, Subscribed, SubscribedArgs,
};
use ringmq_schema::consume::{
    GroupHeartbeat, GroupHeartbeatArgs, GroupLeave, GroupLeaveArgs, LeaveReason, MemberId,
    Subscription, SubscriptionArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;

/// Registers clients with this producer group, and says that others leave.
fn register(desk: &mut Desk, clients: &[&str], group: &str, gone: &[&str]) -> Answer {
    desk.call(Opcode::RegisterClients, &[], |fbb| {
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
fn list(desk: &mut Desk, max: u32) -> Vec<String> {
    let (mut all, mut after) = (Vec::new(), None::<(u64, String, u32, MemberId)>);
    loop {
        let answer = desk.call(Opcode::ListClients, &[], |fbb| {
            let after = after.as_ref().map(|(connection, client, group, member)| {
                let client = Some(fbb.create_string(client));
                let (member_high, member_low) = (member.high(), member.low());
                let (connection, group) = (*connection, *group);
                let args = PlaceArgs { connection, client, group, member_high, member_low };
                Place::create(fbb, &args)
            });
            ListClients::create(fbb, &ListClientsArgs { after, max })
        });
        assert_eq!(answer.status, Status::Ok);
        let table = read_table::<ListClientsAnswer<'_>>(&answer.table).unwrap();
        let (connected, members) = (table.connected().unwrap(), table.members().unwrap());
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
            let (number, group) = (member.connection(), member.group().unwrap());
            format!("{number} member {} of {group}: {held} of {topic}", member.member_low())
        }));
        let Some(next) = table.next() else { return all };
        let member = MemberId::new(next.member_high(), next.member_low());
        let client = next.client().unwrap_or_default().to_owned();
        after = Some((next.connection(), client, next.group(), member));
    }
}

fn connect(desk: &mut Desk, connection: u64, name: &str) {
    let greeting = Greeting { name, client: "", address: "10.0.0.7:4711", features: 0 };
    desk.handle(Input::Connected { connection, greeting });
}

fn close(desk: &mut Desk, connection: u64) {
    desk.handle(Input::ConnectionClosed { connection });
}

fn join(desk: &mut Desk, low: u64) {
    let beat = desk.send(Opcode::GroupHeartbeat, &[], |fbb| {
        let topic = Some(fbb.create_string("orders"));
        let subscription =
            Subscription::create(fbb, &SubscriptionArgs { topic, ..Default::default() });
        let args = GroupHeartbeatArgs {
            group: Some(fbb.create_string("billing")),
            member: Some(&MemberId::new(0, low)),
            subscriptions: Some(fbb.create_vector(&[subscription])),
            ..Default::default()
        };
        GroupHeartbeat::create(fbb, &args)
    });
    desk.handle(Input::TurnEnd);
    while desk.take(beat).is_none() {
        desk.advance(100);
    }
}

fn leave(desk: &mut Desk, low: u64, reason: LeaveReason) {
    let answer = desk.call(Opcode::GroupLeave, &[], |fbb| {
        let (group, member) = (Some(fbb.create_string("billing")), MemberId::new(0, low));
        GroupLeave::create(fbb, &GroupLeaveArgs { group, member: Some(&member), reason })
    });
    assert_eq!(answer.status, Status::Ok);
}

#[test]
fn clients_are_listed_until_they_leave_or_their_connection_closes() {
    let mut desk = Desk::open(config(), Files::default());
    connect(&mut desk, 9, "gateway");
    connect(&mut desk, 10, "shop");
    assert_eq!(register(&mut desk, &["a", "b"], "one", &[]).status, Status::Ok);
    // Another connection may name the same client: the old one may not be closed yet.
    desk.connection = 11;
    assert_eq!(register(&mut desk, &["a"], "one", &[]).status, Status::Ok);
    desk.connection = 9;
    assert_eq!(register(&mut desk, &["b"], "two", &["a", "never there"]).status, Status::Ok);
    let (gateway, shop) = ("9 gateway 10.0.0.7:4711", "10 shop 10.0.0.7:4711");
    for max in [1, 2, 1000] {
        let listed = list(&mut desk, max);
        assert_eq!(listed, [gateway, "9 client b two", shop, "11 client a one"], "pages of {max}");
    }
    assert_eq!(desk.shard.figures().clients, 2);
    close(&mut desk, 9);
    assert_eq!(list(&mut desk, 1000), [shop, "11 client a one"]);
    desk.connection = 11;
    assert_eq!(register(&mut desk, &[], "", &["a"]).status, Status::Ok);
    assert_eq!(list(&mut desk, 1000), [shop]);
    assert_eq!(desk.shard.figures().clients, 0);
}

#[test]
fn registered_clients_and_their_bytes_are_limited() {
    let limits = ShardConfig { connection_clients: 2, clients: 3, ..config() };
    let mut desk = Desk::open(limits, Files::default());
    let refused = |answer: Answer, setting: &str| {
        assert_eq!(answer.status, Status::TooMany);
        let text = String::from_utf8_lossy(&answer.table).into_owned();
        assert!(text.contains(setting), "{text}");
    };
    assert_eq!(register(&mut desk, &["a", "b"], "g", &[]).status, Status::Ok);
    refused(register(&mut desk, &["c"], "g", &[]), "max_connection_clients");
    assert_eq!(register(&mut desk, &["c"], "g", &["a"]).status, Status::Ok, "one made room");
    assert_eq!(register(&mut desk, &["c"], "g", &[]).status, Status::Ok, "it was there");
    desk.connection = 10;
    refused(register(&mut desk, &["d", "e"], "g", &[]), "max_clients");
    // A refused request registers none of its clients.
    assert_eq!(list(&mut desk, 1000), ["9 client b g", "9 client c g"]);
    close(&mut desk, 9);
    assert_eq!(register(&mut desk, &["d", "e"], "g", &[]).status, Status::Ok);

    let mut desk = Desk::open(ShardConfig { client_bytes: 2500, ..config() }, Files::default());
    let long = "g".repeat(800);
    assert_eq!(register(&mut desk, &["a"], &long, &[]).status, Status::Ok);
    refused(register(&mut desk, &["b"], &long, &[]), "max_client_bytes");
    assert_eq!(register(&mut desk, &["b"], &long, &["a"]).status, Status::Ok);
    for id in ["", &"i".repeat(256)] {
        assert_eq!(register(&mut desk, &[id], "g", &[]).status, Status::BadRequest);
    }
}

#[test]
fn members_are_listed_with_their_queues_and_counted_when_they_leave() {
    let mut desk = Desk::open(config(), Files::default());
    desk.create_topic("orders", 3);
    join(&mut desk, 1);
    for max in [1, 1000] {
        assert_eq!(list(&mut desk, max), ["9 member 1 of billing: 3 of orders"]);
    }
    leave(&mut desk, 1, LeaveReason::Failed);
    // One that is not a member leaves nothing.
    leave(&mut desk, 1, LeaveReason::Closed);
    join(&mut desk, 2);
    leave(&mut desk, 2, LeaveReason::Rebalanced);
    join(&mut desk, 3);
    close(&mut desk, 9);
    while desk.left.len() < 3 {
        desk.advance(1000);
    }
    assert_eq!(desk.left, [Left::Failed, Left::Rebalanced, Left::Lost]);
    assert_eq!(desk.shard.figures().members_left, [0, 1, 1, 1]);
    assert!(list(&mut desk, 1000).is_empty());
}
