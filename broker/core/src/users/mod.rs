//! User administration, authorization of requests, and quotas.

pub(crate) mod admin;
pub(crate) mod authorization;
mod limits;
