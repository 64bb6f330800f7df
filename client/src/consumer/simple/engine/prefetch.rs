//! Releases messages that were popped and that the application does not take.
//!
//! Invariant: a release counts as a request at its shard, because a pop that overtook it would
//! bring later messages first.

use super::super::receipts::AckSender;
use super::super::received::{Received, release_all};
use super::super::requests::{PopOutcome, PopRequestKind};
use super::super::targets::PopTargetKey;
use super::{PopEngine, PopEngineState};
use crate::error::Result;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::runtime::Handle;

/// What a stream prefetched may wait for the invisible time divided by this.
const STALE_DIVISOR: u32 = 10;

impl PopEngine {
    pub(in super::super) fn prefetched_count(&self) -> usize {
        self.lock().prefetched.len()
    }

    /// Releases stale messages from now on, also while the application blocks its runtime.
    pub(in super::super) fn start_stale_prefetch_sweeper(self: &Arc<Self>) -> Result<()> {
        if std::mem::replace(&mut self.lock().has_stale_release_task, true) {
            return Ok(());
        }
        let background = self.rpc.pool.background_context()?;
        let receipts = AckSender::new(background.pool, self.rpc.timeout);
        let stale_after = self.settings.invisible_time / STALE_DIVISOR;
        let left_min = self.settings.invisible_time - stale_after;
        let engine = Arc::downgrade(self);
        background.runtime.spawn(async move {
            loop {
                tokio::time::sleep(stale_after / 2).await;
                let Some(engine) = engine.upgrade() else { return };
                let mut state = engine.lock();
                // All are released, so that no later message overtakes a stale one.
                if state.prefetched.iter().any(|message| message.time_left() < left_min) {
                    let messages = std::mem::take(&mut state.prefetched).into();
                    engine.release_on(&Handle::current(), &receipts, &mut state, messages);
                }
            }
        });
        Ok(())
    }

    /// Releases messages in tasks of their own. Those for which that fails are redelivered when
    /// their invisible time is over.
    pub(super) fn spawn_release(
        self: &Arc<Self>,
        state: &mut PopEngineState,
        messages: Vec<Received>,
    ) {
        if !messages.is_empty() {
            self.release_on(&self.runtime, &self.ack_sender, state, messages);
        }
    }

    fn release_on(
        self: &Arc<Self>,
        runtime: &Handle,
        receipts: &AckSender,
        state: &mut PopEngineState,
        messages: Vec<Received>,
    ) {
        let mut by_target: HashMap<PopTargetKey, Vec<Received>> = HashMap::new();
        for message in messages {
            by_target.entry(message.target.key()).or_default().push(message);
        }
        for (target, messages) in by_target {
            state.requests.begin(&target, PopRequestKind::Immediate);
            let engine = Arc::clone(self);
            let receipts = receipts.clone();
            runtime.spawn(async move {
                release_all(&receipts, messages).await;
                engine.lock().requests.end(
                    &target,
                    PopRequestKind::Immediate,
                    PopOutcome::Released,
                );
                engine.changed.notify_waiters();
            });
        }
    }
}
