//! Reads what a cluster holds, without a consumer group.
//!
//! Definitions come from each broker's own lists, because `Admin` would hide that brokers differ.

use crate::servers::{CLUSTER_KEY, Fallible, masters};
use crate::traffic::{broker_named, number_of};
use ringmq::{Admin, Client, Flush, QueueStats, Record};
use ringmq_operators::{Field, Group, Object, Observation, Topic};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{access, admin, function};
use ringmq_tests::modules::module;
use ringmq_tests::wire::{Answer, Wire};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_ATTEMPTS: u16 = 16;

type Definitions = Vec<(Object, BTreeMap<Field, u64>)>;

/// Everything but pending messages and the trash.
pub(crate) async fn observe(client: &Client, authenticates: bool) -> Fallible<Observation> {
    let admin = client.admin();
    let mut seen = Observation::default();
    for master in masters(client).await? {
        let mut wire = Wire::connect(master.address.parse()?, 0)?;
        let mut definitions = topics(&admin, &master.broker).await?;
        if authenticates {
            wire.authenticate(ringmq_access::SERVER, CLUSTER_KEY)?;
            definitions.extend(users(&mut wire)?);
        }
        definitions.extend(groups(&mut wire)?);
        definitions.extend(functions(&mut wire)?);
        for (object, fields) in definitions {
            seen.definitions.insert((object, broker_named(&master.broker)), fields);
        }
    }
    // A move that its target refuses waits for the operator.
    let mut moves = admin.moves().await?;
    moves.retain(|it| !it.waits_for.as_ref().is_some_and(|reason| reason.contains("--force")));
    let moves = moves
        .iter()
        .map(|it| format!("{} to {} is {:?}: {:?}", it.queue, it.to, it.stage, it.waits_for));
    seen.moves = moves.collect();
    for object in seen.definitions.keys().map(|(object, _)| *object).collect::<BTreeSet<_>>() {
        if let Object::Topic(topic) = object {
            for stats in admin.topic_stats(&topic.to_string()).await? {
                seen.readable
                    .extend(read(&admin, &stats).await?.iter().map(|it| number_of(it.body())));
            }
        }
    }
    if !admin.topics("%DLQ%").await?.is_empty() {
        for letters in admin.dead_letters(&Group::Pop.to_string()).await? {
            let mut records = read(&admin, &letters.stats).await?;
            records.retain(|record| letters.is_unhandled(record.offset()));
            seen.dead_letters.extend(records.iter().map(|record| number_of(record.body())));
        }
    }
    Ok(seen)
}

async fn read(admin: &Admin, stats: &QueueStats) -> Fallible<Vec<Record>> {
    let mut records = Vec::new();
    let mut offset = stats.min_offset;
    while offset < stats.max_offset {
        let pulled = admin.pull(&stats.queue, offset, 256).await?;
        if pulled.next_offset <= offset {
            return Err(format!("{} cannot be read at offset {offset}", stats.queue).into());
        }
        offset = pulled.next_offset;
        records.extend(pulled.records);
    }
    Ok(records)
}

async fn topics(admin: &Admin, broker: &str) -> Fallible<Definitions> {
    let definitions = admin.topics_of(broker).await?.into_iter().filter_map(|it| {
        let topic = Topic::ALL.into_iter().find(|topic| topic.to_string() == it.name)?;
        let flush = match it.flush {
            Flush::Async => 1,
            Flush::Sync => 2,
            _ => 0,
        };
        let fields = [
            (Field::Queues, it.write_queues.into()),
            (Field::Retention, it.retention.map_or(0, |time| time.as_secs())),
            (Field::RetentionBytes, it.retention_bytes),
            (Field::Flush, flush),
            (Field::SendRate, it.max_send_rate.unwrap_or(0).into()),
            (Field::ConsumeRate, it.max_consume_rate.unwrap_or(0).into()),
        ];
        Some((Object::Topic(topic), fields.into()))
    });
    Ok(definitions.collect())
}

fn table(answer: Answer) -> Fallible<Vec<u8>> {
    if answer.status == Status::Ok { Ok(answer.table) } else { Err(answer.refusal().into()) }
}

fn groups(wire: &mut Wire) -> Fallible<Definitions> {
    let table = table(wire.call(Opcode::ListGroups, 0, &[], |fbb| {
        admin::ListGroups::create(fbb, &Default::default())
    })?)?;
    let groups = read_table::<admin::ListGroupsAnswer<'_>>(&table)?.groups();
    let definitions = groups.into_iter().flatten().filter_map(|it| {
        let group = Group::ALL.into_iter().find(|group| group.to_string() == it.name())?;
        let settings = it.settings()?;
        let attempts = Some(settings.max_attempts()).filter(|it| *it != DEFAULT_ATTEMPTS);
        let fields = [
            (Field::Orderly, settings.orderly().unwrap_or(false).into()),
            (Field::MaxAttempts, attempts.unwrap_or(0).into()),
            (Field::ConsumeRate, settings.max_consume_rate().unwrap_or(0).into()),
        ];
        Some((Object::Group(group), fields.into()))
    });
    Ok(definitions.collect())
}

fn users(wire: &mut Wire) -> Fallible<Definitions> {
    let table = table(wire.call(Opcode::ListUsers, 0, &[], |fbb| {
        access::ListUsers::create(fbb, &Default::default())
    })?)?;
    let users = read_table::<access::ListUsersAnswer<'_>>(&table)?.users().into_iter().flatten();
    let number = |name: &str| name.rsplit('-').next().unwrap().parse().unwrap();
    let definitions = users.filter(|user| user.name() == Object::User.to_string()).map(|user| {
        let mut fields = BTreeMap::from([
            (Field::MaxConnections, user.quotas().map_or(0, |it| it.connections().into())),
            (Field::MaxTopics, user.limits().map_or(0, |it| it.topics().into())),
        ]);
        for rule in user.rules().into_iter().flatten() {
            fields.insert(Field::Acl(number(rule.name().unwrap())), 1);
        }
        for key in user.access_keys().into_iter().flatten() {
            fields.insert(Field::AccessKey(number(key.name())), 1);
        }
        (Object::User, fields)
    });
    Ok(definitions.collect())
}

/// The version of a module is the length of its padding.
fn functions(wire: &mut Wire) -> Fallible<Definitions> {
    let table = table(wire.call(Opcode::ListFunctions, 0, &[], |fbb| {
        function::ListFunctions::create(fbb, &Default::default())
    })?)?;
    let functions = read_table::<function::ListFunctionsAnswer<'_>>(&table)?.functions();
    let definitions = functions.into_iter().flatten().map(|it| {
        let version = u64::from(it.bytes()) - module(false, 0).len() as u64;
        (Object::Function, [(Field::Module, version)].into())
    });
    Ok(definitions.collect())
}
