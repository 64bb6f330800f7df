//! The subscriptions of one client. A hub has thousands without wildcards, so those are looked up by name.

use super::names;
use super::packet::Wanted;
use std::collections::BTreeMap;

/// Subscriptions with different filters.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// Boxed, because most clients fill only one slot of a node.
    exact: BTreeMap<Box<str>, Box<Wanted>>,
    wildcards: Vec<Wanted>,
}

impl Subscriptions {
    pub(crate) fn count(&self) -> usize {
        self.exact.len() + self.wildcards.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Wanted> {
        self.wildcards.iter().chain(self.exact.values().map(Box::as_ref))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Wanted> {
        self.wildcards.iter_mut().chain(self.exact.values_mut().map(Box::as_mut))
    }

    /// The subscription with this filter.
    pub(crate) fn find(&mut self, filter: &str) -> Option<&mut Wanted> {
        if names::is_exact(filter) {
            return self.exact.get_mut(filter).map(Box::as_mut);
        }
        self.wildcards.iter_mut().find(|known| known.filter == filter)
    }

    /// Adds a subscription with a new filter.
    pub(crate) fn add(&mut self, wanted: Wanted) {
        if names::is_exact(&wanted.filter) {
            self.exact.insert(wanted.filter.as_str().into(), Box::new(wanted));
        } else {
            self.wildcards.push(wanted);
        }
    }

    /// Returns whether there was a subscription with this filter.
    pub(crate) fn remove(&mut self, filter: &str) -> bool {
        if names::is_exact(filter) {
            return self.exact.remove(filter).is_some();
        }
        let at = self.wildcards.iter().position(|known| known.filter == filter);
        at.map(|at| self.wildcards.swap_remove(at)).is_some()
    }

    /// The subscriptions whose filters match an MQTT topic.
    pub(crate) fn matching(&self, name: &str) -> impl Iterator<Item = &Wanted> + Clone {
        let wildcards = self.wildcards.iter().filter(move |it| names::matches(&it.filter, name));
        wildcards.chain(self.exact.get(name).map(Box::as_ref))
    }
}
