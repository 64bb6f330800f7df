//! Raises fences. That is a batch without records, so it is routed and retried like the messages.

use super::Producer;
use super::engine::Engine;
use super::lane::{Batch, Slot};
use super::receipt::Outcome;
use super::state::State;
use crate::error::Result;
use crate::fence::Fence;
use crate::message::{Flush, Message};
use ringmq_schema::error::Status;
use ringmq_schema::limits::FENCES_MAX;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

impl Producer {
    /// See [`crate::gateway::raise`].
    pub(crate) async fn raise(&self, fence: &Arc<Fence>, message: &Message) -> Result<()> {
        let engine = &self.inner.engine;
        let mut deadline = Instant::now() + engine.settings.timeout;
        let (outcome, index) = loop {
            match engine.accept_fence(fence, message, deadline)? {
                Some(accepted) => break accepted,
                None => self.find_topic(message.topic(), &mut deadline).await?,
            }
        };
        match poll_fn(|context| outcome.poll(index, context, |_| Ok(()))).await {
            // Brokers of 0.2.0 have no fences, and must keep serving during an upgrade.
            Err(error) if error.status() == Some(Status::BadRecord) => Ok(()),
            raised => raised,
        }
    }
}

impl Engine {
    /// Returns the outcome of its batch and its index there, or `None` if the route is not known.
    fn accept_fence(
        self: &Arc<Self>,
        fence: &Arc<Fence>,
        message: &Message,
        deadline: Instant,
    ) -> Result<Option<(Arc<Outcome>, u32)>> {
        let now = Instant::now();
        let mut state = self.lock();
        state.check_open(message.topic())?;
        let Some(lane) = self.lane_with_room(&mut state, message, Slot::Now, false, now)? else {
            return Ok(None);
        };
        let State { lanes, ledger, .. } = &mut *state;
        let sealed = &mut lanes[lane].sealed;
        // A fleet that reconnects shares one write. A batch that was sent may have lost some indexes.
        let has_room =
            |it: &Batch| it.records == 0 && it.numbered.is_none() && it.fences.len() < FENCES_MAX;
        let at = sealed.iter().rposition(|it| has_room(it)).unwrap_or_else(|| {
            let mut batch = Batch::new(Vec::new(), Flush::Sync, (0, 0), now, deadline);
            batch.sequence = ledger.add();
            sealed.push_back(batch);
            sealed.len() - 1
        });
        let batch = &mut sealed[at];
        let accepted = (Arc::clone(&batch.outcome), batch.fences.len() as u32);
        batch.fences.push((Arc::clone(fence), 0..0));
        self.dispatch(&mut state, lane, now, None);
        self.leave(state);
        Ok(Some(accepted))
    }
}
