//! Creates, alters and deletes objects with the requests that `Admin` sends.

use super::World;
use super::requests::{Fallible, Tables, fail};
use crate::modules::module;
use ringmq_operators::{Field, Fields, Group, Object, Topic};
use ringmq_schema::admin::{self, MessageType};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::latest::write_permission;
use ringmq_schema::named::{self, FieldSet};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::{access, function, limits};

/// The values of [`Field::Flush`].
pub(super) const FLUSHES: [Flush; 3] = [Flush::Default, Flush::Async, Flush::Sync];
const READ_AND_WRITE: u8 = 6;
const ADMINISTRATOR: &str = "root";

impl World {
    pub(super) fn create(&mut self, object: Object, fields: &Fields) -> Fallible {
        match object {
            Object::Topic(topic) => self.create_topic(topic, fields),
            Object::Group(group) => self.change_group(Opcode::CreateGroup, group, fields),
            Object::Function => self.change_function(value_of(fields, Field::Module)),
            Object::User => {
                // The first user must be an administrator. This fails where there is one.
                let _ = self.change_user(ADMINISTRATOR, true, &[]);
                self.change_user(&object.to_string(), true, fields)
            }
        }
    }

    pub(super) fn alter(&mut self, object: Object, fields: &Fields, on: Option<usize>) -> Fallible {
        match object {
            Object::Topic(topic) => self.alter_topic(topic, fields, on),
            Object::Group(group) => self.change_group(Opcode::AlterGroup, group, fields),
            _ => {
                fields.chunks(1).try_for_each(|it| self.change_user(&object.to_string(), false, it))
            }
        }
    }

    pub(super) fn delete(&mut self, object: Object, no_trash: bool) -> Fallible {
        let (name, masters, change) = (object.to_string(), self.masters(), self.stamp());
        let deleted = match object {
            Object::Topic(topic) => {
                let masters = self.route(topic)?.masters;
                self.ask_all(&masters, Opcode::DeleteTopic, Status::UnknownTopic, |fbb| {
                    let name = Some(fbb.create_string(&name));
                    admin::DeleteTopic::create(
                        fbb,
                        &admin::DeleteTopicArgs { name, no_trash, change },
                    )
                })
            }
            Object::Group(_) => {
                self.ask_all(&masters, Opcode::DeleteGroup, Status::UnknownGroup, |fbb| {
                    let name = Some(fbb.create_string(&name));
                    admin::DeleteGroup::create(fbb, &admin::DeleteGroupArgs { name, change })
                })
            }
            Object::User => self.ask_all(&masters, Opcode::ChangeAccess, Status::NotFound, |fbb| {
                let deleted = Some(fbb.create_string(&name));
                let args = access::ChangeAccessArgs { deleted, change, ..Default::default() };
                access::ChangeAccess::create(fbb, &args)
            }),
            Object::Function => return self.change_function(None),
        };
        deleted.map(drop)
    }

    fn create_topic(&mut self, topic: Topic, fields: &Fields) -> Fallible {
        let before = self.route(topic).ok();
        let fixed = before.as_ref().filter(|route| route.layout.is_some());
        let brokers = fixed.map_or_else(|| self.masters(), |route| route.hosts());
        let change = self.stamp();
        let has_it = |at: &usize| before.as_ref().is_some_and(|route| route.masters.contains(at));
        let (having, lacking): (Vec<usize>, Vec<usize>) = brokers.into_iter().partition(has_it);
        let mut made = Vec::new();
        for brokers in [having, lacking] {
            let provisional = !made.is_empty();
            made.extend(self.ask_each(
                &brokers,
                Opcode::CreateTopic,
                Status::NotWritable,
                |fbb| topic_request(fbb, topic, fields, Some(change), true, provisional),
            )?);
        }
        if made.is_empty() {
            return fail("no broker has created it");
        }
        if before.is_some() {
            return Ok(());
        }
        if let Some(fields) = self.planted.after_create(fields) {
            self.alter_topic(topic, &fields, None)?;
        }
        if matches!(topic, Topic::Fifo | Topic::Compacted) {
            self.fix_on(topic, &made, &made)?;
        }
        Ok(())
    }

    fn alter_topic(&mut self, topic: Topic, fields: &Fields, only_on: Option<usize>) -> Fallible {
        let mut masters = self.route(topic)?.masters;
        let present = &self.nodes[masters[0]].topics[&topic.to_string()].settings;
        let fields = self.planted.altered(fields, present, self.clock.now().wall_ms);
        masters.retain(|at| only_on.is_none_or(|only| only == *at));
        let change = only_on.is_none().then(|| self.stamp());
        let altered = self.ask_all(&masters, Opcode::AlterTopic, Status::Ok, |fbb| {
            topic_request(fbb, topic, &fields, change, false, false)
        });
        altered.map(drop)
    }

    fn change_group(&mut self, opcode: Opcode, group: Group, fields: &Fields) -> Fallible {
        let attempts = value_of(fields, Field::MaxAttempts);
        let rate = value_of(fields, Field::ConsumeRate);
        let named = FieldSet::default()
            .with(named::group::MAX_ATTEMPTS, attempts.is_some())
            .with(named::group::CONSUME_RATE, rate.is_some());
        let defaults = admin::GroupSettingsArgs::default();
        let args = admin::GroupSettingsArgs {
            max_attempts: attempts.map_or(defaults.max_attempts, |it| it as u16),
            max_consume_rate: rate.map(|it| it as u32),
            orderly: value_of(fields, Field::Orderly).map(|it| it == 1),
            named: Some(named.0),
            change: self.stamp(),
            ..defaults
        };
        // `AlterGroup` has the same table.
        let changed = self.ask_all(&self.masters(), opcode, Status::UnknownGroup, |fbb| {
            let name = Some(fbb.create_string(&group.to_string()));
            let settings = Some(admin::GroupSettings::create(fbb, &args));
            admin::CreateGroup::create(fbb, &admin::CreateGroupArgs { name, settings })
        });
        changed.map(drop)
    }

    /// The version of a module is the length of its padding. Without one, the function is deleted.
    fn change_function(&mut self, version: Option<u64>) -> Fallible {
        let (wasm, change) = (version.map(|it| module(false, it as usize)), self.stamp());
        let changed =
            self.ask_all(&self.masters(), Opcode::ChangeFunction, Status::NotFound, |fbb| {
                let args = function::ChangeFunctionArgs {
                    name: Some(fbb.create_string(&Object::Function.to_string())),
                    wasm: wasm.as_ref().map(|it| fbb.create_vector(it)),
                    deletes: wasm.is_none(),
                    change,
                    dry_run: false,
                };
                function::ChangeFunction::create(fbb, &args)
            });
        changed.map(drop)
    }

    fn change_user(&mut self, name: &str, creates: bool, fields: &[(Field, u64)]) -> Fallible {
        let change = self.stamp();
        let changed = self.ask_all(&self.masters(), Opcode::ChangeAccess, Status::Ok, |fbb| {
            let mut args = access::ChangeAccessArgs { creates, change, ..Default::default() };
            if let [(Field::AccessKey(number), value)] = fields {
                args.keyed = Some(fbb.create_string(name));
                let name = Some(fbb.create_string(&format!("access-key-{number}")));
                let secret = Some(fbb.create_vector(&[7_u8; 48]));
                let key = access::AccessKey::create(fbb, &access::AccessKeyArgs { name, secret });
                if *value == 0 {
                    args.dropped_key = name
                } else {
                    args.access_key = Some(key)
                }
                return access::ChangeAccess::create(fbb, &args);
            }
            if let [(Field::Acl(number), value)] = fields {
                let rule = access::RuleArgs {
                    deny: true,
                    resource: access::Resource::Topic,
                    name: Some(fbb.create_string(&format!("denied-{number}"))),
                    actions: 1,
                    ..Default::default()
                };
                let rule = access::Rule::create(fbb, &rule);
                let rules = Some(fbb.create_vector(&[rule]));
                if *value == 0 { args.removed_rules = rules } else { args.added_rules = rules }
            }
            let named = FieldSet::default()
                .with(named::user::CONNECTIONS, value_of(fields, Field::MaxConnections).is_some())
                .with(named::user::TOPICS, value_of(fields, Field::MaxTopics).is_some());
            args.named = (!creates).then_some(named.0);
            args.user = Some(user_table(fbb, name, creates, fields));
            access::ChangeAccess::create(fbb, &args)
        });
        changed.map(drop)
    }
}

fn value_of(fields: &[(Field, u64)], field: Field) -> Option<u64> {
    fields.iter().find(|it| it.0 == field).map(|it| it.1)
}

fn user_table(
    fbb: &mut Tables,
    name: &str,
    has_password: bool,
    fields: &[(Field, u64)],
) -> WIPOffset<access::User<'static>> {
    let key = Some(fbb.create_vector(&[7_u8; 32]));
    let keys = access::KeysArgs { salt: key, iterations: 4096, stored_key: key, server_key: key };
    let value = |field| value_of(fields, field).unwrap_or(0) as u32;
    let quotas =
        access::QuotasArgs { connections: value(Field::MaxConnections), ..Default::default() };
    let limits = access::LimitsArgs { topics: value(Field::MaxTopics), ..Default::default() };
    let args = access::UserArgs {
        name: Some(fbb.create_string(name)),
        keys: has_password.then(|| access::Keys::create(fbb, &keys)),
        administrator: name == ADMINISTRATOR,
        quotas: Some(access::Quotas::create(fbb, &quotas)),
        limits: Some(access::Limits::create(fbb, &limits)),
        ..Default::default()
    };
    access::User::create(fbb, &args)
}

/// `AlterTopic` has the same table. Only a change for all brokers has a stamp.
fn topic_request(
    fbb: &mut Tables,
    topic: Topic,
    fields: &Fields,
    change: Option<u64>,
    creates: bool,
    provisional: bool,
) -> WIPOffset<admin::CreateTopic<'static>> {
    use named::topic as number;
    let value = |field| value_of(fields, field);
    let has_queues = value(Field::Queues).is_some();
    let named = FieldSet::default()
        .with(number::QUEUES, has_queues)
        .with(number::RESIZE, has_queues)
        .with(number::MESSAGE_TYPE, creates)
        .with(number::RETENTION, value(Field::Retention).is_some())
        .with(number::RETENTION_BYTES, value(Field::RetentionBytes).is_some())
        .with(number::FLUSH, value(Field::Flush).is_some());
    let queues = value(Field::Queues).map_or(limits::QUEUES_DEFAULT, |it| it as u32);
    let latest_per_key = topic == Topic::Compacted;
    let args = admin::TopicArgs {
        name: Some(fbb.create_string(&topic.to_string())),
        read_queues: queues,
        write_queues: queues,
        permission: write_permission(READ_AND_WRITE, latest_per_key),
        message_type: match topic {
            Topic::Normal | Topic::Compacted => MessageType::Normal,
            Topic::Fifo => MessageType::Fifo,
            Topic::Delay => MessageType::Delay,
            Topic::Transaction => MessageType::Transaction,
            Topic::Priority => MessageType::Priority,
            Topic::Unspecified => MessageType::Unspecified,
        },
        retention_ms: value(Field::Retention).unwrap_or(0) * 1000,
        retention_bytes: value(Field::RetentionBytes).unwrap_or(0),
        flush: FLUSHES[value(Field::Flush).unwrap_or(0) as usize].0,
        max_send_rate: value(Field::SendRate).map(|it| it as u32),
        max_consume_rate: value(Field::ConsumeRate).map(|it| it as u32),
        latest_per_key,
        shared: change.is_some(),
        change: change.unwrap_or(0),
        provisional,
        named: Some(named.0),
        ..Default::default()
    };
    let topic = Some(admin::Topic::create(fbb, &args));
    admin::CreateTopic::create(fbb, &admin::CreateTopicArgs { topic })
}
