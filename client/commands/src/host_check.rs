//! The findings of `tune check`, which `doctor` and `bundle` report too.

use std::path::Path;

use ringmq_terminal::failure::Failure;
use serde::Serialize;

/// Checks this host for a broker with its data in this directory. The program passes it in, because
/// the checks need the broker's crate.
pub type HostCheck = fn(&Path) -> Result<Vec<Finding>, Failure>;

/// The verdict on a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Nothing needs to change.
    Good,
    /// It costs speed.
    Warn,
    /// A broker would not work, or would break its guarantees.
    Bad,
    /// The host does not tell.
    Unknown,
}

/// The finding on one setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the setting.
    pub check: &'static str,
    /// The verdict.
    pub state: State,
    /// Its value on this host.
    pub found: String,
    /// Why it matters.
    pub why: &'static str,
    /// How to change it.
    pub remedy: Option<String>,
}

impl Finding {
    /// A setting that has no verdict yet.
    pub fn new(check: &'static str, why: &'static str) -> Finding {
        Finding { check, state: State::Unknown, found: String::new(), why, remedy: None }
    }

    /// Gives the verdict [`State::Good`].
    pub fn good(self, found: impl Into<String>) -> Finding {
        Finding { state: State::Good, found: found.into(), ..self }
    }

    /// Gives the verdict [`State::Warn`].
    pub fn warn(self, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { state: State::Warn, found: found.into(), remedy: Some(remedy.into()), ..self }
    }

    /// Gives the verdict [`State::Bad`].
    pub fn bad(self, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { state: State::Bad, found: found.into(), remedy: Some(remedy.into()), ..self }
    }

    /// Says why there is no verdict.
    pub fn unknown(self, found: impl Into<String>) -> Finding {
        Finding { found: found.into(), ..self }
    }
}
