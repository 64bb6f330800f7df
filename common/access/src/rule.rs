//! Actions, resources and ACL rules, and their evaluation.
//!
//! Invariants:
//! - a deny rule overrides all allow rules, and what no rule allows is denied;
//! - a user who may do something with a topic or group may also see it, unless a rule denies that;
//! - the retry and dead-letter topics of a group belong to the group: only its rules apply to them.

use ringmq_schema::access as wire;
use ringmq_schema::names;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// An operation on a resource that an ACL rule allows or denies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Action {
    /// Send messages.
    Publish = 1,
    /// Read messages, and commit as a group.
    Subscribe = 2,
    /// Create the resource.
    Create = 4,
    /// Change the resource's settings.
    Alter = 8,
    /// Delete the resource.
    Delete = 16,
    /// Describe the resource.
    Get = 32,
    /// See the resource in lists.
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

    pub(crate) fn is_get_or_list(self) -> bool {
        matches!(self, Action::Get | Action::List)
    }
}

/// A set of actions: the sum of their bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ActionSet(pub u8);

impl ActionSet {
    /// All actions.
    pub const ALL: ActionSet = ActionSet(127);

    /// Whether the set has this action.
    pub fn has(self, action: Action) -> bool {
        self.0 & action as u8 != 0
    }

    /// The set with one more action.
    #[must_use]
    pub fn with(self, action: Action) -> ActionSet {
        ActionSet(self.0 | action as u8)
    }

    /// The actions in the set.
    pub fn iter(self) -> impl Iterator<Item = Action> {
        Action::ALL.into_iter().filter(move |action| self.has(*action))
    }
}

impl FromIterator<Action> for ActionSet {
    fn from_iter<T: IntoIterator<Item = Action>>(actions: T) -> ActionSet {
        actions.into_iter().fold(ActionSet::default(), ActionSet::with)
    }
}

impl fmt::Display for ActionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.iter().map(Action::name).collect();
        f.write_str(&names.join(","))
    }
}

/// The resource on which an action is authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclResource<'a> {
    /// The brokers and their state.
    Cluster,
    /// A topic.
    Topic(&'a str),
    /// A group.
    Group(&'a str),
    /// Every topic, also those that do not exist yet.
    AllTopics,
}

impl<'a> AclResource<'a> {
    /// The resource that a topic is, or belongs to.
    pub fn for_topic(name: &'a str) -> AclResource<'a> {
        names::owning_group(name).map_or(AclResource::Topic(name), AclResource::Group)
    }
}

impl fmt::Display for AclResource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AclResource::Cluster => f.write_str("the cluster"),
            AclResource::Topic(name) => write!(f, "topic {name}"),
            AclResource::Group(name) => write!(f, "group {name}"),
            AclResource::AllTopics => f.write_str("all topics"),
        }
    }
}

/// The resources that an ACL rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourcePattern {
    /// The brokers and their state.
    Cluster,
    /// The topic of this name, or with `true` all whose names begin with it.
    Topic(String, bool),
    /// The group of this name, or with `true` all whose names begin with it.
    Group(String, bool),
    /// The MQTT topics that this filter matches: see [`crate::mqtt`].
    MqttTopic(String),
}

/// Allows or denies actions on matching resources, optionally only from some networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclRule {
    /// Whether this is a deny rule.
    pub denies: bool,
    /// The resources that the rule matches.
    pub resource_pattern: ResourcePattern,
    /// The actions that the rule allows or denies.
    pub actions: ActionSet,
    /// Source networks to which the rule applies. Empty: all.
    pub sources: Vec<IpNetwork>,
}

impl AclRule {
    /// Whether the rule applies to this resource and source address.
    fn matches(&self, resource: AclResource<'_>, from: IpAddr) -> bool {
        self.matches_resource(resource) && self.matches_source(from)
    }

    /// Whether the rule applies to this resource, ignoring source addresses.
    pub fn matches_resource(&self, resource: AclResource<'_>) -> bool {
        let matches = |pattern: &str, is_prefix: bool, name: &str| {
            if is_prefix { name.starts_with(pattern) } else { name == pattern }
        };
        match (&self.resource_pattern, resource) {
            (ResourcePattern::Cluster, AclResource::Cluster) => true,
            (ResourcePattern::Topic(pattern, is_prefix), AclResource::Topic(name))
            | (ResourcePattern::Group(pattern, is_prefix), AclResource::Group(name)) => {
                matches(pattern, *is_prefix, name)
            }
            // A deny rule for any one topic also denies requests that cover all topics.
            (ResourcePattern::Topic(pattern, is_prefix), AclResource::AllTopics) => {
                self.denies || *is_prefix && pattern.is_empty()
            }
            _ => false,
        }
    }

    /// Whether the rule is for MQTT topics, and so applies only to MQTT clients.
    pub fn is_for_mqtt(&self) -> bool {
        matches!(self.resource_pattern, ResourcePattern::MqttTopic(_))
    }

    pub(crate) fn matches_source(&self, from: IpAddr) -> bool {
        self.sources.is_empty() || self.sources.iter().any(|network| network.contains(from))
    }
}

/// Decides whether these rules allow an action.
pub fn allows(rules: &[AclRule], action: Action, resource: AclResource<'_>, from: IpAddr) -> bool {
    let mut is_allowed = false;
    for rule in rules.iter().filter(|rule| rule.matches(resource, from)) {
        if !rule.denies {
            is_allowed |= rule.actions.has(action) || action.is_get_or_list();
        } else if rule.actions.has(action) {
            return false;
        }
    }
    is_allowed
}

/// The index of the first rule that denies an action.
pub fn denying_rule_index(
    rules: &[AclRule],
    action: Action,
    resource: AclResource<'_>,
    from: IpAddr,
) -> Option<usize> {
    let denies =
        |rule: &AclRule| rule.denies && rule.actions.has(action) && rule.matches(resource, from);
    rules.iter().position(denies)
}

/// Whether some rule allows the action on at least one resource.
pub fn allows_on_any_resource(rules: &[AclRule], action: Action, from: IpAddr) -> bool {
    let applies =
        |rule: &&AclRule| !rule.denies && !rule.is_for_mqtt() && rule.matches_source(from);
    rules.iter().filter(applies).any(|rule| rule.actions.has(action) || action.is_get_or_list())
}

/// A range of addresses, as in `10.0.0.0/8`, or a single one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNetwork {
    address: IpAddr,
    prefix_bits: u8,
}

impl IpNetwork {
    /// Whether the address is in this network.
    pub fn contains(&self, address: IpAddr) -> bool {
        // IPv4 clients of a dual-stack socket have IPv4-mapped IPv6 addresses.
        let number = |address: IpAddr| match address.to_canonical() {
            IpAddr::V4(four) => (u128::from(four.to_bits()) << 96, true),
            IpAddr::V6(six) => (six.to_bits(), false),
        };
        let (own, is_v4) = number(self.address);
        let (other, is_other_v4) = number(address);
        let differs = (own ^ other).checked_shr(128 - u32::from(self.prefix_bits)).unwrap_or(0);
        is_v4 == is_other_v4 && differs == 0
    }
}

/// Error: the text is neither an IP address nor a CIDR range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an address or network, such as 10.1.2.3 or 10.0.0.0/8")]
pub struct ParseNetworkError(String);

impl FromStr for IpNetwork {
    type Err = ParseNetworkError;

    fn from_str(text: &str) -> Result<IpNetwork, ParseNetworkError> {
        let read = || {
            let (address, bits) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
            let address: IpAddr = address.parse().ok()?;
            let address = address.to_canonical();
            let max_bits = if address.is_ipv4() { 32 } else { 128 };
            let bits = bits.map_or(Some(max_bits), |bits| bits.parse().ok())?;
            (bits <= max_bits).then_some(IpNetwork { address, prefix_bits: bits })
        };
        read().ok_or_else(|| ParseNetworkError(text.chars().take(64).collect()))
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_single_address = self.prefix_bits == if self.address.is_ipv4() { 32 } else { 128 };
        if is_single_address {
            self.address.fmt(f)
        } else {
            write!(f, "{}/{}", self.address, self.prefix_bits)
        }
    }
}

impl ResourcePattern {
    /// The parts that a rule on the wire has: kind, name, and whether it is a prefix.
    pub(crate) fn wire_parts(&self) -> (wire::Resource, &str, bool) {
        match self {
            ResourcePattern::Cluster => (wire::Resource::Cluster, "", false),
            ResourcePattern::Topic(name, is_prefix) => (wire::Resource::Topic, name, *is_prefix),
            ResourcePattern::Group(name, is_prefix) => (wire::Resource::Group, name, *is_prefix),
            ResourcePattern::MqttTopic(filter) => (wire::Resource::MqttTopic, filter, false),
        }
    }
}

/// Formats the rule as the options of `ringmq acl create`.
impl fmt::Display for AclRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = if self.denies { "--deny" } else { "--allow" };
        write!(f, "{effect} {} {}", self.actions, self.resource_pattern)?;
        self.sources.iter().try_for_each(|network| write!(f, " --from {network}"))
    }
}

/// Formats the pattern as an option of `ringmq acl create`.
impl fmt::Display for ResourcePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (option, name, is_prefix) = match self {
            ResourcePattern::Cluster => return f.write_str("--cluster"),
            ResourcePattern::MqttTopic(filter) => {
                return write!(f, "--mqtt-topic '{}'", filter.replace('\'', "'\\''"));
            }
            ResourcePattern::Topic(name, is_prefix) => ("--topic", name, *is_prefix),
            ResourcePattern::Group(name, is_prefix) => ("--group", name, *is_prefix),
        };
        match (name.as_str(), is_prefix) {
            ("", true) => write!(f, "{option} '*'"),
            (name, true) => write!(f, "{option} '{name}*'"),
            (name, false) => write!(f, "{option} {name}"),
        }
    }
}
