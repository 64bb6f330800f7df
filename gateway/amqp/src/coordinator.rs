//! What clients ask the coordinator of transactions.

use super::codec::{self, Malformed};
use super::sections::{Body, Sections};
use bytes::Bytes;
use fe2o3_amqp_types::messaging::AmqpValue;
use fe2o3_amqp_types::transaction::{Declare, Discharge};

#[derive(Debug, PartialEq)]
pub(super) enum Request {
    Declare,
    /// Ends a transaction; with `true`, it is rolled back.
    Discharge(Bytes, bool),
}

impl Request {
    /// Reads the message of a request.
    pub(super) fn read(payload: Bytes) -> Result<Request, Malformed> {
        let unknown = Malformed::new("the coordinator does not know this request");
        let Body::Other(body) = Sections::read(payload)?.body else { return Err(unknown) };
        if let Ok(AmqpValue(Discharge { txn_id, fail })) = codec::read(&body) {
            return Ok(Request::Discharge(txn_id.into_vec().into(), fail == Some(true)));
        }
        let declare = codec::read::<AmqpValue<Declare>>(&body).map(|_| Request::Declare);
        declare.map_err(|_| unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{Value, ValueExt, described};

    #[test]
    fn requests_are_read_as_clients_write_them() {
        let read = |code, fields| {
            let request = Value::composite(code, fields);
            let section = Value::from(described(0x77, request));
            Request::read(section.bytes())
        };
        let id = Bytes::from_static(b"1");
        assert_eq!(read(0x31, Vec::new()), Ok(Request::Declare));
        let fields = vec![Value::Binary(id.to_vec().into()), Value::Bool(true)];
        assert_eq!(read(0x32, fields), Ok(Request::Discharge(id, true)));
        assert!(read(0x32, Vec::new()).is_err() && read(0x33, Vec::new()).is_err());
    }
}
