//! Values of settings that only the broker has.

use crate::sys::runtime::choice::WantedRuntime;
use ringmq_core::FlushMode;
use ringmq_service::settings::{Format, Value};
use std::path::PathBuf;

/// `sync` or `async`.
pub(super) struct Flush;

impl Format<FlushMode> for Flush {
    fn parse(text: &str) -> Result<FlushMode, String> {
        match text.to_ascii_lowercase().as_str() {
            "sync" => Ok(FlushMode::Sync),
            "async" => Ok(FlushMode::Async),
            _ => Err(format!("{text:?} is neither \"sync\" nor \"async\"")),
        }
    }

    fn show(mode: &FlushMode) -> String {
        match mode {
            FlushMode::Sync => "sync".to_owned(),
            FlushMode::Async => "async".to_owned(),
        }
    }
}

impl Value for WantedRuntime {
    fn parse(text: &str) -> Result<WantedRuntime, String> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(WantedRuntime::Auto),
            "io_uring" => Ok(WantedRuntime::IoUring),
            "portable" => Ok(WantedRuntime::Portable),
            _ => Err(format!("{text:?} is none of \"auto\", \"io_uring\" and \"portable\"")),
        }
    }

    fn show(&self) -> String {
        match self {
            WantedRuntime::Auto => "auto".to_owned(),
            WantedRuntime::IoUring => "io_uring".to_owned(),
            WantedRuntime::Portable => "portable".to_owned(),
        }
    }
}

/// Whether requests are checked. Other settings with `on` and `off` use it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Everybody may do everything.
    Off,
    /// Only known users are served, and each may do what its rules allow.
    On,
}

impl Value for Access {
    fn parse(text: &str) -> Result<Access, String> {
        match text.to_ascii_lowercase().as_str() {
            "off" => Ok(Access::Off),
            "on" => Ok(Access::On),
            _ => Err(format!("{text:?} is neither \"on\" nor \"off\"")),
        }
    }

    fn show(&self) -> String {
        match self {
            Access::Off => "off".to_owned(),
            Access::On => "on".to_owned(),
        }
    }
}

/// What a broker does in its set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It serves clients. Its slaves follow when they can.
    AsyncMaster,
    /// It serves clients, and acknowledges messages when its slaves have them.
    SyncMaster,
    /// It copies the log of its master.
    Slave,
}

impl Value for Role {
    fn parse(text: &str) -> Result<Role, String> {
        match text.to_ascii_lowercase().as_str() {
            "async_master" => Ok(Role::AsyncMaster),
            "sync_master" => Ok(Role::SyncMaster),
            "slave" => Ok(Role::Slave),
            _ => {
                Err(format!("{text:?} is none of \"async_master\", \"sync_master\" and \"slave\""))
            }
        }
    }

    fn show(&self) -> String {
        match self {
            Role::AsyncMaster => "async_master".to_owned(),
            Role::SyncMaster => "sync_master".to_owned(),
            Role::Slave => "slave".to_owned(),
        }
    }
}

/// Several paths or addresses, separated by `;` or `,`, or one URL, which may have these characters.
pub(super) struct List;

impl Format<Vec<String>> for List {
    fn parse(text: &str) -> Result<Vec<String>, String> {
        if ringmq_addresses::is_url(text) {
            return Ok(vec![text.trim().to_owned()]);
        }
        Ok(ringmq_addresses::split(text).map(str::to_owned).collect())
    }

    fn show(list: &Vec<String>) -> String {
        list.join(";")
    }
}

impl Format<Vec<PathBuf>> for List {
    fn parse(text: &str) -> Result<Vec<PathBuf>, String> {
        if text.contains(":/") {
            return Err(format!("{text:?} has a colon between paths: separate them by `;`"));
        }
        let paths = text.split([';', ',']).map(str::trim).filter(|path| !path.is_empty());
        Ok(paths.map(PathBuf::from).collect())
    }

    fn show(list: &Vec<PathBuf>) -> String {
        list.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(";")
    }
}
