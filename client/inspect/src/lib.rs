//! One view of a cluster, for the command line and the dashboard.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It is an ordinary client, changes nothing, and knows neither HTTP nor terminals.
//!
//! | in `src/` | |
//! |---|---|
//! | `cluster/` | queries name servers and brokers, and joins their responses |
//! | `findings/` | what needs attention, how urgently, and what to do |
//! | `elections.rs` | why a replica set has no master |
//! | `functions.rs` | who calls which filter function |
//! | `thresholds.rs` | thresholds of the findings; the Prometheus alerts have the same |
//! | `lag_detector.rs`, `cause.rs` | when a group is lagging, and why |
//! | `lists.rs`, `record_json.rs`, `record_format.rs` | the columns of lists; messages as JSON, and in a format of the user |
//! | `message_json.rs` | reads such JSON, for `topic produce` and the HTTP API |
//! | `risks.rs`, `trash.rs` | what a change would do that its author may not expect; what a deletion frees |
//! | `text.rs`, `canary.rs` | formats numbers, times and names; describes a canary |

pub mod canary;
pub mod cause;
pub mod cluster;
pub mod elections;
pub mod findings;
pub mod functions;
mod lag_detector;
pub mod lists;
pub mod message_json;
pub mod record_format;
pub mod record_json;
pub mod resend;
pub mod risks;
pub mod text;
pub mod thresholds;
pub mod trash;
