//! Makes groups cluster-wide: records since when they consume their topics, and merges these start
//! times from other brokers. A broker that a group has never read begins it as of that time.
//!
//! Invariants:
//! - a group that has begun, committed or popped in a topic gets a start there. A report that the
//!   home shard drops is repeated by the next round of `lag.rs`;
//! - a group has a start in its retry topic only if its consumers read that topic;
//! - a group without a start stays on the brokers where it was created on first use;
//! - only a user's request deletes offsets, never a peer.

use crate::context::ShardContext;
use crate::groups::admin::find_group;
use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, GroupSettings, GroupStartTime, PeerMessage, RegistryOp};
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use crate::state::registry::{MetadataRegistry, RegisteredGroup};
use crate::state::start_offsets::topic_name_hash;
use crate::state::tombstones::stamp_ms;
use crate::topics::changes::RegistryCoordinator;
use crate::topics::definitions::MergeOutcome;
use ringmq_schema::admin::{self, DeleteOffsets};
use ringmq_schema::error::Status;
use ringmq_schema::limits::SINCE_FIRST_MESSAGE;
use ringmq_schema::names;
use ringmq_schema::placement::{HOME_SHARD, shard_of_group};
use std::sync::Arc;

/// Maximum number of start times that wait for the disk. Every change of the registry searches
/// them.
const STAGED_MAX: usize = 128;
/// A start by another broker's clock counts as this much earlier.
const CLOCK_MARGIN_MS: u64 = 1000;
/// Within this time, the rounds of `lag.rs` repeat a report.
const REPEAT_US: u64 = 3_000_000;

impl ShardContext {
    /// Notes that the next round reports starts that could not be recorded so far.
    pub(crate) fn await_repeated_start_reports(&mut self) {
        self.catch_up.start_offsets_due_us = self.now.mono_us + REPEAT_US;
    }

    /// Whether other brokers can read the starts of all groups here, so that this one may retire.
    pub(crate) fn are_all_start_times_stored(&self) -> bool {
        self.now.mono_us >= self.catch_up.start_offsets_due_us
            && self.state.registry.staged_starts().next().is_none()
    }

    /// Whether a group consumes a topic on some broker.
    pub(super) fn has_group_start_time(&self, group: u32, topic: u32) -> bool {
        let registry = &self.state.registry;
        registry.topic(topic).is_some_and(|it| {
            registry.group_starts().started_at_ms(group, &it.settings.name).is_some()
        })
    }

    /// How long ago a group's start in a topic is, if a client says `requested_ms`. A recorded start
    /// wins over the first message, and over the group's declaration.
    pub(super) fn start_age_ms(&self, group: u32, topic: &str, requested_ms: u64) -> u64 {
        let registry = &self.state.registry;
        let age_ms = |at_ms: i64| self.now.wall_ms.saturating_sub(at_ms).max(0) as u64;
        let Some(start) = registry.group_starts().get(group, topic) else {
            let origin = registry.group(group).map(|it| it.origin).filter(|it| it.is_declared);
            let declared = origin.map(|it| stamp_ms(it.created_stamp));
            return declared.map_or(0, |at_ms| age_ms(at_ms) + CLOCK_MARGIN_MS).max(requested_ms);
        };
        // After a deletion of its offsets, the group starts as its consumer says.
        let Some(at_ms) = start.consume_from_ms else { return requested_ms };
        let recorded_ms = match age_ms(at_ms) {
            // A new group begins on all brokers at once, and must not get earlier messages on some.
            age_ms @ ..CLOCK_MARGIN_MS => age_ms,
            age_ms => age_ms + CLOCK_MARGIN_MS,
        };
        if requested_ms == SINCE_FIRST_MESSAGE {
            recorded_ms
        } else {
            recorded_ms.max(requested_ms)
        }
    }

    /// Requests that a start time be recorded for a group that consumes this topic here, unless it
    /// has one.
    #[cold]
    pub(crate) fn request_start_time_record(&mut self, group: u32, topic: u32, out: &mut Outbox) {
        if !self.has_group_start_time(group, topic)
            && let Some(topic) = self.state.registry.topic(topic)
        {
            self.request_start_time_by_name(group, &topic.settings.name.clone(), out);
        }
    }

    /// Like `request_start_time_record`, for a topic that may not exist yet.
    pub(super) fn request_start_time_by_name(&mut self, group: u32, topic: &str, out: &mut Outbox) {
        let registry = &self.state.registry;
        let known = registry.group_starts().get(group, topic);
        if known.is_none_or(|known| known.consume_from_ms.is_none())
            && !self.role.is_slave()
            && let Some(group) = registry.group(group)
        {
            let start = start_without_time(
                group,
                topic,
                known.map_or(0, |known| known.offset_deletion_epoch),
            );
            let shard = shard_of_group(&group.name, self.config.shards);
            self.send_to_shard(shard, PeerMessage::GroupStarted(Box::new(start)), out);
        }
    }
}

impl RegistryCoordinator {
    /// Handles the report of a group's start. It reaches the group's shard without a time, and then
    /// the home shard with it.
    pub(crate) fn handle_group_started(
        &mut self,
        cx: &mut ShardContext,
        mut start: Box<GroupStartTime>,
        out: &mut Outbox,
    ) {
        if start.consume_from_ms.is_some() {
            if self.merge_start_time(cx, *start, out) == MergeOutcome::Deferred {
                cx.await_repeated_start_reports();
            }
            return;
        }
        // Only groups that start at the last message have a time. It is on the clock of pops.
        let began_ms =
            cx.state.start_offsets.started_at_ms(start.group, topic_name_hash(&start.topic));
        let ahead_ms = cx.state.pops.now_ms(cx.now).saturating_sub(cx.now.wall_ms).max(0);
        start.consume_from_ms = Some(began_ms.unwrap_or(0).saturating_sub(ahead_ms).max(0));
        cx.send_to_shard(HOME_SHARD, PeerMessage::GroupStarted(start), out);
    }

    /// Merges another broker's start time for this incarnation of a group. A missing group is
    /// created first.
    pub(crate) fn merge_peer_start(
        &mut self,
        cx: &mut ShardContext,
        theirs: &admin::GroupStart<'_>,
        life: u64,
        out: &mut Outbox,
    ) -> MergeOutcome {
        let name = theirs.group();
        let registry = &cx.state.registry;
        let group = registry.group_named(name);
        let is_deleted = registry.tombstones().last_deleted_incarnation(true, name) >= Some(life)
            && group.is_none_or(|group| group.origin.created_stamp != life);
        if is_deleted || names::check_group(name).and(names::check_topic(theirs.topic())).is_err() {
            return MergeOutcome::Unchanged;
        }
        if registry.is_change_in_progress(name) {
            return MergeOutcome::Deferred;
        }
        let Some(group) = group else {
            if cx.check_group_fits(name).is_err() {
                return MergeOutcome::Declined;
            }
            let origin = DefinitionOrigin { created_stamp: life, ..DefinitionOrigin::default() };
            let is_added =
                self.try_create_group(cx, name.to_owned(), GroupSettings::default(), origin, out);
            return if is_added { MergeOutcome::Changed } else { MergeOutcome::Deferred };
        };
        // The other clock may be ahead, and whatever is stored here from now on is after the start.
        let at_ms = theirs.at_ms().map(|at_ms| at_ms.min(cx.now.wall_ms).max(0));
        let start = GroupStartTime {
            consume_from_ms: at_ms,
            ..start_without_time(group, theirs.topic(), theirs.epoch())
        };
        self.merge_start_time(cx, start, out)
    }

    fn merge_start_time(
        &mut self,
        cx: &mut ShardContext,
        start: GroupStartTime,
        out: &mut Outbox,
    ) -> MergeOutcome {
        assert_eq!(start.offsets_cleared_topic, 0, "only a user's request deletes offsets");
        let registry = &cx.state.registry;
        // A deletion that is in flight would take the known start with it.
        if registry.is_change_in_progress(&start.group_name)
            || registry.is_change_in_progress(&start.topic)
        {
            return MergeOutcome::Deferred;
        }
        let known = newest_start(registry, start.group, &start.topic);
        if registry.group(start.group).is_none() || known.is_some_and(|it| !start.supersedes(it)) {
            return MergeOutcome::Unchanged;
        }
        if self.check_can_change(cx).is_err() || registry.staged_starts().count() >= STAGED_MAX {
            return MergeOutcome::Deferred;
        }
        self.submit_change(
            cx,
            DefinitionOrigin::default(),
            RegistryOp::GroupStart(Arc::new(start)),
            None,
            out,
        );
        MergeOutcome::Changed
    }

    /// Serves `DeleteOffsets`.
    pub(crate) fn delete_offsets(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<DeleteOffsets<'_>>(table)?;
        let topic = request.topic();
        names::check_topic(topic).map_err(|e| request_error(Status::BadName, e.to_string()))?;
        self.check_can_change_on_full_disk(cx)?;
        cx.check_no_change_in_progress(request.group())?;
        let group = find_group(cx, request.group())?;
        let registry = &cx.state.registry;
        let known = newest_start(registry, group.id, topic);
        let cleared_topic = registry.topic_named(topic).map_or(0, |topic| topic.id);
        if known.is_none() && cleared_topic == 0 {
            // Arbitrary names must not fill the registry.
            cx.respond_ok(reply_to, out);
            return Ok(());
        }
        let epoch = known.map_or(0, |known| known.offset_deletion_epoch).saturating_add(1);
        let cleared_by = cx.requesting_user();
        let start = GroupStartTime {
            offsets_cleared_topic: cleared_topic,
            cleared_by,
            ..start_without_time(group, topic, epoch)
        };
        self.submit_change(
            cx,
            DefinitionOrigin::default(),
            RegistryOp::GroupStart(Arc::new(start)),
            Some(reply_to),
            out,
        );
        Ok(())
    }
}

fn start_without_time(group: &RegisteredGroup, topic: &str, epoch: u64) -> GroupStartTime {
    GroupStartTime {
        group: group.id,
        group_name: group.name.clone(),
        topic: topic.to_owned(),
        offset_deletion_epoch: epoch,
        consume_from_ms: None,
        offsets_cleared_topic: 0,
        cleared_by: None,
    }
}

/// The start that applies once all staged changes are durable.
fn newest_start<'a>(
    registry: &'a MetadataRegistry,
    group: u32,
    topic: &str,
) -> Option<&'a GroupStartTime> {
    let staged = registry.staged_starts().filter(|it| it.group == group && it.topic == topic);
    staged.last().or_else(|| registry.group_starts().get(group, topic))
}
