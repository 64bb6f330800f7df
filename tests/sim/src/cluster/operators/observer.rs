//! Reads what the cluster holds. The trash is read from the disks, as `ringmq log trash` does.

use super::super::ShardAddress;
use super::OperatorSimulation;
use super::definitions::FLUSH_MODES;
use super::requests::{StepError, StepResult};
use super::traffic::message_number;
use crate::disk::SimDisk;
use crate::modules::filter_wasm;
use ringmq_core::offline::{LogVerifier, LogWalker, TrashScan, VerifyLevel, WalkEvent};
use ringmq_core::peer::TopicSettings;
use ringmq_operators::{
    ClusterObservation, FieldValues, HistoryBroker, HistoryGroup, HistoryTopic, MessageNumber,
    MetadataObject, ObjectField,
};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::RecordRef;
use ringmq_schema::{access, admin, function, retry, timer, transaction};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Page size of listings: more than any history has pending.
const LISTED_MAX: u32 = 1000;

type ObservedDefinitions = Vec<(MetadataObject, FieldValues)>;

impl OperatorSimulation {
    pub(super) fn observation(&mut self) -> StepResult<ClusterObservation> {
        let mut seen = ClusterObservation {
            unfinished_moves: self.describe_unfinished_moves(),
            ..ClusterObservation::default()
        };
        // A move that its target rejects waits for the operator.
        seen.unfinished_moves.retain(|it| !it.contains("--force"));
        for at in self.online_masters() {
            self.nodes[at].shards.iter().try_for_each(|host| verify_log(&host.disk))?;
            let all = [self.topics(at), self.groups(at)?, self.users(at)?, self.functions(at)?];
            for (object, fields) in all.concat() {
                seen.definitions
                    .insert((object, HistoryBroker(at as u8)), fields.into_iter().collect());
            }
        }
        for topic in HistoryTopic::ALL {
            let Ok(route) = self.route(topic) else { continue };
            for queue in &route.queues {
                seen.readable.extend(self.read_queue(queue, 0, u32::MAX)?.0);
            }
            seen.delayed_or_half.extend(self.delayed_or_half_messages(topic)?);
        }
        for ShardAddress { broker: at, shard } in
            BTreeSet::from_iter(self.trash_entries()?.into_iter().map(|it| it.0))
        {
            let disk = &self.nodes[at].shards[usize::from(shard)].disk;
            let mut scan = TrashScan::default();
            for_each_record(disk, &mut |record| scan.add_record(record));
            for_each_record(disk, &mut |record| {
                if scan.entries().any(|entry| scan.entry_contains(entry, record)) {
                    seen.trash.insert(message_number(record));
                }
            });
        }
        Ok(seen)
    }

    /// Lists the trash entries of all shards, each with its reason.
    pub(super) fn trash_entries(&mut self) -> StepResult<Vec<(ShardAddress, String)>> {
        let mut all = Vec::new();
        for shard in self.all_shards() {
            let response = self.request(shard, Opcode::ListTrash, |fbb| {
                retry::ListTrash::create(fbb, &Default::default())
            })?;
            let entries = response.parse_table::<retry::ListTrashAnswer<'_>>().entries();
            all.extend(entries.into_iter().flatten().map(|it| (shard, it.reason().to_owned())));
        }
        Ok(all)
    }

    pub(super) fn delayed_or_half_messages(
        &mut self,
        topic: HistoryTopic,
    ) -> StepResult<Vec<MessageNumber>> {
        let mut numbers = Vec::new();
        for shard in self.all_shards() {
            if topic == HistoryTopic::Transaction {
                numbers.extend(self.open_transactions(shard)?.iter().map(|it| it.0));
            } else if topic == HistoryTopic::Delay
                && let Some(known) = self.nodes[shard.broker].topics.get(&topic.to_string())
            {
                let args = timer::ListTimersArgs {
                    topic: known.id,
                    max: LISTED_MAX,
                    ..Default::default()
                };
                let response = self.request(shard, Opcode::ListTimers, |fbb| {
                    timer::ListTimers::create(fbb, &args)
                })?;
                let timers = response.parse_table::<timer::ListTimersAnswer<'_>>().timers();
                numbers.extend(timers.into_iter().flatten().map(|it| it.id_low() as MessageNumber));
            }
        }
        Ok(numbers)
    }

    /// Lists a shard's open transactions, as message number and transaction id.
    pub(super) fn open_transactions(
        &mut self,
        shard: ShardAddress,
    ) -> StepResult<Vec<(MessageNumber, u64)>> {
        let args = transaction::ListTransactionsArgs { max: LISTED_MAX, ..Default::default() };
        let response = self.request(shard, Opcode::ListTransactions, |fbb| {
            transaction::ListTransactions::create(fbb, &args)
        })?;
        let open = response.parse_table::<transaction::ListTransactionsAnswer<'_>>().transactions();
        Ok(open
            .into_iter()
            .flatten()
            .map(|it| (it.id_low() as MessageNumber, it.transaction()))
            .collect())
    }

    fn topics(&self, at: usize) -> ObservedDefinitions {
        let definitions = HistoryTopic::ALL.into_iter().filter_map(|topic| {
            let change = self.nodes[at].topics.get(&topic.to_string())?;
            Some((MetadataObject::Topic(topic), topic_fields(&change.settings)))
        });
        definitions.collect()
    }

    fn groups(&mut self, at: usize) -> StepResult<ObservedDefinitions> {
        let response = self.request(ShardAddress::home(at), Opcode::ListGroups, |fbb| {
            admin::ListGroups::create(fbb, &Default::default())
        })?;
        let default = admin::GroupSettingsArgs::default().max_attempts;
        let groups = response.parse_table::<admin::ListGroupsAnswer<'_>>().groups();
        let definitions = groups.into_iter().flatten().filter_map(|it| {
            let group =
                HistoryGroup::ALL.into_iter().find(|group| group.to_string() == it.name())?;
            let attempts = Some(it.settings()?.max_attempts()).filter(|it| *it != default);
            let fields = vec![
                (ObjectField::Orderly, it.settings()?.orderly().unwrap_or(false).into()),
                (ObjectField::MaxAttempts, attempts.unwrap_or(0).into()),
                (ObjectField::ConsumeRate, it.settings()?.max_consume_rate().unwrap_or(0).into()),
            ];
            Some((MetadataObject::Group(group), fields))
        });
        Ok(definitions.collect())
    }

    fn users(&mut self, at: usize) -> StepResult<ObservedDefinitions> {
        let response = self.request(ShardAddress::home(at), Opcode::ListUsers, |fbb| {
            let prefix = Some(fbb.create_string(&MetadataObject::User.to_string()));
            access::ListUsers::create(fbb, &access::ListUsersArgs { prefix, own: false })
        })?;
        let number = |name: &str| name.rsplit('-').next()?.parse().ok();
        let users = response.parse_table::<access::ListUsersAnswer<'_>>().users();
        let definitions = users.into_iter().flatten().map(|user| {
            let rules = user.rules().into_iter().flatten().filter_map(|it| number(it.name()?));
            let keys = user.access_keys().into_iter().flatten().filter_map(|it| number(it.name()));
            let items = rules
                .map(ObjectField::Acl)
                .chain(keys.map(ObjectField::AccessKey))
                .map(|it| (it, 1));
            let limits = [
                (
                    ObjectField::MaxConnections,
                    user.quotas().map_or(0, |it| it.connections().into()),
                ),
                (ObjectField::MaxTopics, user.limits().map_or(0, |it| it.topics().into())),
            ];
            (MetadataObject::User, items.chain(limits).collect())
        });
        Ok(definitions.collect())
    }

    fn functions(&mut self, at: usize) -> StepResult<ObservedDefinitions> {
        let response = self.request(ShardAddress::home(at), Opcode::ListFunctions, |fbb| {
            function::ListFunctions::create(fbb, &Default::default())
        })?;
        let functions = response.parse_table::<function::ListFunctionsAnswer<'_>>().functions();
        let definitions = functions.into_iter().flatten().map(|it| {
            let version = u64::from(it.bytes()) - filter_wasm(false, 0).len() as u64;
            (MetadataObject::Function, vec![(ObjectField::Module, version)])
        });
        Ok(definitions.collect())
    }
}

pub(super) fn topic_fields(topic: &TopicSettings) -> FieldValues {
    let flush = FLUSH_MODES.iter().position(|it| it.0 == topic.flush).expect("these are all");
    vec![
        (ObjectField::Queues, topic.write_queues.into()),
        (ObjectField::Retention, topic.retention_ms / 1000),
        (ObjectField::RetentionBytes, topic.retention_bytes),
        (ObjectField::Flush, flush as u64),
        (ObjectField::SendRate, topic.send_rate.into()),
        (ObjectField::ConsumeRate, topic.consume_rate.into()),
    ]
}

/// `log verify` and every restore must accept what a broker has written.
fn verify_log(disk: &SimDisk) -> StepResult {
    let mut verifier = LogVerifier::default();
    let flushed = walk_log(disk, &mut |event| verifier.handle_event(event));
    let report = verifier.finish(flushed);
    let text = format!("a log counts as corrupt: {:?}", report.losses);
    if report.is_corrupt() { Err(StepError { status: None, text }) } else { Ok(()) }
}

fn for_each_record(disk: &SimDisk, visit: &mut dyn FnMut(&RecordRef<'_>)) {
    walk_log(disk, &mut |event| {
        if let WalkEvent::Record { record, .. } = event {
            visit(record);
        }
    });
}

/// Returns the durable end.
fn walk_log(disk: &SimDisk, visit: &mut dyn FnMut(&WalkEvent<'_>)) -> u64 {
    let mut walk = LogWalker::new(None, VerifyLevel::Everything);
    let mut read = |position, out: &mut [u8]| {
        disk.read(position, out);
        true
    };
    for segment in disk.segments() {
        let _ = walk.walk_segment(segment, &mut read, &mut |event| {
            visit(&event);
            ControlFlow::Continue(())
        });
    }
    walk.flushed()
}
