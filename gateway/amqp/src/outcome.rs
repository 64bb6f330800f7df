//! AMQP delivery states and outcomes.

use super::error::AmqpError;
use bytes::Bytes;
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Modified, Outcome, Rejected, Released};
use fe2o3_amqp_types::transaction::{Declared, TransactionalState};

/// The delivery state that a transfer or disposition frame carries.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum DispositionState {
    /// No outcome yet.
    Pending,
    Accepted,
    /// The message is invalid. The error is only sent to clients: the gateway ignores theirs.
    Rejected(Option<AmqpError>),
    /// The peer did not process the message.
    Released,
    Modified {
        failed: bool,
        undeliverable: bool,
    },
    /// A transaction has begun, and this is its id.
    Declared(Bytes),
    /// An outcome that takes effect when this transaction commits.
    Transactional(Bytes, Box<DispositionState>),
}

impl DispositionState {
    pub(super) fn from_wire(state: Option<DeliveryState>) -> DispositionState {
        match state {
            None | Some(DeliveryState::Received(_)) => DispositionState::Pending,
            Some(DeliveryState::Accepted(_)) => DispositionState::Accepted,
            Some(DeliveryState::Rejected(_)) => DispositionState::Rejected(None),
            Some(DeliveryState::Released(_)) => DispositionState::Released,
            Some(DeliveryState::Modified(modified)) => DispositionState::Modified {
                failed: modified.delivery_failed == Some(true),
                undeliverable: modified.undeliverable_here == Some(true),
            },
            Some(DeliveryState::Declared(it)) => {
                DispositionState::Declared(it.txn_id.into_vec().into())
            }
            Some(DeliveryState::TransactionalState(it)) => {
                let inside = DispositionState::from_wire(it.outcome.map(DeliveryState::from));
                DispositionState::Transactional(it.txn_id.into_vec().into(), Box::new(inside))
            }
        }
    }

    pub(super) fn to_wire(&self) -> Option<DeliveryState> {
        let DispositionState::Transactional(id, state) = self else {
            return self.outcome().map(DeliveryState::from);
        };
        let state = TransactionalState { txn_id: id.to_vec().into(), outcome: state.outcome() };
        Some(DeliveryState::TransactionalState(state))
    }

    fn outcome(&self) -> Option<Outcome> {
        Some(match self {
            DispositionState::Pending | DispositionState::Transactional(..) => return None,
            DispositionState::Accepted => Outcome::Accepted(Accepted {}),
            DispositionState::Rejected(error) => {
                Outcome::Rejected(Rejected { error: error.as_ref().map(AmqpError::to_wire) })
            }
            DispositionState::Released => Outcome::Released(Released {}),
            DispositionState::Modified { failed, undeliverable } => Outcome::Modified(Modified {
                delivery_failed: Some(*failed),
                undeliverable_here: Some(*undeliverable),
                message_annotations: None,
            }),
            DispositionState::Declared(id) => {
                Outcome::Declared(Declared { txn_id: id.to_vec().into() })
            }
        })
    }

    /// Returns the transaction id, if any, and the outcome without it.
    pub(super) fn split_transaction(self) -> (Option<Bytes>, DispositionState) {
        match self {
            DispositionState::Transactional(id, state) => (Some(id), *state),
            state => (None, state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::value::{AmqpValueExt, Value};

    #[test]
    fn states_are_read_as_they_are_written() {
        let modified = DispositionState::Modified { failed: true, undeliverable: false };
        let id = Bytes::from_static(b"tx");
        let transactional =
            DispositionState::Transactional(id, Box::new(DispositionState::Accepted));
        for state in [
            DispositionState::Pending,
            DispositionState::Rejected(None),
            DispositionState::Released,
            modified,
            transactional,
        ] {
            let mut bytes = bytes::BytesMut::new();
            codec::encode(&mut bytes, &state.to_wire());
            assert_eq!(codec::decode(&bytes).map(DispositionState::from_wire), Ok(state));
        }
        let within = |state| Value::composite(0x34, vec![Value::Binary(vec![1].into()), state]);
        assert!(within(Value::Null).to_typed::<DeliveryState>().is_ok());
        assert!(within(within(Value::Null)).to_typed::<DeliveryState>().is_err());
    }
}
