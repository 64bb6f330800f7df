//! One-way messages that wait for the route of their topic, because their sender cannot wait.
//!
//! Invariant: no message of a topic joins a batch while earlier ones wait here.

use super::create;
use super::engine::{ProducerEngine, SendMode};
use super::state::ProducerState;
use super::window::{WindowPermit, WindowSpace};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

/// The one-way messages that wait for the route of one topic.
pub(super) struct UnroutedMessages {
    /// The route query's entry in the ledger.
    ledger_sequence: u64,
    messages: VecDeque<(Message, WindowSpace)>,
}

impl ProducerEngine {
    /// Accepts a one-way message whose route is not known. The driver queries the route.
    pub(super) fn accept_unrouted(
        &self,
        client: &Client,
        message: Message,
        permit: WindowPermit<'_>,
    ) -> Result<()> {
        let state = &mut *self.lock();
        state.check_open(message.topic())?;
        let unrouted = state.unrouted.entry(Arc::clone(&message.topic)).or_insert_with(|| {
            state.topics_to_resolve.push((client.clone(), Arc::clone(&message.topic)));
            self.wake_driver.notify_one();
            UnroutedMessages { ledger_sequence: state.ledger.add(), messages: VecDeque::new() }
        });
        unrouted.messages.push_back((message, permit.detach()));
        Ok(())
    }

    /// Queries a route, and then sends or fails the messages that wait for it.
    pub(super) async fn resolve_unrouted(self: Arc<Self>, client: Client, topic: Arc<str>) {
        let mut deadline = Instant::now() + self.settings.timeout;
        let found = create::resolve_for_send(
            &client,
            &topic,
            self.settings.auto_create_queues,
            &mut deadline,
        )
        .await;
        let mut state = self.lock();
        self.batch_unrouted(&mut state, &topic);
        if let Some(unrouted) = state.unrouted.remove(&topic) {
            let deleted = || Error::new(ErrorKind::NotFound, "send", "the topic was deleted");
            let error = found.err().unwrap_or_else(deleted).on(&*topic);
            self.fail_unrouted(&mut state, unrouted, &error);
        }
        self.unlock_and_deliver(state);
    }

    /// Puts the waiting messages of a topic into batches, if its route is known. Returns whether
    /// none is left.
    #[cold]
    pub(super) fn batch_unrouted(self: &Arc<Self>, state: &mut ProducerState, topic: &str) -> bool {
        let Some((topic, mut unrouted)) = state.unrouted.remove_entry(topic) else { return true };
        let now = Instant::now();
        while let Some((message, space)) = unrouted.messages.pop_front() {
            let mut permit = Some(self.window.reattach(space));
            match self.append_to_open_batch(
                state,
                &message,
                &mut permit,
                SendMode::OneWay,
                None,
                now,
            ) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    unrouted.messages.push_front((
                        message,
                        permit.map(WindowPermit::detach).unwrap_or_default(),
                    ));
                    state.unrouted.insert(topic, unrouted);
                    return false;
                }
                Err(error) => self.record_dropped_one_way(state, 1, &error),
            }
        }
        self.settle_entry(&mut state.ledger, unrouted.ledger_sequence);
        true
    }

    pub(super) fn fail_unrouted(
        &self,
        state: &mut ProducerState,
        unrouted: UnroutedMessages,
        error: &Error,
    ) {
        unrouted.messages.iter().for_each(|(_, space)| self.window.release(*space));
        self.record_dropped_one_way(state, unrouted.messages.len() as u64, error);
        self.settle_entry(&mut state.ledger, unrouted.ledger_sequence);
    }

    fn record_dropped_one_way(&self, state: &ProducerState, messages: u64, error: &Error) {
        self.warn_of_one_way_failures(messages, error);
        if state.close_reason.is_some() {
            self.failures.add(messages, error);
        }
    }
}
