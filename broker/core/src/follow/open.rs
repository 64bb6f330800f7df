//! Opens the log of a slave, and first ends a cut that an earlier start began.

use crate::config::{Figures, ShardConfig};
use crate::follow::pass::Passing;
use crate::follow::promise::Promises;
use crate::follow::readers::Readers;
use crate::follow::take::Writes;
use crate::follow::{Follower, Heard, Link};
use crate::log::error::OpenError;
use crate::log::recovery::{Copied, recover_copy, replay_ring};
use crate::log::replica_page::PageFile;
use crate::position::LogPosition;
use crate::replicate::cut::finish_cut;
use crate::replicate::ranges::Ranges;
use crate::seam::{LogFiles, Memory, Now};
use crate::shard::open::check_config;
use ringmq_schema::build::FrameBuilder;
use std::collections::VecDeque;

impl<M: Memory> Follower<M> {
    /// Recovers the log from its files. Nothing is copied before [`Input::Linked`].
    ///
    /// [`Input::Linked`]: crate::Input::Linked
    #[inline(never)] // So that crates share one instance.
    pub fn open(
        config: ShardConfig,
        memory: M,
        files: &mut dyn LogFiles,
        now: Now,
    ) -> Result<Follower<M>, OpenError> {
        check_config(&config)?;
        let ids = (config.log_id, config.replication.replica_id);
        let mut page = PageFile::open(files, ids)?;
        let unreplayed_bytes = replay_ring(&config, files)?;
        let has_crashed = page.exists && page.page.leads;
        let cut_bytes = finish_cut(&mut page, files)?;
        let Copied { segments, end, epoch, torn_bytes, has_torn_tail, last_hole } =
            recover_copy(&config, files, &page.page)?;
        let end = LogPosition(end);
        // All of it was synced, and from here on every unit is the master's.
        let has_led = std::mem::replace(&mut page.page.leads, false);
        let has_lost_end = page.page.durable.max(page.page.watermark) > end;
        page.page.durable = end;
        // A watermark beyond the end stays: it tells elections that this disk has lost messages.
        let page_watermark = page.page.watermark.min(end);
        page.page.epochs.cut(end);
        page.store(files)?;
        let promised = page.page.promised;
        // Before this start it may have granted a lease to its master.
        let acknowledged_us = if page.exists && !has_led { now.mono_us } else { 0 };
        let promises = Promises { under_way: promised, durable: promised, may_lose: false };
        // A broker that led says nothing of what others have. Its indexes make reading it all cheap.
        let until = if has_led { end } else { page_watermark };
        let mut readers = Readers::open(config.clone(), memory, files, (&page.page, until), now)?;
        readers.await_hole(LogPosition(last_hole));
        if has_lost_end {
            readers.await_master();
        }
        let torn_bytes = torn_bytes + unreplayed_bytes;
        let figures = Figures { torn_bytes, cut_bytes, ..Figures::default() };
        Ok(Follower {
            config,
            now,
            opened_us: now.mono_us,
            page,
            page_under_way: false,
            page_owed: false,
            page_says: [(end, page_watermark); 2],
            page_due_us: 0,
            promises,
            has_crashed,
            has_torn_tail,
            catch_up_to: None,
            served_us: now.mono_us,
            disk_has_room: true,
            acknowledged_us,
            segments,
            segment_retry_us: None,
            segment_failure: None,
            next: end,
            epoch,
            writes: Writes::new(end),
            passing: Passing::new(),
            readers,
            holes: VecDeque::new(),
            punches: VecDeque::new(),
            first: None,
            link: Link::Away,
            heard: Heard::default(),
            whole_us: now.mono_us,
            last_step_us: now.mono_us,
            answers: 0,
            is_in_doubt: !has_led,
            sure_from: None,
            correlation: 0,
            next_read: 0,
            ranges: Ranges::default(),
            frames: FrameBuilder::new(),
            figures,
            failed: None,
            stopping: false,
            stopped: false,
        })
    }
}
