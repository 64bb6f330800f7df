//! Releases messages that were popped and that the application does not take.
//!
//! Invariant: a release counts as a request at its shard, because a pop that overtook it would
//! bring later messages first.

use super::super::places::TopicShardKey;
use super::super::receipts::Receipts;
use super::super::received::{Received, give_back_all};
use super::super::requests::{Kind, Outcome};
use super::{Engine, State};
use crate::error::Result;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::runtime::Handle;

/// What a stream prefetched may wait for the invisible time divided by this.
const STALE_DIVISOR: u32 = 10;

impl Engine {
    pub(in super::super) fn prefetched_count(&self) -> usize {
        self.lock().ready.len()
    }

    /// Releases stale messages from now on, also while the application blocks its runtime.
    pub(in super::super) fn start_sweeper(self: &Arc<Self>) -> Result<()> {
        if std::mem::replace(&mut self.lock().has_sweeper, true) {
            return Ok(());
        }
        let background = self.asker.pool.background()?;
        let receipts = Receipts::new(background.pool, self.asker.limit);
        let patience = self.settings.invisible / STALE_DIVISOR;
        let left_min = self.settings.invisible - patience;
        let engine = Arc::downgrade(self);
        background.runtime.spawn(async move {
            loop {
                tokio::time::sleep(patience / 2).await;
                let Some(engine) = engine.upgrade() else { return };
                let mut state = engine.lock();
                // All are released, so that no later message overtakes a stale one.
                if state.ready.iter().any(|message| message.time_left() < left_min) {
                    let messages = std::mem::take(&mut state.ready).into();
                    engine.release_on(&Handle::current(), &receipts, &mut state, messages);
                }
            }
        });
        Ok(())
    }

    /// Releases messages in tasks of their own. Those for which that fails are redelivered when
    /// their invisible time is over.
    pub(super) fn give_back_later(self: &Arc<Self>, state: &mut State, messages: Vec<Received>) {
        if !messages.is_empty() {
            self.release_on(&self.runtime, &self.receipts, state, messages);
        }
    }

    fn release_on(
        self: &Arc<Self>,
        runtime: &Handle,
        receipts: &Receipts,
        state: &mut State,
        messages: Vec<Received>,
    ) {
        let mut by_place: HashMap<TopicShardKey, Vec<Received>> = HashMap::new();
        for message in messages {
            by_place.entry(message.place.key()).or_default().push(message);
        }
        for (place, messages) in by_place {
            state.requests.begin(&place, Kind::Brief);
            let engine = Arc::clone(self);
            let receipts = receipts.clone();
            runtime.spawn(async move {
                give_back_all(&receipts, messages).await;
                engine.lock().requests.end(&place, Kind::Brief, Outcome::Released);
                engine.changed.notify_waiters();
            });
        }
    }
}
