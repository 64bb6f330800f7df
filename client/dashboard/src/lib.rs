//! The dashboard: web pages that say whether a group is late, why, and where a message is.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It is an ordinary client of the cluster and keeps nothing on disk. It only reads, unless it is
//! started with `--writable`. `docs/operating/dashboard.md` is its manual.
//!
//! | in `src/` | |
//! |---|---|
//! | `cluster/` | what the dashboard knows of the cluster: one task for each user asks, all pages read |
//! | `pages/`, `limits.rs` | one module for each page; what a search for messages may cost |
//! | `changes/` | one module for each kind of change, with its page |
//! | `table.rs`, `chart.rs`, `strip.rs`, `prose.rs` | what pages are made of |
//! | `access.rs`, `sessions.rs`, `sign_in.rs` | who visitors are, and what they may do |
//! | `server.rs`, `ask.rs`, `form.rs`, `assets.rs` | HTTP |

mod access;
mod ask;
mod assets;
mod changes;
mod chart;
mod cluster;
mod form;
mod limits;
mod pages;
mod prose;
mod refusal;
mod server;
mod sessions;
mod sign_in;
mod strip;
mod table;

pub use limits::SearchLimits;
use ringmq_inspect::cause;
pub use ringmq_inspect::cause::{Cause, explain};
pub use ringmq_inspect::lists::{GroupFigures, TopicFigures, list};
pub use ringmq_inspect::{record_json, text};
pub use server::{Config, Login, Running, start};
