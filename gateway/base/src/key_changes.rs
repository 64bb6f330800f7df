//! Tells those who watch one key of a table about its new values. With one channel for all keys,
//! each of N devices that reconnect together would read N changes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Values that wait for one watcher. It misses later ones until it has taken some.
const BUFFERED_VALUES_MAX: usize = 256;

type SendersByKey<V> = HashMap<Arc<str>, Vec<Sender<V>>>;

/// The watchers of a table's keys.
pub(crate) struct KeyWatchers<V>(Mutex<SendersByKey<V>>);

/// The new values of one key, in order.
pub struct KeyChanges<'a, V> {
    watchers: &'a KeyWatchers<V>,
    key: Arc<str>,
    values: Receiver<V>,
}

impl<V> Default for KeyWatchers<V> {
    fn default() -> KeyWatchers<V> {
        KeyWatchers(Mutex::default())
    }
}

impl<V> KeyWatchers<V> {
    fn lock(&self) -> MutexGuard<'_, SendersByKey<V>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    pub(crate) fn watch(&self, key: &str) -> KeyChanges<'_, V> {
        let (key, (sender, values)) = (Arc::from(key), channel(BUFFERED_VALUES_MAX));
        self.lock().entry(Arc::clone(&key)).or_default().push(sender);
        KeyChanges { watchers: self, key, values }
    }

    pub(crate) fn is_watched(&self, key: &str) -> bool {
        self.lock().contains_key(key)
    }

    pub(crate) fn notify(&self, key: &str, value: &V)
    where
        V: Clone,
    {
        for sender in self.lock().get(key).into_iter().flatten() {
            // Its watcher may be full, or in the middle of its drop.
            let _ = sender.try_send(value.clone());
        }
    }
}

impl<V> KeyChanges<'_, V> {
    /// Waits for the next value.
    pub async fn next(&mut self) -> V {
        self.values.recv().await.expect("the sender is removed only with the receiver")
    }

    /// The next value, if there is one.
    pub fn try_next(&mut self) -> Option<V> {
        self.values.try_recv().ok()
    }
}

impl<V> Drop for KeyChanges<'_, V> {
    fn drop(&mut self) {
        self.values.close();
        let mut by_key = self.watchers.lock();
        let Some(senders) = by_key.get_mut(&self.key) else { return };
        senders.retain(|sender| !sender.is_closed());
        if senders.is_empty() {
            by_key.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_gets_only_its_key_and_leaves_nothing_behind() {
        let watchers = KeyWatchers::default();
        let (mut first, mut second) = (watchers.watch("a"), watchers.watch("a"));
        watchers.notify("b", &1);
        watchers.notify("a", &2);
        assert_eq!([first.try_next(), first.try_next()], [Some(2), None]);
        drop(first);
        watchers.notify("a", &3);
        assert_eq!([second.try_next(), second.try_next()], [Some(2), Some(3)]);
        drop(second);
        assert!(!watchers.is_watched("a"));
    }

    #[test]
    fn a_full_watcher_keeps_the_oldest_values() {
        let watchers = KeyWatchers::default();
        let mut changes = watchers.watch("a");
        (0..=BUFFERED_VALUES_MAX).for_each(|value| watchers.notify("a", &value));
        assert!(std::iter::from_fn(|| changes.try_next()).eq(0..BUFFERED_VALUES_MAX));
    }
}
