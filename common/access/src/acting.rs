//! Users for whom a server of the cluster acts on one connection.
//!
//! Invariants:
//! - only requests of [`crate::SERVER`] get here: servers check that before;
//! - a number stands for a user, never for a server, and is bound by [`ACTORS_MAX`].

use crate::{Caller, Via, user};
use ringmq_schema::connection::ActFor;
use ringmq_schema::frame;
use ringmq_schema::limits::ACTORS_MAX;
use std::net::IpAddr;
use std::sync::Arc;

/// Why a request `ActFor` is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadActor {
    /// The table does not verify.
    #[error("malformed ActFor request")]
    Table,
    /// The number is out of range.
    #[error("number {0} was given to a user; 1 to {ACTORS_MAX} are allowed")]
    Number(u16),
    /// The name is no user's.
    #[error("{0}")]
    User(#[from] user::BadUser),
    /// The address is none.
    #[error("the client address {0:?} is not an IP address, such as 10.0.0.7")]
    Address(String),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Actors(Vec<Option<Arc<Caller>>>);

impl Actors {
    /// Takes the table of `ActFor`.
    pub fn take(&mut self, table: &[u8]) -> Result<(), BadActor> {
        let request = frame::read_table::<ActFor<'_>>(table).map_err(|_| BadActor::Table)?;
        let number = request.number();
        let at = usize::from(number).checked_sub(1).filter(|at| *at < ACTORS_MAX);
        let at = at.ok_or(BadActor::Number(number))?;
        user::check_name(request.user())?;
        let shown = || BadActor::Address(request.address().chars().take(64).collect());
        let address: IpAddr = request.address().parse().map_err(|_| shown())?;
        if self.0.len() <= at {
            self.0.resize(at + 1, None);
        }
        let via = if request.mqtt() { Via::MqttGateway } else { Via::Server };
        self.0[at] = Some(Arc::new(Caller { user: request.user().into(), address, via }));
        Ok(())
    }

    /// The user with this number.
    pub fn get(&self, number: u16) -> Option<&Arc<Caller>> {
        self.0.get(usize::from(number).checked_sub(1)?)?.as_ref()
    }
}

/// The refusal of a request whose number stands for nobody.
pub fn nobody(number: u16) -> String {
    format!("number {number} stands for no user on this connection: a server sends ActFor before")
}
