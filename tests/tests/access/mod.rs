//! Authentication, ACLs, quotas and TLS.

mod audit;
mod certificate_auth;
mod limits;
mod metrics_token;
mod quotas;
mod secret_files;
pub(crate) mod teams;
pub(crate) mod tls;
pub(crate) mod users;
