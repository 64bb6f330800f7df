//! Changes of topics and groups: durable at the home shard, then on every shard, then acknowledged.
//!
//! A shard stages a change when it appends it and applies it when it is durable. So a crash can
//! never give an id that another shard or a member knows to another topic or group. Other shards
//! get a change only after it is durable at the home shard.
//!
//! At startup each shard reports its registry version and digest. If they differ from the home
//! shard's, because the shard missed changes or lost some to corruption, it receives the full
//! registry. It makes the missing entries durable as snapshot slices, and only then does the home
//! shard serve topic and group requests. Only a tombstone deletes something this way, since
//! the home shard may itself have lost entries. A home shard with an empty log, as after a lost
//! disk, first copies the registry of the shard with the newest version.

use crate::context::ShardContext;
use crate::context::checks::PERM_WRITE;
use crate::context::deferred::DeferredStep;
use crate::definition::TopicOrGroupDefinition;
use crate::interface::{Action, Outbox};
use crate::peer::{
    DefinitionOrigin, FullRegistry, GroupSettings, PeerMessage, RegistryChange, RegistryOp,
    TopicSettings,
};
use crate::request::{ReplyTo, RequestError, RequestResult, push_frame, request_error};
use crate::route::{TopicChange, UserChange};
use crate::state::records as state;
use crate::state::registry::MetadataRegistry;
use crate::state::snapshot::SnapshotSlice;
use crate::topics::closing::EmptyQueueReports;
use crate::topics::deletions::PeerBrokerDeletions;
use ringmq_access::UserDefinition;
use ringmq_schema::entries::{ENTRIES_BYTES_MAX, FieldEntries};
use ringmq_schema::error::Status;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::RecordKind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The home shard's tracking of registry changes on all shards.
#[derive(Debug)]
pub(crate) struct HomeShardRegistrySync {
    /// Durable version of each shard; `None`: it has not reported since the start.
    durable_versions: Vec<Option<u64>>,
    /// Last version that each shard has or was sent.
    sent_versions: Vec<u64>,
    /// Version at start. A shard that first confirms a lower one gets all topics and groups.
    startup_version: u64,
    /// Digest of all topics and groups at start.
    startup_digest: u64,
    is_synced: bool,
    /// Version and digest of each other shard, until a home shard with an empty log has chosen one.
    startup_reports: Option<BTreeMap<u16, (u64, u64)>>,
    /// Groups that were requested before all shards were in sync.
    deferred_groups: BTreeSet<String>,
    pending_by_version: BTreeMap<u64, PendingRegistryChange>,
    pub(crate) emptied: EmptyQueueReports,
    pub(super) deletions: PeerBrokerDeletions,
}

/// Makes registry changes on the home shard, and propagates them to the other shards.
#[derive(Debug)]
pub(crate) struct RegistryCoordinator {
    /// `Some` only on the home shard.
    pub(crate) home: Option<HomeShardRegistrySync>,
}

#[derive(Debug)]
struct PendingRegistryChange {
    reply_to: Option<ReplyTo>,
    topic: Option<TopicChange>,
    group: Option<String>,
    user: Option<UserChange>,
    /// The response frame, if the runtime built it.
    response: Option<Vec<u8>>,
    since_us: u64,
}

/// Target size of one record when a shard restores missing registry entries.
const SLICE_BYTES: usize = 16 << 10;
/// If a shard has not confirmed a change after this time, the request gets `NotReady`. The change
/// still proceeds.
pub(super) const CONFIRM_TIMEOUT_US: u64 = 5_000_000;

impl HomeShardRegistrySync {
    pub(crate) fn new(shards: u16, registry: &MetadataRegistry) -> HomeShardRegistrySync {
        HomeShardRegistrySync {
            durable_versions: vec![None; usize::from(shards)],
            sent_versions: vec![0; usize::from(shards)],
            startup_version: registry.version(),
            startup_digest: registry.digest(),
            is_synced: false,
            startup_reports: (registry.version() == 0).then(BTreeMap::new),
            deferred_groups: BTreeSet::new(),
            pending_by_version: BTreeMap::new(),
            emptied: EmptyQueueReports::new(),
            deletions: PeerBrokerDeletions::default(),
        }
    }

    /// The state for a slave, which makes no changes and queries no other shard.
    pub(crate) fn for_slave(shards: u16) -> HomeShardRegistrySync {
        HomeShardRegistrySync {
            is_synced: true,
            startup_reports: None,
            ..HomeShardRegistrySync::new(shards, &MetadataRegistry::default())
        }
    }

    /// Whether every shard has the registry that the home shard had at startup.
    pub(crate) fn are_shards_synced(&self) -> bool {
        self.is_synced
    }

    /// Whether every shard has all changes up to `version` durably: then none will ask for older
    /// ones.
    pub(crate) fn is_durable_on_all(&self, version: u64) -> bool {
        self.min_durable_version().is_some_and(|min_version| min_version >= version)
    }

    /// Keeps a group's name until the group can be created; at most `max` names.
    pub(crate) fn defer_group_creation(&mut self, name: String, max: usize) {
        if self.deferred_groups.len() < max {
            self.deferred_groups.insert(name);
        }
    }

    fn min_durable_version(&self) -> Option<u64> {
        self.durable_versions.iter().copied().min().flatten()
    }
}

impl RegistryCoordinator {
    /// Checks that changes can be made: this is the home shard, it can write, and all shards are in
    /// sync.
    pub(crate) fn check_can_change(&self, cx: &ShardContext) -> RequestResult {
        cx.check_can_write()?;
        self.check_shards_synced()
    }

    /// As [`RegistryCoordinator::check_can_change`], for changes that may free space on a full disk.
    pub(crate) fn check_can_change_on_full_disk(&self, cx: &ShardContext) -> RequestResult {
        cx.check_can_write_cleanup()?;
        self.check_shards_synced()
    }

    /// Checks that this is the home shard and that all shards are in sync with it.
    pub(super) fn check_shards_synced(&self) -> RequestResult {
        match &self.home {
            None => {
                let text = "topics and groups are changed on the home shard only";
                Err(RequestError { shard: HOME_SHARD, ..request_error(Status::WrongShard, text) })
            }
            Some(home) if !home.are_shards_synced() => {
                let text = "the broker is starting: not all shards have all topics yet";
                Err(request_error(Status::NotReady, text).with_retry_after_ms(100))
            }
            Some(_) => Ok(()),
        }
    }

    /// Checks that every shard has this topic or group, which exists here: the client will use it
    /// on all of them.
    pub(crate) fn check_confirmed_by_all_shards(&self, name: &str) -> RequestResult {
        let concerns = |pending: &PendingRegistryChange| {
            pending.group.as_deref() == Some(name)
                || pending.topic.as_ref().is_some_and(|topic| topic.settings.name == name)
        };
        let pending = self.home.as_ref().map(|home| &home.pending_by_version);
        if pending.is_some_and(|pending| pending.values().any(concerns)) {
            return Err(change_in_progress_error(name));
        }
        Ok(())
    }

    /// Makes a change on the home shard. `reply_to` gets its response when it is durable on all
    /// shards. A topic or group keeps its entries.
    pub(crate) fn submit_change(
        &mut self,
        cx: &mut ShardContext,
        origin: DefinitionOrigin,
        change: RegistryOp,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) {
        let entries = match &change {
            RegistryOp::Topic { id, .. } => cx.state.registry.topic(*id).map(|it| &it.entries),
            RegistryOp::Group { id, .. } => cx.state.registry.group(*id).map(|it| &it.entries),
            _ => None,
        };
        let entries = entries.cloned().unwrap_or_default();
        self.submit_with_entries(cx, origin, change, entries, reply_to, out);
    }

    /// Creates or changes a topic, unless the data format cannot hold its settings.
    pub(crate) fn define_topic(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
        definition: TopicOrGroupDefinition<TopicSettings>,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) -> RequestResult {
        let entries = definition.stored_entries();
        let TopicOrGroupDefinition { origin, settings, .. } = definition;
        let change = RegistryOp::Topic { id, settings };
        cx.check_format_holds(&change)?;
        self.submit_with_entries(cx, origin, change, entries, reply_to, out);
        Ok(())
    }

    /// Creates or changes a group, unless the data format cannot hold its settings.
    pub(crate) fn define_group(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
        name: &str,
        definition: TopicOrGroupDefinition<GroupSettings>,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) -> RequestResult {
        let entries = definition.stored_entries();
        let TopicOrGroupDefinition { origin, settings, .. } = definition;
        let change = RegistryOp::Group { id, name: name.to_owned(), settings };
        cx.check_format_holds(&change)?;
        self.submit_with_entries(cx, origin, change, entries, reply_to, out);
        Ok(())
    }

    /// Creates, changes or deletes a user.
    pub(crate) fn define_user(
        &mut self,
        cx: &mut ShardContext,
        name: &str,
        definition: UserDefinition,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) {
        let entries = definition.stored_entries();
        let UserDefinition { change_stamp: changed, user, .. } = definition;
        let origin = DefinitionOrigin {
            changed_stamp: changed,
            is_cluster_wide: true,
            ..DefinitionOrigin::default()
        };
        let change = RegistryOp::User { name: name.to_owned(), user };
        self.submit_with_entries(cx, origin, change, entries, reply_to, out);
    }

    fn submit_with_entries(
        &mut self,
        cx: &mut ShardContext,
        mut origin: DefinitionOrigin,
        change: RegistryOp,
        mut entries: FieldEntries,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        if entries.to_bytes().len() > ENTRIES_BYTES_MAX {
            // The entries that the whole object implies are newer than all of these.
            origin.changed_stamp = origin.changed_stamp.max(entries.max_stamp()).saturating_add(1);
            entries = FieldEntries::default();
        }
        let mut change = cx.state.registry.next_change(origin, change);
        change.entries = entries;
        let topic = topic_change_for_namesrv(cx, &change);
        let group = match &change.change {
            RegistryOp::Group { name, .. } => Some(name.clone()),
            _ => None,
        };
        let user = user_change(&change);
        let pending = PendingRegistryChange {
            reply_to,
            topic,
            group,
            user,
            response: None,
            since_us: now.mono_us,
        };
        if let Some(home) = &mut self.home {
            home.pending_by_version.insert(change.version, pending);
        }
        append_change(cx, change, out);
    }

    /// Sets the response frame of the change that was just submitted.
    pub(crate) fn set_response(&mut self, frame: Vec<u8>) {
        if let Some(mut last) =
            self.home.as_mut().and_then(|home| home.pending_by_version.last_entry())
        {
            last.get_mut().response = Some(frame);
        }
    }

    /// Handles a shard's startup report of its registry version and digest.
    pub(crate) fn handle_registry_report(
        &mut self,
        cx: &mut ShardContext,
        from: u16,
        version: u64,
        digest: u64,
        out: &mut Outbox,
    ) {
        if let Some(reports) = self.home.as_mut().and_then(|home| home.startup_reports.as_mut()) {
            reports.insert(from, (version, digest));
            if reports.len() + 1 == usize::from(cx.config.shards) {
                match reports.iter().map(|(shard, (version, _))| (*version, *shard)).max() {
                    Some((1.., newest)) => {
                        cx.send_to_shard(newest, PeerMessage::RegistryRequest, out)
                    }
                    _ => self.process_deferred_reports(cx, out),
                }
            }
            return;
        }
        // If another shard has a newer version, this home shard has lost those changes.
        if self.home.is_some() && version > cx.state.registry.version() {
            self.skip_lost_changes(cx, version, out);
        }
        let Some(home) = &self.home else { return };
        if (version, digest) == (home.startup_version, home.startup_digest) {
            return self.handle_registry_ack(cx, from, version, out);
        }
        let full_registry = Arc::new(cx.state.registry.full_copy());
        out.actions
            .push(Action::Peer { to: from, message: PeerMessage::RegistryFull(full_registry) });
    }

    /// Processes the deferred startup reports, once a home shard that began with an empty log has
    /// the newest registry of any shard.
    pub(crate) fn process_deferred_reports(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let Some(home) = &mut self.home else { return };
        let Some(reports) = home.startup_reports.take() else { return };
        home.startup_version = cx.state.registry.version();
        home.startup_digest = cx.state.registry.digest();
        if let Some(settings) = cx.state.registry.replica_set_settings() {
            out.actions.push(Action::Settings(Arc::clone(settings)));
        }
        for (shard, (version, digest)) in reports {
            self.handle_registry_report(cx, shard, version, digest, out);
        }
    }

    /// Skips the changes that the home shard lost to corruption. Their versions and ids are not
    /// reused, or other shards would mistake a lost topic's data for another topic's.
    fn skip_lost_changes(&mut self, cx: &mut ShardContext, version: u64, out: &mut Outbox) {
        let now = cx.now;
        if cx.log.failure().is_some() {
            return;
        }
        cx.state.registry.skip_lost_changes_to(version);
        let (version, last_topic, last_group) = cx.state.registry.snapshot_header();
        let head = SnapshotSlice::registry(version, last_topic, last_group);
        cx.log.append_state(RecordKind::Snapshot, head.payload(), true, now, out);
        let full_registry = Arc::new(cx.state.registry.full_copy());
        let Some(home) = &mut self.home else { return };
        home.startup_version = version;
        for (shard, done) in (0..).zip(&mut home.durable_versions) {
            if shard == HOME_SHARD {
                *done = done.map(|_| version);
            } else if done.take().is_some() {
                let message = PeerMessage::RegistryFull(Arc::clone(&full_registry));
                out.actions.push(Action::Peer { to: shard, message });
            }
        }
    }

    /// Records that a shard has all changes up to `version` durably. If it is the home shard, they
    /// can now be sent to the others.
    pub(crate) fn handle_registry_ack(
        &mut self,
        cx: &mut ShardContext,
        from: u16,
        version: u64,
        out: &mut Outbox,
    ) {
        let Some(home) = &mut self.home else { return };
        let Some(done) = home.durable_versions.get_mut(usize::from(from)) else { return };
        let before = *done;
        if before.is_none() && from != HOME_SHARD && version < home.startup_version {
            // The confirmed version is outdated: another shard has since reported a newer one.
            let full_registry = Arc::new(cx.state.registry.full_copy());
            out.actions
                .push(Action::Peer { to: from, message: PeerMessage::RegistryFull(full_registry) });
            return;
        }
        *done = Some(version.max(before.unwrap_or(0)));
        if before.is_none() {
            home.sent_versions[usize::from(from)] = version;
        }
        self.send_changes(cx, out);
        self.complete_changes(cx, out);
        let deferred = match &mut self.home {
            Some(home) if home.is_synced => std::mem::take(&mut home.deferred_groups),
            _ => return,
        };
        for name in deferred {
            self.ensure_group(cx, name, out);
        }
    }

    /// Sends the changes that are durable here to each shard that has reported and is behind.
    fn send_changes(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let Some(home) = &mut self.home else { return };
        let Some(durable) = home.durable_versions[usize::from(HOME_SHARD)] else { return };
        for shard in 0..home.durable_versions.len() {
            if shard == usize::from(HOME_SHARD) || home.durable_versions[shard].is_none() {
                continue;
            }
            let unsent = cx.state.registry.history_since(home.sent_versions[shard]);
            for change in unsent.iter().take_while(|change| change.version <= durable) {
                let message = PeerMessage::Registry(change.clone());
                out.actions.push(Action::Peer { to: shard as u16, message });
            }
            home.sent_versions[shard] = home.sent_versions[shard].max(durable);
        }
    }

    /// Sends every topic to the name servers.
    pub(crate) fn announce_topics_to_namesrv(&self, cx: &ShardContext, out: &mut Outbox) {
        if !self.home.as_ref().is_some_and(HomeShardRegistrySync::are_shards_synced) {
            return;
        }
        for topic in cx.state.registry.topics() {
            let settings = advertised_settings(cx, &topic.settings);
            let id = topic.id;
            let version = topic.version;
            out.actions.push(Action::Topic(TopicChange { id, version, settings, deleted: false }));
        }
    }

    fn complete_changes(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let Some(home) = &mut self.home else { return };
        let Some(min_version) = home.min_durable_version() else { return };
        if !home.is_synced && min_version >= home.startup_version {
            home.is_synced = true;
            if !cx.is_finalized() {
                // The directory may come from a format that stores no starts of groups.
                cx.await_repeated_start_reports();
            }
            self.announce_topics_to_namesrv(cx, out);
            announce_users_to_namesrv(cx, out);
        }
        let Some(home) = &mut self.home else { return };
        let mut completed = Vec::new();
        while let Some(entry) = home.pending_by_version.first_entry() {
            if *entry.key() > min_version {
                break;
            }
            let pending = entry.remove();
            if let Some(topic) = &pending.topic {
                out.actions.push(Action::Topic(topic.clone()));
            }
            if let Some(user) = &pending.user {
                out.actions.push(Action::User(user.clone()));
            }
            completed.push(pending);
        }
        for pending in completed {
            let Some(reply_to) = pending.reply_to else { continue };
            if let Some(frame) = pending.response {
                push_frame(reply_to.connection, &frame, out);
                continue;
            }
            match pending.topic {
                Some(topic) if !topic.deleted => {
                    cx.respond_with_topic(reply_to, topic.id, topic.version, &topic.settings, out);
                }
                _ => match pending.group {
                    Some(name) => cx.respond_with_group(reply_to, &name, out),
                    None => cx.respond_ok(reply_to, out),
                },
            }
        }
    }

    /// Fails requests whose change was not confirmed by all shards in time.
    pub(crate) fn time_out_unconfirmed_changes(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        self.expire_deletions(cx, out);
        let now = cx.now;
        let Some(home) = &mut self.home else { return };
        let is_timed_out = |pending: &&mut PendingRegistryChange| {
            now.mono_us > pending.since_us + CONFIRM_TIMEOUT_US
        };
        let timed_out: Vec<ReplyTo> = home
            .pending_by_version
            .values_mut()
            .filter(is_timed_out)
            .filter_map(|p| p.reply_to.take())
            .collect();
        for reply_to in timed_out {
            let text = "a shard of this broker has not confirmed the change yet; it is stored and \
                        will be completed: check again in a moment";
            cx.reject(reply_to, &request_error(Status::NotReady, text), out);
        }
    }
}

impl ShardContext {
    /// Checks that no change of this topic or group is in progress.
    pub(crate) fn check_no_change_in_progress(&self, name: &str) -> RequestResult {
        if !self.state.registry.is_change_in_progress(name) {
            return Ok(());
        }
        Err(change_in_progress_error(name))
    }
}

fn change_in_progress_error(name: &str) -> RequestError {
    let text = format!("{name} is being changed at this moment");
    request_error(Status::NotReady, text).with_retry_after_ms(20)
}

/// Sends every user to the name servers.
fn announce_users_to_namesrv(cx: &ShardContext, out: &mut Outbox) {
    let changes = cx.state.registry.accounts().changes_after_name("");
    out.actions.extend(changes.filter_map(|change| user_change(&change)).map(Action::User));
}

fn user_change(change: &RegistryChange) -> Option<UserChange> {
    let RegistryOp::User { name, user } = &change.change else { return None };
    Some(UserChange {
        name: name.clone(),
        changed_stamp: change.origin.changed_stamp,
        user: user.clone(),
        entries: change.entries.clone(),
    })
}

/// Returns what the name servers have to learn of a change before it is made.
fn topic_change_for_namesrv(cx: &ShardContext, change: &RegistryChange) -> Option<TopicChange> {
    let version = change.version;
    match &change.change {
        RegistryOp::Topic { id, settings } => Some(TopicChange {
            id: *id,
            version,
            settings: advertised_settings(cx, settings),
            deleted: false,
        }),
        RegistryOp::TopicDeleted { id } => {
            let settings = cx.state.registry.topic(*id)?.settings.clone();
            Some(TopicChange { id: *id, version, settings, deleted: true })
        }
        _ => None,
    }
}

/// Appends a change and stages it.
fn append_change(cx: &mut ShardContext, change: RegistryChange, out: &mut Outbox) {
    let step = DeferredStep::RegistryChangeDurable { version: change.version };
    append_change_with_step(cx, change, step, out);
}

fn append_change_with_step(
    cx: &mut ShardContext,
    change: RegistryChange,
    when_durable: DeferredStep,
    out: &mut Outbox,
) {
    let now = cx.now;
    let next_version = cx.state.registry.staged_version() + 1;
    assert_eq!(change.version, next_version, "changes are appended in the order of their versions");
    cx.trash_departing_queues(&change, out);
    let kind = match change.change {
        RegistryOp::Topic { .. } | RegistryOp::TopicDeleted { .. } => RecordKind::Topic,
        RegistryOp::Group { .. }
        | RegistryOp::GroupDeleted { .. }
        | RegistryOp::DeletedElsewhere { .. }
        | RegistryOp::BrokerDrained(_)
        | RegistryOp::ReplicaSetSettings(_)
        | RegistryOp::Function { .. }
        | RegistryOp::GroupStart(_)
        | RegistryOp::User { .. } => RecordKind::Group,
    };
    let end = cx.log.append_state(kind, &state::write_change(&change), true, now, out);
    cx.deferred.push(end, true, when_durable);
    if let RegistryOp::GroupStart(start) = &change.change {
        // Offsets change in the order of the log, so replay gives the same.
        cx.clear_offsets_if_requested(start, out);
    }
    cx.state.registry.stage(change);
}

/// Handles a change from the home shard, where it is already durable.
pub(crate) fn handle_registry_change(
    cx: &mut ShardContext,
    change: RegistryChange,
    out: &mut Outbox,
) {
    if cx.log.failure().is_some() {
        return;
    }
    if change.version == cx.state.registry.staged_version() + 1 {
        append_change(cx, change, out);
    }
}

/// Handles another shard's full registry, by making the entries that are missing here durable.
pub(crate) fn handle_full_registry(
    cx: &mut ShardContext,
    full_registry: Arc<FullRegistry>,
    out: &mut Outbox,
) {
    let now = cx.now;
    let version = cx.state.registry.version();
    if cx.log.failure().is_some()
        || cx.state.registry.has_staged()
        || version > full_registry.version
    {
        return;
    }
    if let Some(deletion) = cx.state.registry.first_missed_deletion(&full_registry) {
        // Deletions come first, because a new topic may have the name. Each keeps its version,
        // which names its entry in the trash on all shards.
        let (_, last_topic, last_group) = cx.state.registry.snapshot_header();
        let before = deletion.version - 1;
        let head = SnapshotSlice::registry(before, last_topic, last_group);
        cx.log.append_state(RecordKind::Snapshot, head.payload(), true, now, out);
        cx.state.registry.restore_header(before, last_topic, last_group);
        let step = DeferredStep::MissedDeletionDurable { version: deletion.version, full_registry };
        return append_change_with_step(cx, deletion, step, out);
    }
    let head = SnapshotSlice::registry(
        full_registry.version,
        full_registry.last_topic_id,
        full_registry.last_group_id,
    );
    let mut slices = vec![head];
    let mut slice = SnapshotSlice::changes();
    for change in cx.state.registry.missing_changes(&full_registry) {
        slice.add_change(change);
        if slice.payload().len() >= SLICE_BYTES {
            slices.push(std::mem::replace(&mut slice, SnapshotSlice::changes()));
        }
    }
    if !slice.is_empty() {
        slices.push(slice);
    }
    if slices.len() == 1 && version == full_registry.version {
        // Nothing is missing on this shard.
        return cx.send_to_shard(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
    }
    if cx.config.shard == HOME_SHARD {
        // The version comes last, so that a crash in between makes the shard request the registry
        // again.
        slices.rotate_left(1);
    }
    for change in cx.state.registry.missing_changes(&full_registry).collect::<Vec<_>>() {
        cx.trash_departing_queues(change, out);
    }
    let mut end = 0;
    for slice in &slices {
        end = cx.log.append_state(RecordKind::Snapshot, slice.payload(), true, now, out);
    }
    // No snapshot may begin after these records and before they take effect: it would lack them.
    cx.state.registry.begin_restoring();
    cx.deferred.push(end, true, DeferredStep::FullRegistryDurable(full_registry));
}

/// Settings as clients see them: a drained broker accepts only messages of fixed and compacted
/// topics.
fn advertised_settings(cx: &ShardContext, settings: &TopicSettings) -> TopicSettings {
    let is_drained = cx.state.registry.is_drained() && !settings.ignores_drain();
    let permission =
        if is_drained { settings.permission & !PERM_WRITE } else { settings.permission };
    TopicSettings { permission, ..settings.clone() }
}
