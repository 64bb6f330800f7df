//! One-way messages that wait for the route of their topic, because their sender cannot.
//!
//! Invariant: no message of a topic joins a batch while earlier ones wait here.

use super::create;
use super::engine::{Engine, Mode};
use super::state::State;
use super::window::{Room, Taken};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

/// The waiting messages of one topic.
pub(super) struct Unrouted {
    /// Its entry in the ledger.
    sequence: u64,
    messages: VecDeque<(Message, Room)>,
}

impl Engine {
    /// Accepts a one-way message whose route is not known. The driver queries the route.
    pub(super) fn accept_unrouted(
        &self,
        client: &Client,
        message: Message,
        taken: Taken<'_>,
    ) -> Result<()> {
        let state = &mut *self.lock();
        state.check_open(message.topic())?;
        let unrouted = state.unrouted.entry(Arc::clone(&message.topic)).or_insert_with(|| {
            state.to_route.push((client.clone(), Arc::clone(&message.topic)));
            self.work.notify_one();
            Unrouted { sequence: state.ledger.add(), messages: VecDeque::new() }
        });
        unrouted.messages.push_back((message, taken.keep()));
        Ok(())
    }

    /// Queries a route, and then sends or fails the messages that wait for it.
    pub(super) async fn route(self: Arc<Self>, client: Client, topic: Arc<str>) {
        let mut deadline = Instant::now() + self.settings.timeout;
        let found =
            create::find_for_send(&client, &topic, self.settings.new_queues, &mut deadline).await;
        let mut state = self.lock();
        self.batch_unrouted(&mut state, &topic);
        if let Some(unrouted) = state.unrouted.remove(&topic) {
            let deleted = || Error::new(ErrorKind::NotFound, "send", "the topic was deleted");
            let error = found.err().unwrap_or_else(deleted).on(&*topic);
            self.fail_unrouted(&mut state, unrouted, &error);
        }
        self.leave(state);
    }

    /// Puts the waiting messages of a topic into batches, if its route is known. Returns whether
    /// none is left.
    #[cold]
    pub(super) fn batch_unrouted(self: &Arc<Self>, state: &mut State, topic: &str) -> bool {
        let Some((topic, mut unrouted)) = state.unrouted.remove_entry(topic) else { return true };
        let now = Instant::now();
        while let Some((message, room)) = unrouted.messages.pop_front() {
            let mut taken = Some(self.window.hold(room));
            match self.append(state, &message, &mut taken, Mode::OneWay, None, now) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    unrouted
                        .messages
                        .push_front((message, taken.map(Taken::keep).unwrap_or_default()));
                    state.unrouted.insert(topic, unrouted);
                    return false;
                }
                Err(error) => self.note_dropped(state, 1, &error),
            }
        }
        self.settle(&mut state.ledger, unrouted.sequence);
        true
    }

    pub(super) fn fail_unrouted(&self, state: &mut State, unrouted: Unrouted, error: &Error) {
        unrouted.messages.iter().for_each(|(_, room)| self.window.give_back(*room));
        self.note_dropped(state, unrouted.messages.len() as u64, error);
        self.settle(&mut state.ledger, unrouted.sequence);
    }

    fn note_dropped(&self, state: &State, messages: u64, error: &Error) {
        tracing::debug!(%error, messages, "one-way messages were dropped");
        if state.closed.is_some() {
            self.failures.add(messages, error);
        }
    }
}
