//! Requests of clients to the transaction coordinator.

use super::codec::{self, AmqpDecodeError};
use super::sections::{MessageBody, MessageSections};
use bytes::Bytes;
use fe2o3_amqp_types::messaging::AmqpValue;
use fe2o3_amqp_types::transaction::{Declare, Discharge};

#[derive(Debug, PartialEq)]
pub(super) enum CoordinatorRequest {
    Declare,
    /// Commits the transaction with this id, or rolls it back if `true`.
    Discharge(Bytes, bool),
}

impl CoordinatorRequest {
    /// Decodes a request from the message that carries it.
    pub(super) fn decode(payload: Bytes) -> Result<CoordinatorRequest, AmqpDecodeError> {
        let unknown = AmqpDecodeError::new("the coordinator does not know this request");
        let MessageBody::Other(body) = MessageSections::decode(payload)?.body else {
            return Err(unknown);
        };
        if let Ok(AmqpValue(Discharge { txn_id, fail })) = codec::decode(&body) {
            return Ok(CoordinatorRequest::Discharge(txn_id.into_vec().into(), fail == Some(true)));
        }
        let declare =
            codec::decode::<AmqpValue<Declare>>(&body).map(|_| CoordinatorRequest::Declare);
        declare.map_err(|_| unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{AmqpValueExt, Value, described};

    #[test]
    fn requests_are_read_as_clients_write_them() {
        let read = |code, fields| {
            let request = Value::composite(code, fields);
            let section = Value::from(described(0x77, request));
            CoordinatorRequest::decode(section.encode())
        };
        let id = Bytes::from_static(b"1");
        assert_eq!(read(0x31, Vec::new()), Ok(CoordinatorRequest::Declare));
        let fields = vec![Value::Binary(id.to_vec().into()), Value::Bool(true)];
        assert_eq!(read(0x32, fields), Ok(CoordinatorRequest::Discharge(id, true)));
        assert!(read(0x32, Vec::new()).is_err() && read(0x33, Vec::new()).is_err());
    }
}
