//! The opening example of the client's documentation, as it is printed there.

include!(concat!(env!("OUT_DIR"), "/crate.rs"));
