//! Actions, resources and rules, and the decision about one action.
//!
//! Invariants:
//! - a rule that denies beats all that allow, and what no rule allows is denied;
//! - a user who may do something with a topic or group may also see it, unless a rule denies that;
//! - the retry and dead-letter topics of a group belong to the group: only its rules count for them.

use ringmq_schema::access as wire;
use ringmq_schema::names;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// What is done with a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Action {
    /// Send messages.
    Publish = 1,
    /// Read messages, and commit as a group.
    Subscribe = 2,
    /// Create it.
    Create = 4,
    /// Change its settings.
    Alter = 8,
    /// Delete it.
    Delete = 16,
    /// See it.
    Get = 32,
    /// Find it in a list.
    List = 64,
}

impl Action {
    /// Every action.
    pub const ALL: [Action; 7] = [
        Action::Publish,
        Action::Subscribe,
        Action::Create,
        Action::Alter,
        Action::Delete,
        Action::Get,
        Action::List,
    ];

    /// Returns the name, as on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Action::Publish => "publish",
            Action::Subscribe => "subscribe",
            Action::Create => "create",
            Action::Alter => "alter",
            Action::Delete => "delete",
            Action::Get => "get",
            Action::List => "list",
        }
    }

    pub(crate) fn only_looks(self) -> bool {
        matches!(self, Action::Get | Action::List)
    }
}

/// A set of actions: the sum of their bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Actions(pub u8);

impl Actions {
    /// All actions.
    pub const ALL: Actions = Actions(127);

    /// Whether the set has this action.
    pub fn has(self, action: Action) -> bool {
        self.0 & action as u8 != 0
    }

    /// The set with one more action.
    #[must_use]
    pub fn with(self, action: Action) -> Actions {
        Actions(self.0 | action as u8)
    }

    /// The actions in the set.
    pub fn iter(self) -> impl Iterator<Item = Action> {
        Action::ALL.into_iter().filter(move |action| self.has(*action))
    }
}

impl FromIterator<Action> for Actions {
    fn from_iter<T: IntoIterator<Item = Action>>(actions: T) -> Actions {
        actions.into_iter().fold(Actions::default(), Actions::with)
    }
}

impl fmt::Display for Actions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.iter().map(Action::name).collect();
        f.write_str(&names.join(","))
    }
}

/// What an action is done with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// The brokers and their state.
    Cluster,
    /// A topic.
    Topic(&'a str),
    /// A group.
    Group(&'a str),
    /// Every topic, also those that do not exist yet.
    AllTopics,
}

impl<'a> Resource<'a> {
    /// The resource that a topic is, or belongs to.
    pub fn of_topic(name: &'a str) -> Resource<'a> {
        names::group_of(name).map_or(Resource::Topic(name), Resource::Group)
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Resource::Cluster => f.write_str("the cluster"),
            Resource::Topic(name) => write!(f, "topic {name}"),
            Resource::Group(name) => write!(f, "group {name}"),
            Resource::AllTopics => f.write_str("all topics"),
        }
    }
}

/// Which resources a rule is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The brokers and their state.
    Cluster,
    /// The topic of this name, or with `true` all whose names begin with it.
    Topic(String, bool),
    /// The group of this name, or with `true` all whose names begin with it.
    Group(String, bool),
    /// The MQTT topics that this filter matches: see [`crate::mqtt`].
    MqttTopic(String),
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// It denies instead of allowing.
    pub denies: bool,
    /// Which resources it is about.
    pub subject: Subject,
    /// The actions that it allows or denies.
    pub actions: Actions,
    /// Networks from which it counts. Empty: from everywhere.
    pub sources: Vec<Network>,
}

impl Rule {
    /// Whether the rule decides about this resource when it is asked for from this address.
    fn fits(&self, resource: Resource<'_>, from: IpAddr) -> bool {
        self.is_about(resource) && self.is_for(from)
    }

    /// Whether the rule decides about this resource for some address.
    pub fn is_about(&self, resource: Resource<'_>) -> bool {
        let matches = |pattern: &str, is_prefix: bool, name: &str| {
            if is_prefix { name.starts_with(pattern) } else { name == pattern }
        };
        match (&self.subject, resource) {
            (Subject::Cluster, Resource::Cluster) => true,
            (Subject::Topic(pattern, is_prefix), Resource::Topic(name))
            | (Subject::Group(pattern, is_prefix), Resource::Group(name)) => {
                matches(pattern, *is_prefix, name)
            }
            // Denying one topic denies what concerns all of them.
            (Subject::Topic(pattern, is_prefix), Resource::AllTopics) => {
                self.denies || *is_prefix && pattern.is_empty()
            }
            _ => false,
        }
    }

    /// Whether it is about MQTT topics, and so counts only for MQTT clients.
    pub fn is_for_mqtt(&self) -> bool {
        matches!(self.subject, Subject::MqttTopic(_))
    }

    pub(crate) fn is_for(&self, from: IpAddr) -> bool {
        self.sources.is_empty() || self.sources.iter().any(|network| network.has(from))
    }
}

/// Decides whether these rules allow an action.
pub fn allows(rules: &[Rule], action: Action, resource: Resource<'_>, from: IpAddr) -> bool {
    let mut is_allowed = false;
    for rule in rules.iter().filter(|rule| rule.fits(resource, from)) {
        if !rule.denies {
            is_allowed |= rule.actions.has(action) || action.only_looks();
        } else if rule.actions.has(action) {
            return false;
        }
    }
    is_allowed
}

/// The place of the first rule that denies an action.
pub fn denial(
    rules: &[Rule],
    action: Action,
    resource: Resource<'_>,
    from: IpAddr,
) -> Option<usize> {
    let denies = |rule: &Rule| rule.denies && rule.actions.has(action) && rule.fits(resource, from);
    rules.iter().position(denies)
}

/// Whether some rule allows the action with any resource.
pub fn allows_somewhere(rules: &[Rule], action: Action, from: IpAddr) -> bool {
    let counts = |rule: &&Rule| !rule.denies && !rule.is_for_mqtt() && rule.is_for(from);
    rules.iter().filter(counts).any(|rule| rule.actions.has(action) || action.only_looks())
}

/// A range of addresses, as in `10.0.0.0/8`, or a single one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    bits: u8,
}

impl Network {
    /// Whether the address is in this network.
    pub fn has(&self, address: IpAddr) -> bool {
        // IPv4 clients of a socket for both families have such addresses.
        let number = |address: IpAddr| match address.to_canonical() {
            IpAddr::V4(four) => (u128::from(four.to_bits()) << 96, true),
            IpAddr::V6(six) => (six.to_bits(), false),
        };
        let ((own, is_four), (other, is_other_four)) = (number(self.address), number(address));
        let differs = (own ^ other).checked_shr(128 - u32::from(self.bits)).unwrap_or(0);
        is_four == is_other_four && differs == 0
    }
}

/// A text is no network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an address or network, such as 10.1.2.3 or 10.0.0.0/8")]
pub struct NoNetwork(String);

impl FromStr for Network {
    type Err = NoNetwork;

    fn from_str(text: &str) -> Result<Network, NoNetwork> {
        let read = || {
            let (address, bits) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
            let address: IpAddr = address.parse().ok()?;
            let address = address.to_canonical();
            let most = if address.is_ipv4() { 32 } else { 128 };
            let bits = bits.map_or(Some(most), |bits| bits.parse().ok())?;
            (bits <= most).then_some(Network { address, bits })
        };
        read().ok_or_else(|| NoNetwork(text.chars().take(64).collect()))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_one = self.bits == if self.address.is_ipv4() { 32 } else { 128 };
        if is_one { self.address.fmt(f) } else { write!(f, "{}/{}", self.address, self.bits) }
    }
}

impl Subject {
    /// The parts that a rule on the wire has: kind, name, and whether it is a prefix.
    pub(crate) fn parts(&self) -> (wire::Resource, &str, bool) {
        match self {
            Subject::Cluster => (wire::Resource::Cluster, "", false),
            Subject::Topic(name, is_prefix) => (wire::Resource::Topic, name, *is_prefix),
            Subject::Group(name, is_prefix) => (wire::Resource::Group, name, *is_prefix),
            Subject::MqttTopic(filter) => (wire::Resource::MqttTopic, filter, false),
        }
    }
}

/// As the options of `ringmq acl create`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = if self.denies { "--deny" } else { "--allow" };
        write!(f, "{effect} {} {}", self.actions, self.subject)?;
        self.sources.iter().try_for_each(|network| write!(f, " --from {network}"))
    }
}

/// See [`Rule`].
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (option, name, is_prefix) = match self {
            Subject::Cluster => return f.write_str("--cluster"),
            Subject::MqttTopic(filter) => {
                return write!(f, "--mqtt-topic '{}'", filter.replace('\'', "'\\''"));
            }
            Subject::Topic(name, is_prefix) => ("--topic", name, *is_prefix),
            Subject::Group(name, is_prefix) => ("--group", name, *is_prefix),
        };
        match (name.as_str(), is_prefix) {
            ("", true) => write!(f, "{option} '*'"),
            (name, true) => write!(f, "{option} '{name}*'"),
            (name, false) => write!(f, "{option} {name}"),
        }
    }
}
