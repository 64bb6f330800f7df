//! Changes of topics and groups: durable at the home shard, then on every shard, then acknowledged.
//!
//! A shard stages a change when it appends it and applies it when it is durable. So a crash can
//! never give an id that another shard or a member knows to another topic or group. Other shards
//! get a change only after it is durable at the home shard.
//!
//! At start each shard reports what it has. If that differs from the home shard, because the shard
//! missed changes or lost some to damage, it gets all topics and groups. It makes what it lacks
//! durable, as slices of a snapshot, and only then the home shard serves requests for topics and
//! groups. Nothing is deleted this way: what the home shard lacks may be lost there. A home
//! shard with an empty log, as after a lost disk, first takes all from the shard with the newest.

use crate::context::Context;
use crate::context::checks::WRITE;
use crate::context::waiting::Then;
use crate::definition::Definition;
use crate::format::Format;
use crate::peer::{
    Change, GroupSettings, Origin, PeerMessage, RegistryChange, RegistryEntries, TopicSettings,
    WholeRegistry,
};
use crate::request::{Handled, Refuse, ReplyTo, push_frame, refuse};
use crate::route::{TopicChange, UserChange};
use crate::seam::{Action, Memory, Outbox};
use crate::state::records as state;
use crate::state::registry::Registry;
use crate::state::snapshot::Slice;
use crate::topics::closing::Emptied;
use crate::topics::deletions::PeerDeletions;
use ringmq_access::UserDefinition;
use ringmq_schema::entries::{ENTRIES_BYTES_MAX, Entries};
use ringmq_schema::error::Status;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What the home shard knows of the other shards.
#[derive(Debug)]
pub(crate) struct HomeState {
    /// Durable version of each shard; `None`: it has not reported since the start.
    done: Vec<Option<u64>>,
    /// Last version that each shard has or was sent.
    sent: Vec<u64>,
    /// Version at start. A shard that first confirms a lower one gets all topics and groups.
    at_start: u64,
    /// Digest of all topics and groups at start.
    digest: u64,
    agreed: bool,
    /// Version and digest of each other shard, until a home shard with an empty log has chosen one.
    reports: Option<BTreeMap<u16, (u64, u64)>>,
    /// Groups that were requested before all shards agreed.
    wanted_groups: BTreeSet<String>,
    pending: BTreeMap<u64, Pending>,
    pub(crate) emptied: Emptied,
    pub(super) deletions: PeerDeletions,
}

/// Changes of topics and groups.
#[derive(Debug)]
pub(crate) struct Changes {
    /// Only on the home shard.
    pub(crate) home: Option<HomeState>,
}

#[derive(Debug)]
struct Pending {
    asker: Option<ReplyTo>,
    topic: Option<TopicChange>,
    group: Option<String>,
    user: Option<UserChange>,
    /// The frame for `asker`, if the runtime made it.
    response: Option<Vec<u8>>,
    since_us: u64,
}

/// Bytes of topics and groups in one record when a shard takes over what it lacks.
const SLICE_BYTES: usize = 16 << 10;
/// A change that some shard has not confirmed after this time is answered `NotReady`. It continues
/// all the same.
pub(super) const CONFIRM_TIMEOUT_US: u64 = 5_000_000;

impl HomeState {
    pub(crate) fn new(shards: u16, registry: &Registry) -> HomeState {
        HomeState {
            done: vec![None; usize::from(shards)],
            sent: vec![0; usize::from(shards)],
            at_start: registry.version(),
            digest: registry.digest(),
            agreed: false,
            reports: (registry.version() == 0).then(BTreeMap::new),
            wanted_groups: BTreeSet::new(),
            pending: BTreeMap::new(),
            emptied: Emptied::new(),
            deletions: PeerDeletions::default(),
        }
    }

    /// For a slave: it changes nothing, and asks no other shard.
    pub(crate) fn of_copy(shards: u16) -> HomeState {
        HomeState { agreed: true, reports: None, ..HomeState::new(shards, &Registry::default()) }
    }

    /// Whether every shard has what this one had at start.
    pub(crate) fn agrees(&self) -> bool {
        self.agreed
    }

    /// Whether every shard has all changes up to `version` durably: then none will ask for older
    /// ones.
    pub(crate) fn all_have(&self, version: u64) -> bool {
        self.least().is_some_and(|least| least >= version)
    }

    /// Keeps a group's name until the group can be created; at most `most` names.
    pub(crate) fn want_group(&mut self, name: String, most: usize) {
        if self.wanted_groups.len() < most {
            self.wanted_groups.insert(name);
        }
    }

    fn least(&self) -> Option<u64> {
        self.done.iter().copied().min().flatten()
    }
}

impl Changes {
    /// Checks that changes can be made: this is the home shard, it can write, and all shards agree.
    pub(crate) fn check_home<M: Memory>(&self, cx: &Context<M>) -> Handled {
        cx.check_writing()?;
        self.check_agreement()
    }

    /// As [`Changes::check_home`], for changes that may make room on a full disk.
    pub(crate) fn check_home_for_relief<M: Memory>(&self, cx: &Context<M>) -> Handled {
        cx.check_relief()?;
        self.check_agreement()
    }

    /// Checks that this is the home shard and that all shards have what it has.
    pub(super) fn check_agreement(&self) -> Handled {
        match &self.home {
            None => {
                let text = "topics and groups are changed on the home shard only";
                Err(Refuse { shard: HOME_SHARD, ..refuse(Status::WrongShard, text) })
            }
            Some(home) if !home.agrees() => {
                let text = "the broker is starting: not all shards have all topics yet";
                Err(Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) })
            }
            Some(_) => Ok(()),
        }
    }

    /// Checks that every shard has this topic or group, which exists here: the client will use it
    /// on all of them.
    pub(crate) fn check_confirmed(&self, name: &str) -> Handled {
        let concerns = |pending: &Pending| {
            pending.group.as_deref() == Some(name)
                || pending.topic.as_ref().is_some_and(|topic| topic.settings.name == name)
        };
        let pending = self.home.as_ref().map(|home| &home.pending);
        if pending.is_some_and(|pending| pending.values().any(concerns)) {
            return Err(is_changing(name));
        }
        Ok(())
    }

    /// Makes a change on the home shard. `asker` is answered when it is durable on all shards. A topic
    /// or group keeps its entries.
    pub(crate) fn change<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        origin: Origin,
        change: Change,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) {
        let entries = match &change {
            Change::Topic { id, .. } => cx.state.registry.topic(*id).map(|it| &it.entries),
            Change::Group { id, .. } => cx.state.registry.group(*id).map(|it| &it.entries),
            _ => None,
        };
        let entries = entries.map(|it| it.all.clone()).unwrap_or_default();
        self.change_with_entries(cx, origin, change, entries, asker, out);
    }

    /// Creates or changes a topic, unless a slave could not read its settings.
    pub(crate) fn define_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        definition: Definition<TopicSettings>,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let Definition { origin, settings, entries } = definition;
        let change = Change::Topic { id, settings };
        cx.check_format(change.format())?;
        self.change_with_entries(cx, origin, change, entries, asker, out);
        Ok(())
    }

    /// The same for a group.
    pub(crate) fn define_group<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        name: &str,
        definition: Definition<GroupSettings>,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let Definition { origin, settings, entries } = definition;
        let change = Change::Group { id, name: name.to_owned(), settings };
        cx.check_format(change.format())?;
        self.change_with_entries(cx, origin, change, entries, asker, out);
        Ok(())
    }

    /// The same for a user, also a deleted one.
    pub(crate) fn define_user<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        definition: UserDefinition,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let UserDefinition { changed, user, entries } = definition;
        let origin = Origin { changed, everywhere: true, ..Origin::default() };
        let change = Change::User { name: name.to_owned(), user };
        cx.check_format(change.format())?;
        self.change_with_entries(cx, origin, change, entries, asker, out);
        Ok(())
    }

    fn change_with_entries<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        mut origin: Origin,
        change: Change,
        mut entries: Entries,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if entries.to_bytes().len() > ENTRIES_BYTES_MAX {
            // The entries that the whole object implies supersede all of these.
            origin.changed = origin.changed.max(entries.newest()).saturating_add(1);
            entries = Entries::default();
        }
        let are_stored = !entries.is_empty() && cx.may_write(Format::METADATA);
        let mut change = cx.state.registry.next(origin, change);
        change.entries = RegistryEntries { all: entries, are_stored };
        let topic = topic_change(cx, &change);
        let group = match &change.change {
            Change::Group { name, .. } => Some(name.clone()),
            _ => None,
        };
        let user = user_change(&change);
        let pending = Pending { asker, topic, group, user, response: None, since_us: now.mono_us };
        if let Some(home) = &mut self.home {
            home.pending.insert(change.version, pending);
        }
        take_change(cx, change, out);
    }

    /// The asker of the change that was just made gets this frame.
    pub(crate) fn respond_with(&mut self, frame: Vec<u8>) {
        if let Some(mut last) = self.home.as_mut().and_then(|home| home.pending.last_entry()) {
            last.get_mut().response = Some(frame);
        }
    }

    /// A shard reports at start what it has.
    pub(crate) fn registry_held<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        from: u16,
        version: u64,
        digest: u64,
        out: &mut Outbox<M::Block>,
    ) {
        if let Some(reports) = self.home.as_mut().and_then(|home| home.reports.as_mut()) {
            reports.insert(from, (version, digest));
            if reports.len() + 1 == usize::from(cx.config.shards) {
                match reports.iter().map(|(shard, (version, _))| (*version, *shard)).max() {
                    Some((1.., newest)) => cx.send(newest, PeerMessage::RegistryWanted, out),
                    _ => self.take_reports(cx, out),
                }
            }
            return;
        }
        // If another shard has a newer version, this home shard has lost those changes.
        if self.home.is_some() && version > cx.state.registry.version() {
            self.skip_lost_changes(cx, version, out);
        }
        let Some(home) = &self.home else { return };
        if (version, digest) == (home.at_start, home.digest) {
            return self.registry_done(cx, from, version, out);
        }
        let whole = Arc::new(cx.state.registry.whole());
        out.actions.push(Action::Peer { to: from, message: PeerMessage::RegistryWhole(whole) });
    }

    /// A home shard that began with an empty log has the newest topics and groups of any shard.
    pub(crate) fn take_reports<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(home) = &mut self.home else { return };
        let Some(reports) = home.reports.take() else { return };
        home.at_start = cx.state.registry.version();
        home.digest = cx.state.registry.digest();
        if let Some(settings) = cx.state.registry.settings() {
            out.actions.push(Action::Settings(Arc::clone(settings)));
        }
        for (shard, (version, digest)) in reports {
            self.registry_held(cx, shard, version, digest, out);
        }
    }

    /// The home shard lost its last changes to damage. Their versions and ids are not used again:
    /// otherwise other shards would take what they have of a lost topic for another topic's.
    fn skip_lost_changes<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        version: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if cx.log.failed().is_some() {
            return;
        }
        cx.state.registry.skip_to(version);
        let (version, last_topic, last_group) = cx.state.registry.head();
        let head = Slice::registry(version, last_topic, last_group);
        cx.log.append_state(Kind::Snapshot, head.payload(), true, now, out);
        let whole = Arc::new(cx.state.registry.whole());
        let Some(home) = &mut self.home else { return };
        home.at_start = version;
        for (shard, done) in (0..).zip(&mut home.done) {
            if shard == HOME_SHARD {
                *done = done.map(|_| version);
            } else if done.take().is_some() {
                let message = PeerMessage::RegistryWhole(Arc::clone(&whole));
                out.actions.push(Action::Peer { to: shard, message });
            }
        }
    }

    /// A shard has everything up to `version` durably. If it is the home shard itself, the others
    /// may get these changes now.
    pub(crate) fn registry_done<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        from: u16,
        version: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(home) = &mut self.home else { return };
        let Some(done) = home.done.get_mut(usize::from(from)) else { return };
        let before = *done;
        if before.is_none() && from != HOME_SHARD && version < home.at_start {
            // The confirmed version is outdated: another shard has since reported a newer one.
            let whole = Arc::new(cx.state.registry.whole());
            out.actions.push(Action::Peer { to: from, message: PeerMessage::RegistryWhole(whole) });
            return;
        }
        *done = Some(version.max(before.unwrap_or(0)));
        if before.is_none() {
            home.sent[usize::from(from)] = version;
        }
        self.send_changes(cx, out);
        self.complete_changes(cx, out);
        let wanted = match &mut self.home {
            Some(home) if home.agreed => std::mem::take(&mut home.wanted_groups),
            _ => return,
        };
        for name in wanted {
            self.ensure_group(cx, name, out);
        }
    }

    /// Sends the changes that are durable here to each shard that has reported and lacks them.
    fn send_changes<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let Some(home) = &mut self.home else { return };
        let Some(durable) = home.done[usize::from(HOME_SHARD)] else { return };
        for shard in 0..home.done.len() {
            if shard == usize::from(HOME_SHARD) || home.done[shard].is_none() {
                continue;
            }
            let news = cx.state.registry.since(home.sent[shard]);
            for change in news.iter().take_while(|change| change.version <= durable) {
                let message = PeerMessage::Registry(change.clone());
                out.actions.push(Action::Peer { to: shard as u16, message });
            }
            home.sent[shard] = home.sent[shard].max(durable);
        }
    }

    /// Sends every topic to the name servers.
    pub(crate) fn announce_topics<M: Memory>(&self, cx: &Context<M>, out: &mut Outbox<M::Block>) {
        if !self.home.as_ref().is_some_and(HomeState::agrees) {
            return;
        }
        for topic in cx.state.registry.topics() {
            let settings = shown(cx, &topic.settings);
            let (id, version) = (topic.id, topic.version);
            out.actions.push(Action::Topic(TopicChange { id, version, settings, deleted: false }));
        }
    }

    fn complete_changes<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let Some(home) = &mut self.home else { return };
        let Some(least) = home.least() else { return };
        if !home.agreed && least >= home.at_start {
            home.agreed = true;
            self.announce_topics(cx, out);
            announce_users(cx, out);
        }
        let Some(home) = &mut self.home else { return };
        let mut answers = Vec::new();
        while let Some(entry) = home.pending.first_entry() {
            if *entry.key() > least {
                break;
            }
            let pending = entry.remove();
            if let Some(topic) = &pending.topic {
                out.actions.push(Action::Topic(topic.clone()));
            }
            if let Some(user) = &pending.user {
                out.actions.push(Action::User(user.clone()));
            }
            answers.push(pending);
        }
        for pending in answers {
            let Some(asker) = pending.asker else { continue };
            if let Some(frame) = pending.response {
                push_frame(asker.connection, &frame, out);
                continue;
            }
            match pending.topic {
                Some(topic) if !topic.deleted => {
                    cx.answer_topic(asker, topic.id, topic.version, &topic.settings, out);
                }
                _ => match pending.group {
                    Some(name) => cx.answer_group(asker, &name, out),
                    None => cx.done(asker, out),
                },
            }
        }
    }

    /// Refuses requests whose change was not confirmed by all shards in time.
    pub(crate) fn expire_changes<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        self.expire_deletions(cx, out);
        let now = cx.now;
        let Some(home) = &mut self.home else { return };
        let late = |pending: &&mut Pending| now.mono_us > pending.since_us + CONFIRM_TIMEOUT_US;
        let askers: Vec<ReplyTo> =
            home.pending.values_mut().filter(late).filter_map(|p| p.asker.take()).collect();
        for asker in askers {
            let text = "a shard of this broker has not confirmed the change yet; it is stored and \
                        will be completed: check again in a moment";
            cx.refuse(asker, &refuse(Status::NotReady, text), out);
        }
    }
}

impl<M: Memory> Context<M> {
    /// Checks that no change of this topic or group is under way.
    pub(crate) fn check_unstaged(&self, name: &str) -> Handled {
        if !self.state.registry.is_staged(name) {
            return Ok(());
        }
        Err(is_changing(name))
    }
}

fn is_changing(name: &str) -> Refuse {
    let text = format!("{name} is being changed at this moment");
    Refuse { retry_after_ms: 20, ..refuse(Status::NotReady, text) }
}

/// Sends every user to the name servers.
fn announce_users<M: Memory>(cx: &Context<M>, out: &mut Outbox<M::Block>) {
    let changes = cx.state.registry.accounts().after("");
    out.actions.extend(changes.filter_map(|change| user_change(&change)).map(Action::User));
}

fn user_change(change: &RegistryChange) -> Option<UserChange> {
    let Change::User { name, user } = &change.change else { return None };
    Some(UserChange {
        name: name.clone(),
        changed: change.origin.changed,
        user: user.clone(),
        entries: change.entries.all.clone(),
    })
}

/// Returns what the name servers have to learn of a change before it is made.
fn topic_change<M: Memory>(cx: &Context<M>, change: &RegistryChange) -> Option<TopicChange> {
    let version = change.version;
    match &change.change {
        Change::Topic { id, settings } => {
            Some(TopicChange { id: *id, version, settings: shown(cx, settings), deleted: false })
        }
        Change::TopicDeleted { id } => {
            let settings = cx.state.registry.topic(*id)?.settings.clone();
            Some(TopicChange { id: *id, version, settings, deleted: true })
        }
        _ => None,
    }
}

/// Appends a change and stages it.
fn take_change<M: Memory>(cx: &mut Context<M>, change: RegistryChange, out: &mut Outbox<M::Block>) {
    let now = cx.now;
    cx.trash_departures(&change, out);
    let kind = match change.change {
        Change::Topic { .. } | Change::TopicDeleted { .. } => Kind::Topic,
        Change::Group { .. }
        | Change::GroupDeleted { .. }
        | Change::DeletedElsewhere { .. }
        | Change::Drained(_)
        | Change::Settings(_)
        | Change::Function { .. }
        | Change::GroupStart(_)
        | Change::User { .. } => Kind::Group,
    };
    cx.raise_format(change.format(), out);
    let end = cx.log.append_state(kind, &state::write_change(&change), true, now, out);
    cx.waiting.push(end, true, Then::Registry { version: change.version });
    if let Change::GroupStart(start) = &change.change {
        // Offsets change in the order of the log, so replay gives the same.
        cx.discard_offsets(start, out);
    }
    cx.state.registry.stage(change);
}

/// The home shard sends a change that is durable there.
pub(crate) fn registry_change<M: Memory>(
    cx: &mut Context<M>,
    change: RegistryChange,
    out: &mut Outbox<M::Block>,
) {
    if cx.log.failed().is_some() {
        return;
    }
    if change.version == cx.state.registry.staged_version() + 1 {
        take_change(cx, change, out);
    }
}

/// Another shard sends all topics and groups: what this shard lacks is made durable.
pub(crate) fn registry_whole<M: Memory>(
    cx: &mut Context<M>,
    whole: Arc<WholeRegistry>,
    out: &mut Outbox<M::Block>,
) {
    let now = cx.now;
    let version = cx.state.registry.version();
    if cx.log.failed().is_some() || cx.state.registry.has_staged() || version > whole.version {
        return;
    }
    let head = Slice::registry(whole.version, whole.last_topic, whole.last_group);
    let mut slices = vec![head];
    let mut slice = Slice::changes();
    for change in cx.state.registry.missing(&whole) {
        slice.add_change(change);
        if slice.payload().len() >= SLICE_BYTES {
            slices.push(std::mem::replace(&mut slice, Slice::changes()));
        }
    }
    if !slice.is_empty() {
        slices.push(slice);
    }
    if slices.len() == 1 && version == whole.version {
        // This shard lacks nothing. It has more than the home shard, as it lost the record of a
        // deletion.
        return cx.send(HOME_SHARD, PeerMessage::RegistryDone { version }, out);
    }
    if cx.config.shard == HOME_SHARD {
        // The version comes last, so that a crash in between makes it ask again.
        slices.rotate_left(1);
    }
    for change in cx.state.registry.missing(&whole).collect::<Vec<_>>() {
        cx.trash_departures(change, out);
    }
    let mut end = 0;
    for slice in &slices {
        end = cx.log.append_state(Kind::Snapshot, slice.payload(), true, now, out);
    }
    // No snapshot may begin after these records and before they take effect: it would lack them.
    cx.state.registry.begin_restoring();
    cx.waiting.push(end, true, Then::WholeRegistry(whole));
}

/// Settings as clients see them: a drained broker accepts only messages of fixed and compacted
/// topics.
fn shown<M: Memory>(cx: &Context<M>, settings: &TopicSettings) -> TopicSettings {
    let is_drained = cx.state.registry.is_drained() && !settings.ignores_drain();
    let permission = if is_drained { settings.permission & !WRITE } else { settings.permission };
    TopicSettings { permission, ..settings.clone() }
}
