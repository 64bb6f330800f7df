//! Passwords and ACLs, through the public items of the crate.

mod handshake;
mod merging;
mod passwords;
mod policies;
mod random;
mod server_topics;
