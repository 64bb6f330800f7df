//! What a link leads to, as clients write it: names of queues and topics, and what a consumer wants of them.

use super::refusal::{Condition, Refusal};
use super::value::{Value, ValueExt};
use fe2o3_amqp_types::messaging::{
    DistributionMode, Source, TargetArchetype, TerminusExpiryPolicy,
};
use fe2o3_amqp_types::primitives::{Array, Symbol};
use ring::digest::{SHA256, digest};
use ringmq_schema::limits::{GROUP_NAME_BYTES_MAX, TOPIC_NAME_BYTES_MAX};
use ringmq_schema::names::{self, NameError};
use serde_amqp::descriptor::Descriptor;

/// Separates the name of a queue's topic from that of a group.
const GROUP: &str = "::";
/// Keys of filters for Qpid JMS. Other clients choose any key, and the descriptor says what it is.
const SELECTOR: &str = "jms-selector";
const NO_LOCAL: &str = "no-local";
/// Capabilities of a source, besides its kind.
const SHARED: &str = "shared";
const GLOBAL: &str = "global";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Kind {
    #[default]
    Queue,
    Topic,
    TemporaryQueue,
    TemporaryTopic,
}

impl Kind {
    pub(super) fn temporary(self) -> Kind {
        match self {
            Kind::Queue | Kind::TemporaryQueue => Kind::TemporaryQueue,
            Kind::Topic | Kind::TemporaryTopic => Kind::TemporaryTopic,
        }
    }

    pub(super) fn named(name: &str) -> Option<Kind> {
        Some(match name {
            "queue" => Kind::Queue,
            "topic" => Kind::Topic,
            "temporary-queue" => Kind::TemporaryQueue,
            "temporary-topic" => Kind::TemporaryTopic,
            _ => return None,
        })
    }
}

/// One end of a link.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Terminus {
    pub(super) address: Option<String>,
    pub(super) kind: Kind,
    /// The client wants a new place, and hears its name.
    pub(super) is_dynamic: bool,
    /// It stays when the client leaves.
    pub(super) is_lasting: bool,
    /// Messages stay where they are when the client has read them.
    pub(super) is_copy: bool,
    /// Several consumers get the messages in turn.
    pub(super) is_shared: bool,
    /// They may belong to several clients.
    pub(super) is_global: bool,
    pub(super) selector: Option<String>,
    /// The client does not want what its own connection sends.
    pub(super) no_local: bool,
}

/// The other side of a link.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Target {
    Place(Terminus),
    /// It begins and ends transactions.
    Coordinator,
}

impl Terminus {
    /// What a source says.
    pub(super) fn source(source: &Source) -> Terminus {
        let filter = |kind| {
            let mut all = source.filter.iter().flatten();
            all.find(|(key, it)| FilterKind::of(key, it) == Some(kind)).map(|(_, it)| it)
        };
        Terminus {
            address: source.address.clone(),
            is_dynamic: source.dynamic,
            is_lasting: source.expiry_policy == TerminusExpiryPolicy::Never,
            is_copy: source.distribution_mode == Some(DistributionMode::Copy),
            selector: filter(FilterKind::Selector)
                .and_then(|it| bare(it).text())
                .map(str::to_owned),
            no_local: filter(FilterKind::NoLocal).is_some(),
            ..Terminus::capable(source.capabilities.as_ref())
        }
    }

    fn capable(capabilities: Option<&Array<Symbol>>) -> Terminus {
        let mut found = Terminus::default();
        for capability in capabilities.into_iter().flatten() {
            match capability.as_str() {
                SHARED => found.is_shared = true,
                GLOBAL => found.is_global = true,
                name => found.kind = Kind::named(name).unwrap_or(found.kind),
            }
        }
        found
    }

    /// The name of the topic, and of the group that consumes it as a queue.
    pub(super) fn queue(&self) -> Result<(String, String), Refusal> {
        let address = self.address.as_deref().unwrap_or_default();
        // Groups cannot have the names of dead-letter topics.
        let own = address.replacen("%DLQ%", "DLQ-", usize::from(address.starts_with("%DLQ%")));
        let (topic, group) = address.split_once(GROUP).unwrap_or((address, &own));
        Ok((topic_of(topic)?, group_of(group)?))
    }

    /// Whether a part of the address stands for any name, as in other brokers.
    pub(super) fn has_wildcards(&self) -> bool {
        let mut parts = self.address.iter().flat_map(|address| address.split('.'));
        parts.any(|part| matches!(part, "*" | "#" | ">"))
    }

    /// The name of the topic alone.
    pub(super) fn topic(&self) -> Result<String, Refusal> {
        let address = self.address.as_deref().unwrap_or_default();
        topic_of(address.split_once(GROUP).map_or(address, |(topic, _)| topic))
    }
}

/// Adds to an error how an address became the topic that the error names: its user never wrote that name.
pub(super) fn explained(mut refusal: Refusal, address: Option<&str>) -> Refusal {
    let name = address.and_then(|address| address.split(GROUP).next()).unwrap_or_default();
    if let Ok(topic) = topic_of(name)
        && topic != name
        && refusal.text.contains(&topic)
    {
        refusal.text += &format!(
            "; \"{name:.128}\" is the RingMQ topic {topic}: use that name in `ringmq` commands"
        );
    }
    refusal
}

fn wrong(error: NameError) -> Refusal {
    Refusal::new(Condition::InvalidField, error.to_string())
}

fn topic_of(name: &str) -> Result<String, Refusal> {
    let topic = shortened(escaped(name), TOPIC_NAME_BYTES_MAX);
    names::check_topic(&topic).map_err(wrong)?;
    Ok(topic)
}

/// The name of a group for a name of JMS.
pub(super) fn group_of(name: &str) -> Result<String, Refusal> {
    let group = shortened(escaped(name), GROUP_NAME_BYTES_MAX);
    names::check_group(&group).map_err(wrong)?;
    Ok(group)
}

/// Replaces the end of a name that is too long by its hash.
fn shortened(name: String, most: usize) -> String {
    if name.len() <= most {
        return name;
    }
    let hash = digest(&SHA256, name.as_bytes());
    let hash: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}-{hash}", &name[..most - hash.len() - 1])
}

/// Names of JMS often have dots, and those of RingMQ have none: `a.b` becomes `a%2Eb`, as in addresses of
/// the web.
fn escaped(name: &str) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%|-_".contains(&byte);
    let escape = |byte: u8| match is_allowed(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

impl Target {
    /// What a target says.
    pub(super) fn of(target: &TargetArchetype) -> Target {
        let TargetArchetype::Target(target) = target else { return Target::Coordinator };
        Target::Place(Terminus {
            address: target.address.clone(),
            is_dynamic: target.dynamic,
            is_lasting: target.expiry_policy == TerminusExpiryPolicy::Never,
            ..Terminus::capable(target.capabilities.as_ref())
        })
    }
}

/// The filters that the gateway applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterKind {
    Selector,
    NoLocal,
}

impl FilterKind {
    /// The kind of a filter that can be applied.
    fn of(key: &Symbol, filter: &Value) -> Option<FilterKind> {
        let kind = FilterKind::named(key, filter)?;
        (kind != FilterKind::Selector || bare(filter).text().is_some()).then_some(kind)
    }

    /// The kind that its descriptor or key names, whatever its value is.
    fn named(key: &Symbol, filter: &Value) -> Option<FilterKind> {
        let name = match filter {
            Value::Described(described) => match &described.descriptor {
                Descriptor::Code(0x468c_0000_0004) => SELECTOR,
                Descriptor::Code(0x468c_0000_0003) => NO_LOCAL,
                Descriptor::Name(name) => match name.as_str() {
                    "apache.org:selector-filter:string" => SELECTOR,
                    "apache.org:no-local-filter:list" => NO_LOCAL,
                    _ => key.as_str(),
                },
                Descriptor::Code(_) => key.as_str(),
            },
            _ => key.as_str(),
        };
        match name {
            SELECTOR => Some(FilterKind::Selector),
            NO_LOCAL => Some(FilterKind::NoLocal),
            _ => None,
        }
    }
}

/// Fails unless every filter of a source can be applied: its consumer would take the messages of others.
pub(super) fn check_filters(source: &Source) -> Result<(), Refusal> {
    let mut selectors = 0;
    for (key, filter) in source.filter.iter().flatten() {
        let kind = FilterKind::of(key, filter);
        selectors += usize::from(kind == Some(FilterKind::Selector));
        // The standard reads null as no filter.
        let is_unusable = kind.is_none() && *filter != Value::Null;
        if is_unusable && FilterKind::named(key, filter) == Some(FilterKind::Selector) {
            let found = if matches!(bare(filter), Value::Binary(_)) { ", not binary" } else { "" };
            let text = format!("invalid selector: it must be an AMQP string{found}");
            return Err(Refusal::new(Condition::InvalidField, text));
        }
        if is_unusable || selectors > 1 {
            let text = format!(
                "filter {:.64} is not supported: one selector (apache.org:selector-filter:string) \
                 and no-local are",
                key.as_str()
            );
            return Err(Refusal::new(Condition::NotImplemented, text));
        }
    }
    Ok(())
}

/// A filter without its descriptor.
fn bare(filter: &Value) -> &Value {
    if let Value::Described(described) = filter { &described.value } else { filter }
}

/// Keeps of a source what the gateway knows. The answer repeats the source, and must neither claim
/// a filter that is not applied nor give the encoder a list or map that a client has filled.
pub(super) fn known_source(source: Source) -> Source {
    let known = |(name, mut filter): (Symbol, Value)| {
        FilterKind::of(&name, &filter)?;
        // The value of no-local has no meaning.
        if bare(&filter).text().is_none() {
            match &mut filter {
                Value::Described(described) => described.value = Value::Null,
                other => *other = Value::Null,
            }
        }
        Some((name, filter))
    };
    Source {
        filter: source.filter.map(|all| all.into_iter().filter_map(known).collect()),
        capabilities: known_capabilities(source.capabilities),
        dynamic_node_properties: None,
        default_outcome: None,
        outcomes: None,
        ..source
    }
}

/// Keeps of a target what the gateway knows, as [`known_source`] does.
pub(super) fn known_target(mut target: TargetArchetype) -> TargetArchetype {
    if let TargetArchetype::Target(place) = &mut target {
        place.capabilities = known_capabilities(place.capabilities.take());
        place.dynamic_node_properties = None;
    }
    target
}

fn known_capabilities(all: Option<Array<Symbol>>) -> Option<Array<Symbol>> {
    let mut all = all?;
    all.retain(|it| matches!(it.as_str(), SHARED | GLOBAL) || Kind::named(it.as_str()).is_some());
    // The crate writes an empty array wrongly.
    (!all.is_empty()).then_some(all)
}

/// Sets the address of a target.
pub(super) fn with_address(
    mut target: Option<Box<TargetArchetype>>,
    address: &str,
) -> Option<Box<TargetArchetype>> {
    if let Some(TargetArchetype::Target(place)) = target.as_deref_mut() {
        place.address = Some(address.to_owned());
    }
    target
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::described;

    #[test]
    fn filters_are_known_by_their_descriptors_and_others_are_refused() {
        let named = |name: &str| {
            let (descriptor, value) = (Descriptor::Name(name.into()), Value::string("a > 1"));
            Value::from(serde_amqp::described::Described { descriptor, value })
        };
        let source = |filters: &[Value]| {
            let key = |number: usize| Symbol::from(format!("f{number}"));
            let all = filters.iter().enumerate().map(|(number, it)| (key(number), it.clone()));
            Source { filter: Some(all.collect()), ..Source::default() }
        };
        let selectors = [
            described(0x468c_0000_0004, "a > 1").into(),
            named("apache.org:selector-filter:string"),
        ];
        for selector in &selectors {
            let no_local = described(0x468c_0000_0003, Value::List(Vec::new())).into();
            let source = source(&[selector.clone(), no_local, Value::Null]);
            assert_eq!(check_filters(&source), Ok(()));
            let read = Terminus::source(&known_source(source));
            assert_eq!((read.selector.as_deref(), read.no_local), (Some("a > 1"), true));
        }
        let number = described(0x468c_0000_0004, Value::Int(1)).into();
        for filters in [&selectors[..], &[named("apache.org:xquery-filter:string")], &[number]] {
            assert!(check_filters(&source(filters)).is_err(), "{filters:?}");
        }
    }

    #[test]
    fn a_source_says_what_its_consumer_wants() {
        let selector = Value::from(described(0x468c_0000_0004, "a > 1"));
        let filters =
            [(Value::symbol("jms-selector"), selector), (Value::symbol("x"), Value::Null)];
        let source = Value::composite(
            0x28,
            vec![
                Value::string("news::mine"),
                Value::Uint(2),
                Value::symbol("never"),
                Value::Null,
                Value::Null,
                Value::Null,
                Value::symbol("copy"),
                Value::Map(filters.into_iter().collect()),
                Value::Null,
                Value::Null,
                Value::Array(["topic", "other", "shared"].into_iter().map(Value::symbol).collect()),
            ],
        );
        let source = known_source(source.typed().unwrap());
        assert_eq!(source.filter.as_ref().unwrap().len(), 1);
        assert_eq!(source.capabilities.as_ref().unwrap().len(), 2);
        let read = Terminus::source(&source);
        let expected = Terminus {
            address: Some("news::mine".to_owned()),
            kind: Kind::Topic,
            is_lasting: true,
            is_copy: true,
            is_shared: true,
            selector: Some("a > 1".to_owned()),
            ..Terminus::default()
        };
        assert_eq!(read, expected);
        assert_eq!(read.queue(), Ok(("news".to_owned(), "mine".to_owned())));
        assert_eq!(read.topic().as_deref(), Ok("news"));
        let dotted = Terminus { address: Some("a.b/ü".to_owned()), ..Terminus::default() };
        assert_eq!(dotted.topic().as_deref(), Ok("a%2Eb%2F%C3%BC"));
        assert!(Terminus::default().queue().unwrap_err().text.contains("empty"));
        let target = |code| Value::composite(code, Vec::new()).typed::<TargetArchetype>();
        assert!(target(0x28).is_err());
        assert_eq!(Target::of(&target(0x30).unwrap()), Target::Coordinator);
        let named = with_address(target(0x29).ok().map(Box::new), "news").unwrap();
        let expected = Terminus { address: Some("news".to_owned()), ..Terminus::default() };
        assert_eq!(Target::of(&named), Target::Place(expected));
    }
}
