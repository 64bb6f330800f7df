//! Topics and groups, by id and by name.
//!
//! Invariants:
//! - versions count up by one; each change applies exactly once and in order on every shard;
//! - a change is *staged* when it is appended and *applied* when it is durable. Until then nothing
//!   may use its id: a crash could give the id to another topic or group while other shards have
//!   data under it;
//! - an id is never assigned twice, not after a deletion and not by another copy of the log (see
//!   `id_base`). So everything under an id belongs to that one topic or group.

mod repair;

use crate::definition::TopicOrGroupDefinition;
use crate::peer::{
    DefinitionOrigin, GroupSettings, GroupStartTime, QueueId, RegistryChange, RegistryOp,
    TopicSettings,
};
use crate::settings::ReplicaSetSettings;
use crate::state::accounts::UserAccounts;
use crate::state::functions::FunctionRegistry;
use crate::state::group_starts::GroupStartTimes;
use crate::state::splits::GroupSplits;
use crate::state::tombstones::Tombstones;
use crate::topic_moves::TopicMoves;
use ringmq_schema::entries::FieldEntries;
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::record::RecordHeader;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// An existing topic.
#[derive(Debug, Clone)]
pub(crate) struct RegisteredTopic {
    pub(crate) id: u32,
    /// Version of its last change.
    pub(crate) version: u64,
    pub(crate) origin: DefinitionOrigin,
    pub(crate) settings: TopicSettings,
    /// As in its record: read them through `definition`.
    pub(crate) entries: FieldEntries,
}

impl RegisteredTopic {
    fn new(change: &RegistryChange, id: u32, settings: &TopicSettings) -> RegisteredTopic {
        let RegistryChange { version, origin, .. } = *change;
        RegisteredTopic {
            id,
            version,
            origin,
            settings: settings.clone(),
            entries: change.entries.clone(),
        }
    }

    pub(crate) fn definition(&self) -> TopicOrGroupDefinition<TopicSettings> {
        TopicOrGroupDefinition::from_stored(
            self.origin,
            self.settings.clone(),
            self.entries.clone(),
        )
    }
}

/// An existing consumer group.
#[derive(Debug, Clone)]
pub(crate) struct RegisteredGroup {
    pub(crate) id: u32,
    pub(crate) version: u64,
    pub(crate) origin: DefinitionOrigin,
    pub(crate) name: String,
    pub(crate) settings: GroupSettings,
    /// As in its record: read them through `definition`.
    pub(crate) entries: FieldEntries,
}

impl RegisteredGroup {
    pub(crate) fn new(
        change: &RegistryChange,
        id: u32,
        name: &str,
        settings: &GroupSettings,
    ) -> RegisteredGroup {
        let RegistryChange { version, origin, .. } = *change;
        let entries = change.entries.clone();
        RegisteredGroup {
            id,
            version,
            origin,
            name: name.to_owned(),
            settings: settings.clone(),
            entries,
        }
    }

    pub(crate) fn definition(&self) -> TopicOrGroupDefinition<GroupSettings> {
        TopicOrGroupDefinition::from_stored(
            self.origin,
            self.settings.clone(),
            self.entries.clone(),
        )
    }
}

/// A shard's copy of the broker's metadata: topics, groups, users, functions and settings.
#[derive(Debug, Default)]
pub(crate) struct MetadataRegistry {
    version: u64,
    last_topic_id: u32,
    last_group_id: u32,
    /// Ids assigned by this incarnation of the broker are above this one.
    id_base: u32,
    /// Changes that were appended but are not durable yet, in order.
    not_yet_durable: VecDeque<RegistryChange>,
    topics: BTreeMap<u32, RegisteredTopic>,
    topic_ids: BTreeMap<String, u32>,
    /// The version of each topic's last change, with its id.
    topic_versions: BTreeSet<(u64, u32)>,
    /// Total number of queues of all topics.
    queue_count: u64,
    /// Topics with queues that are being closed.
    topics_closing_queues: BTreeSet<u32>,
    /// Topics with queue moves in progress.
    topics_moving_queues: BTreeSet<u32>,
    groups: BTreeMap<u32, RegisteredGroup>,
    group_ids: BTreeMap<String, u32>,
    splits: GroupSplits,
    /// All changes after the snapshot that was replayed, for shards that are behind. Only on the
    /// home shard.
    history: Option<Vec<RegistryChange>>,
    /// Version of the last change that drained the broker or ended that, and whether it is drained;
    /// 0: there was none.
    drained: (u64, bool),
    /// The settings of the replica set, and the version of their last change.
    settings: Option<(u64, Arc<ReplicaSetSettings>)>,
    accounts: UserAccounts,
    functions: FunctionRegistry,
    starts: GroupStartTimes,
    /// Tombstones of topics and groups. Only the home shard consults them; the others keep them in
    /// case its disk is lost.
    tombstones: Tombstones,
    /// See [`MetadataRegistry::begin_restoring`].
    is_restoring: bool,
    /// Ids of topics whose creation may be lost to corruption.
    lost_topic_ids: Vec<RangeInclusive<u32>>,
}

impl MetadataRegistry {
    pub(crate) fn new(keep_history: bool, id_base: u32) -> MetadataRegistry {
        MetadataRegistry {
            history: keep_history.then(Vec::new),
            id_base,
            ..MetadataRegistry::default()
        }
    }

    /// Begins a new incarnation of the broker, whose ids are above this one.
    pub(crate) fn set_id_base(&mut self, id_base: u32) {
        self.id_base = id_base;
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn topic(&self, id: u32) -> Option<&RegisteredTopic> {
        self.topics.get(&id)
    }

    pub(crate) fn topic_named(&self, name: &str) -> Option<&RegisteredTopic> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    pub(crate) fn topics(&self) -> impl ExactSizeIterator<Item = &RegisteredTopic> {
        self.topics.values()
    }

    /// Topics with this id and above, sorted by id.
    pub(crate) fn topics_from(&self, id: u32) -> impl Iterator<Item = &RegisteredTopic> {
        self.topics.range(id..).map(|(_, topic)| topic)
    }

    pub(crate) fn topics_with_prefix(
        &self,
        prefix: &str,
    ) -> impl Iterator<Item = &RegisteredTopic> {
        let prefix = prefix.to_owned();
        self.topic_ids
            .range(prefix.clone()..)
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .filter_map(|(_, id)| self.topics.get(id))
    }

    pub(crate) fn group(&self, id: u32) -> Option<&RegisteredGroup> {
        self.groups.get(&id)
    }

    pub(crate) fn group_named(&self, name: &str) -> Option<&RegisteredGroup> {
        self.groups.get(self.group_ids.get(name)?)
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = &RegisteredGroup> {
        self.groups.values()
    }

    /// The version and the last assigned topic and group ids. A snapshot begins with them.
    pub(crate) fn snapshot_header(&self) -> (u64, u32, u32) {
        (self.version, self.last_topic_id, self.last_group_id)
    }

    /// Restores the header of a snapshot; its topics and groups follow.
    pub(crate) fn restore_header(&mut self, version: u64, last_topic: u32, last_group: u32) {
        self.version = version;
        self.last_topic_id = self.last_topic_id.max(last_topic);
        self.last_group_id = self.last_group_id.max(last_group);
        if let Some(history) = &mut self.history {
            history.clear();
        }
    }

    /// Restores a topic, group or other registry entry from a snapshot.
    pub(crate) fn restore(&mut self, change: &RegistryChange) {
        let version = change.version;
        match &change.change {
            // Changed while the snapshot was written: the newer one stays.
            RegistryOp::Topic { id, .. }
                if self.topics.get(id).is_some_and(|t| t.version > version) => {}
            RegistryOp::Topic { id, settings } => {
                self.put_topic(RegisteredTopic::new(change, *id, settings));
            }
            RegistryOp::Group { id, .. }
                if self.groups.get(id).is_some_and(|g| g.version > version) => {}
            RegistryOp::Group { id, name, settings } => {
                self.put_group(RegisteredGroup::new(change, *id, name, settings));
            }
            RegistryOp::BrokerDrained(is_drained) if self.drained.0 < version => {
                self.drained = (version, *is_drained);
            }
            RegistryOp::ReplicaSetSettings(new)
                if self.replica_set_settings().is_some_and(|s| s.version > new.version) => {}
            RegistryOp::ReplicaSetSettings(new) => self.settings = Some((version, Arc::clone(new))),
            RegistryOp::DeletedElsewhere { is_group, name } => {
                self.add_tombstone(change, *is_group, name)
            }
            RegistryOp::User { name, user } => self.accounts.apply_if_newer(change, name, user),
            RegistryOp::Function { name, .. } => self.functions.apply_if_newer(name, change),
            RegistryOp::GroupStart(start) => self.starts.apply_if_newer(version, start),
            RegistryOp::TopicDeleted { .. }
            | RegistryOp::GroupDeleted { .. }
            | RegistryOp::BrokerDrained(_) => {}
        }
    }

    /// The user accounts.
    pub(crate) fn accounts(&self) -> &UserAccounts {
        &self.accounts
    }

    /// See [`UserAccounts::take_permission_revoked`].
    pub(crate) fn take_permission_revoked(&mut self) -> bool {
        self.accounts.take_permission_revoked()
    }

    /// Whether a change of any user is appended but not yet durable.
    pub(crate) fn has_staged_user(&self) -> bool {
        self.not_yet_durable.iter().any(|staged| matches!(staged.change, RegistryOp::User { .. }))
    }

    /// Filter functions.
    pub(crate) fn functions(&self) -> &FunctionRegistry {
        &self.functions
    }

    /// Whether a change of any function is appended but not yet durable.
    pub(crate) fn has_staged_function(&self) -> bool {
        self.not_yet_durable
            .iter()
            .any(|staged| matches!(staged.change, RegistryOp::Function { .. }))
    }

    pub(crate) fn group_starts(&self) -> &GroupStartTimes {
        &self.starts
    }

    /// The group starts that are not durable yet, in order.
    pub(crate) fn staged_starts(&self) -> impl Iterator<Item = &GroupStartTime> {
        self.not_yet_durable.iter().filter_map(|staged| match &staged.change {
            RegistryOp::GroupStart(start) => Some(&**start),
            _ => None,
        })
    }

    /// Whether the broker accepts no messages and no new topics.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.1
    }

    /// The settings of the replica set, if the log has any.
    pub(crate) fn replica_set_settings(&self) -> Option<&Arc<ReplicaSetSettings>> {
        self.settings.as_ref().map(|(_, settings)| settings)
    }

    /// The settings of the replica set, including changes that are not yet durable.
    pub(crate) fn staged_settings(&self) -> Option<&Arc<ReplicaSetSettings>> {
        let staged = self.not_yet_durable.iter().rev().find_map(|staged| match &staged.change {
            RegistryOp::ReplicaSetSettings(settings) => Some(settings),
            _ => None,
        });
        staged.or(self.replica_set_settings())
    }

    /// The last changes of the broker as a whole: whether it is drained, and its settings.
    pub(crate) fn drain_and_settings_changes(&self) -> impl Iterator<Item = RegistryChange> {
        let (version, is_drained) = self.drained;
        let drained = (version > 0).then_some((version, RegistryOp::BrokerDrained(is_drained)));
        let settings = self
            .settings
            .clone()
            .map(|(at, settings)| (at, RegistryOp::ReplicaSetSettings(settings)));
        let origin = DefinitionOrigin::default();
        let all = drained.into_iter().chain(settings);
        all.map(move |(version, change)| RegistryChange::new(version, origin, change))
    }

    /// The total number of queues if a topic were created or altered with these settings.
    pub(crate) fn queue_count_with(&self, settings: &TopicSettings) -> u64 {
        let replaced = self.topic_named(&settings.name).map_or(0, |it| queue_count(&it.settings));
        self.queue_count - replaced + queue_count(settings)
    }

    fn put_topic(&mut self, topic: RegisteredTopic) {
        match topic.settings.moves().next() {
            None => self.topics_moving_queues.remove(&topic.id),
            Some(_) => self.topics_moving_queues.insert(topic.id),
        };
        match topic.settings.first_closing_queue {
            0 => self.topics_closing_queues.remove(&topic.id),
            _ => self.topics_closing_queues.insert(topic.id),
        };
        self.topic_ids.insert(topic.settings.name.clone(), topic.id);
        if let Some(earlier) = self.topics.get(&topic.id) {
            self.topic_versions.remove(&(earlier.version, earlier.id));
            self.queue_count -= queue_count(&earlier.settings);
        }
        self.queue_count += queue_count(&topic.settings);
        self.topic_versions.insert((topic.version, topic.id));
        self.topics.insert(topic.id, topic);
    }

    fn put_group(&mut self, group: RegisteredGroup) {
        self.splits.update(group.id, group.settings.split.as_ref(), group.version);
        self.group_ids.insert(group.name.clone(), group.id);
        self.groups.insert(group.id, group);
    }

    pub(crate) fn splits(&self) -> &GroupSplits {
        &self.splits
    }

    /// Topics with queues that are being closed.
    pub(crate) fn topics_with_closing_queues(&self) -> impl Iterator<Item = &RegisteredTopic> {
        self.topics_closing_queues.iter().filter_map(|id| self.topics.get(id))
    }

    /// Topics with queue moves in progress.
    pub(crate) fn moving_topics(&self) -> impl Iterator<Item = &RegisteredTopic> {
        self.topics_moving_queues.iter().filter_map(|id| self.topics.get(id))
    }

    pub(crate) fn moves(&self, topic: u32) -> Option<&Arc<TopicMoves>> {
        self.topic(topic)?.settings.moves.as_ref()
    }

    /// The moves of a topic as the change with this version finds them. The changes before it need not
    /// be durable yet.
    pub(crate) fn moves_before(&self, topic: u32, version: u64) -> Option<&TopicMoves> {
        let mut earlier = self.not_yet_durable.iter().rev().filter(|it| it.version < version);
        let staged = earlier.find_map(|it| match &it.change {
            RegistryOp::Topic { id, settings } if *id == topic => Some(settings),
            _ => None,
        });
        staged.or_else(|| self.topic(topic).map(|it| &it.settings))?.moves.as_deref()
    }

    /// See [`TopicSettings::is_queue_closed_by_move`].
    pub(crate) fn is_queue_closed_by_move(&self, id: QueueId) -> bool {
        self.moves(id.topic).is_some_and(|moves| moves.is_closed(id.queue))
    }

    /// The places that a client needs to translate these local queue numbers into queue names.
    pub(crate) fn queue_places(
        &self,
        topic: u32,
        numbers: impl Iterator<Item = u32>,
    ) -> QueuePlaces {
        self.moves(topic).map(|it| it.places.subset_for(&it.broker, numbers)).unwrap_or_default()
    }

    /// The broker in a queue's name, if queues of its topic have moved, and its id there.
    pub(crate) fn queue_name(&self, id: QueueId) -> (Option<Arc<str>>, u32) {
        let name = self.topic(id.topic).and_then(|topic| topic.settings.moved_queue_name(id.queue));
        name.map_or((None, id.queue), |(broker, queue)| (Some(broker), queue))
    }

    /// Whether this broker must deliver a delayed message: its topic exists, and no move has handed
    /// it over.
    pub(crate) fn should_deliver_timer(&self, timer: &RecordHeader) -> bool {
        let is_handed_over = |moves: &TopicMoves| {
            moves.has_handed_over_timer(timer.queue.get(), timer.deliver_ms.get())
        };
        self.topic(timer.topic.get())
            .is_some_and(|it| !it.settings.moves.as_deref().is_some_and(is_handed_over))
    }

    /// Records a tombstone for other brokers. A deletion without a stamp is skipped, because its
    /// expiry is unknown.
    fn add_tombstone(&mut self, change: &RegistryChange, is_group: bool, name: &str) {
        if change.origin.changed_stamp > 0 {
            self.tombstones.add(change.version, is_group, name, change.origin);
        }
    }

    pub(crate) fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    pub(crate) fn tombstones_mut(&mut self) -> &mut Tombstones {
        &mut self.tombstones
    }

    /// Returns the topics, groups and deletions that changed after `version`, in the order of their
    /// last changes; at most `max` of them.
    pub(crate) fn changes_since(&self, version: u64, max: usize) -> Vec<RegistryChange> {
        if version >= self.version {
            return Vec::new();
        }
        enum ChangedEntry<'a> {
            Topic(u32),
            Group(u32),
            Tombstone,
            Start,
            User(&'a str),
            Function(&'a RegistryChange),
            Settings,
        }
        let topics = self.topic_versions.range((version + 1, 0)..).take(max);
        let topics = topics.map(|(version, id)| (*version, ChangedEntry::Topic(*id)));
        let groups =
            self.groups.values().map(|group| (group.version, ChangedEntry::Group(group.id)));
        let tombstones = self.tombstones.changes_since(version).take(max);
        let tombstones = tombstones.map(|change| (change.version, ChangedEntry::Tombstone));
        let starts = self.starts.changes_since(version).filter_map(|it| self.with_group_origin(it));
        let starts = starts.take(max).map(|change| (change.version, ChangedEntry::Start));
        let users = self
            .accounts
            .names_changed_since(version)
            .map(|(at, name)| (at, ChangedEntry::User(name)));
        let functions = self.functions.changes().map(|it| (it.version, ChangedEntry::Function(it)));
        let settings = self.settings.iter().filter(|(_, it)| !it.cluster.is_empty());
        let settings = settings.map(|(at, _)| (*at, ChangedEntry::Settings));
        let changed = topics
            .chain(groups)
            .chain(functions)
            .chain(settings)
            .filter(|(changed, _)| *changed > version);
        let mut candidates: Vec<_> = changed.chain(tombstones).chain(starts).chain(users).collect();
        if candidates.len() > max {
            candidates.select_nth_unstable_by_key(max, |(version, _)| *version);
            candidates.truncate(max);
        }
        candidates.sort_unstable_by_key(|(version, _)| *version);
        let changes = candidates.into_iter().filter_map(|(version, changed)| match changed {
            ChangedEntry::Topic(id) => self.topics_after(id - 1).next(),
            ChangedEntry::Group(id) => self.groups_after(id - 1).next(),
            ChangedEntry::Tombstone => self.tombstones.changes_since(version - 1).next(),
            ChangedEntry::Start => {
                self.with_group_origin(self.starts.changes_since(version - 1).next()?)
            }
            ChangedEntry::Function(change) => Some(change.clone()),
            ChangedEntry::Settings => self.drain_and_settings_changes().last(),
            ChangedEntry::User(name) => self.accounts.last_change(name),
        });
        changes.collect()
    }

    /// Adds the group's origin to a group start: other brokers must know which incarnation of the
    /// group it belongs to.
    fn with_group_origin(&self, change: RegistryChange) -> Option<RegistryChange> {
        let RegistryOp::GroupStart(start) = &change.change else { return None };
        Some(RegistryChange { origin: self.group(start.group)?.origin, ..change })
    }

    /// Topics after this id, as changes.
    pub(crate) fn topics_after(&self, id: u32) -> impl Iterator<Item = RegistryChange> {
        self.topics.range(id.saturating_add(1)..).map(|(id, topic)| RegistryChange {
            version: topic.version,
            origin: topic.origin,
            entries: topic.entries.clone(),
            change: RegistryOp::Topic { id: *id, settings: topic.settings.clone() },
        })
    }

    /// Groups after this id, as changes.
    pub(crate) fn groups_after(&self, id: u32) -> impl Iterator<Item = RegistryChange> {
        self.groups.range(id.saturating_add(1)..).map(|(id, group)| RegistryChange {
            version: group.version,
            origin: group.origin,
            entries: group.entries.clone(),
            change: RegistryOp::Group {
                id: *id,
                name: group.name.clone(),
                settings: group.settings.clone(),
            },
        })
    }

    /// Sets the version of the next change, which may have been used before.
    pub(crate) fn set_next_version(&mut self, version: u64) {
        self.version = version.saturating_sub(1);
    }

    /// Skips the changes up to `version`, which are lost to corruption. Their content is unknown,
    /// and their ids are not reused.
    pub(crate) fn skip_lost_changes_to(&mut self, version: u64) {
        let lost = version.saturating_sub(self.version) as u32;
        if lost > 0 {
            // Each lost change assigned at most one id, in an earlier incarnation of the broker.
            let last = self.last_topic_id.max(self.id_base).saturating_add(lost);
            self.lost_topic_ids.push(self.last_topic_id + 1..=last);
            self.last_topic_id = last;
            self.last_group_id = self.last_group_id.max(self.id_base).saturating_add(lost);
        }
        self.version = self.version.max(version);
    }

    /// Whether any change is not yet durable.
    pub(crate) fn has_staged(&self) -> bool {
        !self.not_yet_durable.is_empty() || self.is_restoring
    }

    /// Returns a change with the next version. Only for the home shard.
    pub(crate) fn next_change(
        &self,
        origin: DefinitionOrigin,
        change: RegistryOp,
    ) -> RegistryChange {
        RegistryChange::new(self.staged_version() + 1, origin, change)
    }

    /// Version of the last change that was appended.
    pub(crate) fn staged_version(&self) -> u64 {
        self.version + self.not_yet_durable.len() as u64
    }

    /// Keeps a change until it is durable.
    pub(crate) fn stage(&mut self, change: RegistryChange) {
        assert_eq!(change.version, self.staged_version() + 1, "changes are taken in order");
        match &change.change {
            RegistryOp::Topic { id, .. } => self.last_topic_id = self.last_topic_id.max(*id),
            RegistryOp::Group { id, .. } => self.last_group_id = self.last_group_id.max(*id),
            RegistryOp::TopicDeleted { .. }
            | RegistryOp::GroupDeleted { .. }
            | RegistryOp::DeletedElsewhere { .. }
            | RegistryOp::BrokerDrained(_)
            | RegistryOp::ReplicaSetSettings(_)
            | RegistryOp::Function { .. }
            | RegistryOp::GroupStart(_)
            | RegistryOp::User { .. } => {}
        }
        self.not_yet_durable.push_back(change);
    }

    /// Removes and returns the staged change that has become durable.
    pub(crate) fn pop_durable_change(&mut self) -> Option<RegistryChange> {
        self.not_yet_durable.pop_front()
    }

    /// Names of the topics that are being created.
    pub(crate) fn topics_being_created(&self) -> impl Iterator<Item = &str> {
        self.not_yet_durable.iter().filter_map(|staged| match &staged.change {
            RegistryOp::Topic { id, settings } if self.topic(*id).is_none() => {
                Some(&*settings.name)
            }
            _ => None,
        })
    }

    /// Names of the groups that are being created.
    pub(crate) fn groups_being_created(&self) -> impl Iterator<Item = &str> {
        self.not_yet_durable.iter().filter_map(|staged| match &staged.change {
            RegistryOp::Group { id, name, .. } if self.group(*id).is_none() => Some(&**name),
            _ => None,
        })
    }

    /// Whether a change of this topic or group is still in progress.
    pub(crate) fn is_change_in_progress(&self, name: &str) -> bool {
        if self.tombstones.names_being_deleted.contains(name) {
            return true;
        }
        self.not_yet_durable.iter().any(|staged| match &staged.change {
            RegistryOp::Topic { settings, .. } => settings.name == name,
            RegistryOp::Group { name: group, .. } => group == name,
            RegistryOp::TopicDeleted { id } => {
                self.topics.get(id).is_some_and(|topic| topic.settings.name == name)
            }
            RegistryOp::GroupDeleted { id } => {
                self.groups.get(id).is_some_and(|group| group.name == name)
            }
            RegistryOp::DeletedElsewhere { name: deleted, .. } => deleted == name,
            RegistryOp::BrokerDrained(_)
            | RegistryOp::ReplicaSetSettings(_)
            | RegistryOp::Function { .. }
            | RegistryOp::GroupStart(_)
            | RegistryOp::User { .. } => false,
        })
    }

    /// Whether a topic with this id existed and was deleted. If its creation may be lost to
    /// corruption, that is not known here, and its messages are kept.
    pub(crate) fn is_deleted(&self, topic: u32) -> bool {
        topic <= self.last_topic_id
            && !self.topics.contains_key(&topic)
            && !self.lost_topic_ids.iter().any(|lost| lost.contains(&topic))
    }

    /// Removes a topic that is known to be deleted from the ids lost to corruption.
    fn unmark_lost_topic_id(&mut self, topic: u32) {
        let Some(at) = self.lost_topic_ids.iter().position(|lost| lost.contains(&topic)) else {
            return;
        };
        let (first, last) = self.lost_topic_ids.swap_remove(at).into_inner();
        if first < topic {
            self.lost_topic_ids.push(first..=topic - 1);
        }
        if topic < last {
            self.lost_topic_ids.push(topic + 1..=last);
        }
    }

    pub(crate) fn next_topic_id(&self) -> u32 {
        self.last_topic_id.max(self.id_base) + 1
    }

    pub(crate) fn next_group_id(&self) -> u32 {
        self.last_group_id.max(self.id_base) + 1
    }

    /// Changes above `version`, for a shard that is behind.
    pub(crate) fn history_since(&self, version: u64) -> &[RegistryChange] {
        let history = self.history.as_deref().unwrap_or_default();
        &history[history.partition_point(|change| change.version <= version)..]
    }

    /// Applies the next change; `false` when it is not the next one.
    pub(crate) fn apply(&mut self, change: &RegistryChange) -> bool {
        if change.version != self.version + 1 {
            return false;
        }
        let version = change.version;
        self.version = version;
        match &change.change {
            RegistryOp::Topic { id, settings } => {
                self.last_topic_id = self.last_topic_id.max(*id);
                self.put_topic(RegisteredTopic::new(change, *id, settings));
            }
            RegistryOp::TopicDeleted { id } => {
                if let Some(topic) = self.topics.remove(id) {
                    self.topic_ids.remove(&topic.settings.name);
                    self.topic_versions.remove(&(topic.version, *id));
                    self.queue_count -= queue_count(&topic.settings);
                    self.topics_closing_queues.remove(id);
                    self.topics_moving_queues.remove(id);
                    self.starts.forget_topic(&topic.settings.name);
                    self.add_tombstone(change, false, &topic.settings.name);
                }
                self.unmark_lost_topic_id(*id);
            }
            RegistryOp::Group { id, name, settings } => {
                self.last_group_id = self.last_group_id.max(*id);
                self.put_group(RegisteredGroup::new(change, *id, name, settings));
            }
            RegistryOp::GroupDeleted { id } => {
                self.starts.forget_group(*id);
                self.splits.update(*id, None, version);
                if let Some(group) = self.groups.remove(id) {
                    self.group_ids.remove(&group.name);
                    self.add_tombstone(change, true, &group.name);
                }
            }
            RegistryOp::DeletedElsewhere { is_group, name } => {
                if !is_group && self.topic_named(name).is_none() {
                    self.starts.forget_topic(name);
                }
                self.add_tombstone(change, *is_group, name);
            }
            RegistryOp::BrokerDrained(is_drained) => self.drained = (version, *is_drained),
            RegistryOp::ReplicaSetSettings(new) => self.settings = Some((version, Arc::clone(new))),
            RegistryOp::User { name, user } => self.accounts.apply_if_newer(change, name, user),
            RegistryOp::Function { name, .. } => self.functions.apply_if_newer(name, change),
            RegistryOp::GroupStart(start) => self.starts.apply_if_newer(version, start),
        }
        if let Some(history) = &mut self.history {
            history.push(change.clone());
        }
        true
    }
}

fn queue_count(settings: &TopicSettings) -> u64 {
    settings.read_queues.max(settings.write_queues).into()
}
