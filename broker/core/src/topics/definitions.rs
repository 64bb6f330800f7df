//! How brokers come to have the same topics, groups and settings: each asks the others what changed
//! there, and takes over what is newer.
//!
//! Rules:
//! - a *life* of a name begins when a topic or group is created under it. A deletion ends one life,
//!   not the name: a topic created again stays;
//! - only a deletion deletes. That another broker lacks something means nothing;
//! - settings are compared by the stamp of the change that set them. Settings meant for one broker
//!   are not taken over by others, and a later change for all brokers replaces them;
//! - a topic is created here only if it belongs on every broker, or is fixed: outside its layout
//!   it has no queues, and keeps the name taken while its brokers are offline;
//! - the layout of a fixed topic is taken over whatever the stamps are, and sets the number of queues;
//! - so are the places of its queues: of each, the highest generation counts;
//! - a topic that was created again without knowledge of this one shortens no retention here, and
//!   does not turn synchronous flush off;
//! - of a user or a function, the newest change counts, and a deletion is one.

use crate::config::FlushMode;
use crate::context::Context;
use crate::format::Format;
use crate::peer::{Change, FunctionModule, GroupSettings, Origin, RegistryChange, TopicSettings};
use crate::request::{Handled, ReplyTo, read};
use crate::seam::{Memory, Outbox};
use crate::state::records as state;
use crate::state::registry::{Group, Topic};
use crate::topics::admin::{read_topic, write_group, write_topic};
use crate::topics::changes::Changes;
use ringmq_access::User;
use ringmq_access::user::check_name;
use ringmq_schema::admin::{
    Definition, DefinitionArgs, Definitions, DefinitionsArgs, QueryDefinitions,
    TakeDefinitionsAnswer, TakeDefinitionsAnswerArgs,
};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::names;
use ringmq_schema::placement::mix;
use ringmq_schema::places::Places;
use std::sync::Arc;

/// Most definitions in one answer, and most bytes that they take.
const PAGE: usize = 1_000;
const PAGE_BYTES: usize = 256 << 10;
/// A stamp has the time in ms since the epoch above this many bits. They tell changes of the same
/// ms apart.
pub(super) const STAMP_BITS: u32 = 16;
/// The stamp that a client gives a change may be this far ahead of the broker's clock, ms.
const AHEAD_MS: u64 = 24 * 3_600_000;

/// What was done with a definition of another broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Taken {
    /// Nothing: this broker has the same or something newer.
    Nothing,
    Changed,
    /// Nothing yet: it cannot be taken over now.
    Left,
    /// Nothing: this broker lacks it, and is drained or at a limit.
    Declined,
}

impl<M: Memory> Context<M> {
    /// Returns the stamp of a change, above `known`: the one that the client gave if it is
    /// plausible, otherwise a new one.
    pub(crate) fn stamp(&mut self, given: u64, known: u64) -> u64 {
        let now = self.now;
        let ms = u64::try_from(self.log.clock_ms(now)).unwrap_or(0);
        let noise =
            mix(self.config.log_id ^ self.state.registry.staged_version()) >> (64 - STAMP_BITS);
        let is_sane = given > 0 && given >> STAMP_BITS <= ms + AHEAD_MS;
        let stamp = if is_sane { given } else { ms << STAMP_BITS | noise };
        stamp.max(known.saturating_add(1))
    }

    /// Returns the stamp of a topic or group that is created.
    pub(crate) fn new_life(&mut self, is_group: bool, name: &str, given: u64) -> u64 {
        let known = self.state.registry.marks().last_life(is_group, name);
        self.stamp(given, known.unwrap_or(0))
    }
}

impl Changes {
    pub(crate) fn query_definitions<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let after = read::<QueryDefinitions<'_>>(table)?.after();
        self.check_agreement()?;
        let last = cx.state.registry.version();
        // A broker that knows a later version has seen another log: it gets everything.
        let after = if after > last { 0 } else { after };
        let mut news = cx.state.registry.news(after, PAGE);
        let (mut bytes, found) = (0, news.len());
        let fits = news.iter().take_while(|change| {
            bytes += state::write_change(change).len();
            bytes <= PAGE_BYTES
        });
        // Send at least one: a single definition is never too long.
        news.truncate(fits.count().max(1));
        let more = news.len() == PAGE || news.len() < found;
        let version = news.last().filter(|_| more).map_or(last, |change| change.version);
        let functions_confirmed = cx.has_confirmed_functions();
        let retired = cx.catch_up.is_retired;
        cx.answer(asker, out, |fbb| {
            let list: Vec<_> = news.iter().map(|change| write(fbb, change)).collect();
            let definitions = Some(fbb.create_vector(&list));
            Definitions::create(
                fbb,
                &DefinitionsArgs { definitions, version, more, functions_confirmed, retired },
            )
        });
        Ok(())
    }

    pub(crate) fn take_definitions<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<Definitions<'_>>(table)?;
        self.check_home_for_relief(cx)?;
        let (mut changed, mut left, mut functions_left) = (0, 0, false);
        let mut declined = 0;
        for definition in request.definitions().into_iter().flatten() {
            let taken = self.take_definition(cx, &definition, out);
            let function = definition.function_name().or(definition.deleted_function());
            functions_left |= function.is_some() && taken != Taken::Nothing;
            match taken {
                Taken::Nothing => {}
                Taken::Changed => changed += 1,
                Taken::Left => left += 1,
                Taken::Declined => declined += 1,
            }
        }
        let version = cx.state.registry.staged_version();
        cx.answer(asker, out, |fbb| {
            TakeDefinitionsAnswer::create(
                fbb,
                &TakeDefinitionsAnswerArgs { changed, left, functions_left, declined, version },
            )
        });
        Ok(())
    }

    fn take_definition<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        definition: &Definition<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let origin = Origin {
            life: definition.life(),
            changed: definition.changed(),
            everywhere: definition.everywhere(),
            own: definition.own(),
        };
        if let Some(name) = definition.deleted_user() {
            self.take_user(cx, name, None, origin, out)
        } else if let Some(bytes) = definition.user() {
            // Ignore a user that this release does not understand.
            User::from_bytes(bytes.bytes()).map_or(Taken::Nothing, |user| {
                self.take_user(cx, &user.name.clone(), Some(Arc::new(user)), origin, out)
            })
        } else if let Some(name) = definition.deleted_function() {
            self.take_function(cx, name, None, origin, out)
        } else if let Some((name, wasm)) =
            definition.function_name().zip(definition.function_wasm())
        {
            let user = definition.function_deployed_by().unwrap_or_default();
            // No broker sends this. Its record might not fit into a segment.
            if wasm.len() > FUNCTION_BYTES_MAX || !user.is_empty() && check_name(user).is_err() {
                return Taken::Nothing;
            }
            self.take_function(cx, name, Some(FunctionModule::new(wasm.bytes(), user)), origin, out)
        } else if let Some(start) = definition.group_start() {
            self.take_start(cx, &start, origin.life, out)
        } else if let Some(name) = definition.deleted_topic() {
            self.take_deletion(cx, false, name, origin, out)
        } else if let Some(name) = definition.deleted_group() {
            self.take_deletion(cx, true, name, origin, out)
        } else if let Some(topic) = definition.topic() {
            // Ignore a topic that this release would not create.
            match (read_topic(&topic), Places::read(topic.places())) {
                (Ok(settings), Ok(places)) if names::check_topic(&settings.name).is_ok() => {
                    self.take_topic(cx, (settings, &places), origin, out)
                }
                _ => Taken::Nothing,
            }
        } else if let Some(group) = definition.group() {
            let settings = GroupSettings::read(group.settings(), cx.config.delay_ms_max);
            match settings {
                Ok(settings) if names::check_group(group.name()).is_ok() => {
                    self.take_group(cx, group.name(), settings, origin, out)
                }
                _ => Taken::Nothing,
            }
        } else {
            Taken::Nothing
        }
    }

    fn take_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        (mut settings, places): (TopicSettings, &Places),
        theirs: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        if cx.state.registry.marks().has(false, &settings.name, theirs.life) {
            return Taken::Nothing;
        }
        if cx.state.registry.is_staged(&settings.name)
            || !places.is_empty() && cx.check_format(Format::MOVES).is_err()
            || settings.has_flow_control() && cx.check_format(Format::FLOW_CONTROL).is_err()
        {
            return Taken::Left;
        }
        let Some(Topic { id, origin, settings: present, .. }) =
            cx.state.registry.topic_named(&settings.name)
        else {
            let belongs_here = settings.layout.is_some() || theirs.everywhere && !theirs.own;
            if !belongs_here || names::check_new_topic(&settings.name).is_err() {
                return Taken::Nothing;
            }
            if let Some(layout) = settings.layout.take() {
                let empty = TopicSettings { read_queues: 0, closes_from: 0, ..settings };
                settings = with_places(cx, empty.fixed(layout, &cx.config.broker), places);
            }
            if cx.state.registry.is_drained() || cx.check_topic_fits(&settings).is_err() {
                return Taken::Declined;
            }
            if self.check_home(cx).is_err() {
                return Taken::Left;
            }
            let id = cx.state.registry.next_topic_id();
            self.change(cx, theirs, Change::Topic { id, settings }, None, out);
            return Taken::Changed;
        };
        let (id, ours) = (*id, *origin);
        let mut origin = agree(ours, theirs);
        if origin.changed != ours.changed && theirs.life > ours.life {
            let merged = merge(cx, present, &settings);
            if merged != settings {
                // With a newer stamp, the other brokers take these settings over.
                (settings, origin.changed) = (merged, origin.changed.saturating_add(1));
            }
        }
        let layout = settings.layout.take().max(present.layout.clone());
        let layout = layout.filter(|_| names::group_of(&settings.name).is_none());
        if origin.changed == ours.changed {
            settings = present.clone();
        } else if names::group_of(&settings.name).is_some() {
            // The topic has as many queues as this broker has shards: take over its retention only.
            let TopicSettings { retention_ms, retention_bytes, .. } = settings;
            settings = TopicSettings { retention_ms, retention_bytes, ..present.clone() };
        } else {
            // It cannot change, and older brokers do not know it.
            settings.latest_per_key = present.latest_per_key;
            if layout.is_some() {
                settings = settings.with_queues_of(present);
            } else if settings.read_queues < present.read_queues {
                // Stored messages must stay readable, so queues are closed only when they are empty.
                settings.closes_from = match settings.closes_from {
                    0 => settings.read_queues,
                    closes_from => closes_from,
                };
                settings.read_queues = present.read_queues;
            }
        }
        let has_moved = layout.is_some() && present.places().merged(places) != present.places();
        if origin == ours && layout == present.layout && !has_moved {
            return Taken::Nothing;
        }
        settings.moves.clone_from(&present.moves);
        if let Some(layout) = layout {
            settings = with_places(cx, settings.fixed(layout, &cx.config.broker), places);
        }
        self.change(cx, origin, Change::Topic { id, settings }, None, out);
        Taken::Changed
    }

    /// The newest change of a user counts.
    fn take_user<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        user: Option<Arc<User>>,
        origin: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        if check_name(name).is_err() {
            return Taken::Nothing;
        }
        if cx.state.registry.has_staged_user() {
            return Taken::Left;
        }
        let known = cx.state.registry.accounts().get(name);
        if known.is_some_and(|account| account.origin.changed >= origin.changed) {
            return Taken::Nothing;
        }
        let change = Change::User { name: name.to_owned(), user };
        if cx.check_format(change.format()).is_err() {
            return Taken::Left;
        }
        self.change(cx, origin, change, None, out);
        Taken::Changed
    }

    /// The newest change of a function counts. This broker's limits for deploys do not apply: it would
    /// go on filtering with an older version.
    fn take_function<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        module: Option<Arc<FunctionModule>>,
        origin: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let functions = cx.state.registry.functions();
        // Two deploys can get the same stamp on different brokers. Then the hash decides.
        let theirs = (origin.changed, module.as_ref().map(|it| it.sha256));
        let hash = functions.module(name).map(|it| it.sha256);
        let is_known =
            functions.change(name).is_some_and(|ours| (ours.origin.changed, hash) >= theirs);
        // The broker is confirmed when nothing is left, and then every shard calls what it has.
        if is_known && self.is_spreading(functions.change(name)) {
            return Taken::Left;
        }
        if is_known || ringmq_filter::check_function_name(name).is_err() {
            return Taken::Nothing;
        }
        if cx.state.registry.has_staged_function()
            || cx.check_format(Format::FUNCTIONS).is_err()
            || module.as_ref().is_some_and(|it| cx.check_room(it.wasm.len()).is_err())
        {
            return Taken::Left;
        }
        self.change(cx, origin, Change::Function { name: name.to_owned(), module }, None, out);
        Taken::Changed
    }

    /// Creates a missing group. Returns false at the limit of groups, or while nothing can be changed.
    pub(crate) fn add_group<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: String,
        settings: GroupSettings,
        origin: Origin,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        if cx.check_group_fits(&name).is_err() || self.check_home(cx).is_err() {
            return false;
        }
        let id = cx.state.registry.next_group_id();
        self.change(cx, origin, Change::Group { id, name, settings }, None, out);
        true
    }

    fn take_group<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        mut settings: GroupSettings,
        theirs: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        if cx.state.registry.marks().has(true, name, theirs.life) {
            return Taken::Nothing;
        }
        if cx.state.registry.is_staged(name)
            || settings.consume_rate > 0 && cx.check_format(Format::FLOW_CONTROL).is_err()
        {
            return Taken::Left;
        }
        let name = name.to_owned();
        let Some(Group { id, origin, settings: present, .. }) =
            cx.state.registry.group_named(&name)
        else {
            if !theirs.everywhere {
                return Taken::Nothing;
            }
            if cx.check_group_fits(&name).is_err() {
                return Taken::Declined;
            }
            let is_added = self.add_group(cx, name, settings, theirs, out);
            return if is_added { Taken::Changed } else { Taken::Left };
        };
        let (id, ours) = (*id, *origin);
        let origin = agree(ours, theirs);
        if origin == ours {
            return Taken::Nothing;
        }
        if origin.changed == ours.changed {
            settings = present.clone();
        }
        self.change(cx, origin, Change::Group { id, name, settings }, None, out);
        Taken::Changed
    }
}

fn with_places<M: Memory>(
    cx: &Context<M>,
    settings: TopicSettings,
    theirs: &Places,
) -> TopicSettings {
    let mut moves = settings.moves_on(&cx.config.broker);
    moves.places = moves.places.merged(theirs);
    settings.with_moves(moves)
}

/// The settings of a topic that was created twice: the second ones, with no less retention or durability.
fn merge<M: Memory>(
    cx: &Context<M>,
    first: &TopicSettings,
    second: &TopicSettings,
) -> TopicSettings {
    let config = &cx.config;
    // In a topic, 0 is the broker's default. There, it is no limit.
    let longer = |first: u64, second: u64, default: u64| {
        let limit = |own: &u64| [*own, default].into_iter().find(|it| *it > 0).unwrap_or(u64::MAX);
        std::cmp::max_by_key(first, second, limit)
    };
    let chosen = |first: u8, second: u8| if second == 0 { first } else { second };
    TopicSettings {
        retention_ms: longer(first.retention_ms, second.retention_ms, config.retention_ms),
        retention_bytes: longer(
            first.retention_bytes,
            second.retention_bytes,
            config.retention_bytes,
        ),
        message_type: chosen(first.message_type, second.message_type),
        flush: match (cx.flush_mode(first), cx.flush_mode(second)) {
            (FlushMode::Sync, FlushMode::Async) => first.flush,
            _ => chosen(first.flush, second.flush),
        },
        ..second.clone()
    }
}

/// Returns the origin on which two brokers agree, each by itself: that of the life that began last,
/// and of the settings that were changed last.
fn agree(ours: Origin, theirs: Origin) -> Origin {
    let life = ours.life.max(theirs.life);
    if theirs.own || theirs.changed <= ours.changed {
        return Origin { life, ..ours };
    }
    Origin { life, everywhere: ours.everywhere || theirs.everywhere, ..theirs }
}

fn write(
    fbb: &mut FlatBufferBuilder<'static>,
    change: &RegistryChange,
) -> WIPOffset<Definition<'static>> {
    let RegistryChange { version, origin, change } = change;
    let Origin { life, changed, everywhere, own } = *origin;
    let mut args = DefinitionArgs { life, changed, everywhere, own, ..DefinitionArgs::default() };
    match change {
        Change::Topic { id, settings } => {
            args.topic = Some(write_topic(fbb, *id, *version, settings));
        }
        Change::Group { id, name, settings } => {
            let (name, settings) = (name.clone(), settings.clone());
            let group = Group { id: *id, version: *version, origin: *origin, name, settings };
            args.group = Some(write_group(fbb, &group));
        }
        Change::DeletedElsewhere { is_group: false, name } => {
            args.deleted_topic = Some(fbb.create_string(name));
        }
        Change::DeletedElsewhere { is_group: true, name } => {
            args.deleted_group = Some(fbb.create_string(name));
        }
        Change::GroupStart(start) => args.group_start = Some(start.write_table(fbb)),
        Change::User { name, user: None } => args.deleted_user = Some(fbb.create_string(name)),
        Change::User { user: Some(user), .. } => {
            args.user = Some(fbb.create_vector(&user.to_bytes()));
        }
        Change::Function { name, module: None } => {
            args.deleted_function = Some(fbb.create_string(name))
        }
        Change::Function { name, module: Some(module) } => {
            args.function_name = Some(fbb.create_string(name));
            args.function_wasm = Some(fbb.create_vector(&module.wasm));
            args.function_deployed_by = Some(fbb.create_string(&module.deployed_by));
        }
        // The registry returns deletions as `DeletedElsewhere`, and the rest concerns this broker
        // only.
        Change::TopicDeleted { .. }
        | Change::GroupDeleted { .. }
        | Change::Drained(_)
        | Change::Settings(_) => {}
    }
    Definition::create(fbb, &args)
}
