//! Authentication, ACLs, quotas and TLS.

mod certified;
mod quotas;
mod tls;
pub(crate) mod users;
