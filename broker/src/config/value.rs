//! Values of settings that only the broker has.

use crate::sys::runtime::choice::RuntimePreference;
use ringmq_core::{FlushMode, ReplicationMode};
use ringmq_service::settings::{SettingFormat, SettingValue};
use std::path::PathBuf;

/// Text format of the flush mode: `sync` or `async`.
pub(super) struct FlushModeTextFormat;

impl SettingFormat<FlushMode> for FlushModeTextFormat {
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

impl SettingValue for RuntimePreference {
    fn parse(text: &str) -> Result<RuntimePreference, String> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(RuntimePreference::Auto),
            "io_uring" => Ok(RuntimePreference::IoUring),
            "portable" => Ok(RuntimePreference::Portable),
            _ => Err(format!("{text:?} is none of \"auto\", \"io_uring\" and \"portable\"")),
        }
    }

    fn show(&self) -> String {
        match self {
            RuntimePreference::Auto => "auto".to_owned(),
            RuntimePreference::IoUring => "io_uring".to_owned(),
            RuntimePreference::Portable => "portable".to_owned(),
        }
    }
}

/// A setting that is `on` or `off`, such as access control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnOff {
    /// Disabled. For access control: all requests are allowed.
    Off,
    /// Enabled. For access control: clients must authenticate, and ACLs authorize their requests.
    On,
}

impl SettingValue for OnOff {
    fn parse(text: &str) -> Result<OnOff, String> {
        match text.to_ascii_lowercase().as_str() {
            "off" => Ok(OnOff::Off),
            "on" => Ok(OnOff::On),
            _ => Err(format!("{text:?} is neither \"on\" nor \"off\"")),
        }
    }

    fn show(&self) -> String {
        match self {
            OnOff::Off => "off".to_owned(),
            OnOff::On => "on".to_owned(),
        }
    }
}

/// A broker's role in its replica set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerRole {
    /// The replica set decides. As a master, the broker waits for its in-sync slaves, and needs
    /// `min_in_sync` replicas once a slave has been in sync.
    Auto,
    /// A master that acknowledges messages without waiting for its slaves.
    AsyncMaster,
    /// A master that needs `min_in_sync` replicas from its first message on.
    SyncMaster,
    /// A slave, which replicates its master's log.
    Slave,
    /// A learner, which replicates its master's log at a second site, and is never elected.
    Learner,
}

impl BrokerRole {
    /// How a master in this role replicates.
    pub(crate) fn replication_mode(self) -> ReplicationMode {
        match self {
            BrokerRole::AsyncMaster => ReplicationMode::Async,
            BrokerRole::SyncMaster => ReplicationMode::Sync,
            BrokerRole::Auto | BrokerRole::Slave | BrokerRole::Learner => ReplicationMode::Auto,
        }
    }
}

impl SettingValue for BrokerRole {
    fn parse(text: &str) -> Result<BrokerRole, String> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(BrokerRole::Auto),
            "async_master" => Ok(BrokerRole::AsyncMaster),
            "sync_master" => Ok(BrokerRole::SyncMaster),
            "slave" => Ok(BrokerRole::Slave),
            "learner" => Ok(BrokerRole::Learner),
            _ => Err(format!(
                "{text:?} is none of \"auto\", \"async_master\", \"sync_master\", \"slave\" and \
                 \"learner\""
            )),
        }
    }

    fn show(&self) -> String {
        match self {
            BrokerRole::Auto => "auto".to_owned(),
            BrokerRole::AsyncMaster => "async_master".to_owned(),
            BrokerRole::SyncMaster => "sync_master".to_owned(),
            BrokerRole::Slave => "slave".to_owned(),
            BrokerRole::Learner => "learner".to_owned(),
        }
    }
}

/// Text format of a list: paths or addresses, separated by `;` or `,`, or one URL, which may have
/// these characters.
pub(super) struct ListSettingTextFormat;

impl SettingFormat<Vec<String>> for ListSettingTextFormat {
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

impl SettingFormat<Vec<PathBuf>> for ListSettingTextFormat {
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
