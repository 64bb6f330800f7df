//! The Rust program of `docs/start/first-program.md`, as it is printed there.

include!(concat!(env!("OUT_DIR"), "/readme.rs"));
