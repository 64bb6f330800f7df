//! The locks by which the listener call of a suspect runs alone (see `suspects`).

use tokio::sync::{Mutex, RwLock};

/// Orders the calls of a consumer that has suspects.
#[derive(Default)]
pub(super) struct SuspectCalls {
    pub(super) turn: RwLock<()>,
    /// Held for the whole of a call that is to run alone.
    pub(super) alone: Mutex<()>,
    /// The calls that wait for a commit share the next one.
    pub(super) committing: Mutex<()>,
}
