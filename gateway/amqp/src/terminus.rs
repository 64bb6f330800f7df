//! Parses the sources and targets of links: names of queues and topics, filters and capabilities.

use super::error::{AmqpCondition, AmqpError};
use super::value::{AmqpValueExt, Value};
use data_encoding::HEXLOWER;
use fe2o3_amqp_types::messaging::{
    DistributionMode, Source, TargetArchetype, TerminusExpiryPolicy,
};
use fe2o3_amqp_types::primitives::{Array, Symbol};
use ring::digest::{SHA256, digest};
use ringmq_schema::limits::{GROUP_NAME_BYTES_MAX, TOPIC_NAME_BYTES_MAX};
use ringmq_schema::names::{self, NameError};
use serde_amqp::descriptor::Descriptor;

/// Separates the name of a queue's topic from that of a group.
const GROUP_SEPARATOR: &str = "::";
/// Keys of filters for Qpid JMS. Other clients choose any key, and the descriptor says what it is.
const SELECTOR: &str = "jms-selector";
const NO_LOCAL: &str = "no-local";
/// Capabilities of a source, besides its kind.
const SHARED: &str = "shared";
const GLOBAL: &str = "global";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum DestinationKind {
    #[default]
    Queue,
    Topic,
    TemporaryQueue,
    TemporaryTopic,
}

impl DestinationKind {
    pub(super) fn to_temporary(self) -> DestinationKind {
        match self {
            DestinationKind::Queue | DestinationKind::TemporaryQueue => {
                DestinationKind::TemporaryQueue
            }
            DestinationKind::Topic | DestinationKind::TemporaryTopic => {
                DestinationKind::TemporaryTopic
            }
        }
    }

    pub(super) fn from_capability(name: &str) -> Option<DestinationKind> {
        Some(match name {
            "queue" => DestinationKind::Queue,
            "topic" => DestinationKind::Topic,
            "temporary-queue" => DestinationKind::TemporaryQueue,
            "temporary-topic" => DestinationKind::TemporaryTopic,
            _ => return None,
        })
    }
}

/// The parsed source or target of a link.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Terminus {
    pub(super) address: Option<String>,
    pub(super) kind: DestinationKind,
    /// The client requests a new temporary destination, and gets its address in the response.
    pub(super) is_dynamic: bool,
    /// The terminus outlives the client's link.
    pub(super) is_durable: bool,
    /// Distribution mode `copy`: reading does not consume the messages.
    pub(super) is_browsing: bool,
    /// A shared subscription: several consumers divide its messages.
    pub(super) is_shared: bool,
    /// The consumers of the shared subscription may have different client ids.
    pub(super) is_global: bool,
    pub(super) selector: Option<String>,
    /// The client does not want what its own connection sends.
    pub(super) no_local: bool,
}

/// The target of a link on which the client sends.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum LinkTarget {
    Destination(Terminus),
    /// The transaction coordinator.
    Coordinator,
}

impl Terminus {
    pub(super) fn from_source(source: &Source) -> Terminus {
        let filter = |kind| {
            let mut all = source.filter.iter().flatten();
            all.find(|(key, it)| SourceFilterKind::of_applicable_filter(key, it) == Some(kind))
                .map(|(_, it)| it)
        };
        Terminus {
            address: source.address.clone(),
            is_dynamic: source.dynamic,
            is_durable: source.expiry_policy == TerminusExpiryPolicy::Never,
            is_browsing: source.distribution_mode == Some(DistributionMode::Copy),
            selector: filter(SourceFilterKind::Selector)
                .and_then(|it| without_descriptor(it).text())
                .map(str::to_owned),
            no_local: filter(SourceFilterKind::NoLocal).is_some(),
            ..Terminus::from_capabilities(source.capabilities.as_ref())
        }
    }

    fn from_capabilities(capabilities: Option<&Array<Symbol>>) -> Terminus {
        let mut found = Terminus::default();
        for capability in capabilities.into_iter().flatten() {
            match capability.as_str() {
                SHARED => found.is_shared = true,
                GLOBAL => found.is_global = true,
                name => found.kind = DestinationKind::from_capability(name).unwrap_or(found.kind),
            }
        }
        found
    }

    /// The name of the topic, and of the group that consumes it as a queue.
    pub(super) fn topic_and_group(&self) -> Result<(String, String), AmqpError> {
        let address = self.address.as_deref().unwrap_or_default();
        // Groups cannot have the names of dead-letter topics.
        let default_group =
            address.replacen("%DLQ%", "DLQ-", usize::from(address.starts_with("%DLQ%")));
        let (topic, group) =
            address.split_once(GROUP_SEPARATOR).unwrap_or((address, &default_group));
        Ok((topic_of(topic)?, group_of(group)?))
    }

    /// Whether a part of the address is a wildcard, as in other brokers.
    pub(super) fn has_wildcards(&self) -> bool {
        let mut parts = self.address.iter().flat_map(|address| address.split('.'));
        parts.any(|part| matches!(part, "*" | "#" | ">"))
    }

    /// The name of the topic alone.
    pub(super) fn topic(&self) -> Result<String, AmqpError> {
        let address = self.address.as_deref().unwrap_or_default();
        topic_of(address.split_once(GROUP_SEPARATOR).map_or(address, |(topic, _)| topic))
    }
}

/// Adds to an error how the address maps to the topic that the error names, because the user never
/// wrote that name.
pub(super) fn add_address_mapping_to_error(
    mut error: AmqpError,
    address: Option<&str>,
) -> AmqpError {
    let name =
        address.and_then(|address| address.split(GROUP_SEPARATOR).next()).unwrap_or_default();
    if let Ok(topic) = topic_of(name)
        && topic != name
        && error.text.contains(&topic)
    {
        error.text += &format!(
            "; \"{name:.128}\" is the RingMQ topic {topic}: use that name in `ringmq` commands"
        );
    }
    error
}

fn invalid_name_error(error: NameError) -> AmqpError {
    AmqpError::new(AmqpCondition::InvalidField, error.to_string())
}

fn topic_of(name: &str) -> Result<String, AmqpError> {
    let topic = shorten_name(escape_name(name), TOPIC_NAME_BYTES_MAX);
    names::check_topic(&topic).map_err(invalid_name_error)?;
    Ok(topic)
}

/// The consumer group name for a JMS name.
pub(super) fn group_of(name: &str) -> Result<String, AmqpError> {
    let group = shorten_name(escape_name(name), GROUP_NAME_BYTES_MAX);
    names::check_group(&group).map_err(invalid_name_error)?;
    Ok(group)
}

/// Replaces the end of a name that is too long by its hash.
fn shorten_name(name: String, max_bytes: usize) -> String {
    if name.len() <= max_bytes {
        return name;
    }
    let hash = digest(&SHA256, name.as_bytes());
    let hash = HEXLOWER.encode(&hash.as_ref()[..16]);
    format!("{}-{hash}", &name[..max_bytes - hash.len() - 1])
}

/// Percent-encodes characters that RingMQ names cannot have. JMS names often have dots: `a.b`
/// becomes `a%2Eb`.
fn escape_name(name: &str) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%|-_".contains(&byte);
    let escape = |byte: u8| match is_allowed(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

impl LinkTarget {
    pub(super) fn from_wire(target: &TargetArchetype) -> LinkTarget {
        let TargetArchetype::Target(target) = target else { return LinkTarget::Coordinator };
        LinkTarget::Destination(Terminus {
            address: target.address.clone(),
            is_dynamic: target.dynamic,
            is_durable: target.expiry_policy == TerminusExpiryPolicy::Never,
            ..Terminus::from_capabilities(target.capabilities.as_ref())
        })
    }
}

/// The filters that the gateway applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceFilterKind {
    Selector,
    NoLocal,
}

impl SourceFilterKind {
    /// The kind of a filter that can be applied.
    fn of_applicable_filter(key: &Symbol, filter: &Value) -> Option<SourceFilterKind> {
        let kind = SourceFilterKind::from_descriptor_or_key(key, filter)?;
        (kind != SourceFilterKind::Selector || without_descriptor(filter).text().is_some())
            .then_some(kind)
    }

    /// The kind that a filter's descriptor or key names, whatever its value is.
    fn from_descriptor_or_key(key: &Symbol, filter: &Value) -> Option<SourceFilterKind> {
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
            SELECTOR => Some(SourceFilterKind::Selector),
            NO_LOCAL => Some(SourceFilterKind::NoLocal),
            _ => None,
        }
    }
}

/// Fails unless every filter of a source can be applied: otherwise its consumer would take the
/// messages of others.
pub(super) fn check_filters(source: &Source) -> Result<(), AmqpError> {
    let mut selectors = 0;
    for (key, filter) in source.filter.iter().flatten() {
        let kind = SourceFilterKind::of_applicable_filter(key, filter);
        selectors += usize::from(kind == Some(SourceFilterKind::Selector));
        // The standard reads null as no filter.
        let is_unusable = kind.is_none() && *filter != Value::Null;
        if is_unusable
            && SourceFilterKind::from_descriptor_or_key(key, filter)
                == Some(SourceFilterKind::Selector)
        {
            let found = if matches!(without_descriptor(filter), Value::Binary(_)) {
                ", not binary"
            } else {
                ""
            };
            let text = format!("invalid selector: it must be an AMQP string{found}");
            return Err(AmqpError::new(AmqpCondition::InvalidField, text));
        }
        if is_unusable || selectors > 1 {
            let text = format!(
                "filter {:.64} is not supported: one selector (apache.org:selector-filter:string) \
                 and no-local are",
                key.as_str()
            );
            return Err(AmqpError::new(AmqpCondition::NotImplemented, text));
        }
    }
    Ok(())
}

/// A filter without its descriptor.
fn without_descriptor(filter: &Value) -> &Value {
    if let Value::Described(described) = filter { &described.value } else { filter }
}

/// Removes from a source what the gateway does not support. The response echoes the source, and
/// must neither claim a filter that is not applied nor give the encoder a list or map that a client
/// has filled.
pub(super) fn sanitize_source(source: Source) -> Source {
    let known = |(name, mut filter): (Symbol, Value)| {
        SourceFilterKind::of_applicable_filter(&name, &filter)?;
        // The value of no-local has no meaning.
        if without_descriptor(&filter).text().is_none() {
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

/// Removes from a target what the gateway does not support, as [`sanitize_source`] does.
pub(super) fn sanitize_target(mut target: TargetArchetype) -> TargetArchetype {
    if let TargetArchetype::Target(node) = &mut target {
        node.capabilities = known_capabilities(node.capabilities.take());
        node.dynamic_node_properties = None;
    }
    target
}

fn known_capabilities(all: Option<Array<Symbol>>) -> Option<Array<Symbol>> {
    let mut all = all?;
    all.retain(|it| {
        matches!(it.as_str(), SHARED | GLOBAL)
            || DestinationKind::from_capability(it.as_str()).is_some()
    });
    // `serde_amqp` writes an empty array wrongly.
    (!all.is_empty()).then_some(all)
}

/// Sets the address of a target.
pub(super) fn with_address(
    mut target: Option<Box<TargetArchetype>>,
    address: &str,
) -> Option<Box<TargetArchetype>> {
    if let Some(TargetArchetype::Target(node)) = target.as_deref_mut() {
        node.address = Some(address.to_owned());
    }
    target
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::described;

    #[test]
    fn filters_are_recognized_by_descriptor_and_others_are_rejected() {
        let named = |name: &str| {
            let descriptor = Descriptor::Name(name.into());
            let value = Value::string("a > 1");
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
            let read = Terminus::from_source(&sanitize_source(source));
            assert_eq!((read.selector.as_deref(), read.no_local), (Some("a > 1"), true));
        }
        let number = described(0x468c_0000_0004, Value::Int(1)).into();
        for filters in [&selectors[..], &[named("apache.org:xquery-filter:string")], &[number]] {
            assert!(check_filters(&source(filters)).is_err(), "{filters:?}");
        }
    }

    #[test]
    fn sources_and_targets_are_parsed() {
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
        let source = sanitize_source(source.to_typed().unwrap());
        assert_eq!(source.filter.as_ref().unwrap().len(), 1);
        assert_eq!(source.capabilities.as_ref().unwrap().len(), 2);
        let read = Terminus::from_source(&source);
        let expected = Terminus {
            address: Some("news::mine".to_owned()),
            kind: DestinationKind::Topic,
            is_durable: true,
            is_browsing: true,
            is_shared: true,
            selector: Some("a > 1".to_owned()),
            ..Terminus::default()
        };
        assert_eq!(read, expected);
        assert_eq!(read.topic_and_group(), Ok(("news".to_owned(), "mine".to_owned())));
        assert_eq!(read.topic().as_deref(), Ok("news"));
        let dotted = Terminus { address: Some("a.b/ü".to_owned()), ..Terminus::default() };
        assert_eq!(dotted.topic().as_deref(), Ok("a%2Eb%2F%C3%BC"));
        assert!(Terminus::default().topic_and_group().unwrap_err().text.contains("empty"));
        let target = |code| Value::composite(code, Vec::new()).to_typed::<TargetArchetype>();
        assert!(target(0x28).is_err());
        assert_eq!(LinkTarget::from_wire(&target(0x30).unwrap()), LinkTarget::Coordinator);
        let named = with_address(target(0x29).ok().map(Box::new), "news").unwrap();
        let expected = Terminus { address: Some("news".to_owned()), ..Terminus::default() };
        assert_eq!(LinkTarget::from_wire(&named), LinkTarget::Destination(expected));
    }
}
