//! Reads what a cluster holds, without a consumer group.
//!
//! Definitions come from each broker's own lists, because `Admin` would hide that brokers differ.

use crate::servers::{CLUSTER_KEY, DriverResult, list_masters};
use crate::traffic::{message_number, parse_broker};
use ringmq::{Admin, Client, Flush, QueueStats, Record};
use ringmq_operators::{
    ClusterObservation, HistoryGroup, HistoryTopic, MetadataObject, ObjectField,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::{access, admin, function};
use ringmq_test_kit::messages::pull_queue;
use ringmq_tests::modules::filter_wasm;
use ringmq_tests::wire::{WireClient, WireResponse};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_ATTEMPTS: u16 = 16;

type ObservedDefinitions = Vec<(MetadataObject, BTreeMap<ObjectField, u64>)>;

/// Observes everything but pending messages and the trash.
pub(crate) async fn observe(
    client: &Client,
    authenticates: bool,
) -> DriverResult<ClusterObservation> {
    let admin = client.admin();
    let mut observation = ClusterObservation::default();
    for master in list_masters(client).await? {
        let mut connection = WireClient::connect(master.address.parse()?, 0)?;
        let mut definitions = list_topics(&admin, &master.broker).await?;
        if authenticates {
            connection.authenticate(ringmq_access::SERVER_USER, CLUSTER_KEY)?;
            definitions.extend(list_users(&mut connection)?);
        }
        definitions.extend(list_groups(&mut connection)?);
        definitions.extend(list_functions(&mut connection)?);
        for (object, fields) in definitions {
            observation.definitions.insert((object, parse_broker(&master.broker)), fields);
        }
    }
    // A move that its target rejects waits for the operator.
    let mut moves = admin.moves().await?;
    moves.retain(|it| !it.waits_for.as_ref().is_some_and(|reason| reason.contains("--force")));
    let moves = moves
        .iter()
        .map(|it| format!("{} to {} is {:?}: {:?}", it.queue, it.to, it.stage, it.waits_for));
    observation.unfinished_moves = moves.collect();
    for object in observation.definitions.keys().map(|(object, _)| *object).collect::<BTreeSet<_>>()
    {
        if let MetadataObject::Topic(topic) = object {
            for stats in admin.topic_stats(&topic.to_string()).await? {
                let records = read_past_lost_offsets(&admin, stats).await?;
                observation.readable.extend(records.iter().map(|it| message_number(it.body())));
            }
        }
    }
    if !admin.topics("%DLQ%").await?.is_empty() {
        for dead_letters in admin.dead_letters(&HistoryGroup::Pop.to_string()).await? {
            let mut records = pull_queue(&admin, &dead_letters.stats).await?;
            records.retain(|record| dead_letters.is_unhandled(record.offset()));
            observation
                .dead_letters
                .extend(records.iter().map(|record| message_number(record.body())));
        }
    }
    Ok(observation)
}

/// Passes the offsets that a broker reports as lost, like a consumer, unless its log is corrupt.
/// The oracle judges their loss.
async fn read_past_lost_offsets(admin: &Admin, mut rest: QueueStats) -> DriverResult<Vec<Record>> {
    let mut records = Vec::new();
    loop {
        let lost = match pull_queue(admin, &rest).await {
            Ok(last) => return Ok([records, last].concat()),
            Err(error) => error.corrupt_offsets().ok_or(error)?,
        };
        let shards = admin.shards(rest.queue.host()).await?;
        if shards.iter().any(|shard| shard.damaged_bytes > 0) {
            return Err(format!("{} has corrupt offsets {lost:?}", rest.queue).into());
        }
        let mut before = rest.clone();
        (before.max_offset, rest.min_offset) = (lost.start, lost.end);
        records.extend(pull_queue(admin, &before).await?);
    }
}

async fn list_topics(admin: &Admin, broker: &str) -> DriverResult<ObservedDefinitions> {
    let definitions = admin.topics_of(broker).await?.into_iter().filter_map(|it| {
        let topic = HistoryTopic::ALL.into_iter().find(|topic| topic.to_string() == it.name)?;
        let flush = match it.flush {
            Flush::Async => 1,
            Flush::Sync => 2,
            _ => 0,
        };
        let fields = [
            (ObjectField::Queues, it.write_queues.into()),
            (ObjectField::Retention, it.retention.map_or(0, |time| time.as_secs())),
            (ObjectField::RetentionBytes, it.retention_bytes),
            (ObjectField::Flush, flush),
            (ObjectField::SendRate, it.max_send_rate.unwrap_or(0).into()),
            (ObjectField::ConsumeRate, it.max_consume_rate.unwrap_or(0).into()),
        ];
        Some((MetadataObject::Topic(topic), fields.into()))
    });
    Ok(definitions.collect())
}

fn response_table(response: WireResponse) -> DriverResult<Vec<u8>> {
    if response.status == Status::Ok {
        Ok(response.table)
    } else {
        Err(response.error_message().into())
    }
}

fn list_groups(connection: &mut WireClient) -> DriverResult<ObservedDefinitions> {
    let table = response_table(connection.call(Opcode::ListGroups, 0, &[], |fbb| {
        admin::ListGroups::create(fbb, &Default::default())
    })?)?;
    let groups = read_table::<admin::ListGroupsAnswer<'_>>(&table)?.groups();
    let definitions = groups.into_iter().flatten().filter_map(|it| {
        let group = HistoryGroup::ALL.into_iter().find(|group| group.to_string() == it.name())?;
        let settings = it.settings()?;
        let attempts = Some(settings.max_attempts()).filter(|it| *it != DEFAULT_ATTEMPTS);
        let fields = [
            (ObjectField::Orderly, settings.orderly().unwrap_or(false).into()),
            (ObjectField::MaxAttempts, attempts.unwrap_or(0).into()),
            (ObjectField::ConsumeRate, settings.max_consume_rate().unwrap_or(0).into()),
        ];
        Some((MetadataObject::Group(group), fields.into()))
    });
    Ok(definitions.collect())
}

fn list_users(connection: &mut WireClient) -> DriverResult<ObservedDefinitions> {
    let table = response_table(connection.call(Opcode::ListUsers, 0, &[], |fbb| {
        access::ListUsers::create(fbb, &Default::default())
    })?)?;
    let users = read_table::<access::ListUsersAnswer<'_>>(&table)?.users().into_iter().flatten();
    let number = |name: &str| name.rsplit('-').next().unwrap().parse().unwrap();
    let definitions =
        users.filter(|user| user.name() == MetadataObject::User.to_string()).map(|user| {
            let mut fields = BTreeMap::from([
                (
                    ObjectField::MaxConnections,
                    user.quotas().map_or(0, |it| it.connections().into()),
                ),
                (ObjectField::MaxTopics, user.limits().map_or(0, |it| it.topics().into())),
            ]);
            for rule in user.rules().into_iter().flatten() {
                fields.insert(ObjectField::Acl(number(rule.name().unwrap())), 1);
            }
            for key in user.access_keys().into_iter().flatten() {
                fields.insert(ObjectField::AccessKey(number(key.name())), 1);
            }
            (MetadataObject::User, fields)
        });
    Ok(definitions.collect())
}

/// Lists a broker's functions. The version of a module is the length of its padding.
fn list_functions(connection: &mut WireClient) -> DriverResult<ObservedDefinitions> {
    let table = response_table(connection.call(Opcode::ListFunctions, 0, &[], |fbb| {
        function::ListFunctions::create(fbb, &Default::default())
    })?)?;
    let functions = read_table::<function::ListFunctionsAnswer<'_>>(&table)?.functions();
    let definitions = functions.into_iter().flatten().map(|it| {
        let version = u64::from(it.bytes()) - filter_wasm(false, 0).len() as u64;
        (MetadataObject::Function, [(ObjectField::Module, version)].into())
    });
    Ok(definitions.collect())
}
