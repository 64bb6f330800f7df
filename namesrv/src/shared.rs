//! State that the connections of a name server share.

use crate::clock::wall_ms;
use crate::config::NamesrvConfig;
use crate::controller::node::Controller;
use crate::gateways::Gateways;
use crate::service::{Now, Service, Wakers};
use ringmq_service::tls::Dial;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Shared by all connections. Locks are short and never held across an await.
pub(crate) struct Shared {
    pub(crate) config: NamesrvConfig,
    pub(crate) state: Mutex<State>,
    pub(crate) started: Instant,
    pub(crate) gateways: Arc<Gateways>,
    /// The certificate, if there is one.
    pub(crate) dial: Dial,
    pub(crate) controller: Option<Arc<Controller>>,
}

pub(crate) struct State {
    pub(crate) service: Service,
    pub(crate) wakers: Wakers,
}

impl Shared {
    /// Locks the state. If a task panics with the lock, the others continue: no call that changes
    /// the tables panics half-way.
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn now(&self) -> Now {
        Now { mono_ms: self.started.elapsed().as_millis() as u64, wall_ms: wall_ms() }
    }
}

impl State {
    /// Wakes the connections that have something for their subscriber.
    pub(crate) fn wake(&mut self) {
        for session in self.service.take_wake() {
            if let Some(waker) = self.wakers.get(&session) {
                waker.notify_one();
            }
        }
    }
}
