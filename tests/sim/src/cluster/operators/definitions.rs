//! Creates, alters and deletes objects with the requests that `Admin` sends.

use super::OperatorSimulation;
use super::requests::{StepResult, TableBuilder, fail};
use crate::modules::filter_wasm;
use ringmq_operators::{FieldValues, HistoryGroup, HistoryTopic, MetadataObject, ObjectField};
use ringmq_schema::admin::{self, MessageType};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids::{self, FieldSet};
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::{access, function, limits};

/// The values of [`ObjectField::Flush`].
pub(super) const FLUSH_MODES: [Flush; 3] = [Flush::Default, Flush::Async, Flush::Sync];
const READ_AND_WRITE: u8 = 6;
const ADMINISTRATOR: &str = "root";

impl OperatorSimulation {
    pub(super) fn create(&mut self, object: MetadataObject, fields: &FieldValues) -> StepResult {
        match object {
            MetadataObject::Topic(topic) => self.create_topic(topic, fields),
            MetadataObject::Group(group) => self.change_group(Opcode::CreateGroup, group, fields),
            MetadataObject::Function => {
                self.deploy_or_delete_function(field_value(fields, ObjectField::Module))
            }
            MetadataObject::User => {
                // The first user must be an administrator. This fails where there is one.
                let _ = self.change_user(ADMINISTRATOR, true, &[]);
                self.change_user(&object.to_string(), true, fields)
            }
        }
    }

    pub(super) fn alter(
        &mut self,
        object: MetadataObject,
        fields: &FieldValues,
        on: Option<usize>,
    ) -> StepResult {
        match object {
            MetadataObject::Topic(topic) => self.alter_topic(topic, fields, on),
            MetadataObject::Group(group) => self.change_group(Opcode::AlterGroup, group, fields),
            _ => {
                fields.chunks(1).try_for_each(|it| self.change_user(&object.to_string(), false, it))
            }
        }
    }

    pub(super) fn delete(&mut self, object: MetadataObject, no_trash: bool) -> StepResult {
        let name = object.to_string();
        let masters = self.online_masters();
        let change = self.new_change_stamp();
        match object {
            MetadataObject::Topic(topic) => {
                let masters = self.route(topic)?.masters;
                self.broadcast_change(&masters, Opcode::DeleteTopic, Status::UnknownTopic, |fbb| {
                    let name = Some(fbb.create_string(&name));
                    admin::DeleteTopic::create(
                        fbb,
                        &admin::DeleteTopicArgs { name, no_trash, change },
                    )
                })
            }
            MetadataObject::Group(_) => {
                self.broadcast_change(&masters, Opcode::DeleteGroup, Status::UnknownGroup, |fbb| {
                    let name = Some(fbb.create_string(&name));
                    admin::DeleteGroup::create(fbb, &admin::DeleteGroupArgs { name, change })
                })
            }
            MetadataObject::User => {
                self.broadcast_change(&masters, Opcode::ChangeAccess, Status::NotFound, |fbb| {
                    let deleted = Some(fbb.create_string(&name));
                    let args = access::ChangeAccessArgs { deleted, change, ..Default::default() };
                    access::ChangeAccess::create(fbb, &args)
                })
            }
            MetadataObject::Function => self.deploy_or_delete_function(None),
        }
    }

    fn create_topic(&mut self, topic: HistoryTopic, fields: &FieldValues) -> StepResult {
        let before = self.route(topic).ok();
        let fixed = before.as_ref().filter(|route| route.layout.is_some());
        let brokers = fixed.map_or_else(|| self.online_masters(), |route| route.hosts());
        let change = self.new_change_stamp();
        let has_topic =
            |at: &usize| before.as_ref().is_some_and(|route| route.masters.contains(at));
        let (with_topic, without_topic): (Vec<usize>, Vec<usize>) =
            brokers.into_iter().partition(has_topic);
        let mut created = Vec::new();
        for brokers in [with_topic, without_topic] {
            let provisional = !created.is_empty();
            created.extend(self.request_each(
                &brokers,
                Opcode::CreateTopic,
                Status::NotWritable,
                |fbb| topic_request(fbb, topic, fields, Some(change), true, provisional),
            )?);
        }
        if created.is_empty() {
            return fail("no broker has created it");
        }
        if before.is_some() {
            return Ok(());
        }
        if let Some(fields) = self.bug_injector.fields_overwritten_by_create(fields) {
            self.alter_topic(topic, &fields, None)?;
        }
        if matches!(topic, HistoryTopic::Fifo | HistoryTopic::Compacted) {
            self.set_fixed_layout_on(topic, &created, &created)?;
        }
        Ok(())
    }

    fn alter_topic(
        &mut self,
        topic: HistoryTopic,
        fields: &FieldValues,
        only_on: Option<usize>,
    ) -> StepResult {
        let mut masters = self.route(topic)?.masters;
        let present = &self.nodes[masters[0]].topics[&topic.to_string()].settings;
        let fields = self.bug_injector.fields_to_alter(fields, present, self.clock.now().wall_ms);
        masters.retain(|at| only_on.is_none_or(|only| only == *at));
        let change = only_on.is_none().then(|| self.new_change_stamp());
        self.broadcast_change(&masters, Opcode::AlterTopic, Status::Ok, |fbb| {
            topic_request(fbb, topic, &fields, change, false, false)
        })
    }

    fn change_group(
        &mut self,
        opcode: Opcode,
        group: HistoryGroup,
        fields: &FieldValues,
    ) -> StepResult {
        let attempts = field_value(fields, ObjectField::MaxAttempts);
        let rate = field_value(fields, ObjectField::ConsumeRate);
        let named = FieldSet::default()
            .with(field_ids::group::MAX_ATTEMPTS, attempts.is_some())
            .with(field_ids::group::CONSUME_RATE, rate.is_some());
        let defaults = admin::GroupSettingsArgs::default();
        let args = admin::GroupSettingsArgs {
            max_attempts: attempts.map_or(defaults.max_attempts, |it| it as u16),
            max_consume_rate: rate.map(|it| it as u32),
            orderly: field_value(fields, ObjectField::Orderly).map(|it| it == 1),
            named: Some(named.0),
            change: self.new_change_stamp(),
            ..defaults
        };
        // `AlterGroup` has the same table.
        self.broadcast_change(&self.online_masters(), opcode, Status::UnknownGroup, |fbb| {
            let name = Some(fbb.create_string(&group.to_string()));
            let settings = Some(admin::GroupSettings::create(fbb, &args));
            admin::CreateGroup::create(
                fbb,
                &admin::CreateGroupArgs { name, settings, declares: false },
            )
        })
    }

    /// The version of a module is the length of its padding. Without one, the function is deleted.
    fn deploy_or_delete_function(&mut self, version: Option<u64>) -> StepResult {
        let wasm = version.map(|it| filter_wasm(false, it as usize));
        let change = self.new_change_stamp();
        self.broadcast_change(
            &self.online_masters(),
            Opcode::ChangeFunction,
            Status::NotFound,
            |fbb| {
                let args = function::ChangeFunctionArgs {
                    name: Some(fbb.create_string(&MetadataObject::Function.to_string())),
                    wasm: wasm.as_ref().map(|it| fbb.create_vector(it)),
                    deletes: wasm.is_none(),
                    change,
                    dry_run: false,
                };
                function::ChangeFunction::create(fbb, &args)
            },
        )
    }

    fn change_user(
        &mut self,
        name: &str,
        creates: bool,
        fields: &[(ObjectField, u64)],
    ) -> StepResult {
        let change = self.new_change_stamp();
        self.broadcast_change(&self.online_masters(), Opcode::ChangeAccess, Status::Ok, |fbb| {
            let mut args = access::ChangeAccessArgs { creates, change, ..Default::default() };
            if let [(ObjectField::AccessKey(number), value)] = fields {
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
            if let [(ObjectField::Acl(number), value)] = fields {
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
                .with(
                    field_ids::user::CONNECTIONS,
                    field_value(fields, ObjectField::MaxConnections).is_some(),
                )
                .with(
                    field_ids::user::TOPICS,
                    field_value(fields, ObjectField::MaxTopics).is_some(),
                );
            args.named = (!creates).then_some(named.0);
            args.user = Some(user_table(fbb, name, creates, fields));
            access::ChangeAccess::create(fbb, &args)
        })
    }
}

fn field_value(fields: &[(ObjectField, u64)], field: ObjectField) -> Option<u64> {
    fields.iter().find(|it| it.0 == field).map(|it| it.1)
}

fn user_table(
    fbb: &mut TableBuilder,
    name: &str,
    has_password: bool,
    fields: &[(ObjectField, u64)],
) -> WIPOffset<access::User<'static>> {
    let key = Some(fbb.create_vector(&[7_u8; 32]));
    let keys = access::KeysArgs { salt: key, iterations: 4096, stored_key: key, server_key: key };
    let value = |field| field_value(fields, field).unwrap_or(0) as u32;
    let quotas = access::QuotasArgs {
        connections: value(ObjectField::MaxConnections),
        ..Default::default()
    };
    let limits = access::LimitsArgs { topics: value(ObjectField::MaxTopics), ..Default::default() };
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

/// Builds a `CreateTopic` table, which `AlterTopic` shares. Only a change for all brokers has a
/// stamp.
fn topic_request(
    fbb: &mut TableBuilder,
    topic: HistoryTopic,
    fields: &FieldValues,
    change: Option<u64>,
    creates: bool,
    provisional: bool,
) -> WIPOffset<admin::CreateTopic<'static>> {
    use field_ids::topic as number;
    let value = |field| field_value(fields, field);
    let has_queues = value(ObjectField::Queues).is_some();
    let named = FieldSet::default()
        .with(number::QUEUES, has_queues)
        .with(number::RESIZE, has_queues)
        .with(number::MESSAGE_TYPE, creates)
        .with(number::RETENTION, value(ObjectField::Retention).is_some())
        .with(number::RETENTION_BYTES, value(ObjectField::RetentionBytes).is_some())
        .with(number::FLUSH, value(ObjectField::Flush).is_some());
    let queues = value(ObjectField::Queues).map_or(limits::QUEUES_DEFAULT, |it| it as u32);
    let latest_per_key = topic == HistoryTopic::Compacted;
    let args = admin::TopicArgs {
        name: Some(fbb.create_string(&topic.to_string())),
        read_queues: queues,
        write_queues: queues,
        permission: READ_AND_WRITE,
        message_type: match topic {
            HistoryTopic::Normal | HistoryTopic::Compacted => MessageType::Normal,
            HistoryTopic::Fifo => MessageType::Fifo,
            HistoryTopic::Delay => MessageType::Delay,
            HistoryTopic::Transaction => MessageType::Transaction,
            HistoryTopic::Priority => MessageType::Priority,
            HistoryTopic::Unspecified => MessageType::Unspecified,
        },
        retention_ms: value(ObjectField::Retention).unwrap_or(0) * 1000,
        retention_bytes: value(ObjectField::RetentionBytes).unwrap_or(0),
        flush: FLUSH_MODES[value(ObjectField::Flush).unwrap_or(0) as usize].0,
        max_send_rate: value(ObjectField::SendRate).map(|it| it as u32),
        max_consume_rate: value(ObjectField::ConsumeRate).map(|it| it as u32),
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
