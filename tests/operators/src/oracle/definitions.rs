//! Which objects must exist, and which values their fields may have.
//!
//! A successful alter leaves one possible value. A create of an object that may exist, and any
//! command that may not have applied, adds one.

use super::knowledge::BrokerKnowledge;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep};
use crate::driver::{ClusterObservation, MAX_BROKERS};
use crate::step::{
    FieldValues, HistoryBroker, HistoryStep, HistoryTopic, MetadataObject, ObjectField,
    SHORT_RETENTION_S,
};
use crate::topology::HistoryBrokers;
use std::collections::{BTreeMap, BTreeSet};

type PossibleValues = BTreeSet<u64>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ExpectedExistence {
    #[default]
    Absent,
    Unknown,
    Present,
}

#[derive(Default)]
struct ExpectedDefinition {
    existence: ExpectedExistence,
    /// The possible values on each broker. A field without an entry has its default.
    possible_values_by_broker: BTreeMap<ObjectField, [PossibleValues; MAX_BROKERS]>,
    /// The fields that were altered on single brokers.
    fields_altered_per_broker: BTreeSet<ObjectField>,
    /// Every value that a command has set, in any incarnation.
    ever_set: BTreeSet<(ObjectField, u64)>,
    /// The steps that have certainly created, altered or deleted the object.
    change_steps: Vec<usize>,
    /// A layout may decide the number of queues.
    may_have_fixed_layout: bool,
    /// The step index of the last alter of the number of queues.
    queues_altered_at_step: Option<usize>,
}

#[derive(Default)]
pub(super) struct ExpectedDefinitions(BTreeMap<MetadataObject, ExpectedDefinition>);

impl ExpectedDefinitions {
    pub(super) fn apply(&mut self, event: &JournaledStep<'_>, knowledge: &BrokerKnowledge) {
        let objects = match event.step {
            HistoryStep::Retire { .. }
            | HistoryStep::ResendDeadLetters
            | HistoryStep::RetryDeadLetters => self.0.keys().copied().collect(),
            // Delayed messages fall due by themselves.
            HistoryStep::Start { .. } => vec![MetadataObject::Topic(HistoryTopic::Delay)],
            step => step.objects(),
        };
        for object in objects {
            self.0.entry(object).or_default().apply(object, event, knowledge);
        }
    }

    pub(super) fn must_exist(&self, object: MetadataObject) -> bool {
        self.0.get(&object).is_some_and(|it| it.existence == ExpectedExistence::Present)
    }

    pub(super) fn fields_with_known_value(&self, object: MetadataObject) -> FieldValues {
        let Some(definition) = self.0.get(&object) else { return Vec::new() };
        let certain = definition.possible_values_by_broker.iter().filter_map(|(field, values)| {
            let value = *values[0].first()?;
            let is_certain = value != 0 && values.iter().flatten().all(|it| *it == value);
            is_certain.then_some((*field, value))
        });
        certain.collect()
    }

    /// Whether the full segments of the topic must expire. In the other types, one batch does not
    /// reach one queue in order.
    pub(super) fn must_expire(&self, topic: HistoryTopic) -> bool {
        let fields = self.fields_with_known_value(MetadataObject::Topic(topic));
        matches!(topic, HistoryTopic::Normal | HistoryTopic::Fifo | HistoryTopic::Unspecified)
            && fields.contains(&(ObjectField::Retention, SHORT_RETENTION_S))
    }

    /// The lowest limit that a broker may apply if it knows of all commands.
    pub(super) fn lowest_current_limit(
        &self,
        topic: HistoryTopic,
        field: ObjectField,
    ) -> Option<u64> {
        let values =
            self.0.get(&MetadataObject::Topic(topic))?.possible_values_by_broker.get(&field)?;
        values.iter().flatten().copied().filter(|it| *it > 0).min()
    }

    /// The lowest limit that any command has set.
    pub(super) fn lowest_former_limit(
        &self,
        topic: HistoryTopic,
        field: ObjectField,
    ) -> Option<u64> {
        let definition = self.0.get(&MetadataObject::Topic(topic))?;
        definition.ever_set.iter().find(|it| it.0 == field).map(|it| it.1)
    }

    /// The online brokers that may have missed a change of the topic.
    pub(super) fn stale_brokers(
        &self,
        topic: HistoryTopic,
        knowledge: &BrokerKnowledge,
    ) -> HistoryBrokers {
        let steps =
            self.0.get(&MetadataObject::Topic(topic)).into_iter().flat_map(|it| &it.change_steps);
        steps.flat_map(|index| knowledge.brokers_unaware_of_step(*index)).collect()
    }

    pub(super) fn check(
        &self,
        observation: &ClusterObservation,
        knowledge: &BrokerKnowledge,
    ) -> Vec<HistoryViolation> {
        let results = self.0.iter().map(|(object, it)| it.check(*object, observation, knowledge));
        results.filter_map(Result::err).collect()
    }
}

impl ExpectedDefinition {
    fn apply(
        &mut self,
        object: MetadataObject,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
    ) {
        let is_stale = knowledge.has_unpropagated_deletion(object);
        // With skewed clocks, a command is later only than those that it has read.
        let is_certain =
            event.has_surely_applied && (knowledge.all_online() || !knowledge.has_skew());
        let is_revivable = matches!(object, MetadataObject::Topic(_) | MetadataObject::Group(_));
        if is_stale && is_revivable {
            self.allow_surviving_deletion();
        }
        self.may_have_fixed_layout |=
            matches!(object, MetadataObject::Topic(HistoryTopic::Fifo | HistoryTopic::Compacted));
        let is_change = matches!(
            event.step,
            HistoryStep::Create { .. } | HistoryStep::Alter { .. } | HistoryStep::Delete { .. }
        );
        self.change_steps.extend((is_change && is_certain).then_some(event.index));
        match event.step {
            HistoryStep::Create { fields, .. } => {
                let is_new = self.existence == ExpectedExistence::Absent && !is_stale;
                let may_begin = self.existence != ExpectedExistence::Present
                    || knowledge.may_start_incarnation(object, event.index);
                if !is_new && may_begin {
                    self.merge_defaults(fields);
                }
                self.create(
                    object,
                    fields,
                    is_certain && (is_new || object == MetadataObject::Function),
                );
                if is_certain && !is_stale {
                    self.existence = ExpectedExistence::Present;
                }
            }
            HistoryStep::Alter { fields, only_on, .. } => {
                let may_be_dropped = match object {
                    MetadataObject::Topic(_) => is_stale && knowledge.has_skew(),
                    _ => is_stale && !is_revivable,
                };
                for (field, value) in fields {
                    if *field == ObjectField::Queues {
                        self.queues_altered_at_step = Some(event.index);
                    }
                    // An offline broker may have a layout, which overrules the number of queues.
                    let may_be_overruled = *field == ObjectField::Queues
                        && self.may_have_fixed_layout
                        && (is_stale || !knowledge.all_online());
                    self.set(
                        *field,
                        *value,
                        *only_on,
                        is_certain && !may_be_dropped && !may_be_overruled,
                    );
                }
            }
            // The settings are those of the backups.
            HistoryStep::RestoreTopic { .. } => {
                self.allow_defaults();
                self.allow_surviving_deletion();
                if is_certain {
                    self.existence = ExpectedExistence::Present;
                }
            }
            HistoryStep::Delete { .. } if is_certain => {
                self.existence = ExpectedExistence::Absent;
                self.possible_values_by_broker.clear();
            }
            HistoryStep::Delete { .. } => {
                self.existence = ExpectedExistence::Unknown;
                self.allow_defaults();
                if is_revivable {
                    self.allow_surviving_deletion();
                }
            }
            HistoryStep::Consume { .. } | HistoryStep::Reset { .. }
                if matches!(object, MetadataObject::Group(_)) =>
            {
                self.allow_existence()
            }
            HistoryStep::Grow(_) | HistoryStep::GrowInOrder => {
                self.may_have_fixed_layout = true;
                self.set(ObjectField::Queues, 0, None, false);
            }
            HistoryStep::Fix(_) | HistoryStep::Rebalance { .. } | HistoryStep::Retire { .. } => {
                self.may_have_fixed_layout = true;
                // The layout has the numbers that the online brokers know.
                if self
                    .queues_altered_at_step
                    .is_some_and(|index| !knowledge.brokers_unaware_of_step(index).is_empty())
                {
                    self.set(ObjectField::Queues, 0, None, false);
                }
            }
            _ => {}
        }
    }

    fn create(&mut self, object: MetadataObject, fields: &FieldValues, replaces: bool) {
        self.allow_existence();
        if object == MetadataObject::User {
            self.allow_defaults();
        }
        for (field, value) in fields {
            // Of two creations, the safer value applies.
            let has_safer = matches!(
                field,
                ObjectField::Retention | ObjectField::RetentionBytes | ObjectField::Flush
            ) && self.existence == ExpectedExistence::Present
                && self.values(*field).iter().flatten().all(|it| it >= value);
            self.ever_set.insert((*field, *value));
            if !has_safer {
                self.set(*field, *value, None, replaces);
            }
        }
    }

    /// A second creation relies on the defaults that it does not replace. They apply if they are safer.
    fn merge_defaults(&mut self, explicit: &FieldValues) {
        let less_safe = [
            (ObjectField::Retention, SHORT_RETENTION_S),
            (ObjectField::RetentionBytes, u64::MAX),
            (ObjectField::Flush, 1),
        ];
        for (field, up_to) in less_safe {
            let is_less_safe = self.values(field).iter().flatten().any(|it| *it <= up_to);
            if is_less_safe && explicit.iter().all(|it| it.0 != field) {
                self.values(field).iter_mut().for_each(|values| _ = values.insert(0));
            }
        }
    }

    fn values(&mut self, field: ObjectField) -> &mut [PossibleValues; MAX_BROKERS] {
        self.possible_values_by_broker
            .entry(field)
            .or_insert_with(|| std::array::from_fn(|_| PossibleValues::from([0])))
    }

    fn set(
        &mut self,
        field: ObjectField,
        value: u64,
        only_on: Option<HistoryBroker>,
        replaces: bool,
    ) {
        self.ever_set.insert((field, value));
        self.fields_altered_per_broker.extend(only_on.map(|_| field));
        for (broker, values) in (0..).map(HistoryBroker).zip(self.values(field)) {
            if only_on.is_none_or(|only| only == broker) {
                values.retain(|_| !replaces);
                values.insert(value);
            }
        }
    }

    fn allow_existence(&mut self) {
        if self.existence == ExpectedExistence::Absent {
            self.existence = ExpectedExistence::Unknown;
        }
    }

    fn allow_defaults(&mut self) {
        for values in self.possible_values_by_broker.values_mut().flatten() {
            values.insert(0);
        }
    }

    /// An incarnation that outlives its deletion keeps the values that no command has set since.
    fn allow_surviving_deletion(&mut self) {
        self.allow_existence();
        for (field, value) in self.ever_set.clone() {
            for values in self.values(field).iter_mut().filter(|it| it.contains(&0)) {
                values.insert(value);
            }
        }
    }

    fn check(
        &self,
        object: MetadataObject,
        observation: &ClusterObservation,
        knowledge: &BrokerKnowledge,
    ) -> Result<(), HistoryViolation> {
        let broken = |rule, detail: String| {
            Err(HistoryViolation { rule, detail: format!("{object} {detail}") })
        };
        let is_present = self.existence == ExpectedExistence::Present;
        let fields: BTreeSet<ObjectField> = self.ever_set.iter().map(|(field, _)| *field).collect();
        let default = PossibleValues::from([0]);
        let mut agreed = BTreeMap::new();
        for broker in &knowledge.topology.online {
            let found = match observation.definitions.get(&(object, *broker)) {
                None if is_present => {
                    return broken(
                        HistoryViolationKind::Reverted,
                        format!("is missing on {broker}"),
                    );
                }
                None => continue,
                Some(_) if self.existence == ExpectedExistence::Absent => {
                    return broken(HistoryViolationKind::Undeleted, format!("is on {broker}"));
                }
                Some(found) => found,
            };
            for field in fields
                .iter()
                .filter(|it| **it != ObjectField::Queues || !self.may_have_fixed_layout)
            {
                let value = found.get(field).copied().unwrap_or(0);
                let possible = self
                    .possible_values_by_broker
                    .get(field)
                    .map_or(&default, |it| &it[usize::from(broker.0)]);
                let has = format!("has {field:?} {value} on {broker}");
                if !possible.contains(&value) {
                    return broken(
                        HistoryViolationKind::Reverted,
                        format!("{has}, not {possible:?}"),
                    );
                }
                let other = *agreed.entry(field).or_insert(value);
                if other != value && is_present && !self.fields_altered_per_broker.contains(field) {
                    return broken(
                        HistoryViolationKind::Reverted,
                        format!("{has}, and {other} elsewhere"),
                    );
                }
            }
        }
        Ok(())
    }
}
