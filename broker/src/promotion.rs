//! Promotes a stopped learner: makes its directory what a restore for replica 0 would have made.
//!
//! Invariants:
//! - nothing changes before the result is durable in `learner.toml`. From then on no broker starts
//!   there, and a repetition carries out that same result;
//! - the last step renames that file to `promoted.toml`, so a later repetition changes nothing.

use crate::caught_up;
use crate::control::learner::{FirstSiteStatus, probe_first_site};
use crate::data_dir::learner::{LEARNER_FILE, LearnerFile};
use crate::data_dir::promotion_report::{PromotedShard, PromotionReport, QueueHandover};
use crate::data_dir::{
    DataDirIdentity, IDENTITY, LOCK, lock, parse_identity, parse_log_ids, write_identity,
};
use crate::directory::sync_directory;
use crate::disk::recovery::{RecoveryFiles, remove_replica_page};
use crate::disk::removal::remove_if_exists;
use crate::shard_dirs::{ShardPlacement, shard_dir_name};
use anyhow::{Context, bail};
use ringmq_core::offline::{RecentMoves, ShardPromotion};
use ringmq_core::{LogPosition, ShardConfig};
use ringmq_schema::placement::HOME_SHARD;
use ringmq_service::tls::{PeerDialer, ServerTls};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

const PROMOTED_FILE: &str = "promoted.toml";

/// The promotion of a learner's directory. It holds the locks of that directory.
#[derive(Debug)]
pub struct LearnerPromotion {
    /// What the directory has afterwards.
    pub report: PromotionReport,
    /// Slaves of the replica set that respond.
    pub running_slaves: Vec<String>,
    /// The other known replicas, each with the reason why it does not count as running.
    pub unreachable_replicas: Vec<String>,
    /// `None`: the directory is promoted.
    remaining: Option<RemainingPromotion>,
}

#[derive(Debug)]
struct RemainingPromotion {
    path: PathBuf,
    identity: DataDirIdentity,
    file: LearnerFile,
    _locks: Vec<File>,
}

impl LearnerPromotion {
    /// Reads the directory at `path`, and fails if its master still responds. Changes no log.
    pub fn plan(path: &Path) -> anyhow::Result<LearnerPromotion> {
        let path =
            fs::canonicalize(path).with_context(|| format!("cannot find {}", path.display()))?;
        let learner_file = path.join(LEARNER_FILE);
        if !learner_file.exists() {
            return LearnerPromotion::read_finished(&path);
        }
        let mut locks = vec![lock(&path)?];
        let file = LearnerFile::read(&learner_file)?.context("another promotion has just ended")?;
        let identity_file = path.join(IDENTITY);
        let text = fs::read_to_string(&identity_file)
            .with_context(|| format!("cannot read {}", identity_file.display()))?;
        let identity = parse_identity(&text, &identity_file)?;
        let log_ids = parse_log_ids(&identity, &identity_file)?;
        locks.extend(ShardPlacement::new(&path, &[])?.open(identity.shards)?);
        let report = match &file.promotion {
            Some(begun) => begun.clone(),
            None => read_shards(&path, &identity, &log_ids)?,
        };
        let first_site = probe(&file).with_context(|| {
            format!(
                "cannot tell whether the master still runs: correct the settings in {}",
                learner_file.display()
            )
        })?;
        if let Some(master) = first_site.master {
            bail!(
                "the master of replica set {} still responds at {master}, and a promotion would make \
                 a second one. To give up the first site, stop its brokers first",
                identity.broker
            );
        }
        if let Some(refusal) = first_site.refusal {
            bail!(
                "a server that may be the master of replica set {} responds at {refusal}. Stop it, or \
                 correct the keys that {} names",
                identity.broker,
                learner_file.display()
            );
        }
        Ok(LearnerPromotion {
            report,
            running_slaves: first_site.slaves,
            unreachable_replicas: first_site.unreachable,
            remaining: Some(RemainingPromotion { path, identity, file, _locks: locks }),
        })
    }

    fn read_finished(path: &Path) -> anyhow::Result<LearnerPromotion> {
        let Some(report) =
            LearnerFile::read(&path.join(PROMOTED_FILE))?.and_then(|it| it.promotion)
        else {
            bail!(
                "{} is not the data directory of a learner: it has no {LEARNER_FILE}. A slave becomes \
                 the master with `ringmq cluster promote` or `ringmq cluster failover`",
                path.display()
            );
        };
        if path.join(LOCK).exists() {
            bail!(
                "{} is not the data directory of a learner any more: it was promoted, and a broker has \
                 run there since",
                path.display()
            );
        }
        Ok(LearnerPromotion {
            report,
            running_slaves: Vec::new(),
            unreachable_replicas: Vec::new(),
            remaining: None,
        })
    }

    /// Whether an earlier promotion of the directory has ended, so that nothing is left to do.
    pub fn is_finished(&self) -> bool {
        self.remaining.is_none()
    }

    /// Carries out the promotion. After a failure, it can be planned and carried out again.
    pub fn apply(&mut self) -> anyhow::Result<()> {
        let Some(RemainingPromotion { path, identity, file, _locks }) = self.remaining.take()
        else {
            return Ok(());
        };
        LearnerFile { promotion: Some(self.report.clone()), ..file }.write(&path)?;
        for PromotedShard { shard, end, .. } in &self.report.shards {
            let dir = path.join(shard_dir_name(*shard));
            ShardPromotion::truncate(&mut RecoveryFiles::open(dir.clone())?, LogPosition(*end))?;
            remove_replica_page(&dir)?;
        }
        write_identity(&path, &DataDirIdentity { broker_id: 0, ..identity })?;
        // Without a lock file, a broker knows that its log is restored.
        for file in [caught_up::FILE_NAME, LOCK].map(|name| path.join(name)) {
            remove_if_exists(&file).with_context(|| format!("cannot remove {}", file.display()))?;
        }
        sync_directory(&path)?;
        fs::rename(path.join(LEARNER_FILE), path.join(PROMOTED_FILE))
            .with_context(|| format!("cannot rename {LEARNER_FILE} in {}", path.display()))?;
        sync_directory(&path)
    }
}

fn read_shards(
    path: &Path,
    identity: &DataDirIdentity,
    log_ids: &[u64],
) -> anyhow::Result<PromotionReport> {
    let mut shards = Vec::new();
    let mut moves = RecentMoves::default();
    let mut home = None;
    for (shard, log_id) in (0..).zip(log_ids) {
        let config = ShardConfig::new(shard, identity.shards, *log_id);
        let files = &mut RecoveryFiles::open(path.join(shard_dir_name(shard)))?;
        let mut plan = match ShardPromotion::plan(&config, files) {
            Ok(plan) => plan,
            Err(error) => bail!(
                "shard {shard} cannot be promoted: {error}. Start the learner until it has caught \
                 up. If the first site is lost, restore a backup"
            ),
        };
        let home = *home.get_or_insert(plan);
        let mut partial_change_ms = None;
        if shard == HOME_SHARD {
            moves = plan.recent_moves(&config, files)?;
        } else {
            partial_change_ms = plan.end_before_change_unknown_to_home(&home, &config, files)?;
        }
        shards.push(PromotedShard {
            shard,
            complete_until_ms: plan.checkpoint.complete_until_ms,
            newest_record_ms: plan.newest_record_ms,
            last_contact_ms: plan.checkpoint.contact_ms,
            lag_bytes: plan.checkpoint.lag_bytes,
            partial_change_ms,
            end: plan.end.0,
        });
    }
    let handover = |(target, last_step_ms)| QueueHandover { target, last_step_ms };
    Ok(PromotionReport {
        broker: identity.broker.clone(),
        complete_until_ms: shards.iter().map(|it| it.complete_until_ms).min().unwrap_or(0),
        moves_since_ms: moves.since_ms,
        moves: moves.last_step_ms.into_iter().map(handover).collect(),
        shards,
    })
}

fn probe(file: &LearnerFile) -> anyhow::Result<FirstSiteStatus> {
    let config = file.connection_config()?;
    let dial = PeerDialer::new(ServerTls::load(config.tls_files())?)
        .with_credentials(config.cluster_key_credentials()?);
    probe_first_site(config, &dial, &file.replicas)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{BrokerConfig, BrokerRole};
    use crate::data_dir::{DataDir, DataDirOwner};
    use crate::disk::names::file_name;
    use crate::disk::recovery::{read_replica_page, write_replica_page};
    use ringmq_core::replicate::page::ReplicaPage;

    /// The directory of learner 7, whose two shards have two segments and a page each.
    fn learner_directory(path: &Path) -> BrokerConfig {
        let config = BrokerConfig {
            data_dir: path.to_owned(),
            role: BrokerRole::Learner,
            ..BrokerConfig::default()
        };
        LearnerFile::create(&config).unwrap();
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 7 };
        let data_dir = DataDir::open(path, owner, 2, None).unwrap();
        for dir in [0, 1].map(|shard| data_dir.shard_path(shard)) {
            write_replica_page(&dir, 1, &ReplicaPage::default().encode(1)).unwrap();
            for base in [0, 8192] {
                fs::write(dir.join(file_name(base)), [1; 8192]).unwrap();
            }
        }
        config
    }

    #[test]
    fn an_incomplete_sync_and_another_directory_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let error = || LearnerPromotion::plan(dir.path()).unwrap_err().to_string();
        assert!(error().contains("not the data directory of a learner"), "{}", error());
        learner_directory(dir.path());
        assert!(error().contains("initial sync is incomplete"), "{}", error());
    }

    #[test]
    fn an_interrupted_promotion_lets_no_broker_start_and_is_repeated_with_its_first_result() {
        let dir = tempfile::tempdir().unwrap();
        let learner = learner_directory(dir.path());
        let master = BrokerConfig { role: BrokerRole::SyncMaster, ..learner.clone() };
        let shard = |shard| PromotedShard {
            shard,
            complete_until_ms: 5,
            newest_record_ms: None,
            last_contact_ms: 6,
            lag_bytes: 0,
            partial_change_ms: None,
            end: 4096,
        };
        let report = PromotionReport {
            broker: "b".to_owned(),
            complete_until_ms: 5,
            moves_since_ms: Some(1),
            moves: vec![QueueHandover { target: "other".to_owned(), last_step_ms: 2 }],
            shards: vec![shard(0), shard(1)],
        };
        let file = LearnerFile::read(&dir.path().join(LEARNER_FILE)).unwrap().unwrap();
        LearnerFile { promotion: Some(report.clone()), ..file }.write(dir.path()).unwrap();
        // The new identity cannot be written, which comes after the shards.
        let obstacle = dir.path().join("ringmq.toml.new");
        fs::create_dir(&obstacle).unwrap();
        LearnerPromotion::plan(dir.path()).unwrap().apply().unwrap_err();
        for config in [&learner, &master] {
            let error = LearnerFile::check_role(config).unwrap_err().to_string();
            assert!(error.contains("was interrupted"), "{error}");
        }
        fs::remove_dir(&obstacle).unwrap();
        for is_finished in [false, true] {
            let mut promotion = LearnerPromotion::plan(dir.path()).unwrap();
            assert_eq!((promotion.is_finished(), &promotion.report), (is_finished, &report));
            promotion.apply().unwrap();
            assert!(!dir.path().join(LOCK).exists());
        }
        LearnerFile::check_role(&master).unwrap();
        LearnerFile::check_role(&learner).unwrap_err();
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
        let last = DataDir::open(dir.path(), owner, 2, None).unwrap().shard_path(1);
        assert_eq!(fs::read(last.join(file_name(0))).unwrap(), [[1; 4096], [0; 4096]].concat());
        let error = LearnerPromotion::plan(dir.path()).unwrap_err().to_string();
        assert!(error.contains("has run there since"), "{error}");
        assert!(!last.join(file_name(8192)).exists() && read_replica_page(&last).is_none());
    }
}
