//! Users on whose behalf a server of the cluster, such as a gateway, sends requests on one
//! connection.
//!
//! Invariants:
//! - only requests of [`crate::SERVER_USER`] get here: servers check that before;
//! - a number stands for a user, never for a server, and is at most [`ACTING_USERS_MAX`].

use crate::{Caller, ForwardedBy, user};
use ringmq_schema::connection::ActFor;
use ringmq_schema::frame;
use ringmq_schema::limits::ACTING_USERS_MAX;
use std::net::IpAddr;
use std::sync::Arc;

/// Why an `ActFor` request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ActForError {
    /// The request fails FlatBuffers verification.
    #[error("malformed ActFor request")]
    Malformed,
    /// The user number is out of range.
    #[error("number {0} was given to a user; 1 to {ACTING_USERS_MAX} are allowed")]
    UserNumberOutOfRange(u16),
    /// The user name is invalid.
    #[error("{0}")]
    InvalidUser(#[from] user::UserError),
    /// The client address is not an IP address.
    #[error("the client address {0:?} is not an IP address, such as 10.0.0.7")]
    InvalidAddress(String),
}

/// The users that a server has registered with `ActFor` on one connection, by number.
#[derive(Debug, Default)]
pub struct ImpersonatedUsers(Vec<Option<Arc<Caller>>>);

impl ImpersonatedUsers {
    /// Registers the user of an `ActFor` request under its number.
    pub fn handle_act_for(&mut self, table: &[u8]) -> Result<(), ActForError> {
        let request = frame::read_table::<ActFor<'_>>(table).map_err(|_| ActForError::Malformed)?;
        let number = request.number();
        let at = usize::from(number).checked_sub(1).filter(|at| *at < ACTING_USERS_MAX);
        let at = at.ok_or(ActForError::UserNumberOutOfRange(number))?;
        user::check_name(request.user())?;
        let address_error =
            || ActForError::InvalidAddress(request.address().chars().take(64).collect());
        let address: IpAddr = request.address().parse().map_err(|_| address_error())?;
        if self.0.len() <= at {
            self.0.resize(at + 1, None);
        }
        let via = if request.mqtt() { ForwardedBy::MqttGateway } else { ForwardedBy::Server };
        self.0[at] = Some(Arc::new(Caller { user: request.user().into(), address, via }));
        Ok(())
    }

    /// The user with this number.
    pub fn get(&self, number: u16) -> Option<&Arc<Caller>> {
        self.0.get(usize::from(number).checked_sub(1)?)?.as_ref()
    }
}

/// The error message for a request whose user number was not registered.
pub fn unknown_number_message(number: u16) -> String {
    format!("number {number} stands for no user on this connection: a server sends ActFor before")
}
