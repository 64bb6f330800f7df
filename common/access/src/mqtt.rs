//! ACL rules for MQTT topics: topic filters that may name the user and the client id.
//!
//! Invariants:
//! - a rule allows a subscription only if it matches every MQTT topic of its filter, and denies it if it
//!   matches any. So no message of a subscription needs a check of its own;
//! - the value of a variable is text within one level. With `/`, `+` or `#` in it, the rule allows
//!   nothing and denies everything: clients choose their own ids.

use crate::rule::{self, AclResource, AclRule, Action, ResourcePattern};
use crate::user::User;
use std::borrow::Cow;
use std::net::IpAddr;

/// Longest filter of a rule, in bytes.
pub const FILTER_BYTES_MAX: usize = 255;
const USER_NAME: &str = "${username}";
const CLIENT_ID: &str = "${clientid}";

/// The identity of an MQTT client, against which ACL rules are evaluated.
#[derive(Debug, Clone, Copy)]
pub struct MqttPrincipal<'a> {
    /// The authenticated user.
    pub user: &'a User,
    /// The MQTT client id.
    pub client_id: &'a str,
    /// The client's IP address.
    pub address: IpAddr,
}

/// The result of evaluating the ACL rules for MQTT topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttAclDecision {
    /// A rule allows the action, and none denies it.
    Allowed,
    /// The rule at this index denies the action.
    DeniedByRule(usize),
    /// No rule matches.
    NoMatchingRule,
}

impl MqttPrincipal<'_> {
    /// Authorizes a publish to this MQTT topic, or a subscription with this filter.
    pub fn authorize(&self, action: Action, filter: &str) -> MqttAclDecision {
        if self.user.is_administrator {
            return MqttAclDecision::Allowed;
        }
        let mut decision = MqttAclDecision::NoMatchingRule;
        for (at, rule) in self.user.rules.iter().enumerate() {
            let Some(pattern) = applicable_pattern(rule, action, self.address) else { continue };
            let pattern = self.expand_variables(pattern);
            if rule.denies && pattern.as_ref().is_none_or(|pattern| overlap(pattern, filter)) {
                return MqttAclDecision::DeniedByRule(at);
            }
            if !rule.denies && pattern.is_some_and(|pattern| covers(&pattern, filter)) {
                decision = MqttAclDecision::Allowed;
            }
        }
        decision
    }

    /// The pattern with the values of its variables. `None`: the client id contains `/`, `+` or
    /// `#`.
    fn expand_variables<'p>(&self, pattern: &'p str) -> Option<Cow<'p, str>> {
        if !pattern.contains("${") {
            return Some(Cow::Borrowed(pattern));
        }
        if pattern.contains(CLIENT_ID) && self.client_id.contains(['/', '+', '#']) {
            return None;
        }
        // The name of a user has no `$`, so the client id cannot bring in another variable.
        Some(pattern.replace(USER_NAME, &self.user.name).replace(CLIENT_ID, self.client_id).into())
    }
}

fn applicable_pattern(rule: &AclRule, action: Action, from: IpAddr) -> Option<&str> {
    let ResourcePattern::MqttTopic(pattern) = &rule.resource_pattern else { return None };
    (rule.actions.has(action) && rule.matches_source(from)).then_some(pattern)
}

/// Whether a gateway may store a message in a topic for an MQTT client of this user, after it has
/// authorized the message's MQTT topic. Only gateways know which topic that maps to.
pub(crate) fn may_publish_via_gateway(
    user: &User,
    resource: AclResource<'_>,
    from: IpAddr,
) -> bool {
    let allows =
        |rule: &AclRule| !rule.denies && applicable_pattern(rule, Action::Publish, from).is_some();
    matches!(resource, AclResource::Topic(_))
        && user.rules.iter().any(allows)
        && rule::denying_rule_index(&user.rules, Action::Publish, resource, from).is_none()
}

/// Checks the filter of a rule.
pub(crate) fn check_pattern(pattern: &str) -> Result<(), String> {
    if pattern.is_empty() || pattern.len() > FILTER_BYTES_MAX || pattern.contains(char::is_control)
    {
        return Err(format!(
            "an MQTT topic filter has 1 to {FILTER_BYTES_MAX} bytes, and no control character"
        ));
    }
    let plain = pattern.replace(USER_NAME, "u").replace(CLIENT_ID, "c");
    // Taken as text, the variables of mosquitto would make a deny rule useless.
    if plain.contains("${") || plain.contains("%u") || plain.contains("%c") {
        return Err(format!("the only variables are {USER_NAME} and {CLIENT_ID}"));
    }
    if plain.starts_with('$') {
        return Err("an MQTT topic does not begin with $: leave out $share/NAME/".to_owned());
    }
    check_wildcards(&plain)
}

/// Checks that the wildcards of a filter are in valid positions.
pub fn check_wildcards(filter: &str) -> Result<(), String> {
    let mut levels = filter.split('/').peekable();
    while let Some(level) = levels.next() {
        let is_fine = match level {
            "#" => levels.peek().is_none(),
            "+" => true,
            _ => !level.contains(['+', '#']),
        };
        if !is_fine {
            return Err("+ and # stand for whole levels, and # only for the last".to_owned());
        }
    }
    Ok(())
}

/// Whether `pattern` matches every MQTT topic that `filter` matches.
pub fn covers(pattern: &str, filter: &str) -> bool {
    let mut outer = pattern.split('/');
    let mut inner = filter.split('/');
    loop {
        match (outer.next(), inner.next()) {
            (Some("#"), _) | (None, None) => return true,
            (_, Some("#")) => return false,
            (Some(one), Some(other)) if one == "+" || one == other => {}
            _ => return false,
        }
    }
}

/// Whether some MQTT topic matches both filters.
pub fn overlap(pattern: &str, filter: &str) -> bool {
    let mut first = pattern.split('/');
    let mut second = filter.split('/');
    loop {
        match (first.next(), second.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(one), Some(other)) if one == "+" || other == "+" || one == other => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rule::ActionSet;
    use crate::scram::ScramKeys;

    /// All paths of up to `depth` of these levels.
    fn paths(levels: &[&str], depth: usize) -> Vec<String> {
        let mut all: Vec<String> = levels.iter().map(ToString::to_string).collect();
        if depth > 1 {
            let rests = paths(levels, depth - 1);
            all.extend(
                levels.iter().flat_map(|it| rests.iter().map(move |rest| format!("{it}/{rest}"))),
            );
        }
        all
    }

    fn matches(filter: &[&str], name: &[&str]) -> bool {
        match (filter, name) {
            (["#"], _) | ([], []) => true,
            ([one, filter @ ..], [level, name @ ..]) => {
                (*one == "+" || one == level) && matches(filter, name)
            }
            _ => false,
        }
    }

    #[test]
    fn covering_and_overlapping_agree_with_the_topics_that_match() {
        let names = paths(&["a", "", "x"], 4);
        let mut filters = paths(&["a", "", "+", "#"], 3);
        filters.retain(|filter| check_wildcards(filter).is_ok());
        let matched = |filter: &str| -> Vec<bool> {
            let filter: Vec<_> = filter.split('/').collect();
            names
                .iter()
                .map(|name| matches(&filter, &name.split('/').collect::<Vec<_>>()))
                .collect()
        };
        let filters: Vec<_> = filters.iter().map(|filter| (filter, matched(filter))).collect();
        for (pattern, outer) in &filters {
            for (filter, inner) in &filters {
                let both = || outer.iter().zip(inner);
                let is_within = both().all(|(outer, inner)| *outer || !inner);
                // `+/#` matches all that `#` does, and is not taken to cover it.
                let is_equal = (&***pattern, &***filter) == ("+/#", "#");
                assert_eq!(covers(pattern, filter), is_within && !is_equal, "{pattern} {filter}");
                let is_shared = both().any(|(outer, inner)| *outer && *inner);
                assert_eq!(overlap(pattern, filter), is_shared, "{pattern} {filter}");
            }
        }
    }

    #[test]
    fn a_client_id_is_text_within_one_level() {
        let authorize = |denies, client_id, filter| {
            let subject = ResourcePattern::MqttTopic("${username}/${clientid}/#".to_owned());
            let actions = ActionSet::default().with(Action::Subscribe);
            let rules =
                vec![AclRule { denies, resource_pattern: subject, actions, sources: Vec::new() }];
            let user =
                User { rules, ..User::new("fleet", ScramKeys::decoy_for_unknown_user(&[], "")) };
            let address = IpAddr::from([10, 0, 0, 1]);
            MqttPrincipal { user: &user, client_id, address }.authorize(Action::Subscribe, filter)
        };
        assert_eq!(authorize(false, "car-1", "fleet/car-1/+"), MqttAclDecision::Allowed);
        assert_eq!(
            authorize(false, "${username}", "fleet/fleet/a"),
            MqttAclDecision::NoMatchingRule
        );
        assert_eq!(authorize(true, "car-1", "fleet/car-2/a"), MqttAclDecision::NoMatchingRule);
        assert_eq!(authorize(true, "car-1", "+/+/a"), MqttAclDecision::DeniedByRule(0));
        for id in ["car-2", "+", "#", "car-1/a"] {
            assert_eq!(
                authorize(false, id, "fleet/car-1/a"),
                MqttAclDecision::NoMatchingRule,
                "{id}"
            );
        }
        assert_eq!(authorize(true, "a/b", "other"), MqttAclDecision::DeniedByRule(0));
    }

    #[test]
    fn invalid_and_misleading_filters_are_rejected() {
        for wrong in
            ["", "a/%c", "%u/#", "${user}", "${clientid", "a/#/b", "a+", "$share/g/a", "a\n"]
        {
            assert!(check_pattern(wrong).is_err(), "{wrong}");
        }
        assert!(check_pattern(&"a".repeat(FILTER_BYTES_MAX + 1)).is_err());
        for right in ["#", "${username}/#", "cars/car-${clientid}/+", "/größe/50%"] {
            assert_eq!(check_pattern(right), Ok(()));
        }
    }
}
