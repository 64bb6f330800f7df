//! State that the connections of a name server share.

use crate::config::NamesrvConfig;
use crate::controller::node::Controller;
use crate::gateways::GatewayRegistry;
use crate::service::{ClockReading, NamesrvService, SessionWakers};
use ringmq_service::tls::PeerDialer;
use ringmq_units::wall_ms;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tokio::sync::Notify;

/// Shared by all connections. Locks are short and never held across an await.
pub(crate) struct NamesrvContext {
    pub(crate) config: NamesrvConfig,
    pub(crate) state: Mutex<NamesrvState>,
    pub(crate) started: Instant,
    pub(crate) gateways: Arc<GatewayRegistry>,
    /// The server's TLS configuration and credentials, if it has any.
    pub(crate) peer_dialer: PeerDialer,
    pub(crate) controller: Option<Arc<Controller>>,
}

pub(crate) struct NamesrvState {
    pub(crate) service: NamesrvService,
    pub(crate) wakers: SessionWakers,
    /// Wakes the task that writes the cluster's file.
    pub(crate) cluster_changed: Arc<Notify>,
}

impl NamesrvContext {
    /// Locks the state. If a task panics with the lock, the others continue: no call that changes
    /// the tables panics half-way.
    pub(crate) fn lock(&self) -> MutexGuard<'_, NamesrvState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn now(&self) -> ClockReading {
        ClockReading { mono_ms: self.started.elapsed().as_millis() as u64, wall_ms: wall_ms() }
    }
}

impl NamesrvState {
    /// Wakes the connections that have route changes to push, and the writer of the cluster's file.
    pub(crate) fn wake_subscribers(&mut self) {
        if self.service.has_unstored_changes() {
            self.cluster_changed.notify_one();
        }
        for session in self.service.take_sessions_to_wake() {
            if let Some(waker) = self.wakers.get(&session) {
                waker.notify_one();
            }
        }
    }
}
