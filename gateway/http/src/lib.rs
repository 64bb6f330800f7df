//! The HTTP API. `docs/clients/http.md` and `openapi.json` describe it.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariant: no request depends on an earlier one, so each can go to any gateway.
//!
//! | | |
//! |---|---|
//! | `connection.rs`, `timeouts.rs` | HTTP/1.1 connections, and timeouts for slow ones |
//! | `access.rs` | authentication; keeps web pages out |
//! | `operation.rs`, `query.rs` | what a method and a URL ask for, without I/O |
//! | `headers.rs`, `body.rs` | what headers add to a message; reads and decodes a body within the budget |
//! | `send.rs`, `batch.rs`, `receive.rs`, `lag.rs` | the operations |
//! | `problem.rs` | errors |

mod access;
mod batch;
mod body;
mod connection;
pub mod fuzzing;
mod headers;
mod lag;
mod operation;
mod problem;
mod query;
mod receive;
mod send;
mod timeouts;

pub use connection::HttpApi;

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("strings and numbers always serialise") + "\n"
}

/// A body without the byte-order mark that tools on Windows write.
fn strip_byte_order_mark(body: &[u8]) -> problem::Result<&[u8]> {
    match body {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Err(problem::HttpProblem::bad_request("the body is UTF-16: send JSON as UTF-8"))
        }
        [0xef, 0xbb, 0xbf, text @ ..] | text => Ok(text),
    }
}
