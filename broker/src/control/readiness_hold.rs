//! Keeps `/readyz` at 503 while the program around a broker prepares the cluster.
//!
//! A hold applies to the whole process, so it begins before the broker opens its port, and outlasts
//! a restart in another role. The broker serves clients meanwhile: the preparation is one of them.

use std::sync::atomic::{AtomicUsize, Ordering};

static HOLDS: AtomicUsize = AtomicUsize::new(0);

/// Until it is dropped, no broker of this process reports that it is ready.
#[derive(Debug)]
#[must_use]
pub struct ReadinessHold(());

impl ReadinessHold {
    /// Begins a hold.
    pub fn begin() -> ReadinessHold {
        HOLDS.fetch_add(1, Ordering::SeqCst);
        ReadinessHold(())
    }

    pub(super) fn is_active() -> bool {
        HOLDS.load(Ordering::SeqCst) > 0
    }
}

impl Drop for ReadinessHold {
    fn drop(&mut self) {
        HOLDS.fetch_sub(1, Ordering::SeqCst);
    }
}
