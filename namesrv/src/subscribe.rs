//! Which session subscribes to which topics, and which route changes are still to be pushed.
//!
//! Invariant: for each subscriber only a set of topic names is pending, at most those that it
//! subscribed to, however slowly it reads. It gets the route that is current when the push is built
//! (promise: bounded).

use crate::route::SessionId;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

#[derive(Debug, Default)]
struct RouteSubscriber {
    topics: BTreeSet<Arc<str>>,
    topics_to_push: BTreeSet<Arc<str>>,
}

/// The route subscriptions of all sessions, indexed by session and by topic.
#[derive(Debug, Default)]
pub struct RouteSubscriptions {
    sessions: HashMap<SessionId, RouteSubscriber>,
    by_topic: HashMap<Arc<str>, BTreeSet<SessionId>>,
}

impl RouteSubscriptions {
    /// Subscribes to all of `topics`. If the session would have more than `limit`, it subscribes to
    /// none, and the error is the number that it would have.
    pub fn subscribe(
        &mut self,
        session: SessionId,
        topics: &[&str],
        limit: usize,
    ) -> Result<(), usize> {
        let existing = self.sessions.get(&session).map(|s| &s.topics);
        let new: BTreeSet<&str> = topics
            .iter()
            .copied()
            .filter(|t| !existing.is_some_and(|existing| existing.contains(*t)))
            .collect();
        let total = existing.map_or(0, BTreeSet::len) + new.len();
        if total > limit {
            return Err(total);
        }
        let subscriber = self.sessions.entry(session).or_default();
        for name in new {
            let known = self.by_topic.get_key_value(name).map(|(known, _)| known.clone());
            let name = known.unwrap_or_else(|| name.into());
            self.by_topic.entry(name.clone()).or_default().insert(session);
            subscriber.topics.insert(name);
        }
        Ok(())
    }

    /// Marks the routes of these topics as changed. Returns the sessions that subscribe to them.
    pub fn mark_changed(&mut self, topics: &[Arc<str>]) -> BTreeSet<SessionId> {
        let mut wake = BTreeSet::new();
        for name in topics {
            for session in self.by_topic.get(name).into_iter().flatten() {
                if let Some(subscriber) = self.sessions.get_mut(session) {
                    subscriber.topics_to_push.insert(name.clone());
                    wake.insert(*session);
                }
            }
        }
        wake
    }

    /// Takes up to `max` topics whose route is to be pushed to the session.
    pub fn take_topics_to_push(&mut self, session: SessionId, max: usize) -> Vec<Arc<str>> {
        let Some(subscriber) = self.sessions.get_mut(&session) else { return Vec::new() };
        std::iter::from_fn(|| subscriber.topics_to_push.pop_first()).take(max).collect()
    }

    /// Removes all subscriptions of a session.
    pub fn remove(&mut self, session: SessionId) {
        let Some(subscriber) = self.sessions.remove(&session) else { return };
        for name in subscriber.topics {
            if let Some(sessions) = self.by_topic.get_mut(&name) {
                sessions.remove(&session);
                if sessions.is_empty() {
                    self.by_topic.remove(&name);
                }
            }
        }
    }

    /// Returns the number of subscriptions of all sessions.
    pub fn count(&self) -> usize {
        self.sessions.values().map(|subscriber| subscriber.topics.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<Arc<str>> {
        names.iter().map(|name| (*name).into()).collect()
    }

    #[test]
    fn pending_changes_are_coalesced() {
        let mut subscriptions = RouteSubscriptions::default();
        subscriptions.subscribe(1, &["a", "b", "a"], 2).unwrap();
        subscriptions.subscribe(2, &["b"], 2).unwrap();
        assert_eq!(subscriptions.count(), 3);
        assert!(subscriptions.mark_changed(&names(&["a", "b", "c"])).into_iter().eq([1, 2]));
        assert!(subscriptions.mark_changed(&names(&["a"])).into_iter().eq([1]));
        assert_eq!(subscriptions.take_topics_to_push(1, 1), names(&["a"]));
        assert_eq!(subscriptions.take_topics_to_push(1, 9), names(&["b"]));
        assert!(subscriptions.take_topics_to_push(1, 9).is_empty());
        assert!(subscriptions.take_topics_to_push(7, 9).is_empty());
    }

    #[test]
    fn the_limit_counts_each_topic_once_and_rejects_the_entire_request() {
        let mut subscriptions = RouteSubscriptions::default();
        subscriptions.subscribe(1, &["a", "b"], 2).unwrap();
        subscriptions.subscribe(1, &["b", "a"], 2).unwrap();
        assert_eq!(subscriptions.subscribe(1, &["a", "c", "d"], 3), Err(4));
        assert!(subscriptions.mark_changed(&names(&["c"])).is_empty());
        subscriptions.remove(1);
        assert_eq!(subscriptions.count(), 0);
        assert!(subscriptions.mark_changed(&names(&["a"])).is_empty());
    }
}
