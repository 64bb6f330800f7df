//! Finds a message that ends the process of its listener.
//!
//! After the owner of a queue has vanished, the messages that it had fetched are *suspects*. Until
//! the next owner has passed them, it commits each attempt before its call, so a crash counts too.
//!
//! Invariants:
//! - a call that was running in an earlier crash, or is a last attempt, runs alone. So only the
//!   message that crashes uses up its attempts;
//! - after [`ISOLATION_TIMEOUT`], other calls run beside it, but never a second one of these;
//! - an attempt that was committed for a call that then does not begin is taken back.

use super::lanes::BufferedPayload;
use super::listener::ListenerDelivery;
use super::reader::QueueConsumer;
use super::retry::FailedDelivery;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a suspect's call keeps other calls from starting.
pub(super) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);

impl QueueConsumer {
    /// Runs the call of a batch with its attempt committed first, and finishes its records if `call` returns `true`.
    pub(super) async fn call_counted_ahead(
        self: &Arc<Self>,
        batch: &[ListenerDelivery],
        call: impl Future<Output = bool>,
    ) {
        let feed = &self.buffer;
        let attempt = batch[0].record.delivery_attempt();
        let was_running = batch[0].is_resumed;
        let max_attempts = self.max_attempts(batch[0].ticket.is_orderly);
        if was_running && attempt > max_attempts {
            return self.dead_letter_suspect(&batch[0]);
        }
        let is_alone = was_running || attempt >= max_attempts;
        let _alone = match is_alone {
            false => None,
            true => match timeout(ISOLATION_TIMEOUT, self.suspect_calls.alone.lock()).await {
                Ok(guard) => Some(guard),
                // Its worker serves other messages meanwhile.
                Err(_) => return self.postpone(batch, ISOLATION_TIMEOUT),
            },
        };
        let turn = match is_alone {
            true => (Some(self.suspect_calls.turn.write().await), None),
            false => (None, Some(self.suspect_calls.turn.read().await)),
        };
        let may_begin = || batch.iter().all(|it| feed.may_begin_call(&it.ticket, Instant::now()));
        if may_begin() {
            batch.iter().for_each(|it| feed.count_ahead(&it.ticket, it.record.delivery_attempt()));
            self.commit_attempts().await;
        }
        if !may_begin() {
            return self.postpone(batch, Duration::ZERO);
        }
        let mut call = pin!(async {
            if call.await {
                feed.finish_deliveries(batch.iter().map(|it| it.ticket));
                if is_alone {
                    // Otherwise a later crash could make a dead letter of a finished message.
                    self.commit_attempts().await;
                }
            }
        });
        let has_ended = timeout(ISOLATION_TIMEOUT, &mut call).await.is_ok();
        drop(turn);
        if !has_ended {
            call.await;
        }
        feed.end_suspicion_if_passed();
    }

    /// Puts back a batch whose call has not begun, with the attempts that it had.
    fn postpone(&self, batch: &[ListenerDelivery], pause: Duration) {
        for ListenerDelivery { ticket, record, .. } in batch {
            self.buffer.count_ahead(ticket, record.delivery_attempt() - 1);
            let payload = BufferedPayload::Retry(Box::new(record.clone()));
            self.buffer.schedule_retry(*ticket, payload, pause);
        }
    }

    async fn commit_attempts(&self) {
        let _committing = self.suspect_calls.committing.lock().await;
        if self.buffer.has_suspects()
            && let Err(error) = self.commit(None).await
        {
            // Calls continue while a master is offline, and must not each wait for it.
            tracing::warn!(%error, "cannot commit attempts: a further crash will not be counted");
            self.buffer.end_suspicion();
        }
    }

    fn dead_letter_suspect(self: &Arc<Self>, delivery: &ListenerDelivery) {
        let attempts = delivery.record.delivery_attempt() - 1;
        let record = delivery.record.clone().with_attempt(attempts);
        self.send_back(FailedDelivery {
            ticket: delivery.ticket,
            payload: BufferedPayload::Retry(Box::new(record)),
            dead_letter: true,
            error: "its consumer ended during the last attempt".to_owned(),
        });
    }
}
