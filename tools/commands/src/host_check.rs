//! The findings of `tune check`, which `doctor` and `bundle` report too.

use std::path::Path;

use ringmq_terminal::failure::CommandError;
use serde::Serialize;

/// Checks this host for a broker with its data in this directory. The program passes it in, because
/// the checks need the broker's crate.
pub type HostCheck = fn(&Path) -> Result<Vec<HostFinding>, CommandError>;

/// The verdict on a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HostCheckVerdict {
    /// Nothing needs to change.
    Good,
    /// The setting reduces performance.
    Warn,
    /// A broker would not work, or would break its guarantees.
    Bad,
    /// The setting could not be determined.
    Unknown,
}

/// The finding on one setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostFinding {
    /// The name of the setting.
    pub check: &'static str,
    /// The verdict.
    pub state: HostCheckVerdict,
    /// The setting's value on this host.
    pub found: String,
    /// Why the setting matters.
    pub why: &'static str,
    /// How to change the setting.
    pub remedy: Option<String>,
}

impl HostFinding {
    /// A setting that has no verdict yet.
    pub fn new(check: &'static str, why: &'static str) -> HostFinding {
        HostFinding {
            check,
            state: HostCheckVerdict::Unknown,
            found: String::new(),
            why,
            remedy: None,
        }
    }

    /// Gives the verdict [`HostCheckVerdict::Good`].
    pub fn good(self, found: impl Into<String>) -> HostFinding {
        HostFinding { state: HostCheckVerdict::Good, found: found.into(), ..self }
    }

    /// Gives the verdict [`HostCheckVerdict::Warn`].
    pub fn warn(self, found: impl Into<String>, remedy: impl Into<String>) -> HostFinding {
        HostFinding {
            state: HostCheckVerdict::Warn,
            found: found.into(),
            remedy: Some(remedy.into()),
            ..self
        }
    }

    /// Gives the verdict [`HostCheckVerdict::Bad`].
    pub fn bad(self, found: impl Into<String>, remedy: impl Into<String>) -> HostFinding {
        HostFinding {
            state: HostCheckVerdict::Bad,
            found: found.into(),
            remedy: Some(remedy.into()),
            ..self
        }
    }

    /// Says why there is no verdict.
    pub fn unknown(self, found: impl Into<String>) -> HostFinding {
        HostFinding { found: found.into(), ..self }
    }
}
