//! Passwords and ACLs, through the public items of the crate.

mod handshake;
mod merging;
mod passwords;
mod policies;
mod server_topics;
