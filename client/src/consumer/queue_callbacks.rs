//! Tells an application which queues its consumer holds.
//!
//! Invariant: for each queue, the two callbacks alternate, beginning with `on_assigned`.

use crate::types::Queue;
use ringmq_schema::names::RETRY_PREFIX;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

pub(super) type QueueCallback = Arc<dyn Fn(&Queue) + Send + Sync>;

/// The callbacks of a builder.
#[derive(Clone, Default)]
pub(super) struct QueueCallbacks {
    pub(super) on_assigned: Option<QueueCallback>,
    pub(super) on_revoked: Option<QueueCallback>,
}

/// The callbacks of a running consumer, and the queues that they know.
#[derive(Default)]
pub(super) struct QueueNotifier {
    callbacks: QueueCallbacks,
    assigned: Mutex<BTreeSet<Arc<Queue>>>,
}

impl QueueNotifier {
    pub(super) fn new(callbacks: QueueCallbacks) -> QueueNotifier {
        QueueNotifier { callbacks, assigned: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Arc<Queue>>> {
        self.assigned.lock().expect("callbacks run with it unlocked")
    }

    pub(super) fn notify_assigned(&self, queue: &Arc<Queue>) {
        let is_new =
            !queue.topic.starts_with(RETRY_PREFIX) && self.lock().insert(Arc::clone(queue));
        self.callbacks.on_assigned.iter().filter(|_| is_new).for_each(|callback| callback(queue));
    }

    pub(super) fn notify_revoked(&self, queue: &Queue) {
        let was_known = self.lock().remove(queue);
        self.callbacks.on_revoked.iter().filter(|_| was_known).for_each(|callback| callback(queue));
    }

    pub(super) fn notify_all_revoked(&self) {
        let queues = self.lock().clone();
        queues.iter().for_each(|queue| self.notify_revoked(queue));
    }
}
