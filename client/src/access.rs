//! Users and their rules: see [`Admin::users`](crate::Admin::users).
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
use ringmq_access::exchange::Credentials;
use ringmq_access::signing::{self, SigningKey};
use ringmq_schema::named::{FieldSet, user as field};
use ringmq_text::{BOM, secret};
use std::env::{self, VarError};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

pub use ringmq_access::Action;

/// Name of the user as which clients of this host connect.
const USER: &str = "RINGMQ_USER";
/// File with its password.
const PASSWORD_FILE: &str = "RINGMQ_PASSWORD_FILE";
/// The password itself.
const PASSWORD: &str = "RINGMQ_PASSWORD";

/// An ACL rule: what a user may or may not do. A deny rule overrides all allow rules, and anything
/// that no rule allows is denied. A rule without a resource matches nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Rule(rules::Rule);

impl Rule {
    /// An ACL rule that allows these actions on the cluster, unless another resource is set.
    pub fn allow(actions: impl IntoIterator<Item = Action>) -> Rule {
        let (subject, actions) = (rules::Subject::Cluster, actions.into_iter().collect());
        Rule(rules::Rule { denies: false, subject, actions, sources: Vec::new() })
    }

    /// An ACL rule that denies these actions.
    pub fn deny(actions: impl IntoIterator<Item = Action>) -> Rule {
        let Rule(rule) = Rule::allow(actions);
        Rule(rules::Rule { denies: true, ..rule })
    }

    /// Applies the rule to this topic. A trailing `*` matches any suffix.
    pub fn topics(mut self, pattern: &str) -> Rule {
        let (name, is_prefix) = read_pattern(pattern);
        self.0.subject = rules::Subject::Topic(name, is_prefix);
        self
    }

    /// Applies the rule to this consumer group. A trailing `*` matches any suffix.
    pub fn groups(mut self, pattern: &str) -> Rule {
        let (name, is_prefix) = read_pattern(pattern);
        self.0.subject = rules::Subject::Group(name, is_prefix);
        self
    }

    /// Applies the rule to the MQTT topics that this filter matches, for MQTT clients only. `${username}`
    /// and `${clientid}` stand for those of the client. The actions are publish and subscribe.
    pub fn mqtt_topics(mut self, filter: &str) -> Rule {
        self.0.subject = rules::Subject::MqttTopic(filter.to_owned());
        self
    }

    /// Restricts the rule to clients in this network, such as `10.0.0.0/8`, or in any other network
    /// that was added.
    pub fn from_network(mut self, network: &str) -> Result<Rule> {
        let network = network.parse().map_err(|error| Error::invalid("make a rule", error))?;
        self.0.sources.push(network);
        Ok(self)
    }

    /// Whether it denies.
    pub fn denies(&self) -> bool {
        self.0.denies
    }

    /// The actions.
    pub fn actions(&self) -> impl Iterator<Item = Action> + '_ {
        self.0.actions.iter()
    }

    /// `cluster`, `topic`, `group` or `mqtt-topic`.
    pub fn resource(&self) -> &'static str {
        match self.0.subject {
            rules::Subject::Cluster => "cluster",
            rules::Subject::Topic(..) => "topic",
            rules::Subject::Group(..) => "group",
            rules::Subject::MqttTopic(_) => "mqtt-topic",
        }
    }

    /// The name of the topic or group. `*` at the end stands for any rest. For MQTT topics, their filter.
    pub fn pattern(&self) -> String {
        match &self.0.subject {
            rules::Subject::Cluster => String::new(),
            rules::Subject::MqttTopic(filter) => filter.clone(),
            rules::Subject::Topic(name, is_prefix) | rules::Subject::Group(name, is_prefix) => {
                format!("{name}{}", if *is_prefix { "*" } else { "" })
            }
        }
    }

    /// Networks from which it counts. Empty: from everywhere.
    pub fn networks(&self) -> Vec<String> {
        self.0.sources.iter().map(ToString::to_string).collect()
    }

    pub(crate) fn inner(&self) -> &rules::Rule {
        &self.0
    }
}

fn read_pattern(pattern: &str) -> (String, bool) {
    let prefix = pattern.strip_suffix('*');
    (prefix.unwrap_or(pattern).to_owned(), prefix.is_some())
}

/// A user of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// Its name.
    pub name: String,
    /// May do everything.
    pub is_administrator: bool,
    /// What it may do otherwise.
    pub rules: Vec<Rule>,
    /// Most connections to each broker.
    pub max_connections: Option<u32>,
    /// Most bytes of messages that it may send to each broker in a second.
    pub max_bytes_in: Option<u64>,
    /// Most bytes of messages that it may get from each broker in a second.
    pub max_bytes_out: Option<u64>,
    /// Most topics on each broker, of those that it may create.
    pub max_topics: Option<u32>,
    /// Most consumer groups on each broker, of those that it may create or consume as.
    pub max_groups: Option<u32>,
    /// Most bytes on each broker, in the topics that it may publish to.
    pub max_stored_bytes: Option<u64>,
    /// Most pending delayed messages on each broker, for the topics that it may publish to.
    pub max_delayed: Option<u64>,
    /// Names of the access keys with which its clients of RocketMQ sign requests.
    pub access_keys: Vec<String>,
}

impl User {
    pub(crate) fn read(user: rules::User) -> User {
        let access_keys = user.access_keys.into_iter().map(|key| key.name).collect();
        let rules = user.rules.into_iter().map(Rule).collect();
        let rules::Quotas { connections, bytes_in, bytes_out } = user.quotas;
        let rules::Limits { topics, groups, stored_bytes, delayed } = user.limits;
        User {
            name: user.name,
            is_administrator: user.is_administrator,
            rules,
            max_connections: Some(connections).filter(|most| *most > 0),
            max_bytes_in: Some(bytes_in).filter(|most| *most > 0),
            max_bytes_out: Some(bytes_out).filter(|most| *most > 0),
            max_topics: Some(topics).filter(|most| *most > 0),
            max_groups: Some(groups).filter(|most| *most > 0),
            max_stored_bytes: Some(stored_bytes).filter(|most| *most > 0),
            max_delayed: Some(delayed).filter(|most| *most > 0),
            access_keys,
        }
    }

    /// Whether its clients at this address may read the messages of a topic.
    pub fn may_read(&self, topic: &str, from: IpAddr) -> bool {
        self.may(Action::Subscribe, rules::Resource::of_topic(topic), from)
    }

    /// Whether its clients at this address may send messages to a topic.
    pub fn may_write(&self, topic: &str, from: IpAddr) -> bool {
        self.may(Action::Publish, rules::Resource::of_topic(topic), from)
    }

    /// Whether its clients at this address may consume for a group.
    pub fn may_consume(&self, group: &str, from: IpAddr) -> bool {
        self.may(Action::Subscribe, rules::Resource::Group(group), from)
    }

    /// Whether its clients at this address may answer transaction check-backs for a producer group.
    pub fn may_produce(&self, group: &str, from: IpAddr) -> bool {
        self.may(Action::Publish, rules::Resource::Group(group), from)
    }

    fn may(&self, action: Action, resource: rules::Resource<'_>, from: IpAddr) -> bool {
        let rules: Vec<rules::Rule> = self.rules.iter().map(|rule| rule.0.clone()).collect();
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
    /// Makes a new one.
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

    /// Its secret.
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

    /// The user.
    pub fn user(&self) -> &User {
        &self.user
    }

    /// Whether this is the user's signature (HMAC-SHA1) of these parts, one after the other.
    pub fn has_signed<'a>(
        &self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        signature: &[u8],
    ) -> bool {
        self.key.has_signed(parts, signature)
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
    pub(crate) quotas: rules::Quotas,
    pub(crate) limits: rules::Limits,
    pub(crate) named: FieldSet,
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
            quotas: rules::Quotas::default(),
            limits: rules::Limits::default(),
            named: FieldSet::default(),
            removed_rules: Vec::new(),
        }
    }

    /// The password. It does not leave this process: brokers get keys that are made from it. A user
    /// who is changed keeps the password if this is left out.
    pub fn password(mut self, password: impl Into<String>) -> UserSpec {
        self.password = Some(password.into());
        self
    }

    /// Whether the user may do everything.
    pub fn administrator(mut self, is_administrator: bool) -> UserSpec {
        self.is_administrator = is_administrator;
        self.named.add(field::ADMINISTRATOR);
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

    /// Most connections to each broker. `None`: no limit.
    ///
    /// A client has up to three connections to each shard of a broker, and opens another one when one
    /// of them seems dead.
    pub fn max_connections(mut self, most: impl Into<Option<u32>>) -> UserSpec {
        self.quotas.connections = most.into().unwrap_or(0);
        self.named.add(field::CONNECTIONS);
        self
    }

    /// Most bytes of messages that the user may send to each broker in a second. `None`: no limit.
    /// Clients wait when they reach it.
    pub fn max_bytes_in(mut self, most: impl Into<Option<u64>>) -> UserSpec {
        self.quotas.bytes_in = most.into().unwrap_or(0);
        self.named.add(field::BYTES_IN);
        self
    }

    /// Most bytes of messages that the user may get from each broker in a second. `None`: no limit.
    /// Clients wait when they reach it.
    pub fn max_bytes_out(mut self, most: impl Into<Option<u64>>) -> UserSpec {
        self.quotas.bytes_out = most.into().unwrap_or(0);
        self.named.add(field::BYTES_OUT);
        self
    }

    /// Most topics on each broker. Every topic that the user may create counts, whoever created it.
    /// `None`: no limit.
    pub fn max_topics(mut self, most: impl Into<Option<u32>>) -> UserSpec {
        self.limits.topics = most.into().unwrap_or(0);
        self.named.add(field::TOPICS);
        self
    }

    /// Most consumer groups on each broker. Every group that the user may create or consume as counts.
    /// `None`: no limit.
    pub fn max_groups(mut self, most: impl Into<Option<u32>>) -> UserSpec {
        self.limits.groups = most.into().unwrap_or(0);
        self.named.add(field::GROUPS);
        self
    }

    /// Most bytes on each broker, in all topics that the user may publish to. At the limit, its sends fail
    /// with [`ErrorKind::Busy`]. `None`: no limit.
    pub fn max_stored_bytes(mut self, most: impl Into<Option<u64>>) -> UserSpec {
        self.limits.stored_bytes = most.into().unwrap_or(0);
        self.named.add(field::STORED_BYTES);
        self
    }

    /// Most pending delayed messages on each broker, for all topics that the user may publish to. At the
    /// limit, its delayed sends fail with [`ErrorKind::Busy`]. `None`: no limit.
    pub fn max_delayed(mut self, most: impl Into<Option<u64>>) -> UserSpec {
        self.limits.delayed = most.into().unwrap_or(0);
        self.named.add(field::DELAYED);
        self
    }
}

/// What is known of a user, to change it.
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

/// Returns the name and password that this host sets for all clients.
pub(crate) fn configured() -> Result<Option<Credentials>> {
    let Some(user) = variable(USER)? else { return Ok(None) };
    let password = match (variable(PASSWORD_FILE)?, variable(PASSWORD)?) {
        (Some(path), _) => secret::password_in(path.as_ref())
            .map_err(|error| invalid(PASSWORD_FILE, format!("cannot read {path}: {error}")))?,
        (None, Some(password)) => password,
        (None, None) => {
            let why = format!("{USER} is set, and neither {PASSWORD_FILE} nor {PASSWORD} is");
            return Err(invalid(USER, why));
        }
    };
    Ok(Some(credentials(user.into(), &password)))
}

/// A password that begins with a byte order mark is tried with and without it: release 0.2.0 made
/// the mark of a file a part of a new password, and later ones do not.
pub(crate) fn credentials(user: Arc<str>, password: &str) -> Credentials {
    // The cluster key also encrypts access keys, so it must be exactly that of the servers.
    let is_user = *user != *rules::SERVER;
    let credentials = Credentials::new(user, password);
    if let Some(unmarked) = password.strip_prefix(BOM).filter(|_| is_user) {
        credentials.expect(unmarked);
    }
    credentials
}

fn invalid(name: &str, why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why).on(name)
}

/// Text from a variable of the environment. An empty one counts as not set.
fn variable(name: &str) -> Result<Option<String>> {
    match env::var(name) {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(invalid(name, "its value is not text")),
    }
}
