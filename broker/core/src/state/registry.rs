//! Topics and groups, by id and by name.
//!
//! Invariants:
//! - versions count up by one; each change applies exactly once and in order on every shard;
//! - a change is *staged* when it is appended and *applied* when it is durable. Until then nothing
//!   may use its id: a crash could give the id to another topic or group while other shards have
//!   data under it;
//! - an id is never given out twice, not after a deletion and not by another copy of the log (see
//!   `run`). So everything under an id belongs to that one topic or group.

use crate::definition::Definition;
use crate::peer::{
    Change, GroupSettings, GroupStart, Origin, QueueId, RegistryChange, RegistryEntries,
    TopicSettings, WholeRegistry,
};
use crate::settings::SharedSettings;
use crate::state::accounts::Accounts;
use crate::state::deleted::Marks;
use crate::state::functions::Functions;
use crate::state::records as state;
use crate::state::starts::GroupStarts;
use crate::topic_moves::TopicMoves;
use ringmq_schema::places::Places;
use ringmq_schema::record::RecordHeader;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// An existing topic.
#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub(crate) id: u32,
    /// Version of its last change.
    pub(crate) version: u64,
    pub(crate) origin: Origin,
    pub(crate) settings: TopicSettings,
    pub(crate) entries: RegistryEntries,
}

impl Topic {
    fn new(change: &RegistryChange, id: u32, settings: &TopicSettings) -> Topic {
        let RegistryChange { version, origin, .. } = *change;
        Topic { id, version, origin, settings: settings.clone(), entries: change.entries.clone() }
    }

    pub(crate) fn definition(&self) -> Definition<TopicSettings> {
        Definition {
            origin: self.origin,
            settings: self.settings.clone(),
            entries: self.entries.all.clone(),
        }
    }
}

/// An existing group.
#[derive(Debug, Clone)]
pub(crate) struct Group {
    pub(crate) id: u32,
    pub(crate) version: u64,
    pub(crate) origin: Origin,
    pub(crate) name: String,
    pub(crate) settings: GroupSettings,
    pub(crate) entries: RegistryEntries,
}

impl Group {
    pub(crate) fn new(
        change: &RegistryChange,
        id: u32,
        name: &str,
        settings: &GroupSettings,
    ) -> Group {
        let RegistryChange { version, origin, .. } = *change;
        let entries = change.entries.clone();
        Group { id, version, origin, name: name.to_owned(), settings: settings.clone(), entries }
    }

    pub(crate) fn definition(&self) -> Definition<GroupSettings> {
        Definition {
            origin: self.origin,
            settings: self.settings.clone(),
            entries: self.entries.all.clone(),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    version: u64,
    last_topic: u32,
    last_group: u32,
    /// Ids given out in this run are above this one.
    ids_from: u32,
    /// Changes that were appended but are not durable yet, in order.
    staged: VecDeque<RegistryChange>,
    topics: BTreeMap<u32, Topic>,
    topic_ids: BTreeMap<String, u32>,
    /// The version of each topic's last change, with its id.
    topic_versions: BTreeSet<(u64, u32)>,
    /// The queues of all topics.
    queue_count: u64,
    /// Topics with queues that are being closed.
    closing: BTreeSet<u32>,
    /// Topics with moves that have not ended.
    moving: BTreeSet<u32>,
    groups: BTreeMap<u32, Group>,
    group_ids: BTreeMap<String, u32>,
    /// All changes after the snapshot that was replayed, for shards that lack them. Only on the
    /// home shard.
    history: Option<Vec<RegistryChange>>,
    /// Version of the last change that drained the broker or ended that, and whether it is drained;
    /// 0: there was none.
    drained: (u64, bool),
    /// The settings of the replica set, and the version of their last change.
    settings: Option<(u64, Arc<SharedSettings>)>,
    accounts: Accounts,
    functions: Functions,
    starts: GroupStarts,
    /// Deletions of topics and groups. Only on the home shard.
    marks: Marks,
    /// See [`Registry::begin_restoring`].
    is_restoring: bool,
    /// Ids of topics whose creation may be lost to damage.
    lost: Vec<RangeInclusive<u32>>,
}

impl Registry {
    pub(crate) fn new(keep_history: bool, ids_from: u32) -> Registry {
        Registry { history: keep_history.then(Vec::new), ids_from, ..Registry::default() }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn topic(&self, id: u32) -> Option<&Topic> {
        self.topics.get(&id)
    }

    pub(crate) fn topic_named(&self, name: &str) -> Option<&Topic> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    pub(crate) fn topics(&self) -> impl ExactSizeIterator<Item = &Topic> {
        self.topics.values()
    }

    /// Topics with this id and above, sorted by id.
    pub(crate) fn topics_from(&self, id: u32) -> impl Iterator<Item = &Topic> {
        self.topics.range(id..).map(|(_, topic)| topic)
    }

    pub(crate) fn topics_by_name(&self, prefix: &str) -> impl Iterator<Item = &Topic> {
        let prefix = prefix.to_owned();
        self.topic_ids
            .range(prefix.clone()..)
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .filter_map(|(_, id)| self.topics.get(id))
    }

    pub(crate) fn group(&self, id: u32) -> Option<&Group> {
        self.groups.get(&id)
    }

    pub(crate) fn group_named(&self, name: &str) -> Option<&Group> {
        self.groups.get(self.group_ids.get(name)?)
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = &Group> {
        self.groups.values()
    }

    /// Version, and last ids that were given out. A snapshot begins with them.
    pub(crate) fn head(&self) -> (u64, u32, u32) {
        (self.version, self.last_topic, self.last_group)
    }

    /// Takes over the beginning of a snapshot; its topics and groups follow.
    pub(crate) fn restore_head(&mut self, version: u64, last_topic: u32, last_group: u32) {
        self.version = version;
        self.last_topic = self.last_topic.max(last_topic);
        self.last_group = self.last_group.max(last_group);
        if let Some(history) = &mut self.history {
            history.clear();
        }
    }

    /// Takes over a topic or group of a snapshot.
    pub(crate) fn restore(&mut self, change: &RegistryChange) {
        let version = change.version;
        match &change.change {
            // Changed while the snapshot was written: the newer one stays.
            Change::Topic { id, .. }
                if self.topics.get(id).is_some_and(|t| t.version > version) => {}
            Change::Topic { id, settings } => {
                self.put_topic(Topic::new(change, *id, settings));
            }
            Change::Group { id, .. }
                if self.groups.get(id).is_some_and(|g| g.version > version) => {}
            Change::Group { id, name, settings } => {
                self.group_ids.insert(name.clone(), *id);
                self.groups.insert(*id, Group::new(change, *id, name, settings));
            }
            Change::Drained(is_drained) if self.drained.0 < version => {
                self.drained = (version, *is_drained);
            }
            Change::Settings(new) if self.settings().is_some_and(|s| s.number > new.number) => {}
            Change::Settings(new) => self.settings = Some((version, Arc::clone(new))),
            Change::DeletedElsewhere { is_group, name } => self.mark(change, *is_group, name),
            Change::User { name, user } => self.accounts.put(change, name, user),
            Change::Function { name, .. } => self.functions.put(name, change),
            Change::GroupStart(start) => self.starts.put(version, start),
            Change::TopicDeleted { .. } | Change::GroupDeleted { .. } | Change::Drained(_) => {}
        }
    }

    /// Users.
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// See [`Accounts::take_revoked`].
    pub(crate) fn take_revoked(&mut self) -> bool {
        self.accounts.take_revoked()
    }

    /// Whether a change of any user is on its way to the disk.
    pub(crate) fn has_staged_user(&self) -> bool {
        self.staged.iter().any(|staged| matches!(staged.change, Change::User { .. }))
    }

    /// Filter functions.
    pub(crate) fn functions(&self) -> &Functions {
        &self.functions
    }

    /// Whether a change of any function is on its way to the disk.
    pub(crate) fn has_staged_function(&self) -> bool {
        self.staged.iter().any(|staged| matches!(staged.change, Change::Function { .. }))
    }

    pub(crate) fn starts(&self) -> &GroupStarts {
        &self.starts
    }

    /// The starts that are not durable yet, in order.
    pub(crate) fn staged_starts(&self) -> impl Iterator<Item = &GroupStart> {
        self.staged.iter().filter_map(|staged| match &staged.change {
            Change::GroupStart(start) => Some(&**start),
            _ => None,
        })
    }

    /// Whether the broker takes no messages and no new topics.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.1
    }

    /// The settings of the replica set, if the log has any.
    pub(crate) fn settings(&self) -> Option<&Arc<SharedSettings>> {
        self.settings.as_ref().map(|(_, settings)| settings)
    }

    /// The same with changes that are on their way to the disk.
    pub(crate) fn staged_settings(&self) -> Option<&Arc<SharedSettings>> {
        let staged = self.staged.iter().rev().find_map(|staged| match &staged.change {
            Change::Settings(settings) => Some(settings),
            _ => None,
        });
        staged.or(self.settings())
    }

    /// The last changes of the broker as a whole: whether it is drained, and its settings.
    pub(crate) fn of_broker(&self) -> impl Iterator<Item = RegistryChange> {
        let (version, is_drained) = self.drained;
        let drained = (version > 0).then_some((version, Change::Drained(is_drained)));
        let settings = self.settings.clone().map(|(at, settings)| (at, Change::Settings(settings)));
        let origin = Origin::default();
        let all = drained.into_iter().chain(settings);
        all.map(move |(version, change)| RegistryChange::new(version, origin, change))
    }

    /// The queues of all topics, if one had these settings.
    pub(crate) fn queue_count_with(&self, settings: &TopicSettings) -> u64 {
        let replaced = self.topic_named(&settings.name).map_or(0, |it| queue_count(&it.settings));
        self.queue_count - replaced + queue_count(settings)
    }

    fn put_topic(&mut self, topic: Topic) {
        match topic.settings.moves().next() {
            None => self.moving.remove(&topic.id),
            Some(_) => self.moving.insert(topic.id),
        };
        match topic.settings.closes_from {
            0 => self.closing.remove(&topic.id),
            _ => self.closing.insert(topic.id),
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

    /// Topics with queues that are being closed.
    pub(crate) fn closing(&self) -> impl Iterator<Item = &Topic> {
        self.closing.iter().filter_map(|id| self.topics.get(id))
    }

    /// Topics with moves that have not ended.
    pub(crate) fn moving(&self) -> impl Iterator<Item = &Topic> {
        self.moving.iter().filter_map(|id| self.topics.get(id))
    }

    pub(crate) fn moves(&self, topic: u32) -> Option<&Arc<TopicMoves>> {
        self.topic(topic)?.settings.moves.as_ref()
    }

    /// See [`TopicSettings::is_closed`].
    pub(crate) fn is_closed(&self, id: QueueId) -> bool {
        self.moves(id.topic).is_some_and(|moves| moves.is_closed(id.queue))
    }

    /// What a client needs to name these queues.
    pub(crate) fn naming(&self, topic: u32, numbers: impl Iterator<Item = u32>) -> Places {
        self.moves(topic).map(|it| it.places.naming(&it.broker, numbers)).unwrap_or_default()
    }

    /// The broker in a queue's name, if queues of its topic have moved, and its id there.
    pub(crate) fn name_of(&self, id: QueueId) -> (Option<Arc<str>>, u32) {
        let name = self.topic(id.topic).and_then(|topic| topic.settings.moved_name(id.queue));
        name.map_or((None, id.queue), |(broker, queue)| (Some(broker), queue))
    }

    /// Whether this broker is to deliver a delayed message: its topic exists, and no move has taken it.
    pub(crate) fn delivers(&self, timer: &RecordHeader) -> bool {
        let is_taken =
            |moves: &TopicMoves| moves.has_handed_over(timer.queue.get(), timer.deliver_ms.get());
        self.topic(timer.topic.get())
            .is_some_and(|it| !it.settings.moves.as_deref().is_some_and(is_taken))
    }

    /// Remembers a deletion for other brokers. Without a stamp it is not known for how long, so it
    /// is left out.
    fn mark(&mut self, change: &RegistryChange, is_group: bool, name: &str) {
        if self.history.is_some() && change.origin.changed > 0 {
            self.marks.add(change.version, is_group, name, change.origin);
        }
    }

    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    pub(crate) fn marks_mut(&mut self) -> &mut Marks {
        &mut self.marks
    }

    /// Returns the topics, groups and deletions that changed after `version`, in the order of their
    /// last changes; at most `most` of them.
    pub(crate) fn news(&self, version: u64, most: usize) -> Vec<RegistryChange> {
        if version >= self.version {
            return Vec::new();
        }
        enum Changed<'a> {
            Topic(u32),
            Group(u32),
            Mark,
            Start,
            User(&'a str),
            Function(&'a RegistryChange),
        }
        let topics = self.topic_versions.range((version + 1, 0)..).take(most);
        let topics = topics.map(|(version, id)| (*version, Changed::Topic(*id)));
        let groups = self.groups.values().map(|group| (group.version, Changed::Group(group.id)));
        let marks = self.marks.after(version).take(most);
        let marks = marks.map(|change| (change.version, Changed::Mark));
        let starts = self.starts.after(version).filter_map(|it| self.with_group_origin(it));
        let starts = starts.take(most).map(|change| (change.version, Changed::Start));
        let users = self.accounts.news(version).map(|(at, name)| (at, Changed::User(name)));
        let functions = self.functions.changes().map(|it| (it.version, Changed::Function(it)));
        let changed =
            topics.chain(groups).chain(functions).filter(|(changed, _)| *changed > version);
        let mut news: Vec<_> = changed.chain(marks).chain(starts).chain(users).collect();
        if news.len() > most {
            news.select_nth_unstable_by_key(most, |(version, _)| *version);
            news.truncate(most);
        }
        news.sort_unstable_by_key(|(version, _)| *version);
        let changes = news.into_iter().filter_map(|(version, changed)| match changed {
            Changed::Topic(id) => self.topics_after(id - 1).next(),
            Changed::Group(id) => self.groups_after(id - 1).next(),
            Changed::Mark => self.marks.after(version - 1).next(),
            Changed::Start => self.with_group_origin(self.starts.after(version - 1).next()?),
            Changed::Function(change) => Some(change.clone()),
            Changed::User(name) => self.accounts.change(name),
        });
        changes.collect()
    }

    /// Other brokers must know to which life of its group a start belongs.
    fn with_group_origin(&self, change: RegistryChange) -> Option<RegistryChange> {
        let Change::GroupStart(start) = &change.change else { return None };
        Some(RegistryChange { origin: self.group(start.group)?.origin, ..change })
    }

    /// Topics after this id, as changes.
    pub(crate) fn topics_after(&self, id: u32) -> impl Iterator<Item = RegistryChange> {
        self.topics.range(id.saturating_add(1)..).map(|(id, topic)| RegistryChange {
            version: topic.version,
            origin: topic.origin,
            entries: topic.entries.clone(),
            change: Change::Topic { id: *id, settings: topic.settings.clone() },
        })
    }

    /// Groups after this id, as changes.
    pub(crate) fn groups_after(&self, id: u32) -> impl Iterator<Item = RegistryChange> {
        self.groups.range(id.saturating_add(1)..).map(|(id, group)| RegistryChange {
            version: group.version,
            origin: group.origin,
            entries: group.entries.clone(),
            change: Change::Group {
                id: *id,
                name: group.name.clone(),
                settings: group.settings.clone(),
            },
        })
    }

    /// The next change has this version, which may have been given before.
    pub(crate) fn count_from(&mut self, version: u64) {
        self.version = version.saturating_sub(1);
    }

    /// Changes up to `version` are lost to damage. Their content is unknown, and their ids are not
    /// given out again.
    pub(crate) fn skip_to(&mut self, version: u64) {
        let lost = version.saturating_sub(self.version) as u32;
        if lost > 0 {
            // Each lost change gave out at most one id, in a run before this one.
            let last = self.last_topic.max(self.ids_from).saturating_add(lost);
            self.lost.push(self.last_topic + 1..=last);
            self.last_topic = last;
            self.last_group = self.last_group.max(self.ids_from).saturating_add(lost);
        }
        self.version = self.version.max(version);
    }

    /// Whether a change waits for the disk.
    pub(crate) fn has_staged(&self) -> bool {
        !self.staged.is_empty() || self.is_restoring
    }

    /// The topics and groups that this shard lacked are being written to the log.
    pub(crate) fn begin_restoring(&mut self) {
        assert!(!self.has_staged(), "home sends no changes to a shard that lacks some");
        self.is_restoring = true;
    }

    /// They are durable and take effect.
    pub(crate) fn restore_whole(&mut self, whole: &WholeRegistry, news: &[RegistryChange]) {
        assert!(std::mem::take(&mut self.is_restoring), "begun before");
        self.restore_head(whole.version, whole.last_topic, whole.last_group);
        news.iter().for_each(|change| self.restore(change));
    }

    /// Returns a change with the next version. Only for the home shard.
    pub(crate) fn next(&self, origin: Origin, change: Change) -> RegistryChange {
        RegistryChange::new(self.staged_version() + 1, origin, change)
    }

    /// Version of the last change that was appended.
    pub(crate) fn staged_version(&self) -> u64 {
        self.version + self.staged.len() as u64
    }

    /// Keeps a change until it is durable.
    pub(crate) fn stage(&mut self, change: RegistryChange) {
        assert_eq!(change.version, self.staged_version() + 1, "changes are taken in order");
        match &change.change {
            Change::Topic { id, .. } => self.last_topic = self.last_topic.max(*id),
            Change::Group { id, .. } => self.last_group = self.last_group.max(*id),
            Change::TopicDeleted { .. }
            | Change::GroupDeleted { .. }
            | Change::DeletedElsewhere { .. }
            | Change::Drained(_)
            | Change::Settings(_)
            | Change::Function { .. }
            | Change::GroupStart(_)
            | Change::User { .. } => {}
        }
        self.staged.push_back(change);
    }

    /// Removes and returns the staged change that has become durable.
    pub(crate) fn unstage(&mut self) -> Option<RegistryChange> {
        self.staged.pop_front()
    }

    /// Names of the topics that are being created.
    pub(crate) fn staged_topics(&self) -> impl Iterator<Item = &str> {
        self.staged.iter().filter_map(|staged| match &staged.change {
            Change::Topic { id, settings } if self.topic(*id).is_none() => Some(&*settings.name),
            _ => None,
        })
    }

    /// Names of the groups that are being created.
    pub(crate) fn staged_groups(&self) -> impl Iterator<Item = &str> {
        self.staged.iter().filter_map(|staged| match &staged.change {
            Change::Group { id, name, .. } if self.group(*id).is_none() => Some(&**name),
            _ => None,
        })
    }

    /// Whether a change of this topic or group is on its way to the disk.
    pub(crate) fn is_staged(&self, name: &str) -> bool {
        if self.marks.in_progress.contains(name) {
            return true;
        }
        self.staged.iter().any(|staged| match &staged.change {
            Change::Topic { settings, .. } => settings.name == name,
            Change::Group { name: group, .. } => group == name,
            Change::TopicDeleted { id } => {
                self.topics.get(id).is_some_and(|topic| topic.settings.name == name)
            }
            Change::GroupDeleted { id } => {
                self.groups.get(id).is_some_and(|group| group.name == name)
            }
            Change::DeletedElsewhere { name: deleted, .. } => deleted == name,
            Change::Drained(_)
            | Change::Settings(_)
            | Change::Function { .. }
            | Change::GroupStart(_)
            | Change::User { .. } => false,
        })
    }

    /// Whether a topic with this id existed and was deleted. If its creation may be lost to damage,
    /// that is not known here, and its messages are kept.
    pub(crate) fn is_deleted(&self, topic: u32) -> bool {
        topic <= self.last_topic
            && !self.topics.contains_key(&topic)
            && !self.lost.iter().any(|lost| lost.contains(&topic))
    }

    /// The topic with this id is known to be deleted: it no longer counts as lost.
    fn find_lost(&mut self, topic: u32) {
        let Some(at) = self.lost.iter().position(|lost| lost.contains(&topic)) else { return };
        let (first, last) = self.lost.swap_remove(at).into_inner();
        if first < topic {
            self.lost.push(first..=topic - 1);
        }
        if topic < last {
            self.lost.push(topic + 1..=last);
        }
    }

    /// A digest of all topics and groups (FNV-1a): shards that have the same get the same digest.
    pub(crate) fn digest(&self) -> u64 {
        let mut digest = 0xcbf2_9ce4_8422_2325_u64;
        for change in self.all() {
            for byte in state::write_change(&change) {
                digest = (digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        digest
    }

    /// All topics and groups.
    pub(crate) fn whole(&self) -> WholeRegistry {
        WholeRegistry {
            version: self.version,
            last_topic: self.last_topic,
            last_group: self.last_group,
            changes: self.all().collect(),
        }
    }

    /// What every shard has, in an order that is the same on all.
    fn all(&self) -> impl Iterator<Item = RegistryChange> {
        let topics_and_groups = self.topics_after(0).chain(self.groups_after(0));
        topics_and_groups
            .chain(self.of_broker())
            .chain(self.accounts.after(""))
            .chain(self.functions.changes().cloned())
            .chain(self.starts.after(0))
    }

    /// Returns what a whole registry has that is missing or older here.
    pub(crate) fn missing<'a>(
        &self,
        whole: &'a WholeRegistry,
    ) -> impl Iterator<Item = &'a RegistryChange> {
        whole.changes.iter().filter(|change| {
            let here = match &change.change {
                Change::Topic { id, .. } => self.topics.get(id).map(|topic| topic.version),
                Change::Group { id, .. } => self.groups.get(id).map(|group| group.version),
                Change::Drained(_) => Some(self.drained.0),
                Change::GroupStart(start) => self.starts.version(start.group, &start.topic),
                Change::Settings(_) => self.settings.as_ref().map(|(version, _)| *version),
                Change::Function { name, .. } => self.functions.change(name).map(|it| it.version),
                Change::User { name, .. } => self.accounts.get(name).map(|account| account.version),
                Change::TopicDeleted { .. }
                | Change::GroupDeleted { .. }
                | Change::DeletedElsewhere { .. } => None,
            };
            here.is_none_or(|version| version < change.version)
        })
    }

    pub(crate) fn next_topic_id(&self) -> u32 {
        self.last_topic.max(self.ids_from) + 1
    }

    pub(crate) fn next_group_id(&self) -> u32 {
        self.last_group.max(self.ids_from) + 1
    }

    /// Changes above `version`, for a shard that lacks them.
    pub(crate) fn since(&self, version: u64) -> &[RegistryChange] {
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
            Change::Topic { id, settings } => {
                self.last_topic = self.last_topic.max(*id);
                self.put_topic(Topic::new(change, *id, settings));
            }
            Change::TopicDeleted { id } => {
                if let Some(topic) = self.topics.remove(id) {
                    self.topic_ids.remove(&topic.settings.name);
                    self.topic_versions.remove(&(topic.version, *id));
                    self.queue_count -= queue_count(&topic.settings);
                    self.closing.remove(id);
                    self.moving.remove(id);
                    self.starts.forget_topic(&topic.settings.name);
                    self.mark(change, false, &topic.settings.name);
                }
                self.find_lost(*id);
            }
            Change::Group { id, name, settings } => {
                self.last_group = self.last_group.max(*id);
                self.group_ids.insert(name.clone(), *id);
                self.groups.insert(*id, Group::new(change, *id, name, settings));
            }
            Change::GroupDeleted { id } => {
                self.starts.forget_group(*id);
                if let Some(group) = self.groups.remove(id) {
                    self.group_ids.remove(&group.name);
                    self.mark(change, true, &group.name);
                }
            }
            Change::DeletedElsewhere { is_group, name } => {
                if !is_group && self.topic_named(name).is_none() {
                    self.starts.forget_topic(name);
                }
                self.mark(change, *is_group, name);
            }
            Change::Drained(is_drained) => self.drained = (version, *is_drained),
            Change::Settings(new) => self.settings = Some((version, Arc::clone(new))),
            Change::User { name, user } => self.accounts.put(change, name, user),
            Change::Function { name, .. } => self.functions.put(name, change),
            Change::GroupStart(start) => self.starts.put(version, start),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(version: u64, id: u32, name: &str) -> RegistryChange {
        let settings = TopicSettings {
            name: name.to_owned(),
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            message_type: 0,
            retention_ms: version,
            retention_bytes: 0,
            flush: 0,
            closes_from: 0,
            latest_per_key: false,
            layout: None,
            moves: None,
            send_rate: 0,
            consume_rate: 0,
        };
        let origin = Origin::default();
        RegistryChange::new(version, origin, Change::Topic { id, settings })
    }

    fn group(version: u64, id: u32) -> RegistryChange {
        let (name, settings) = (format!("group-{id}"), GroupSettings::default());
        let origin = Origin::default();
        RegistryChange::new(version, origin, Change::Group { id, name, settings })
    }

    #[test]
    fn what_damage_took_is_noticed_and_restored() {
        let (origin, deleted) = (Origin::default(), Change::TopicDeleted { id: 2 });
        let deleted = RegistryChange::new(6, origin, deleted);
        let all = [
            topic(1, 1, "one"),
            group(2, 1),
            topic(3, 2, "two"),
            topic(4, 3, "three"),
            topic(5, 1, "one"),
            deleted,
        ];
        let (mut home, mut other) = (Registry::new(true, 0), Registry::new(false, 0));
        assert_eq!(home.digest(), other.digest());
        assert!(all.iter().all(|change| home.apply(change)));
        // The group and both new topics are lost, but not the deletion of one of them.
        assert!(other.apply(&all[0]));
        other.skip_to(4);
        assert!(other.apply(&all[4]));
        assert!(!other.is_deleted(2) && !other.is_deleted(3), "nobody knows");
        assert!(other.apply(&all[5]));
        assert!(other.is_deleted(2) && !other.is_deleted(3));
        assert_eq!(home.version(), other.version());
        assert_ne!(home.digest(), other.digest());
        let whole = home.whole();
        let news: Vec<RegistryChange> = other.missing(&whole).cloned().collect();
        assert_eq!(news, [topic(4, 3, "three"), group(2, 1)]);
        other.begin_restoring();
        assert!(other.has_staged());
        other.restore_whole(&whole, &news);
        assert!(!other.has_staged() && other.missing(&whole).next().is_none());
        assert_eq!(home.digest(), other.digest());
        assert_eq!(other.topic_named("three").map(|topic| topic.id), Some(3));
        assert!(other.group_named("group-1").is_some() && other.topic(2).is_none());
        assert!(other.apply(&topic(7, 9, "nine")), "changes continue after it");
    }
}
