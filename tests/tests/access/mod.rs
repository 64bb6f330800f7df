//! Authentication, ACLs, quotas and TLS.

mod audit;
mod certified;
mod quotas;
mod secret_files;
mod tls;
pub(crate) mod users;
