//! What servers know of a user, and how it is stored and sent.
//!
//! Invariants:
//! - a user has at most [`RULES_MAX`] rules, and each rule at most [`SOURCES_MAX`] networks;
//! - no output shows keys: [`std::fmt::Debug`] leaves them out.

use crate::rule::{self, Action, Actions, Network, Resource, Rule, Subject};
use crate::scram::Keys;
use crate::signing::{ACCESS_KEYS_MAX, AccessKey, BadKey, check_access_key};
use ringmq_schema::access as wire;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::named::user as field;
use ringmq_schema::{frame, names};
use std::net::IpAddr;

/// Most rules of a user.
pub const RULES_MAX: usize = 200;
/// Most networks of a rule.
pub const SOURCES_MAX: usize = 32;
/// Longest name of a user, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// How much of each broker a user may take. 0: without limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quotas {
    /// Connections.
    pub connections: u32,
    /// Bytes of requests with messages, a second.
    pub bytes_in: u64,
    /// Bytes of answers with messages, a second.
    pub bytes_out: u64,
}

/// How much a user may hold on each broker. 0: without limit. Nothing records who created a topic, so
/// whatever the user's rules cover counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// Topics that it may create.
    pub topics: u32,
    /// Groups that it may create or consume as.
    pub groups: u32,
    /// Bytes in the topics that it may publish to.
    pub stored_bytes: u64,
    /// Delayed messages that wait for these topics.
    pub delayed: u64,
}

/// A user with its password, ACL rules and quotas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// Its name.
    pub name: String,
    /// What is kept of its password.
    pub keys: Keys,
    /// May do everything except act as a server.
    pub is_administrator: bool,
    /// What it may do otherwise.
    pub rules: Vec<Rule>,
    /// How much it may take.
    pub quotas: Quotas,
    /// How much it may hold.
    pub limits: Limits,
    /// With which its clients of RocketMQ sign requests.
    pub access_keys: Vec<AccessKey>,
    /// The stamp of its creation, which tells it from earlier users of its name. 0: unknown.
    pub created: u64,
}

/// A user that cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadUser {
    /// The name is empty, too long, or has other characters.
    #[error(
        "the user name {0:?} is not allowed: 1 to {NAME_BYTES_MAX} letters, digits and - _ . @ are"
    )]
    Name(String),
    /// Keys are missing or have the wrong length.
    #[error("the keys of user {0} are missing or have the wrong length")]
    Keys(String),
    /// Too many rules.
    #[error("user {0} would have {1} ACL rules; at most {RULES_MAX} are allowed")]
    TooMany(String, usize),
    /// Too many access keys.
    #[error(
        "user {0} would have more than {ACCESS_KEYS_MAX} access keys: delete one with `ringmq user key rm`"
    )]
    TooManyKeys(String),
    /// An access key that cannot be.
    #[error("{0}")]
    AccessKey(#[from] BadKey),
    /// A rule that cannot be.
    #[error("ACL rule {1} of user {0} is invalid: {2}")]
    Rule(String, usize, String),
    /// The table does not verify.
    #[error("malformed user record")]
    Table,
}

/// Checks the name of a user.
pub fn check_name(name: &str) -> Result<(), BadUser> {
    let is_fine = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_fine) {
        return Err(BadUser::Name(name.chars().take(NAME_BYTES_MAX).collect()));
    }
    Ok(())
}

impl User {
    /// A user who may do nothing.
    pub fn new(name: impl Into<String>, keys: Keys) -> User {
        let (rules, quotas, limits, access_keys) = Default::default();
        User {
            name: name.into(),
            keys,
            is_administrator: false,
            rules,
            quotas,
            limits,
            access_keys,
            created: 0,
        }
    }

    /// Whether it has limits or rules for MQTT topics, which 0.2.0 does not know.
    pub fn needs_0_3(&self) -> bool {
        self.limits != Limits::default() || self.rules.iter().any(Rule::is_for_mqtt)
    }

    /// Whether the user may do this from this address.
    pub fn may(&self, action: Action, resource: Resource<'_>, from: IpAddr) -> bool {
        self.is_administrator || rule::allows(&self.rules, action, resource, from)
    }

    /// Whether the user may be denied something that it was allowed as `earlier`.
    pub fn has_less_than(&self, earlier: &User) -> bool {
        let mut added = self.rules.iter().filter(|rule| !earlier.rules.contains(rule));
        let mut removed = earlier.rules.iter().filter(|rule| !self.rules.contains(rule));
        !self.is_administrator
            && (earlier.is_administrator
                || added.any(|rule| rule.denies)
                || removed.any(|rule| !rule.denies))
    }

    /// The fields that are numbers, with their values.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = (u8, u64)> {
        [
            (field::ADMINISTRATOR, self.is_administrator.into()),
            (field::CONNECTIONS, self.quotas.connections.into()),
            (field::BYTES_IN, self.quotas.bytes_in),
            (field::BYTES_OUT, self.quotas.bytes_out),
            (field::TOPICS, self.limits.topics.into()),
            (field::GROUPS, self.limits.groups.into()),
            (field::STORED_BYTES, self.limits.stored_bytes),
            (field::DELAYED, self.limits.delayed),
        ]
        .into_iter()
        .chain((self.created > 0).then_some((field::CREATED, self.created)))
    }

    /// Sets one of these fields. `None`: it is unknown, or the number does not fit.
    pub(crate) fn set_number(&mut self, field: u8, number: u64) -> Option<()> {
        match field {
            field::ADMINISTRATOR if number <= 1 => self.is_administrator = number == 1,
            field::CONNECTIONS => self.quotas.connections = number.try_into().ok()?,
            field::BYTES_IN => self.quotas.bytes_in = number,
            field::BYTES_OUT => self.quotas.bytes_out = number,
            field::TOPICS => self.limits.topics = number.try_into().ok()?,
            field::GROUPS => self.limits.groups = number.try_into().ok()?,
            field::STORED_BYTES => self.limits.stored_bytes = number,
            field::DELAYED => self.limits.delayed = number,
            field::CREATED => self.created = number,
            _ => return None,
        }
        Some(())
    }

    /// Checks names and limits.
    pub fn check(&self) -> Result<(), BadUser> {
        check_name(&self.name)?;
        if self.rules.len() > RULES_MAX {
            return Err(BadUser::TooMany(self.name.clone(), self.rules.len()));
        }
        if self.access_keys.len() > ACCESS_KEYS_MAX {
            return Err(BadUser::TooManyKeys(self.name.clone()));
        }
        for key in &self.access_keys {
            check_access_key(&key.name)?;
        }
        for (number, rule) in (1..).zip(&self.rules) {
            let wrong = |why: String| Err(BadUser::Rule(self.name.clone(), number, why));
            if rule.actions.0 == 0 || rule.actions.0 & !Actions::ALL.0 != 0 {
                return wrong("it names no action, or one that is unknown".to_owned());
            }
            if rule.sources.len() > SOURCES_MAX {
                return wrong(format!("it has more than {SOURCES_MAX} networks"));
            }
            let checked = match &rule.subject {
                Subject::Topic(name, true) | Subject::Group(name, true) if name.is_empty() => {
                    Ok(())
                }
                Subject::Topic(name, _) => names::check_topic(name),
                Subject::Group(name, _) => names::check_group(name),
                Subject::Cluster => Ok(()),
                Subject::MqttTopic(filter) => {
                    let is_other = |it| !matches!(it, Action::Publish | Action::Subscribe);
                    if rule.actions.iter().any(is_other) {
                        return wrong("MQTT topics have only publish and subscribe".to_owned());
                    }
                    crate::mqtt::check_pattern(filter).or_else(wrong)?;
                    Ok(())
                }
            };
            if let Err(error) = checked {
                return wrong(error.to_string());
            }
        }
        Ok(())
    }

    /// Writes the user into a message, with its keys or without.
    pub fn write(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        with_keys: bool,
    ) -> WIPOffset<wire::User<'static>> {
        let (mut rules, mut mqtt_rules) = (Vec::with_capacity(self.rules.len()), Vec::new());
        for (place, rule) in (0..).zip(&self.rules) {
            let list = if rule.is_for_mqtt() { &mut mqtt_rules } else { &mut rules };
            list.push(write_rule(fbb, rule, place));
        }
        let mut access_keys = Vec::with_capacity(self.access_keys.len());
        for key in &self.access_keys {
            let name = Some(fbb.create_string(&key.name));
            let secret = with_keys.then(|| fbb.create_vector(&key.sealed));
            access_keys.push(wire::AccessKey::create(fbb, &wire::AccessKeyArgs { name, secret }));
        }
        let access_keys = (!access_keys.is_empty()).then(|| fbb.create_vector(&access_keys));
        let keys = with_keys.then(|| self.keys.write(fbb));
        let Quotas { connections, bytes_in, bytes_out } = self.quotas;
        let quotas = wire::QuotasArgs { connections, bytes_in, bytes_out };
        let Limits { topics, groups, stored_bytes, delayed } = self.limits;
        let limits = wire::LimitsArgs { topics, groups, stored_bytes, delayed };
        let args = wire::UserArgs {
            mqtt_rules: Some(fbb.create_vector(&mqtt_rules)),
            limits: Some(wire::Limits::create(fbb, &limits)),
            quotas: Some(wire::Quotas::create(fbb, &quotas)),
            name: Some(fbb.create_string(&self.name)),
            keys,
            administrator: self.is_administrator,
            rules: (!rules.is_empty()).then(|| fbb.create_vector(&rules)),
            access_keys,
            created: self.created,
        };
        wire::User::create(fbb, &args)
    }

    /// Reads a user. `keys` stand in where the message has none.
    pub fn read(user: &wire::User<'_>, keys: Option<&Keys>) -> Result<User, BadUser> {
        let name = user.name();
        check_name(name)?;
        let keys = match user.keys() {
            Some(table) => Keys::read(&table),
            None => keys.cloned(),
        };
        let keys = keys.ok_or_else(|| BadUser::Keys(name.to_owned()))?;
        let mut rules: Vec<_> = user.rules().into_iter().flatten().take(RULES_MAX + 1).collect();
        for rule in user.mqtt_rules().into_iter().flatten().take(RULES_MAX + 1) {
            rules.insert(usize::from(rule.place()).min(rules.len()), rule);
        }
        let rules = (1..).zip(rules).map(|(number, rule)| {
            read_rule(&rule).map_err(|why| BadUser::Rule(name.to_owned(), number, why))
        });
        let rules = rules.collect::<Result<_, _>>()?;
        let access_keys = user.access_keys().into_iter().flatten().take(ACCESS_KEYS_MAX + 1);
        let access_keys = access_keys.map(|key| read_access_key(&key)).collect();
        let is_administrator = user.administrator();
        let quotas = user.quotas().map_or_else(Quotas::default, |quotas| Quotas {
            connections: quotas.connections(),
            bytes_in: quotas.bytes_in(),
            bytes_out: quotas.bytes_out(),
        });
        let limits = user.limits().map_or_else(Limits::default, |limits| Limits {
            topics: limits.topics(),
            groups: limits.groups(),
            stored_bytes: limits.stored_bytes(),
            delayed: limits.delayed(),
        });
        let name = name.to_owned();
        let created = user.created();
        let user =
            User { name, keys, is_administrator, rules, quotas, limits, access_keys, created };
        user.check()?;
        Ok(user)
    }

    /// The user as bytes, for logs and for other brokers.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let user = self.write(&mut fbb, true);
        fbb.finish_minimal(user);
        fbb.finished_data().to_vec()
    }

    /// Reads what [`User::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<User, BadUser> {
        // The verifier needs aligned memory.
        let aligned = bytes.to_vec();
        let table = frame::read_table::<wire::User<'_>>(&aligned).map_err(|_| BadUser::Table)?;
        User::read(&table, None)
    }
}

/// Reads an access key. It has no secret in answers to clients.
pub fn read_access_key(key: &wire::AccessKey<'_>) -> AccessKey {
    let sealed = key.secret().map(|secret| secret.bytes().to_vec()).unwrap_or_default();
    AccessKey { name: key.name().to_owned(), sealed }
}

/// Writes an ACL rule that has this place among the rules of its user.
pub fn write_rule(
    fbb: &mut FlatBufferBuilder<'static>,
    rule: &Rule,
    place: u16,
) -> WIPOffset<wire::Rule<'static>> {
    let (resource, name, prefix) = rule.subject.parts();
    let sources: Vec<_> =
        rule.sources.iter().map(|source| fbb.create_string(&source.to_string())).collect();
    let args = wire::RuleArgs {
        deny: rule.denies,
        resource,
        name: Some(fbb.create_string(name)),
        prefix,
        actions: rule.actions.0,
        place: if rule.is_for_mqtt() { place } else { 0 },
        sources: (!sources.is_empty()).then(|| fbb.create_vector(&sources)),
    };
    wire::Rule::create(fbb, &args)
}

pub(crate) fn read_subject(
    resource: wire::Resource,
    name: &str,
    is_prefix: bool,
) -> Result<Subject, String> {
    Ok(match resource {
        wire::Resource::Cluster => Subject::Cluster,
        wire::Resource::Topic => Subject::Topic(name.to_owned(), is_prefix),
        wire::Resource::Group => Subject::Group(name.to_owned(), is_prefix),
        wire::Resource::MqttTopic => Subject::MqttTopic(name.to_owned()),
        other => return Err(format!("there is no kind of resource {}", other.0)),
    })
}

pub(crate) fn read_rule(rule: &wire::Rule<'_>) -> Result<Rule, String> {
    let subject = read_subject(rule.resource(), rule.name().unwrap_or_default(), rule.prefix())?;
    let sources = rule.sources().into_iter().flatten().take(SOURCES_MAX + 1);
    let sources: Result<Vec<Network>, _> = sources.map(str::parse).collect();
    let sources = sources.map_err(|error| error.to_string())?;
    Ok(Rule { denies: rule.deny(), subject, actions: Actions(rule.actions()), sources })
}
