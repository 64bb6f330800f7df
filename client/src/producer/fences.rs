//! Raises the epochs of fences on brokers. The request is a batch without records, so it is routed
//! and retried like messages.

use super::Producer;
use super::engine::ProducerEngine;
use super::lane::{OpenBatchKind, ProducerBatch};
use super::receipt::BatchOutcome;
use super::state::ProducerState;
use crate::error::Result;
use crate::fence::Fence;
use crate::message::Message;
use crate::types::Flush;
use ringmq_schema::limits::FENCES_MAX;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

impl Producer {
    /// See [`crate::gateway::raise`].
    pub(crate) async fn raise_fence(&self, fence: &Arc<Fence>, message: &Message) -> Result<()> {
        let engine = &self.inner.engine;
        let mut deadline = Instant::now() + engine.settings.timeout;
        let (outcome, index) = loop {
            match engine.enqueue_fence_raise(fence, message, deadline)? {
                Some(accepted) => break accepted,
                None => self.resolve_topic(message.topic(), &mut deadline).await?,
            }
        };
        poll_fn(|context| outcome.poll(index, context, |_| Ok(()))).await
    }
}

impl ProducerEngine {
    /// Returns the outcome of its batch and its index there, or `None` if the route is not known.
    fn enqueue_fence_raise(
        self: &Arc<Self>,
        fence: &Arc<Fence>,
        message: &Message,
        deadline: Instant,
    ) -> Result<Option<(Arc<BatchOutcome>, u32)>> {
        let now = Instant::now();
        let mut state = self.lock();
        state.check_open(message.topic())?;
        let Some(lane) =
            self.lane_with_space(&mut state, message, OpenBatchKind::Immediate, false, now)?
        else {
            return Ok(None);
        };
        let ProducerState { lanes, ledger, .. } = &mut *state;
        let sealed = &mut lanes[lane].sealed;
        // Many clients that reconnect at once share one write. A batch that was sent may have lost
        // some indexes.
        let has_space = |it: &ProducerBatch| {
            it.record_count == 0 && it.idempotence_lane.is_none() && it.fences.len() < FENCES_MAX
        };
        let at = sealed.iter().rposition(|it| has_space(it)).unwrap_or_else(|| {
            let mut batch = ProducerBatch::new(Vec::new(), Flush::Sync, 0, 0, now, deadline);
            batch.ledger_sequence = ledger.add();
            sealed.push_back(batch);
            sealed.len() - 1
        });
        let batch = &mut sealed[at];
        let accepted = (Arc::clone(&batch.outcome), batch.fences.len() as u32);
        batch.fences.push((Arc::clone(fence), 0..0));
        self.send_sealed_batches(&mut state, lane, now, None);
        self.unlock_and_deliver(state);
        Ok(Some(accepted))
    }
}
