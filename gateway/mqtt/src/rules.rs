//! Which RingMQ topic a name of MQTT belongs to, and back.
//!
//! A rule has a pattern and a topic, as in `devices/+/cmd=device-commands`. The levels of the pattern before
//! its first wildcard are its beginning. The rest of a name becomes the tag of the message: `devices/17/cmd`
//! is a message of topic `device-commands` with tag `17/cmd`.
//!
//! Invariants:
//! - a topic has one rule, so that each of its messages has one name, whichever client sent it;
//! - a name belongs to the most specific pattern that matches it: at the first level that differs, a
//!   literal beats `+`, and `+` beats `#`.

use super::names;
use std::sync::Arc;

/// Property with the name of the message, if topic and tag do not say it.
pub(crate) const NAME: &str = "mqtt.topic";

/// See the module.
#[derive(Debug, Clone)]
struct Rule {
    pattern: String,
    /// Levels before the first wildcard.
    beginning: String,
    topic: Arc<str>,
}

/// Where messages with a name of MQTT are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place<'a> {
    /// The index of its rule.
    pub(crate) rule: usize,
    pub(crate) topic: &'a Arc<str>,
    pub(crate) tag: Option<&'a str>,
    /// Topic and tag do not say the whole name.
    pub(crate) is_ambiguous: bool,
}

/// All rules, the most specific pattern first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rules(Vec<Rule>);

impl Rules {
    /// Reads rules, with a semicolon between them.
    pub(crate) fn read(text: &str) -> Result<Rules, String> {
        let mut rules: Vec<Rule> = Vec::new();
        for text in text.split(';').map(str::trim).filter(|text| !text.is_empty()) {
            let (pattern, topic) = text.rsplit_once('=').ok_or_else(|| {
                format!(
                    "{text} is not a mapping: write a pattern and a topic, as in orders/#=orders"
                )
            })?;
            let (pattern, topic) = (pattern.trim(), topic.trim());
            ringmq_schema::names::check_own_topic(topic).map_err(|error| error.to_string())?;
            names::check_wildcards(pattern).map_err(|error| format!("{pattern}: {error}"))?;
            if pattern.is_empty() || names::is_reserved(pattern) {
                return Err(format!("{text}: a pattern is not empty, and does not begin with $"));
            }
            if let Some(other) = rules.iter().find(|rule| *rule.topic == *topic) {
                let other = &other.pattern;
                return Err(format!(
                    "{pattern} and {other} both map to topic {topic}: only one pattern may"
                ));
            }
            if rules.iter().any(|rule| rule.pattern == pattern) {
                return Err(format!("{pattern} maps to two topics"));
            }
            let literal = pattern.split('/').take_while(|level| names::is_exact(level));
            let beginning = literal.collect::<Vec<_>>().join("/");
            rules.push(Rule { pattern: pattern.to_owned(), beginning, topic: topic.into() });
        }
        let rank = |level: &str| match level {
            "#" => 2,
            "+" => 1,
            _ => 0,
        };
        rules.sort_by(|a, b| a.pattern.split('/').map(rank).cmp(b.pattern.split('/').map(rank)));
        Ok(Rules(rules))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// The states of bridges belong to the pattern `#`, although it matches no reserved name.
    fn for_bridge_state(&self, name: &str) -> Option<usize> {
        let last = self.0.len().checked_sub(1)?;
        (self.0[last].pattern == "#" && names::is_bridge_state(name)).then_some(last)
    }

    /// Where messages with this name are stored. `None`: no rule allows the name.
    pub(crate) fn place<'a>(&'a self, name: &'a str) -> Option<Place<'a>> {
        let index = self.0.iter().position(|rule| names::matches(&rule.pattern, name));
        let index = index.or_else(|| self.for_bridge_state(name))?;
        let rule = &self.0[index];
        let rest = match &*rule.beginning {
            "" if !rule.pattern.starts_with('/') => Some(name),
            beginning => name.get(beginning.len() + 1..),
        };
        // A message cannot have an empty tag.
        let tag = rest.filter(|rest| !rest.is_empty());
        Some(Place {
            rule: index,
            topic: &rule.topic,
            tag,
            is_ambiguous: rest.is_some() && tag.is_none(),
        })
    }

    /// The name of a message. `written` is its property [`NAME`]. `None`: it has none that fits the rules.
    pub(crate) fn name(
        &self,
        topic: &str,
        tag: Option<&str>,
        written: Option<&str>,
    ) -> Option<String> {
        let rule = self.0.iter().find(|rule| *rule.topic == *topic)?;
        let joined = match (&*rule.beginning, tag) {
            ("", Some(tag)) if !rule.pattern.starts_with('/') => tag.to_owned(),
            (beginning, Some(tag)) => format!("{beginning}/{tag}"),
            (beginning, None) => beginning.to_owned(),
        };
        let fits = |name: &String| {
            let place = self.place(name);
            place.is_some_and(|place| **place.topic == *topic && place.tag == tag)
        };
        let is_name = |name: &String| !name.is_empty() && !name.contains(['+', '#', '\0']);
        let written = written.map(str::to_owned).filter(fits);
        written.or(Some(joined).filter(fits)).filter(is_name)
    }

    /// The topics with messages whose names a filter may match.
    pub(crate) fn topics(&self, filter: &str) -> Vec<Arc<str>> {
        if let Some(index) = self.for_bridge_state(filter) {
            return vec![Arc::clone(&self.0[index].topic)];
        }
        let mut topics = Vec::new();
        for rule in self.0.iter().filter(|rule| names::overlap(&rule.pattern, filter)) {
            topics.push(Arc::clone(&rule.topic));
            // It has all names that are left.
            if names::covers(&rule.pattern, filter) {
                break;
            }
        }
        topics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "#=mqtt; orders/#=orders; devices/+/cmd=device-commands; devices/#=telemetry; \
                         alarm=alarms; /#=rooted";

    #[test]
    fn names_lead_to_topics_and_back() {
        let rules = Rules::read(RULES).unwrap();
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
            let place = rules.place(name).unwrap();
            assert_eq!((&**place.topic, place.tag), (topic, tag), "{name}");
            assert_eq!(&*rules.0[place.rule].topic, topic);
            let written = place.is_ambiguous.then_some(name);
            assert_eq!(rules.name(topic, tag, written).as_deref(), Some(name));
        }
        assert_eq!(rules.place("$SYS/load"), None);
    }

    #[test]
    fn messages_that_no_rule_names_are_not_shown() {
        let rules = Rules::read(RULES).unwrap();
        // The tag does not fit, another rule has the name, a wildcard, a reserved name, no rule.
        for (topic, tag) in [
            ("device-commands", Some("x")),
            ("telemetry", Some("17/cmd")),
            ("mqtt", Some("a/+")),
            ("mqtt", Some("$SYS")),
            ("mqtt", None),
            ("payroll", Some("x")),
        ] {
            assert_eq!(rules.name(topic, tag, None), None, "{topic} {tag:?}");
        }
        // A property cannot give a message the name of another topic.
        assert_eq!(rules.name("orders", Some("a"), Some("alarm")).as_deref(), Some("orders/a"));
    }

    #[test]
    fn filters_lead_to_each_topic_that_may_have_such_names() {
        let rules = Rules::read(RULES).unwrap();
        let topics = |filter| {
            let mut topics = rules.topics(filter);
            topics.sort();
            topics.join(" ")
        };
        assert_eq!(topics("orders/paid"), "orders");
        assert_eq!(topics("devices/17/+"), "device-commands telemetry");
        assert_eq!(topics("+/17"), "mqtt orders rooted telemetry");
        assert_eq!(topics("#"), "alarms device-commands mqtt orders rooted telemetry");
    }

    #[test]
    fn rules_that_contradict_each_other_are_refused() {
        for (rules, word) in [
            ("orders", "not a mapping"),
            ("a=x;b=x", "both map"),
            ("a=x;a=y", "two topics"),
            ("a/#/b=x", "only for the last"),
            ("$SYS/#=x", "begin with $"),
            ("a=RMQ_SYS_x", "reserved"),
        ] {
            let error = Rules::read(rules).unwrap_err();
            assert!(error.contains(word), "{rules}: {error}");
        }
        assert!(Rules::read("").unwrap().place("a").is_none());
    }
}
