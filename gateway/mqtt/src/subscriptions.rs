//! The subscriptions of one client. A hub has thousands without wildcards, so those are looked up by name.

use super::packet::MqttSubscription;
use super::topic_names;
use std::collections::BTreeMap;

/// A client's subscriptions, at most one for each filter.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionSet {
    /// Boxed, because most clients fill only one slot of a node.
    exact: BTreeMap<Box<str>, Box<MqttSubscription>>,
    wildcards: Vec<MqttSubscription>,
}

impl SubscriptionSet {
    pub(crate) fn count(&self) -> usize {
        self.exact.len() + self.wildcards.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &MqttSubscription> {
        self.wildcards.iter().chain(self.exact.values().map(Box::as_ref))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut MqttSubscription> {
        self.wildcards.iter_mut().chain(self.exact.values_mut().map(Box::as_mut))
    }

    /// The subscription with this filter.
    pub(crate) fn find(&mut self, filter: &str) -> Option<&mut MqttSubscription> {
        if topic_names::is_exact(filter) {
            return self.exact.get_mut(filter).map(Box::as_mut);
        }
        self.wildcards.iter_mut().find(|known| known.filter == filter)
    }

    /// Adds a subscription with a new filter.
    pub(crate) fn add(&mut self, subscription: MqttSubscription) {
        if topic_names::is_exact(&subscription.filter) {
            self.exact.insert(subscription.filter.as_str().into(), Box::new(subscription));
        } else {
            self.wildcards.push(subscription);
        }
    }

    /// Returns whether there was a subscription with this filter.
    pub(crate) fn remove(&mut self, filter: &str) -> bool {
        if topic_names::is_exact(filter) {
            return self.exact.remove(filter).is_some();
        }
        let at = self.wildcards.iter().position(|known| known.filter == filter);
        at.map(|at| self.wildcards.swap_remove(at)).is_some()
    }

    /// The subscriptions whose filters match an MQTT topic.
    pub(crate) fn matching(&self, name: &str) -> impl Iterator<Item = &MqttSubscription> + Clone {
        let wildcards =
            self.wildcards.iter().filter(move |it| topic_names::matches(&it.filter, name));
        wildcards.chain(self.exact.get(name).map(Box::as_ref))
    }
}
