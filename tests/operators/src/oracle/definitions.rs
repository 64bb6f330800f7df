//! Which objects must exist, and which values their fields may have.
//!
//! A successful alter leaves one possible value. A create of an object that may exist, and any
//! command that may not have applied, adds one.

use super::knowledge::Knowledge;
use super::{Event, Rule, Violation};
use crate::driver::{BROKERS_MAX, Observation};
use crate::step::{Broker, Field, Fields, Object, SHORT_RETENTION_S, Step, Topic};
use std::collections::{BTreeMap, BTreeSet};

type Values = BTreeSet<u64>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Existence {
    #[default]
    Absent,
    Unknown,
    Present,
}

#[derive(Default)]
struct Definition {
    existence: Existence,
    /// The possible values on each broker. A field without an entry has its default.
    fields: BTreeMap<Field, [Values; BROKERS_MAX]>,
    /// The fields that were altered on single brokers.
    scoped: BTreeSet<Field>,
    /// Every value that a command has named, in any incarnation.
    named: BTreeSet<(Field, u64)>,
    /// A layout may decide the number of queues.
    may_be_fixed: bool,
    /// The last alter of the number of queues.
    queues_named: Option<usize>,
}

#[derive(Default)]
pub(super) struct Definitions(BTreeMap<Object, Definition>);

impl Definitions {
    pub(super) fn apply(&mut self, event: &Event<'_>, knowledge: &Knowledge) {
        let objects = match event.step {
            Step::Retire { .. } | Step::ResendDeadLetters | Step::RetryDeadLetters => {
                self.0.keys().copied().collect()
            }
            // Delayed messages fall due by themselves.
            Step::Start { .. } => vec![Object::Topic(Topic::Delay)],
            step => step.objects(),
        };
        for object in objects {
            self.0.entry(object).or_default().apply(object, event, knowledge);
        }
    }

    pub(super) fn must_exist(&self, object: Object) -> bool {
        self.0.get(&object).is_some_and(|it| it.existence == Existence::Present)
    }

    pub(super) fn certain_fields(&self, object: Object) -> Fields {
        let Some(definition) = self.0.get(&object) else { return Vec::new() };
        let certain = definition.fields.iter().filter_map(|(field, values)| {
            let value = *values[0].first()?;
            let is_certain = value != 0 && values.iter().flatten().all(|it| *it == value);
            is_certain.then_some((*field, value))
        });
        certain.collect()
    }

    /// Whether the full segments of the topic must expire. In the other types, one batch does not
    /// reach one queue in order.
    pub(super) fn must_expire(&self, topic: Topic) -> bool {
        let fields = self.certain_fields(Object::Topic(topic));
        matches!(topic, Topic::Normal | Topic::Fifo | Topic::Unspecified)
            && fields.contains(&(Field::Retention, SHORT_RETENTION_S))
    }

    /// The lowest limit that a broker may apply now.
    pub(super) fn limit(&self, topic: Topic, field: Field, knowledge: &Knowledge) -> Option<u64> {
        let definition = self.0.get(&Object::Topic(topic))?;
        if knowledge.has_unknown_peers || knowledge.topology.setup.full_disks {
            return definition.named.iter().find(|it| it.0 == field).map(|it| it.1);
        }
        definition.fields.get(&field)?.iter().flatten().copied().filter(|it| *it > 0).min()
    }

    pub(super) fn judge(&self, seen: &Observation, knowledge: &Knowledge) -> Vec<Violation> {
        let judged = self.0.iter().map(|(object, it)| it.judge(*object, seen, knowledge));
        judged.filter_map(Result::err).collect()
    }
}

impl Definition {
    fn apply(&mut self, object: Object, event: &Event<'_>, knowledge: &Knowledge) {
        let is_stale = knowledge.is_stale(object);
        // With skewed clocks, a command is later only than those that it has read.
        let is_certain = event.is_certain && (knowledge.all_online() || !knowledge.has_skew());
        let is_revivable = matches!(object, Object::Topic(_) | Object::Group(_));
        if is_stale && is_revivable {
            self.may_revive();
        }
        self.may_be_fixed |= matches!(object, Object::Topic(Topic::Fifo | Topic::Compacted));
        match event.step {
            Step::Create { fields, .. } => {
                let is_new = self.existence == Existence::Absent && !is_stale;
                let may_begin = self.existence != Existence::Present
                    || knowledge.may_begin(object, event.index);
                if !is_new && may_begin {
                    self.merge_defaults(fields);
                }
                self.create(object, fields, is_certain && (is_new || object == Object::Function));
                if is_certain && !is_stale {
                    self.existence = Existence::Present;
                }
            }
            Step::Alter { fields, only_on, .. } => {
                let may_go_whole = match object {
                    Object::Topic(_) => is_stale && knowledge.has_skew(),
                    _ => is_stale && !is_revivable,
                };
                for (field, value) in fields {
                    if *field == Field::Queues {
                        self.queues_named = Some(event.index);
                    }
                    // An offline broker may have a layout, which overrules the number of queues.
                    let may_yield = *field == Field::Queues
                        && self.may_be_fixed
                        && (is_stale || !knowledge.all_online());
                    self.set(*field, *value, *only_on, is_certain && !may_go_whole && !may_yield);
                }
            }
            Step::Delete { .. } if is_certain => {
                self.existence = Existence::Absent;
                self.fields.clear();
            }
            Step::Delete { .. } => {
                self.existence = Existence::Unknown;
                self.may_reset();
                if is_revivable {
                    self.may_revive();
                }
            }
            Step::Consume { .. } | Step::Reset { .. } if matches!(object, Object::Group(_)) => {
                self.may_exist()
            }
            Step::Grow(_) => {
                self.may_be_fixed = true;
                self.set(Field::Queues, 0, None, false);
            }
            Step::Fix(_) | Step::Rebalance { .. } | Step::Retire { .. } => {
                self.may_be_fixed = true;
                // The layout has the numbers that the online brokers know.
                if self.queues_named.is_some_and(|index| !knowledge.unaware_of(index).is_empty()) {
                    self.set(Field::Queues, 0, None, false);
                }
            }
            _ => {}
        }
    }

    fn create(&mut self, object: Object, fields: &Fields, replaces: bool) {
        self.may_exist();
        if object == Object::User {
            self.may_reset();
        }
        for (field, value) in fields {
            // Of two creations, the safer value applies.
            let has_safer =
                matches!(field, Field::Retention | Field::RetentionBytes | Field::Flush)
                    && self.existence == Existence::Present
                    && self.values(*field).iter().flatten().all(|it| it >= value);
            self.named.insert((*field, *value));
            if !has_safer {
                self.set(*field, *value, None, replaces);
            }
        }
    }

    /// A second creation relies on the defaults that it does not replace. They apply if they are safer.
    fn merge_defaults(&mut self, named: &Fields) {
        let less_safe = [
            (Field::Retention, SHORT_RETENTION_S),
            (Field::RetentionBytes, u64::MAX),
            (Field::Flush, 1),
        ];
        for (field, up_to) in less_safe {
            let is_less_safe = self.values(field).iter().flatten().any(|it| *it <= up_to);
            if is_less_safe && named.iter().all(|it| it.0 != field) {
                self.values(field).iter_mut().for_each(|values| _ = values.insert(0));
            }
        }
    }

    fn values(&mut self, field: Field) -> &mut [Values; BROKERS_MAX] {
        self.fields.entry(field).or_insert_with(|| std::array::from_fn(|_| Values::from([0])))
    }

    fn set(&mut self, field: Field, value: u64, only_on: Option<Broker>, replaces: bool) {
        self.named.insert((field, value));
        self.scoped.extend(only_on.map(|_| field));
        for (broker, values) in (0..).map(Broker).zip(self.values(field)) {
            if only_on.is_none_or(|only| only == broker) {
                values.retain(|_| !replaces);
                values.insert(value);
            }
        }
    }

    fn may_exist(&mut self) {
        if self.existence == Existence::Absent {
            self.existence = Existence::Unknown;
        }
    }

    fn may_reset(&mut self) {
        for values in self.fields.values_mut().flatten() {
            values.insert(0);
        }
    }

    /// An incarnation that outlives its deletion keeps the values that nobody has named since.
    fn may_revive(&mut self) {
        self.may_exist();
        for (field, value) in self.named.clone() {
            for values in self.values(field).iter_mut().filter(|it| it.contains(&0)) {
                values.insert(value);
            }
        }
    }

    fn judge(
        &self,
        object: Object,
        seen: &Observation,
        knowledge: &Knowledge,
    ) -> Result<(), Violation> {
        let broken =
            |rule, detail: String| Err(Violation { rule, detail: format!("{object} {detail}") });
        let is_present = self.existence == Existence::Present;
        let fields: BTreeSet<Field> = self.named.iter().map(|(field, _)| *field).collect();
        let default = Values::from([0]);
        let mut agreed = BTreeMap::new();
        for broker in &knowledge.topology.online {
            let found = match seen.definitions.get(&(object, *broker)) {
                None if is_present => {
                    return broken(Rule::Reverted, format!("is missing on {broker}"));
                }
                None => continue,
                Some(_) if self.existence == Existence::Absent => {
                    return broken(Rule::Undeleted, format!("is on {broker}"));
                }
                Some(found) => found,
            };
            for field in fields.iter().filter(|it| **it != Field::Queues || !self.may_be_fixed) {
                let value = found.get(field).copied().unwrap_or(0);
                let possible =
                    self.fields.get(field).map_or(&default, |it| &it[usize::from(broker.0)]);
                let has = format!("has {field:?} {value} on {broker}");
                if !possible.contains(&value) {
                    return broken(Rule::Reverted, format!("{has}, not {possible:?}"));
                }
                let other = *agreed.entry(field).or_insert(value);
                if other != value && is_present && !self.scoped.contains(field) {
                    return broken(Rule::Reverted, format!("{has}, and {other} elsewhere"));
                }
            }
        }
        Ok(())
    }
}
