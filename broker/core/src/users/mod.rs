//! Users: changes of them by administrators, and what the sender of each request may do.

pub(crate) mod admin;
pub(crate) mod caller;
mod limits;
