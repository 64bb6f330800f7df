//! The user record, its validation and its encoding.
//!
//! Invariants:
//! - a user has at most [`RULES_MAX`] rules, and each rule at most [`SOURCES_MAX`] networks;
//! - no output shows keys: [`std::fmt::Debug`] leaves them out.

use crate::rule::{self, AclResource, AclRule, Action, ActionSet, IpNetwork, ResourcePattern};
use crate::scram::ScramKeys;
use crate::signing::{ACCESS_KEYS_MAX, AccessKey, AccessKeyError, check_access_key};
use ringmq_schema::access as wire;
use ringmq_schema::field_ids::user as field;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::{frame, names};
use std::net::IpAddr;

/// Maximum number of ACL rules of a user.
pub const RULES_MAX: usize = 200;
/// Maximum number of source networks of an ACL rule.
pub const SOURCES_MAX: usize = 32;
/// Longest name of a user, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// A user's connection and bandwidth quotas on each broker. 0: unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserQuotas {
    /// Maximum number of connections.
    pub connections: u32,
    /// Bytes per second of requests that carry messages.
    pub bytes_in: u64,
    /// Bytes per second of responses that carry messages.
    pub bytes_out: u64,
}

/// A user's limits on topics, groups and storage on each broker. 0: unlimited. Nothing records who
/// created a topic, so whatever the user's ACL rules cover counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserLimits {
    /// Topics that the user may create.
    pub topics: u32,
    /// Groups that the user may create or consume as.
    pub groups: u32,
    /// Bytes in the topics that the user may publish to.
    pub stored_bytes: u64,
    /// Pending delayed messages in the topics that the user may publish to.
    pub delayed_messages: u64,
}

/// A user with its password, ACL rules and quotas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The SCRAM keys derived from the password.
    pub keys: ScramKeys,
    /// May do everything except act as a server.
    pub is_administrator: bool,
    /// ACL rules. They apply unless the user is an administrator.
    pub rules: Vec<AclRule>,
    /// Connection and bandwidth quotas.
    pub quotas: UserQuotas,
    /// Limits on topics, groups and storage.
    pub limits: UserLimits,
    /// Keys with which the user's RocketMQ clients sign requests.
    pub access_keys: Vec<AccessKey>,
    /// The stamp of the user's creation, which distinguishes it from earlier users of the same
    /// name. 0: unknown.
    pub creation_stamp: u64,
}

/// Why a user record is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The name is empty, too long, or has forbidden characters.
    #[error(
        "the user name {0:?} is not allowed: 1 to {NAME_BYTES_MAX} letters, digits and - _ . @ are"
    )]
    InvalidName(String),
    /// Keys are missing or have the wrong length.
    #[error("the keys of user {0} are missing or have the wrong length")]
    InvalidScramKeys(String),
    /// Too many ACL rules.
    #[error("user {0} would have {1} ACL rules; at most {RULES_MAX} are allowed")]
    TooManyRules(String, usize),
    /// Too many access keys.
    #[error(
        "user {0} would have more than {ACCESS_KEYS_MAX} access keys: delete one with `ringmq user key rm`"
    )]
    TooManyKeys(String),
    /// An access key is invalid.
    #[error("{0}")]
    AccessKey(#[from] AccessKeyError),
    /// An ACL rule is invalid.
    #[error("ACL rule {1} of user {0} is invalid: {2}")]
    InvalidRule(String, usize, String),
    /// The encoded record is malformed.
    #[error("malformed user record")]
    Malformed,
}

/// Checks the name of a user.
pub fn check_name(name: &str) -> Result<(), UserError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        return Err(UserError::InvalidName(name.chars().take(NAME_BYTES_MAX).collect()));
    }
    Ok(())
}

impl User {
    /// Creates a user without permissions.
    pub fn new(name: impl Into<String>, keys: ScramKeys) -> User {
        let (rules, quotas, limits, access_keys) = Default::default();
        User {
            name: name.into(),
            keys,
            is_administrator: false,
            rules,
            quotas,
            limits,
            access_keys,
            creation_stamp: 0,
        }
    }

    /// Whether the user may perform this action on this resource from this address.
    pub fn is_allowed(&self, action: Action, resource: AclResource<'_>, from: IpAddr) -> bool {
        self.is_administrator || rule::allows(&self.rules, action, resource, from)
    }

    /// Whether the user may be denied something that it was allowed as `earlier`.
    pub fn may_have_lost_rights(&self, earlier: &User) -> bool {
        let mut added = self.rules.iter().filter(|rule| !earlier.rules.contains(rule));
        let mut removed = earlier.rules.iter().filter(|rule| !self.rules.contains(rule));
        !self.is_administrator
            && (earlier.is_administrator
                || added.any(|rule| rule.denies)
                || removed.any(|rule| !rule.denies))
    }

    /// The numeric fields, as field number and value.
    pub(crate) fn numeric_fields(&self) -> impl Iterator<Item = (u8, u64)> {
        [
            (field::ADMINISTRATOR, self.is_administrator.into()),
            (field::CONNECTIONS, self.quotas.connections.into()),
            (field::BYTES_IN, self.quotas.bytes_in),
            (field::BYTES_OUT, self.quotas.bytes_out),
            (field::TOPICS, self.limits.topics.into()),
            (field::GROUPS, self.limits.groups.into()),
            (field::STORED_BYTES, self.limits.stored_bytes),
            (field::DELAYED, self.limits.delayed_messages),
        ]
        .into_iter()
        .chain((self.creation_stamp > 0).then_some((field::CREATED, self.creation_stamp)))
    }

    /// Sets a numeric field. `None`: the field is unknown, or the value does not fit.
    pub(crate) fn set_numeric_field(&mut self, field: u8, number: u64) -> Option<()> {
        match field {
            field::ADMINISTRATOR if number <= 1 => self.is_administrator = number == 1,
            field::CONNECTIONS => self.quotas.connections = number.try_into().ok()?,
            field::BYTES_IN => self.quotas.bytes_in = number,
            field::BYTES_OUT => self.quotas.bytes_out = number,
            field::TOPICS => self.limits.topics = number.try_into().ok()?,
            field::GROUPS => self.limits.groups = number.try_into().ok()?,
            field::STORED_BYTES => self.limits.stored_bytes = number,
            field::DELAYED => self.limits.delayed_messages = number,
            field::CREATED => self.creation_stamp = number,
            _ => return None,
        }
        Some(())
    }

    /// Checks names and limits.
    pub fn check(&self) -> Result<(), UserError> {
        check_name(&self.name)?;
        if self.rules.len() > RULES_MAX {
            return Err(UserError::TooManyRules(self.name.clone(), self.rules.len()));
        }
        if self.access_keys.len() > ACCESS_KEYS_MAX {
            return Err(UserError::TooManyKeys(self.name.clone()));
        }
        for key in &self.access_keys {
            check_access_key(&key.name)?;
        }
        for (number, rule) in (1..).zip(&self.rules) {
            let invalid =
                |reason: String| Err(UserError::InvalidRule(self.name.clone(), number, reason));
            if rule.actions.0 == 0 || rule.actions.0 & !ActionSet::ALL.0 != 0 {
                return invalid("it names no action, or one that is unknown".to_owned());
            }
            if rule.sources.len() > SOURCES_MAX {
                return invalid(format!("it has more than {SOURCES_MAX} networks"));
            }
            let checked = match &rule.resource_pattern {
                ResourcePattern::Topic(name, true) | ResourcePattern::Group(name, true)
                    if name.is_empty() =>
                {
                    Ok(())
                }
                ResourcePattern::Topic(name, _) => names::check_topic(name),
                ResourcePattern::Group(name, _) => names::check_group(name),
                ResourcePattern::Cluster => Ok(()),
                ResourcePattern::MqttTopic(filter) => {
                    let is_other = |it| !matches!(it, Action::Publish | Action::Subscribe);
                    if rule.actions.iter().any(is_other) {
                        return invalid("MQTT topics have only publish and subscribe".to_owned());
                    }
                    crate::mqtt::check_pattern(filter).or_else(invalid)?;
                    Ok(())
                }
            };
            if let Err(error) = checked {
                return invalid(error.to_string());
            }
        }
        Ok(())
    }

    /// Writes the user as a FlatBuffers table, with its keys or without.
    pub fn write(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        with_keys: bool,
    ) -> WIPOffset<wire::User<'static>> {
        let mut rules = Vec::with_capacity(self.rules.len());
        let mut mqtt_rules = Vec::new();
        for (index, rule) in (0..).zip(&self.rules) {
            let list = if rule.is_for_mqtt() { &mut mqtt_rules } else { &mut rules };
            list.push(write_rule(fbb, rule, index));
        }
        let mut access_keys = Vec::with_capacity(self.access_keys.len());
        for key in &self.access_keys {
            let name = Some(fbb.create_string(&key.name));
            let secret = with_keys.then(|| fbb.create_vector(&key.encrypted_secret));
            access_keys.push(wire::AccessKey::create(fbb, &wire::AccessKeyArgs { name, secret }));
        }
        let access_keys = (!access_keys.is_empty()).then(|| fbb.create_vector(&access_keys));
        let keys = with_keys.then(|| self.keys.write(fbb));
        let UserQuotas { connections, bytes_in, bytes_out } = self.quotas;
        let quotas = wire::QuotasArgs { connections, bytes_in, bytes_out };
        let UserLimits { topics, groups, stored_bytes, delayed_messages: delayed } = self.limits;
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
            created: self.creation_stamp,
        };
        wire::User::create(fbb, &args)
    }

    /// Reads a user from its FlatBuffers table. `keys` are used if the table has none.
    pub fn read(user: &wire::User<'_>, keys: Option<&ScramKeys>) -> Result<User, UserError> {
        let name = user.name();
        check_name(name)?;
        let keys = match user.keys() {
            Some(table) => ScramKeys::read(&table),
            None => keys.cloned(),
        };
        let keys = keys.ok_or_else(|| UserError::InvalidScramKeys(name.to_owned()))?;
        let mut rules: Vec<_> = user.rules().into_iter().flatten().take(RULES_MAX + 1).collect();
        for rule in user.mqtt_rules().into_iter().flatten().take(RULES_MAX + 1) {
            rules.insert(usize::from(rule.place()).min(rules.len()), rule);
        }
        let rules = (1..).zip(rules).map(|(number, rule)| {
            read_rule(&rule)
                .map_err(|reason| UserError::InvalidRule(name.to_owned(), number, reason))
        });
        let rules = rules.collect::<Result<_, _>>()?;
        let access_keys = user.access_keys().into_iter().flatten().take(ACCESS_KEYS_MAX + 1);
        let access_keys = access_keys.map(|key| read_access_key(&key)).collect();
        let is_administrator = user.administrator();
        let quotas = user.quotas().map_or_else(UserQuotas::default, |quotas| UserQuotas {
            connections: quotas.connections(),
            bytes_in: quotas.bytes_in(),
            bytes_out: quotas.bytes_out(),
        });
        let limits = user.limits().map_or_else(UserLimits::default, |limits| UserLimits {
            topics: limits.topics(),
            groups: limits.groups(),
            stored_bytes: limits.stored_bytes(),
            delayed_messages: limits.delayed(),
        });
        let created = user.created();
        let user = User {
            name: name.to_owned(),
            keys,
            is_administrator,
            rules,
            quotas,
            limits,
            access_keys,
            creation_stamp: created,
        };
        user.check()?;
        Ok(user)
    }

    /// Encodes the user, for logs and for other brokers.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let user = self.write(&mut fbb, true);
        fbb.finish_minimal(user);
        fbb.finished_data().to_vec()
    }

    /// Reads what [`User::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<User, UserError> {
        // The verifier needs aligned memory.
        let aligned = bytes.to_vec();
        let table =
            frame::read_table::<wire::User<'_>>(&aligned).map_err(|_| UserError::Malformed)?;
        User::read(&table, None)
    }
}

/// Reads an access key. It has no secret in responses to clients.
pub fn read_access_key(key: &wire::AccessKey<'_>) -> AccessKey {
    let sealed = key.secret().map(|secret| secret.bytes().to_vec()).unwrap_or_default();
    AccessKey { name: key.name().to_owned(), encrypted_secret: sealed }
}

/// Writes an ACL rule that has this index among the rules of its user.
pub fn write_rule(
    fbb: &mut FlatBufferBuilder<'static>,
    rule: &AclRule,
    index: u16,
) -> WIPOffset<wire::Rule<'static>> {
    let (resource, name, prefix) = rule.resource_pattern.wire_parts();
    let sources: Vec<_> =
        rule.sources.iter().map(|source| fbb.create_string(&source.to_string())).collect();
    let args = wire::RuleArgs {
        deny: rule.denies,
        resource,
        name: Some(fbb.create_string(name)),
        prefix,
        actions: rule.actions.0,
        place: if rule.is_for_mqtt() { index } else { 0 },
        sources: (!sources.is_empty()).then(|| fbb.create_vector(&sources)),
    };
    wire::Rule::create(fbb, &args)
}

pub(crate) fn read_resource_pattern(
    resource: wire::Resource,
    name: &str,
    is_prefix: bool,
) -> Result<ResourcePattern, String> {
    Ok(match resource {
        wire::Resource::Cluster => ResourcePattern::Cluster,
        wire::Resource::Topic => ResourcePattern::Topic(name.to_owned(), is_prefix),
        wire::Resource::Group => ResourcePattern::Group(name.to_owned(), is_prefix),
        wire::Resource::MqttTopic => ResourcePattern::MqttTopic(name.to_owned()),
        other => return Err(format!("there is no kind of resource {}", other.0)),
    })
}

pub(crate) fn read_rule(rule: &wire::Rule<'_>) -> Result<AclRule, String> {
    let subject =
        read_resource_pattern(rule.resource(), rule.name().unwrap_or_default(), rule.prefix())?;
    let sources = rule.sources().into_iter().flatten().take(SOURCES_MAX + 1);
    let sources: Result<Vec<IpNetwork>, _> = sources.map(str::parse).collect();
    let sources = sources.map_err(|error| error.to_string())?;
    Ok(AclRule {
        denies: rule.deny(),
        resource_pattern: subject,
        actions: ActionSet(rule.actions()),
        sources,
    })
}
