//! Reads what the cluster holds. The trash is read from the disks, as `ringmq log trash` does.

use super::World;
use super::definitions::FLUSHES;
use super::requests::{Fallible, ShardAddress};
use super::traffic::number_of;
use crate::disk::Disk;
use crate::modules::module;
use ringmq_core::offline::{Check, Event, TrashScan, Walk};
use ringmq_core::peer::TopicSettings;
use ringmq_operators::{Broker, Field, Fields, Group, MessageNumber, Object, Observation, Topic};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::RecordRef;
use ringmq_schema::{access, admin, function, retry, timer, transaction};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// More than a history has pending.
const LISTED_MAX: u32 = 1000;

type Definitions = Vec<(Object, Fields)>;

impl World {
    pub(super) fn observation(&mut self) -> Fallible<Observation> {
        let mut seen = Observation { moves: self.open_moves(), ..Observation::default() };
        // A move that its target refuses waits for the operator.
        seen.moves.retain(|it| !it.contains("--force"));
        for at in self.masters() {
            let all = [self.topics(at), self.groups(at)?, self.users(at)?, self.functions(at)?];
            for (object, fields) in all.concat() {
                seen.definitions.insert((object, Broker(at as u8)), fields.into_iter().collect());
            }
        }
        for topic in Topic::ALL {
            let Ok(route) = self.route(topic) else { continue };
            for queue in &route.queues {
                seen.readable.extend(self.read(queue, 0, u32::MAX)?.0);
            }
            seen.pending.extend(self.pending(topic)?);
        }
        for (at, shard) in BTreeSet::from_iter(self.trash_entries()?.into_iter().map(|it| it.0)) {
            let disk = &self.nodes[at].directory.disks[usize::from(shard)];
            let mut scan = TrashScan::default();
            each_record(disk, &mut |record| scan.take(record));
            each_record(disk, &mut |record| {
                if scan.entries().any(|entry| scan.is_in(entry, record)) {
                    seen.trash.insert(number_of(record));
                }
            });
        }
        Ok(seen)
    }

    /// The reason of each entry.
    pub(super) fn trash_entries(&mut self) -> Fallible<Vec<(ShardAddress, String)>> {
        let mut all = Vec::new();
        for shard in self.all_shards() {
            let response = self.ask(shard, Opcode::ListTrash, |fbb| {
                retry::ListTrash::create(fbb, &Default::default())
            })?;
            let entries = response.read::<retry::ListTrashAnswer<'_>>().entries();
            all.extend(entries.into_iter().flatten().map(|it| (shard, it.reason().to_owned())));
        }
        Ok(all)
    }

    pub(super) fn pending(&mut self, topic: Topic) -> Fallible<Vec<MessageNumber>> {
        let mut numbers = Vec::new();
        for shard in self.all_shards() {
            if topic == Topic::Transaction {
                numbers.extend(self.open_transactions(shard)?.iter().map(|it| it.0));
            } else if topic == Topic::Delay
                && let Some(known) = self.nodes[shard.0].topics.get(&topic.to_string())
            {
                let args = timer::ListTimersArgs {
                    topic: known.id,
                    max: LISTED_MAX,
                    ..Default::default()
                };
                let response = self
                    .ask(shard, Opcode::ListTimers, |fbb| timer::ListTimers::create(fbb, &args))?;
                let timers = response.read::<timer::ListTimersAnswer<'_>>().timers();
                numbers.extend(timers.into_iter().flatten().map(|it| it.id_low() as MessageNumber));
            }
        }
        Ok(numbers)
    }

    /// Each with its message and its id.
    pub(super) fn open_transactions(
        &mut self,
        shard: ShardAddress,
    ) -> Fallible<Vec<(MessageNumber, u64)>> {
        let args = transaction::ListTransactionsArgs { max: LISTED_MAX, ..Default::default() };
        let response = self.ask(shard, Opcode::ListTransactions, |fbb| {
            transaction::ListTransactions::create(fbb, &args)
        })?;
        let open = response.read::<transaction::ListTransactionsAnswer<'_>>().transactions();
        Ok(open
            .into_iter()
            .flatten()
            .map(|it| (it.id_low() as MessageNumber, it.transaction()))
            .collect())
    }

    fn topics(&self, at: usize) -> Definitions {
        let definitions = Topic::ALL.into_iter().filter_map(|topic| {
            let change = self.nodes[at].topics.get(&topic.to_string())?;
            Some((Object::Topic(topic), fields_of(&change.settings)))
        });
        definitions.collect()
    }

    fn groups(&mut self, at: usize) -> Fallible<Definitions> {
        let response = self.ask((at, 0), Opcode::ListGroups, |fbb| {
            admin::ListGroups::create(fbb, &Default::default())
        })?;
        let default = admin::GroupSettingsArgs::default().max_attempts;
        let groups = response.read::<admin::ListGroupsAnswer<'_>>().groups();
        let definitions = groups.into_iter().flatten().filter_map(|it| {
            let group = Group::ALL.into_iter().find(|group| group.to_string() == it.name())?;
            let attempts = Some(it.settings()?.max_attempts()).filter(|it| *it != default);
            let fields = vec![
                (Field::Orderly, it.settings()?.orderly().unwrap_or(false).into()),
                (Field::MaxAttempts, attempts.unwrap_or(0).into()),
                (Field::ConsumeRate, it.settings()?.max_consume_rate().unwrap_or(0).into()),
            ];
            Some((Object::Group(group), fields))
        });
        Ok(definitions.collect())
    }

    fn users(&mut self, at: usize) -> Fallible<Definitions> {
        let response = self.ask((at, 0), Opcode::ListUsers, |fbb| {
            let prefix = Some(fbb.create_string(&Object::User.to_string()));
            access::ListUsers::create(fbb, &access::ListUsersArgs { prefix, own: false })
        })?;
        let number = |name: &str| name.rsplit('-').next()?.parse().ok();
        let users = response.read::<access::ListUsersAnswer<'_>>().users();
        let definitions = users.into_iter().flatten().map(|user| {
            let rules = user.rules().into_iter().flatten().filter_map(|it| number(it.name()?));
            let keys = user.access_keys().into_iter().flatten().filter_map(|it| number(it.name()));
            let items = rules.map(Field::Acl).chain(keys.map(Field::AccessKey)).map(|it| (it, 1));
            let limits = [
                (Field::MaxConnections, user.quotas().map_or(0, |it| it.connections().into())),
                (Field::MaxTopics, user.limits().map_or(0, |it| it.topics().into())),
            ];
            (Object::User, items.chain(limits).collect())
        });
        Ok(definitions.collect())
    }

    fn functions(&mut self, at: usize) -> Fallible<Definitions> {
        let response = self.ask((at, 0), Opcode::ListFunctions, |fbb| {
            function::ListFunctions::create(fbb, &Default::default())
        })?;
        let functions = response.read::<function::ListFunctionsAnswer<'_>>().functions();
        let definitions = functions.into_iter().flatten().map(|it| {
            let version = u64::from(it.bytes()) - module(false, 0).len() as u64;
            (Object::Function, vec![(Field::Module, version)])
        });
        Ok(definitions.collect())
    }
}

pub(super) fn fields_of(topic: &TopicSettings) -> Fields {
    let flush = FLUSHES.iter().position(|it| it.0 == topic.flush).expect("these are all");
    vec![
        (Field::Queues, topic.write_queues.into()),
        (Field::Retention, topic.retention_ms / 1000),
        (Field::RetentionBytes, topic.retention_bytes),
        (Field::Flush, flush as u64),
        (Field::SendRate, topic.send_rate.into()),
        (Field::ConsumeRate, topic.consume_rate.into()),
    ]
}

fn each_record(disk: &Disk, visit: &mut dyn FnMut(&RecordRef<'_>)) {
    let mut walk = Walk::new(None, Check::Everything);
    let mut read = |position, out: &mut [u8]| {
        disk.read(position, out);
        true
    };
    for segment in disk.segments() {
        let _ = walk.segment(segment, &mut read, &mut |event| {
            if let Event::Record { record, .. } = event {
                visit(&record);
            }
            ControlFlow::Continue(())
        });
    }
}
