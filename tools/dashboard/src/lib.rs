//! The dashboard: web pages that show whether a group is lagging, why, and where a message is.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It is an ordinary client of the cluster and keeps nothing on disk. It only reads, unless it is
//! started with `--writable`. `docs/operating/dashboard.md` is its manual.
//!
//! | in `src/` | |
//! |---|---|
//! | `cluster/` | cached cluster state: one task per user polls it, and all pages read it |
//! | `pages/`, `limits.rs` | one module for each page; what a search for messages may cost |
//! | `changes/` | one module for each kind of change, with its page |
//! | `table.rs`, `chart.rs`, `strip.rs`, `rich_text.rs` | what pages are made of |
//! | `access.rs`, `sessions.rs`, `sign_in.rs` | authentication and authorization of dashboard users |
//! | `server.rs`, `request.rs`, `form.rs`, `assets.rs` | HTTP |

mod access;
mod access_denied;
mod assets;
mod changes;
mod chart;
mod cluster;
mod form;
mod limits;
mod pages;
mod rankings;
mod request;
mod rich_text;
mod server;
mod sessions;
mod sign_in;
mod strip;
mod table;

pub use limits::SearchLimits;
use ringmq_inspect::cause;
pub use ringmq_inspect::cause::{LagCause, explain_group_lag};
pub use ringmq_inspect::lists::{GroupListEntry, TopicListEntry, list_groups_and_topics};
pub use ringmq_inspect::{record_json, text};
pub use server::{DashboardConfig, DashboardServer, LoginCredentials, start};
