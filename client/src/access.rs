//! Users and their ACL rules: see [`Admin::users`](crate::Admin::users).
//!
//! ```no_run
//! # use ringmq::access::{Action, Rule, UserSpec};
//! # async fn example(admin: ringmq::Admin) -> ringmq::Result<()> {
//! let user = UserSpec::new("shop")
//!     .password("correct horse battery staple")
//!     .rule(Rule::allow([Action::Publish]).topics("orders-*"));
//! admin.create_user(user).await?;
//! # Ok(()) }
//! ```

use crate::error::{Error, ErrorKind, Result};
use ringmq_access as rules;
use ringmq_access::handshake::Credentials;
use ringmq_access::signing::{self, SigningKey};
use ringmq_schema::field_ids::{FieldSet, user as field};
use ringmq_text::{BOM, secret};
use std::env::{self, VarError};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

pub use ringmq_access::Action;

/// Environment variable with the user name for clients of this host.
const USER_VAR: &str = "RINGMQ_USER";
/// Environment variable with the path of the password file.
const PASSWORD_FILE_VAR: &str = "RINGMQ_PASSWORD_FILE";
/// Environment variable with the password.
const PASSWORD_VAR: &str = "RINGMQ_PASSWORD";

/// An ACL rule: what a user may or may not do. A deny rule overrides all allow rules, and anything
/// that no rule allows is denied. A rule without a resource matches nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Rule(rules::AclRule);

impl Rule {
    /// An ACL rule that allows these actions on the cluster, unless another resource is set.
    pub fn allow(actions: impl IntoIterator<Item = Action>) -> Rule {
        Rule(rules::AclRule {
            denies: false,
            resource_pattern: rules::ResourcePattern::Cluster,
            actions: actions.into_iter().collect(),
            sources: Vec::new(),
        })
    }

    /// An ACL rule that denies these actions.
    pub fn deny(actions: impl IntoIterator<Item = Action>) -> Rule {
        let Rule(rule) = Rule::allow(actions);
        Rule(rules::AclRule { denies: true, ..rule })
    }

    /// Applies the rule to this topic. A trailing `*` matches any suffix.
    pub fn topics(mut self, pattern: &str) -> Rule {
        let (name, is_prefix) = strip_trailing_wildcard(pattern);
        self.0.resource_pattern = rules::ResourcePattern::Topic(name, is_prefix);
        self
    }

    /// Applies the rule to this consumer group. A trailing `*` matches any suffix.
    pub fn groups(mut self, pattern: &str) -> Rule {
        let (name, is_prefix) = strip_trailing_wildcard(pattern);
        self.0.resource_pattern = rules::ResourcePattern::Group(name, is_prefix);
        self
    }

    /// Applies the rule to the MQTT topics that this filter matches, for MQTT clients only. `${username}`
    /// and `${clientid}` stand for those of the client. The actions are publish and subscribe.
    pub fn mqtt_topics(mut self, filter: &str) -> Rule {
        self.0.resource_pattern = rules::ResourcePattern::MqttTopic(filter.to_owned());
        self
    }

    /// Restricts the rule to clients in this network, such as `10.0.0.0/8`, or in any other network
    /// that was added.
    pub fn from_network(mut self, network: &str) -> Result<Rule> {
        let network = network.parse().map_err(|error| Error::invalid("make a rule", error))?;
        self.0.sources.push(network);
        Ok(self)
    }

    /// Whether this is a deny rule.
    pub fn denies(&self) -> bool {
        self.0.denies
    }

    /// The actions that the rule allows or denies.
    pub fn actions(&self) -> impl Iterator<Item = Action> + '_ {
        self.0.actions.iter()
    }

    /// The resource type: `cluster`, `topic`, `group` or `mqtt-topic`.
    pub fn resource(&self) -> &'static str {
        match self.0.resource_pattern {
            rules::ResourcePattern::Cluster => "cluster",
            rules::ResourcePattern::Topic(..) => "topic",
            rules::ResourcePattern::Group(..) => "group",
            rules::ResourcePattern::MqttTopic(_) => "mqtt-topic",
        }
    }

    /// The name of the topic or group. A trailing `*` matches any suffix. For MQTT topics, their
    /// filter.
    pub fn pattern(&self) -> String {
        match &self.0.resource_pattern {
            rules::ResourcePattern::Cluster => String::new(),
            rules::ResourcePattern::MqttTopic(filter) => filter.clone(),
            rules::ResourcePattern::Topic(name, is_prefix)
            | rules::ResourcePattern::Group(name, is_prefix) => {
                format!("{name}{}", if *is_prefix { "*" } else { "" })
            }
        }
    }

    /// The client networks that the rule applies to. Empty: all.
    pub fn networks(&self) -> Vec<String> {
        self.0.sources.iter().map(ToString::to_string).collect()
    }

    pub(crate) fn inner(&self) -> &rules::AclRule {
        &self.0
    }
}

fn strip_trailing_wildcard(pattern: &str) -> (String, bool) {
    let prefix = pattern.strip_suffix('*');
    (prefix.unwrap_or(pattern).to_owned(), prefix.is_some())
}

/// A user of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// The user name.
    pub name: String,
    /// Whether the user may do everything.
    pub is_administrator: bool,
    /// The ACL rules, which apply unless the user is an administrator.
    pub rules: Vec<Rule>,
    /// Maximum number of connections to each broker.
    pub max_connections: Option<u32>,
    /// Maximum message bytes per second that the user may send to each broker.
    pub max_bytes_in: Option<u64>,
    /// Maximum message bytes per second that the user may receive from each broker.
    pub max_bytes_out: Option<u64>,
    /// Maximum number of topics on each broker, counting those that the user may create.
    pub max_topics: Option<u32>,
    /// Maximum number of consumer groups on each broker, counting those that the user may create or
    /// consume as.
    pub max_groups: Option<u32>,
    /// Maximum stored bytes on each broker, in the topics that the user may publish to.
    pub max_stored_bytes: Option<u64>,
    /// Maximum number of pending delayed messages on each broker, for the topics that the user may
    /// publish to.
    pub max_delayed: Option<u64>,
    /// Names of the access keys with which the user's RocketMQ clients sign requests.
    pub access_keys: Vec<String>,
}

impl User {
    pub(crate) fn from_stored(user: rules::User) -> User {
        let access_keys = user.access_keys.into_iter().map(|key| key.name).collect();
        let rules = user.rules.into_iter().map(Rule).collect();
        let rules::UserQuotas { connections, bytes_in, bytes_out } = user.quotas;
        let rules::UserLimits { topics, groups, stored_bytes, delayed_messages: delayed } =
            user.limits;
        User {
            name: user.name,
            is_administrator: user.is_administrator,
            rules,
            max_connections: Some(connections).filter(|max| *max > 0),
            max_bytes_in: Some(bytes_in).filter(|max| *max > 0),
            max_bytes_out: Some(bytes_out).filter(|max| *max > 0),
            max_topics: Some(topics).filter(|max| *max > 0),
            max_groups: Some(groups).filter(|max| *max > 0),
            max_stored_bytes: Some(stored_bytes).filter(|max| *max > 0),
            max_delayed: Some(delayed).filter(|max| *max > 0),
            access_keys,
        }
    }

    /// Whether the user's clients at this address may read the messages of a topic.
    pub fn may_read(&self, topic: &str, from: IpAddr) -> bool {
        self.is_allowed(Action::Subscribe, rules::AclResource::for_topic(topic), from)
    }

    /// Whether the user's clients at this address may send messages to a topic.
    pub fn may_write(&self, topic: &str, from: IpAddr) -> bool {
        self.is_allowed(Action::Publish, rules::AclResource::for_topic(topic), from)
    }

    /// Whether the user's clients at this address may consume for a group.
    pub fn may_consume(&self, group: &str, from: IpAddr) -> bool {
        self.is_allowed(Action::Subscribe, rules::AclResource::Group(group), from)
    }

    /// Whether the user's clients at this address may respond to transaction check-backs for a
    /// producer group.
    pub fn may_produce(&self, producer_group: &str, client_address: IpAddr) -> bool {
        self.is_allowed(Action::Publish, rules::AclResource::Group(producer_group), client_address)
    }

    fn is_allowed(&self, action: Action, resource: rules::AclResource<'_>, from: IpAddr) -> bool {
        let rules: Vec<rules::AclRule> = self.rules.iter().map(|rule| rule.0.clone()).collect();
        self.is_administrator || rules::rule::allows(&rules, action, resource, from)
    }
}

/// An access key with its secret, for clients of RocketMQ. Servers keep the secret encrypted, and never
/// show it again.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    name: String,
    secret: String,
}

impl AccessKey {
    /// Generates a random access key and secret.
    pub fn generate() -> AccessKey {
        let (name, secret) = signing::new_access_key();
        AccessKey { name, secret }
    }

    /// An existing access key that applications already use.
    pub fn new(name: impl Into<String>, secret: impl Into<String>) -> AccessKey {
        AccessKey { name: name.into(), secret: secret.into() }
    }

    /// The access key itself.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The secret key.
    pub fn secret(&self) -> &str {
        &self.secret
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessKey({}, ..)", self.name)
    }
}

/// A user who signs requests, as a gateway knows it.
#[derive(Debug, Clone)]
pub struct Signer {
    user: User,
    key: SigningKey,
}

impl Signer {
    pub(crate) fn new(user: User, key: SigningKey) -> Signer {
        Signer { user, key }
    }

    /// The user that owns the access key.
    pub fn user(&self) -> &User {
        &self.user
    }

    /// Whether this is the user's signature (HMAC-SHA1) of the concatenated parts.
    pub fn has_signed<'a>(
        &self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        signature: &[u8],
    ) -> bool {
        self.key.verify(parts, signature)
    }
}

/// A user to create or change. Settings whose method you call are *named*: see
/// [`update_user`](crate::Admin::update_user).
#[derive(Clone)]
#[must_use]
pub struct UserSpec {
    pub(crate) name: String,
    pub(crate) password: Option<String>,
    pub(crate) is_administrator: bool,
    pub(crate) rules: Vec<Rule>,
    pub(crate) quotas: rules::UserQuotas,
    pub(crate) limits: rules::UserLimits,
    pub(crate) explicit_fields: FieldSet,
    pub(crate) removed_rules: Vec<Rule>,
}

impl UserSpec {
    /// A user who may do nothing.
    pub fn new(name: impl Into<String>) -> UserSpec {
        UserSpec {
            name: name.into(),
            password: None,
            is_administrator: false,
            rules: Vec::new(),
            quotas: rules::UserQuotas::default(),
            limits: rules::UserLimits::default(),
            explicit_fields: FieldSet::default(),
            removed_rules: Vec::new(),
        }
    }

    /// The password. It does not leave this process: brokers get keys that are derived from it. A
    /// user who is changed keeps the password if this is left out. A byte order mark at its
    /// beginning is ignored.
    pub fn password(mut self, password: impl Into<String>) -> UserSpec {
        self.password = Some(password.into().trim_start_matches(BOM).to_owned());
        self
    }

    /// Whether the user may do everything.
    pub fn administrator(mut self, is_administrator: bool) -> UserSpec {
        self.is_administrator = is_administrator;
        self.explicit_fields.add(field::ADMINISTRATOR);
        self
    }

    /// Adds an ACL rule.
    pub fn rule(mut self, rule: Rule) -> UserSpec {
        self.rules.push(rule);
        self
    }

    /// Removes an ACL rule, if the user has it.
    pub fn without_rule(mut self, rule: Rule) -> UserSpec {
        self.rules.retain(|other| *other != rule);
        self.removed_rules.push(rule);
        self
    }

    /// Maximum number of connections to each broker. `None`: no limit.
    ///
    /// A client has up to three connections to each shard of a broker, and opens another one when one
    /// of them seems dead.
    pub fn max_connections(mut self, max: impl Into<Option<u32>>) -> UserSpec {
        self.quotas.connections = max.into().unwrap_or(0);
        self.explicit_fields.add(field::CONNECTIONS);
        self
    }

    /// Maximum bytes of messages that the user may send to each broker in a second. `None`: no
    /// limit. Clients wait when they reach it.
    pub fn max_bytes_in(mut self, max: impl Into<Option<u64>>) -> UserSpec {
        self.quotas.bytes_in = max.into().unwrap_or(0);
        self.explicit_fields.add(field::BYTES_IN);
        self
    }

    /// Maximum bytes of messages that the user may receive from each broker in a second. `None`: no
    /// limit. Clients wait when they reach it.
    pub fn max_bytes_out(mut self, max: impl Into<Option<u64>>) -> UserSpec {
        self.quotas.bytes_out = max.into().unwrap_or(0);
        self.explicit_fields.add(field::BYTES_OUT);
        self
    }

    /// Maximum number of topics on each broker. Every topic that the user may create counts,
    /// whoever created it. `None`: no limit.
    pub fn max_topics(mut self, max: impl Into<Option<u32>>) -> UserSpec {
        self.limits.topics = max.into().unwrap_or(0);
        self.explicit_fields.add(field::TOPICS);
        self
    }

    /// Maximum number of consumer groups on each broker. Every group that the user may create or
    /// consume as counts. `None`: no limit.
    pub fn max_groups(mut self, max: impl Into<Option<u32>>) -> UserSpec {
        self.limits.groups = max.into().unwrap_or(0);
        self.explicit_fields.add(field::GROUPS);
        self
    }

    /// Maximum stored bytes on each broker, in all topics that the user may publish to. At the
    /// limit, its sends fail with [`ErrorKind::Busy`]. `None`: no limit.
    pub fn max_stored_bytes(mut self, max: impl Into<Option<u64>>) -> UserSpec {
        self.limits.stored_bytes = max.into().unwrap_or(0);
        self.explicit_fields.add(field::STORED_BYTES);
        self
    }

    /// Maximum number of pending delayed messages on each broker, for all topics that the user may
    /// publish to. At the limit, its delayed sends fail with [`ErrorKind::Busy`]. `None`: no limit.
    pub fn max_delayed(mut self, max: impl Into<Option<u64>>) -> UserSpec {
        self.limits.delayed_messages = max.into().unwrap_or(0);
        self.explicit_fields.add(field::DELAYED);
        self
    }
}

/// Starts a spec from an existing user's settings, in order to change them.
impl From<User> for UserSpec {
    fn from(user: User) -> UserSpec {
        let User { max_connections, max_bytes_in, max_bytes_out, .. } = user;
        let User { name, is_administrator, rules, .. } = user;
        UserSpec { rules, ..UserSpec::new(name) }
            .administrator(is_administrator)
            .max_connections(max_connections)
            .max_bytes_in(max_bytes_in)
            .max_bytes_out(max_bytes_out)
            .max_topics(user.max_topics)
            .max_groups(user.max_groups)
            .max_stored_bytes(user.max_stored_bytes)
            .max_delayed(user.max_delayed)
    }
}

impl fmt::Debug for UserSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserSpec")
            .field("name", &self.name)
            .field("is_administrator", &self.is_administrator)
            .field("rules", &self.rules)
            .field("quotas", &self.quotas)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// Returns the user name and password from the environment, if set.
pub(crate) fn credentials_from_env() -> Result<Option<Credentials>> {
    let Some(user) = env_var(USER_VAR)? else { return Ok(None) };
    let password = match (env_var(PASSWORD_FILE_VAR)?, env_var(PASSWORD_VAR)?) {
        (Some(path), _) => secret::read_password_file(path.as_ref()).map_err(|error| {
            invalid_variable(PASSWORD_FILE_VAR, format!("cannot read {path}: {error}"))
        })?,
        (None, Some(password)) => password,
        (None, None) => {
            let reason =
                format!("{USER_VAR} is set, and neither {PASSWORD_FILE_VAR} nor {PASSWORD_VAR} is");
            return Err(invalid_variable(USER_VAR, reason));
        }
    };
    Ok(Some(login_credentials(user.into(), &password)))
}

/// Ignores the byte order mark that a password has from its file. A cluster key keeps it.
pub(crate) fn login_credentials(user: Arc<str>, password: &str) -> Credentials {
    let is_cluster_key = *user == *rules::SERVER_USER;
    Credentials::new(user, if is_cluster_key { password } else { password.trim_start_matches(BOM) })
}

fn invalid_variable(name: &str, reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", reason).on(name)
}

/// Reads an environment variable. An empty one counts as not set.
fn env_var(name: &str) -> Result<Option<String>> {
    match env::var(name) {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(invalid_variable(name, "its value is not text")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_key_keeps_its_byte_order_mark() {
        let login = |user: &str| login_credentials(user.into(), "\u{feff}secret");
        assert_eq!(login("ann"), Credentials::new("ann", "secret"));
        assert_eq!(login(rules::SERVER_USER), Credentials::for_server("\u{feff}secret"));
    }
}
