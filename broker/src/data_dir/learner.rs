//! The file `learner.toml`, which marks a data directory as a learner's, and says how to reach the
//! first site. A promotion needs that, and has no settings of its own.
//!
//! Invariants:
//! - the file exists before `ringmq.toml` does, and until a promotion has ended;
//! - only a learner starts with it, and a learner never starts in a directory without it: a controller
//!   may count on a replica's directory, and would take a learner's for a replica's;
//! - no broker starts once it records a promotion.

use super::DataDir;
use super::promotion_report::PromotionReport;
use crate::config::{BrokerConfig, BrokerRole, KEYS};
use crate::directory::{create_private_dir, replace_file};
use anyhow::{Context, anyhow, bail};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

pub(crate) const LEARNER_FILE: &str = "learner.toml";
/// The settings with which a learner reaches the first site.
const CONNECTION_KEYS: [&str; 11] = [
    "cluster",
    "broker",
    "master",
    "namesrv",
    "namesrv_url",
    "namesrv_url_timeout",
    "tls_cert",
    "tls_key",
    "tls_ca",
    "tls_client_ca",
    "cluster_key_file",
];

/// The content of `learner.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LearnerFile {
    /// Addresses of the replicas that the name servers listed last.
    pub(crate) replicas: BTreeSet<String>,
    /// Those of [`CONNECTION_KEYS`] that differ from their defaults.
    pub(crate) settings: BTreeMap<String, String>,
    /// A promotion has begun, with this result.
    pub(crate) promotion: Option<PromotionReport>,
}

impl LearnerFile {
    /// Fails if a broker must not start in its directory with its configured role.
    pub(crate) fn check_role(config: &BrokerConfig) -> anyhow::Result<()> {
        let dir = config.data_dir.display();
        let file = LearnerFile::read(&config.data_dir.join(LEARNER_FILE))?;
        match (file, config.role == BrokerRole::Learner) {
            (Some(file), _) if file.promotion.is_some() => bail!(
                "the promotion of {dir} was interrupted: repeat `ringmq log promote {dir} \
                 --accept-loss`"
            ),
            (Some(_), false) => bail!(
                "{dir} is a learner's data directory: start this broker with `role = \"learner\"`. If \
                 the first site is lost, run `ringmq log promote {dir}` first"
            ),
            (None, true) if DataDir::exists(&config.data_dir) => bail!(
                "{dir} is the data directory of a master or a slave, and its replica set may count on \
                 it: keep it, and give the learner an empty directory"
            ),
            _ => Ok(()),
        }
    }

    /// Marks a new directory as a learner's.
    pub(crate) fn create(config: &BrokerConfig) -> anyhow::Result<()> {
        create_private_dir(&config.data_dir)?;
        let file = LearnerFile { settings: connection_settings(config), ..Default::default() };
        file.write(&config.data_dir)
    }

    /// Stores a running learner's settings, and the replicas if any are known.
    pub(crate) fn update(config: &BrokerConfig, replicas: BTreeSet<String>) -> anyhow::Result<()> {
        let path = config.data_dir.join(LEARNER_FILE);
        let stored =
            LearnerFile::read(&path)?.with_context(|| format!("{} is gone", path.display()))?;
        let mut next = LearnerFile { settings: connection_settings(config), ..stored.clone() };
        if !replicas.is_empty() {
            next.replicas = replicas;
        }
        if next == stored { Ok(()) } else { next.write(&config.data_dir) }
    }

    /// `None`: there is no such file.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Option<LearnerFile>> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        toml::from_str(&text).map(Some).with_context(|| format!("{} is corrupt", path.display()))
    }

    pub(crate) fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let text = toml::to_string(self).context("cannot write the learner's state as TOML")?;
        replace_file(&data_dir.join(LEARNER_FILE), &text)
    }

    /// The default settings, with those that reach the first site.
    pub(crate) fn connection_config(&self) -> anyhow::Result<BrokerConfig> {
        let mut config = BrokerConfig::default();
        for key in KEYS {
            if let Some(value) = self.settings.get(key.name) {
                (key.set)(&mut config, value).map_err(|why| anyhow!("{}: {why}", key.name))?;
            }
        }
        Ok(config)
    }
}

fn connection_settings(config: &BrokerConfig) -> BTreeMap<String, String> {
    let mut config = config.clone();
    let BrokerConfig { tls_cert, tls_key, tls_ca, tls_client_ca, cluster_key_file, .. } =
        &mut config;
    // A promotion may run in another directory. The value `system` is no file.
    let paths = [tls_cert, tls_key, tls_ca, tls_client_ca, cluster_key_file].into_iter().flatten();
    for path in paths.filter(|path| path.as_os_str() != "system") {
        if let Ok(absolute) = std::path::absolute(&path) {
            *path = absolute;
        }
    }
    let defaults = BrokerConfig::default();
    let keys = KEYS.iter().filter(|key| CONNECTION_KEYS.contains(&key.name));
    let keys = keys.filter(|key| (key.show)(&config) != (key.show)(&defaults));
    keys.map(|key| (key.name.to_owned(), (key.show)(&config))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::DataDirOwner;

    fn config(dir: &Path, role: BrokerRole) -> BrokerConfig {
        BrokerConfig { data_dir: dir.to_owned(), role, ..BrokerConfig::default() }
    }

    #[test]
    fn only_a_learner_starts_in_a_learners_directory_and_in_no_other() {
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
        let (learners, replicas) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let check = |dir: &Path, role| LearnerFile::check_role(&config(dir, role));
        let error = |dir: &Path, role| check(dir, role).unwrap_err().to_string();
        check(learners.path(), BrokerRole::Learner).unwrap();
        LearnerFile::create(&config(learners.path(), BrokerRole::Learner)).unwrap();
        for dir in [&learners, &replicas] {
            DataDir::open(dir.path(), owner, 1, None).unwrap();
        }
        check(learners.path(), BrokerRole::Learner).unwrap();
        assert!(error(replicas.path(), BrokerRole::Learner).contains("an empty directory"));
        for role in
            [BrokerRole::Auto, BrokerRole::AsyncMaster, BrokerRole::SyncMaster, BrokerRole::Slave]
        {
            check(replicas.path(), role).unwrap();
            assert!(error(learners.path(), role).contains("ringmq log promote"));
        }
    }

    #[test]
    fn the_file_keeps_the_last_known_replicas_and_settings_that_work_from_anywhere() {
        let dir = tempfile::tempdir().unwrap();
        let mut learner = config(dir.path(), BrokerRole::Learner);
        LearnerFile::create(&learner).unwrap();
        LearnerFile::update(&learner, ["a:1".to_owned()].into()).unwrap();
        learner.namesrv = vec!["n:1".to_owned(), "n:2".to_owned()];
        (learner.tls_key, learner.tls_ca) = (Some("key.pem".into()), Some("system".into()));
        LearnerFile::update(&learner, BTreeSet::new()).unwrap();
        let file = LearnerFile::read(&dir.path().join(LEARNER_FILE)).unwrap().unwrap();
        let stored = file.connection_config().unwrap();
        assert_eq!(Vec::from_iter(&file.replicas), ["a:1"]);
        assert_eq!((stored.namesrv, stored.tls_ca), (learner.namesrv, learner.tls_ca));
        assert!(stored.tls_key.unwrap().is_absolute());
        assert!(CONNECTION_KEYS.iter().all(|name| KEYS.iter().any(|key| key.name == *name)));
    }
}
