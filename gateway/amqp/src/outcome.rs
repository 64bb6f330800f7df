//! States of deliveries: what became of a message.

use super::refusal::Refusal;
use bytes::Bytes;
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Modified, Outcome, Rejected, Released};
use fe2o3_amqp_types::transaction::{Declared, TransactionalState};

/// What became of a message, as one peer tells the other.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum State {
    /// Nothing yet.
    Open,
    Accepted,
    /// The message is bad. The reason is only for clients: the gateway does not read theirs.
    Rejected(Option<Refusal>),
    /// The peer did not look at the message.
    Released,
    Modified {
        failed: bool,
        undeliverable: bool,
    },
    /// A transaction has begun, and this is its id.
    Declared(Bytes),
    /// This becomes true with a transaction.
    Transactional(Bytes, Box<State>),
}

impl State {
    /// What a frame says.
    pub(super) fn of(state: Option<DeliveryState>) -> State {
        match state {
            None | Some(DeliveryState::Received(_)) => State::Open,
            Some(DeliveryState::Accepted(_)) => State::Accepted,
            Some(DeliveryState::Rejected(_)) => State::Rejected(None),
            Some(DeliveryState::Released(_)) => State::Released,
            Some(DeliveryState::Modified(modified)) => State::Modified {
                failed: modified.delivery_failed == Some(true),
                undeliverable: modified.undeliverable_here == Some(true),
            },
            Some(DeliveryState::Declared(it)) => State::Declared(it.txn_id.into_vec().into()),
            Some(DeliveryState::TransactionalState(it)) => {
                let inside = State::of(it.outcome.map(DeliveryState::from));
                State::Transactional(it.txn_id.into_vec().into(), Box::new(inside))
            }
        }
    }

    /// The state for a frame.
    pub(super) fn written(&self) -> Option<DeliveryState> {
        let State::Transactional(id, state) = self else {
            return self.outcome().map(DeliveryState::from);
        };
        let state = TransactionalState { txn_id: id.to_vec().into(), outcome: state.outcome() };
        Some(DeliveryState::TransactionalState(state))
    }

    fn outcome(&self) -> Option<Outcome> {
        Some(match self {
            State::Open | State::Transactional(..) => return None,
            State::Accepted => Outcome::Accepted(Accepted {}),
            State::Rejected(refusal) => {
                Outcome::Rejected(Rejected { error: refusal.as_ref().map(Refusal::error) })
            }
            State::Released => Outcome::Released(Released {}),
            State::Modified { failed, undeliverable } => Outcome::Modified(Modified {
                delivery_failed: Some(*failed),
                undeliverable_here: Some(*undeliverable),
                message_annotations: None,
            }),
            State::Declared(id) => Outcome::Declared(Declared { txn_id: id.to_vec().into() }),
        })
    }

    /// The transaction to which it belongs, and what it is afterwards.
    pub(super) fn split(self) -> (Option<Bytes>, State) {
        match self {
            State::Transactional(id, state) => (Some(id), *state),
            state => (None, state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::value::{Value, ValueExt};

    #[test]
    fn states_are_read_as_they_are_written() {
        let modified = State::Modified { failed: true, undeliverable: false };
        let id = Bytes::from_static(b"tx");
        let transactional = State::Transactional(id, Box::new(State::Accepted));
        for state in [State::Open, State::Rejected(None), State::Released, modified, transactional]
        {
            let mut bytes = bytes::BytesMut::new();
            codec::put(&mut bytes, &state.written());
            assert_eq!(codec::read(&bytes).map(State::of), Ok(state));
        }
        let within = |state| Value::composite(0x34, vec![Value::Binary(vec![1].into()), state]);
        assert!(within(Value::Null).typed::<DeliveryState>().is_ok());
        assert!(within(within(Value::Null)).typed::<DeliveryState>().is_err());
    }
}
