//! Maps MQTT topics to RingMQ topics and tags, and back.
//!
//! A mapping has a pattern and a topic, as in `devices/+/cmd=device-commands`. The levels of the
//! pattern before its first wildcard are its prefix. The rest of an MQTT topic becomes the tag of
//! the message: `devices/17/cmd` is a message of topic `device-commands` with tag `17/cmd`.
//!
//! Invariants:
//! - a topic has one mapping, so that each of its messages has one MQTT topic, whichever client
//!   sent it;
//! - an MQTT topic belongs to the most specific pattern that matches it: at the first level that
//!   differs, a literal beats `+`, and `+` beats `#`.

use super::topic_names;
use std::sync::Arc;

/// The property with the message's MQTT topic, if topic and tag do not determine it.
pub(crate) const TOPIC_PROPERTY: &str = "mqtt.topic";

/// Maps the MQTT topics that match a pattern to one RingMQ topic.
#[derive(Debug, Clone)]
struct TopicMapping {
    pattern: String,
    /// Levels before the first wildcard.
    prefix: String,
    topic: Arc<str>,
}

/// The RingMQ topic and tag that an MQTT topic maps to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MappedTopic<'a> {
    /// The index of the mapping that matched.
    pub(crate) mapping_index: usize,
    pub(crate) topic: &'a Arc<str>,
    pub(crate) tag: Option<&'a str>,
    /// Topic and tag do not determine the MQTT topic.
    pub(crate) needs_mqtt_topic_property: bool,
}

/// All mappings, the most specific pattern first.
#[derive(Debug, Clone, Default)]
pub(crate) struct TopicMappings(Vec<TopicMapping>);

impl TopicMappings {
    /// Parses mappings that are separated by semicolons.
    pub(crate) fn parse(text: &str) -> Result<TopicMappings, String> {
        let mut mappings: Vec<TopicMapping> = Vec::new();
        for text in text.split(';').map(str::trim).filter(|text| !text.is_empty()) {
            let (pattern, topic) = text.rsplit_once('=').ok_or_else(|| {
                format!(
                    "{text} is not a mapping: write a pattern and a topic, as in orders/#=orders"
                )
            })?;
            let pattern = pattern.trim();
            let topic = topic.trim();
            ringmq_schema::names::check_application_topic(topic)
                .map_err(|error| error.to_string())?;
            topic_names::check_wildcards(pattern).map_err(|error| format!("{pattern}: {error}"))?;
            if pattern.is_empty() || topic_names::is_reserved(pattern) {
                return Err(format!("{text}: a pattern is not empty, and does not begin with $"));
            }
            if let Some(other) = mappings.iter().find(|mapping| *mapping.topic == *topic) {
                let other = &other.pattern;
                return Err(format!(
                    "{pattern} and {other} both map to topic {topic}: only one pattern may"
                ));
            }
            if mappings.iter().any(|mapping| mapping.pattern == pattern) {
                return Err(format!("{pattern} maps to two topics"));
            }
            let literal = pattern.split('/').take_while(|level| topic_names::is_exact(level));
            mappings.push(TopicMapping {
                pattern: pattern.to_owned(),
                prefix: literal.collect::<Vec<_>>().join("/"),
                topic: topic.into(),
            });
        }
        let rank = |level: &str| match level {
            "#" => 2,
            "+" => 1,
            _ => 0,
        };
        mappings.sort_by(|a, b| a.pattern.split('/').map(rank).cmp(b.pattern.split('/').map(rank)));
        Ok(TopicMappings(mappings))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// The mapping for bridge state topics. It is that of `#`, although this matches no reserved
    /// topic.
    fn bridge_state_mapping_index(&self, name: &str) -> Option<usize> {
        let last = self.0.len().checked_sub(1)?;
        (self.0[last].pattern == "#" && topic_names::is_bridge_state_topic(name)).then_some(last)
    }

    /// The topic and tag for this MQTT topic. `None`: no mapping matches.
    pub(crate) fn resolve<'a>(&'a self, name: &'a str) -> Option<MappedTopic<'a>> {
        let index = self.0.iter().position(|mapping| topic_names::matches(&mapping.pattern, name));
        let index = index.or_else(|| self.bridge_state_mapping_index(name))?;
        let mapping = &self.0[index];
        let rest = match &*mapping.prefix {
            "" if !mapping.pattern.starts_with('/') => Some(name),
            prefix => name.get(prefix.len() + 1..),
        };
        // A message cannot have an empty tag.
        let tag = rest.filter(|rest| !rest.is_empty());
        Some(MappedTopic {
            mapping_index: index,
            topic: &mapping.topic,
            tag,
            needs_mqtt_topic_property: rest.is_some() && tag.is_none(),
        })
    }

    /// The MQTT topic of a message. `explicit` is its [`TOPIC_PROPERTY`]. `None`: no MQTT topic
    /// fits the mappings.
    pub(crate) fn mqtt_topic(
        &self,
        topic: &str,
        tag: Option<&str>,
        explicit: Option<&str>,
    ) -> Option<String> {
        let mapping = self.0.iter().find(|mapping| *mapping.topic == *topic)?;
        let joined = match (&*mapping.prefix, tag) {
            ("", Some(tag)) if !mapping.pattern.starts_with('/') => tag.to_owned(),
            (prefix, Some(tag)) => format!("{prefix}/{tag}"),
            (prefix, None) => prefix.to_owned(),
        };
        let fits = |name: &String| {
            let target = self.resolve(name);
            target.is_some_and(|target| **target.topic == *topic && target.tag == tag)
        };
        let is_name = |name: &String| !name.is_empty() && !name.contains(['+', '#', '\0']);
        let explicit = explicit.map(str::to_owned).filter(fits);
        explicit.or(Some(joined).filter(fits)).filter(is_name)
    }

    /// The RingMQ topics that may have messages which match a filter.
    pub(crate) fn topics_for_filter(&self, filter: &str) -> Vec<Arc<str>> {
        if let Some(index) = self.bridge_state_mapping_index(filter) {
            return vec![Arc::clone(&self.0[index].topic)];
        }
        let mut topics = Vec::new();
        for mapping in
            self.0.iter().filter(|mapping| topic_names::overlap(&mapping.pattern, filter))
        {
            topics.push(Arc::clone(&mapping.topic));
            // This mapping takes all remaining matches.
            if topic_names::covers(&mapping.pattern, filter) {
                break;
            }
        }
        topics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAPPINGS: &str = "#=mqtt; orders/#=orders; devices/+/cmd=device-commands; devices/#=telemetry; \
                         alarm=alarms; /#=rooted";

    #[test]
    fn mqtt_topics_map_to_topics_and_back() {
        let mappings = TopicMappings::parse(MAPPINGS).unwrap();
        for (name, topic, tag) in [
            ("orders/paid", "orders", Some("paid")),
            ("orders/eu/paid", "orders", Some("eu/paid")),
            ("orders", "orders", None),
            ("orders/", "orders", None),
            ("devices/17/cmd", "device-commands", Some("17/cmd")),
            ("devices/17/state", "telemetry", Some("17/state")),
            ("alarm", "alarms", None),
            ("alarm/fire", "mqtt", Some("alarm/fire")),
            ("hello", "mqtt", Some("hello")),
            ("/a", "rooted", Some("a")),
            ("/", "rooted", None),
        ] {
            let target = mappings.resolve(name).unwrap();
            assert_eq!((&**target.topic, target.tag), (topic, tag), "{name}");
            assert_eq!(&*mappings.0[target.mapping_index].topic, topic);
            let explicit = target.needs_mqtt_topic_property.then_some(name);
            assert_eq!(mappings.mqtt_topic(topic, tag, explicit).as_deref(), Some(name));
        }
        assert_eq!(mappings.resolve("$SYS/load"), None);
    }

    #[test]
    fn unmapped_messages_have_no_mqtt_topic() {
        let mappings = TopicMappings::parse(MAPPINGS).unwrap();
        // The tag does not fit, another mapping has the name, a wildcard, a reserved name, no
        // mapping.
        for (topic, tag) in [
            ("device-commands", Some("x")),
            ("telemetry", Some("17/cmd")),
            ("mqtt", Some("a/+")),
            ("mqtt", Some("$SYS")),
            ("mqtt", None),
            ("payroll", Some("x")),
        ] {
            assert_eq!(mappings.mqtt_topic(topic, tag, None), None, "{topic} {tag:?}");
        }
        // A property cannot give a message an MQTT topic of another topic.
        assert_eq!(
            mappings.mqtt_topic("orders", Some("a"), Some("alarm")).as_deref(),
            Some("orders/a")
        );
    }

    #[test]
    fn filters_map_to_each_topic_that_may_have_matches() {
        let mappings = TopicMappings::parse(MAPPINGS).unwrap();
        let topics = |filter| {
            let mut topics = mappings.topics_for_filter(filter);
            topics.sort();
            topics.join(" ")
        };
        assert_eq!(topics("orders/paid"), "orders");
        assert_eq!(topics("devices/17/+"), "device-commands telemetry");
        assert_eq!(topics("+/17"), "mqtt orders rooted telemetry");
        assert_eq!(topics("#"), "alarms device-commands mqtt orders rooted telemetry");
    }

    #[test]
    fn conflicting_mappings_are_rejected() {
        for (mappings, word) in [
            ("orders", "not a mapping"),
            ("a=x;b=x", "both map"),
            ("a=x;a=y", "two topics"),
            ("a/#/b=x", "only for the last"),
            ("$SYS/#=x", "begin with $"),
            ("a=RMQ_SYS_x", "reserved"),
        ] {
            let error = TopicMappings::parse(mappings).unwrap_err();
            assert!(error.contains(word), "{mappings}: {error}");
        }
        assert!(TopicMappings::parse("").unwrap().resolve("a").is_none());
    }
}
