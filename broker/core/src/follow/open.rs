//! Opens the log of a slave, and first completes a truncation that an earlier start began.

use crate::config::{ShardConfig, ShardMetrics};
use crate::follow::append::ReplicatedWriteQueue;
use crate::follow::apply::ApplyQueue;
use crate::follow::learner::LearnerProgress;
use crate::follow::promise::{EpochPromise, GrantedLease};
use crate::follow::readers::ReadOnlyShard;
use crate::follow::transit::TransitDelay;
use crate::follow::{MasterLinkState, MasterProgress, SlaveShard};
use crate::interface::{LogFiles, Memory, Now};
use crate::log::error::OpenError;
use crate::log::recovery::{RecoveredSlaveLog, recover_slave_log, replay_staging_ring};
use crate::log::replica_page::{LearnerCheckpoint, ReplicaPageFile};
use crate::position::LogPosition;
use crate::replicate::repair_reads::RepairReadsForReplicas;
use crate::replicate::truncate::finish_truncation;
use crate::shard::open::check_config;
use ringmq_schema::build::FrameBuilder;
use std::collections::VecDeque;

impl SlaveShard {
    /// Recovers the log from its files. Nothing is replicated before [`Input::MasterConnected`].
    ///
    /// [`Input::MasterConnected`]: crate::Input::MasterConnected
    pub fn open(
        config: ShardConfig,
        memory: Box<dyn Memory>,
        files: &mut dyn LogFiles,
        now: Now,
    ) -> Result<SlaveShard, OpenError> {
        check_config(&config)?;
        let mut page = ReplicaPageFile::open(files, config.log_id, config.replication.replica_id)?;
        let unreplayed_bytes = replay_staging_ring(&config, files)?;
        let has_crashed = page.exists && page.page.is_master;
        let truncated_bytes = finish_truncation(&mut page, files)?;
        let RecoveredSlaveLog {
            segments,
            end,
            epoch,
            epoch_key,
            torn_bytes,
            has_torn_tail,
            has_clean_end,
            last_hole_record: last_hole,
        } = recover_slave_log(&config, files, &page.page)?;
        let end = LogPosition(end);
        // All of it was synced, and from here on every unit is the master's.
        let was_master = std::mem::replace(&mut page.page.is_master, false);
        let has_lost_end = page.page.durable.max(page.page.watermark) > end;
        page.page.durable = end;
        // A watermark beyond the end stays: it tells elections that this disk has lost messages.
        let page_watermark = page.page.watermark.min(end);
        page.page.epochs.truncate(end);
        page.page.has_only_learners = false;
        let is_learner = config.replication.is_learner;
        if !is_learner || segments.is_empty() || page.page.learner.complete_end > end {
            page.page.learner = LearnerCheckpoint::default();
        }
        let learner = is_learner.then(|| LearnerProgress::new(page.page.learner, now));
        page.store(files)?;
        let promised = page.page.promised_epoch;
        // Before this start it may have granted a lease to its master.
        let acknowledged_us = if page.exists && !was_master { now.mono_us } else { 0 };
        let promises = EpochPromise {
            epoch_being_written: promised,
            durable_epoch: promised,
            accepts_data_loss: false,
        };
        // A former master has no reliable watermark, so its whole log is replayed. Its indexes make
        // that cheap.
        let until = if was_master { end } else { page_watermark };
        let mut readers =
            ReadOnlyShard::open(config.clone(), memory, files, &page.page, until, now)?;
        readers.block_reads_until_hole_record(LogPosition(last_hole));
        if has_lost_end {
            readers.block_reads_until_caught_up();
        }
        let torn_bytes = torn_bytes + unreplayed_bytes;
        let metrics = ShardMetrics {
            torn_bytes,
            unreplayed_bytes,
            truncated_bytes,
            ..ShardMetrics::default()
        };
        Ok(SlaveShard {
            config,
            now,
            opened_us: now.mono_us,
            page,
            page_in_flight: false,
            page_dirty: false,
            page_positions: [(end, page_watermark); 2],
            page_due_us: 0,
            promises,
            learner,
            has_crashed,
            has_torn_tail,
            has_clean_end,
            may_truncate_in_place: false,
            catch_up_to: None,
            served_us: now.mono_us,
            disk_has_space: true,
            transit: TransitDelay::default(),
            lease: GrantedLease::since(acknowledged_us),
            segments,
            segment_retry_us: None,
            segment_failure: None,
            received_end: end,
            epoch,
            recovered_epoch: epoch_key,
            writes: ReplicatedWriteQueue::new(end),
            apply_queue: ApplyQueue::default(),
            readers,
            holes: VecDeque::new(),
            punches: VecDeque::new(),
            master_start: None,
            link: MasterLinkState::Disconnected,
            master: MasterProgress::default(),
            caught_up_us: now.mono_us,
            last_step_us: now.mono_us,
            responses_since_confirmed: 0,
            is_in_doubt: !was_master,
            doubt_ends_at: None,
            correlation: 0,
            next_read: 0,
            repair_reads: RepairReadsForReplicas::default(),
            frames: FrameBuilder::new(),
            metrics,
            failed: None,
            stopping: false,
            stopped: false,
        })
    }
}
