//! How brokers come to have the same topics, groups and settings: each asks the others what changed
//! there, and merges it.
//!
//! Rules:
//! - a *life* of a name begins when a topic or group is created under it. A deletion ends the lives
//!   until then, not the name: a topic created again stays;
//! - only a deletion deletes. That another broker lacks something means nothing;
//! - settings and users merge per field (see `definition`). A value meant for one broker stays there,
//!   and a later value for all brokers replaces it;
//! - a topic is created here only if it belongs on every broker, or is fixed: outside its layout
//!   it has no queues, and keeps the name taken while its brokers are offline;
//! - the layout of a fixed topic is taken over whatever the stamps are, and sets the number of queues;
//! - so are the places of its queues: of each, the highest generation counts;
//! - a move that only its target knows is cancelled: the copy would hold back retention there;
//! - a topic that was created again without knowledge of this one shortens no retention here, and
//!   does not turn synchronous flush off;
//! - of a function, the newest change counts, and a deletion is one.

use crate::context::Context;
use crate::definition::{Definition, Fields};
use crate::format::Format;
use crate::peer::{Change, FunctionModule, GroupSettings, Origin, RegistryChange, TopicSettings};
use crate::request::{Handled, ReplyTo, read};
use crate::seam::{Memory, Outbox};
use crate::state::deleted::STAMP_BITS;
use crate::state::records as state;
use crate::state::registry::Group;
use crate::topic_moves::{Move, TopicMoves};
use crate::topics::admin::{read_topic, write_group, write_topic};
use crate::topics::changes::Changes;
use ringmq_access::user::check_name;
use ringmq_access::{User, UserDefinition};
use ringmq_schema::admin::{
    self, DefinitionArgs, Definitions, DefinitionsArgs, QueryDefinitions, TakeDefinitionsAnswer,
    TakeDefinitionsAnswerArgs,
};
use ringmq_schema::entries::Entries;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::names;
use ringmq_schema::placement::mix;
use ringmq_schema::places::Places;
use std::sync::Arc;

/// Most definitions in one answer, and most bytes that they take.
const PAGE: usize = 1_000;
const PAGE_BYTES: usize = 256 << 10;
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
    /// Nothing yet, but the broker is caught up without it: it is drained or at a limit, for example.
    Declined,
}

impl Taken {
    fn of(stored: Handled) -> Taken {
        stored.map_or(Taken::Left, |()| Taken::Changed)
    }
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

    /// Returns the stamp of a command that alters a definition: above all that it has, unless another broker
    /// has already told of this command.
    pub(crate) fn command_stamp<S: Fields>(&mut self, given: u64, present: &Definition<S>) -> u64 {
        if present.entries.has_command(given) {
            return given;
        }
        self.stamp(given, present.origin.changed.max(present.entries.newest()))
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
            if !change.entries.are_stored {
                bytes += change.entries.all.to_bytes().len();
            }
            bytes <= PAGE_BYTES
        });
        // Send at least one: a single definition is never too long.
        news.truncate(fits.count().max(1));
        let more = news.len() == PAGE || news.len() < found;
        let version = news.last().filter(|_| more).map_or(last, |change| change.version);
        let functions_confirmed = cx.has_confirmed_functions();
        let retired = cx.catch_up.is_retired && cx.has_all_starts();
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
        // Tombstones go first: a deleted life that had merged with its successor would escape them.
        let mut all = Vec::from_iter(request.definitions().into_iter().flatten());
        all.sort_by_key(|it| it.deleted_topic().or(it.deleted_group()).is_none());
        for definition in all {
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
        definition: &admin::Definition<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let origin = Origin {
            life: definition.life(),
            changed: definition.changed(),
            everywhere: definition.everywhere(),
            own: definition.own(),
        };
        let Some(entries) = Entries::read(definition.entries()) else { return Taken::Nothing };
        if let Some(name) = definition.deleted_user() {
            self.take_user(cx, name, None, origin.changed, entries, out)
        } else if let Some(bytes) = definition.user() {
            // Ignore a user that this release does not understand.
            User::from_bytes(bytes.bytes()).map_or(Taken::Nothing, |user| {
                self.take_user(
                    cx,
                    &user.name.clone(),
                    Some(Arc::new(user)),
                    origin.changed,
                    entries,
                    out,
                )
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
            let incoming = definition.incoming().and_then(|it| TopicMoves::from_bytes(it.bytes()));
            let incoming = incoming.map(|it| it.list).unwrap_or_default();
            // Ignore a topic that this release would not create.
            match (read_topic(&topic), Places::read(topic.places())) {
                (Ok(settings), Ok(places)) if names::check_topic(&settings.name).is_ok() => {
                    Definition::checked(origin, settings, entries)
                        .map_or(Taken::Nothing, |theirs| {
                            self.take_topic(cx, theirs, &places, &incoming, out)
                        })
                }
                _ => Taken::Nothing,
            }
        } else if let Some(group) = definition.group() {
            let settings = GroupSettings::read(group.settings(), cx.config.delay_ms_max);
            match settings {
                Ok(settings) if names::check_group(group.name()).is_ok() => {
                    Definition::checked(origin, settings, entries)
                        .map_or(Taken::Nothing, |theirs| {
                            self.take_group(cx, group.name(), theirs, out)
                        })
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
        mut theirs: Definition<TopicSettings>,
        places: &Places,
        incoming: &[Arc<Move>],
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        // An alter after the deletion counts at once: retention must not run without it.
        while let Some(tombstone) =
            cx.state.registry.marks().covering(false, &theirs.settings.name, theirs.origin.life)
        {
            if !theirs.is_altered_after(tombstone.changed) {
                return Taken::Nothing;
            }
            theirs = theirs.surviving_topic(tombstone);
        }
        let name = &theirs.settings.name;
        if cx.state.registry.is_staged(name) {
            return Taken::Left;
        }
        let Some(topic) = cx.state.registry.topic_named(name) else {
            return self.take_new_topic(cx, theirs, places, out);
        };
        // An earlier life may have been deleted. If not, its broker sends the places again with this life.
        let is_current =
            theirs.origin.life >= topic.origin.life && theirs.settings.layout.is_some();
        let places = if is_current { places } else { &Places::default() };
        let id = topic.id;
        let present = topic.definition();
        let mut ours = present.clone();
        // What has outlived a deletion must not compact the messages of a plain successor.
        if theirs.origin.life > ours.origin.life
            && cx.state.registry.marks().is_survivor(name, ours.origin.life)
        {
            ours.settings.latest_per_key &= theirs.settings.latest_per_key;
        }
        let layout = theirs.settings.layout.clone().max(ours.settings.layout.clone());
        if let Some(layout) = layout.filter(|_| names::group_of(name).is_none()) {
            let known = ours.settings.places();
            if ours.settings.layout.as_ref() != Some(&layout) || known.merged(places) != known {
                ours.settings =
                    with_places(cx, id, ours.settings.fixed(layout, &cx.config.broker), places);
            }
        }
        let mut merged = ours.merged(&theirs, &cx.config);
        if merged == present {
            let mut moves = merged.settings.moves_on(&cx.config.broker);
            if !is_current || !moves.cancel_forgotten(incoming) {
                return Taken::Nothing;
            }
            // Another broker may know that the queue was given away.
            if !cx.may_expire(id) {
                return Taken::Declined;
            }
            merged.settings = merged.settings.with_moves(moves);
        }
        Taken::of(self.define_topic(cx, id, merged, None, out))
    }

    fn take_new_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        mut theirs: Definition<TopicSettings>,
        places: &Places,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let has_shared = !theirs.origin.own || !theirs.entries.is_empty();
        let belongs_here =
            theirs.settings.layout.is_some() || theirs.origin.everywhere && has_shared;
        if !belongs_here || names::check_new_topic(&theirs.settings.name).is_err() {
            return Taken::Nothing;
        }
        let id = cx.state.registry.next_topic_id();
        if let Some(layout) = theirs.settings.layout.take() {
            let empty = TopicSettings { read_queues: 0, closes_from: 0, ..theirs.settings };
            theirs.settings = with_places(cx, id, empty.fixed(layout, &cx.config.broker), places);
        }
        let mut ours = theirs.derived(&cx.config);
        // The other broker's surplus queues have no messages here.
        if ours.settings.closes_from > 0 {
            ours.settings.read_queues = std::mem::take(&mut ours.settings.closes_from);
        }
        if cx.state.registry.is_drained() || cx.check_topic_fits(&ours.settings).is_err() {
            return Taken::Declined;
        }
        if self.check_home(cx).is_err() {
            return Taken::Left;
        }
        Taken::of(self.define_topic(cx, id, ours, None, out))
    }

    fn take_user<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        name: &str,
        user: Option<Arc<User>>,
        changed: u64,
        entries: Entries,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        if check_name(name).is_err() {
            return Taken::Nothing;
        }
        if cx.state.registry.has_staged_user() {
            return Taken::Left;
        }
        let Some(theirs) = UserDefinition::checked(name, user, changed, entries) else {
            return Taken::Nothing;
        };
        let Some(ours) = cx.state.registry.accounts().get(name).map(|it| it.definition()) else {
            return Taken::of(self.define_user(cx, name, theirs, None, out));
        };
        let Some(mut merged) = ours.merged(name, &theirs) else { return Taken::Nothing };
        // Gateways and older servers take a user only with a higher stamp. An older broker drops the
        // fields that it does not know, so its user may always differ.
        let is_outdated =
            |it: &UserDefinition| it.changed == merged.changed && it.user != merged.user;
        if is_outdated(&ours) || !theirs.entries.is_empty() && is_outdated(&theirs) {
            merged.changed = merged.changed.saturating_add(1);
        }
        if merged == ours {
            return Taken::Nothing;
        }
        Taken::of(self.define_user(cx, name, merged, None, out))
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
        theirs: Definition<GroupSettings>,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        if cx.state.registry.marks().has(true, name, theirs.origin.life) {
            return Taken::Nothing;
        }
        if cx.state.registry.is_staged(name) {
            return Taken::Left;
        }
        let Some(group) = cx.state.registry.group_named(name) else {
            if !theirs.origin.everywhere {
                return Taken::Nothing;
            }
            if cx.check_group_fits(name).is_err() {
                return Taken::Declined;
            }
            if self.check_home(cx).is_err() {
                return Taken::Left;
            }
            let id = cx.state.registry.next_group_id();
            return Taken::of(self.define_group(cx, id, name, theirs, None, out));
        };
        let id = group.id;
        let ours = group.definition();
        let merged = ours.merged(&theirs, &cx.config);
        if merged == ours || !merged.settings.fits(cx.config.delay_ms_max) {
            return Taken::Nothing;
        }
        Taken::of(self.define_group(cx, id, name, merged, None, out))
    }
}

fn with_places<M: Memory>(
    cx: &Context<M>,
    id: u32,
    settings: TopicSettings,
    theirs: &Places,
) -> TopicSettings {
    let mut moves = settings.moves_on(&cx.config.broker);
    moves.places = moves.places.merged(theirs);
    // After a restore, only the source of a move may know that this broker was its target.
    let arrived = moves.places.moved().filter(|(_, place)| place.host == moves.broker);
    if let Some(first) = arrived.map(|(_, place)| place.number).min() {
        moves.places = moves.places.with_own(&moves.broker, settings.read_queues.min(first), id);
    }
    settings.with_moves(moves)
}

fn write(
    fbb: &mut FlatBufferBuilder<'static>,
    record: &RegistryChange,
) -> WIPOffset<admin::Definition<'static>> {
    let RegistryChange { version, origin, change, entries } = record;
    let Origin { life, changed, everywhere, own } = *origin;
    let mut args = DefinitionArgs { life, changed, everywhere, own, ..DefinitionArgs::default() };
    args.entries = entries.all.write(fbb);
    match change {
        Change::Topic { id, settings } => {
            args.topic = Some(write_topic(fbb, *id, *version, settings));
            let incoming = settings.moves.as_ref().and_then(|moves| moves.incoming());
            args.incoming = incoming.map(|moves| fbb.create_vector(&moves.to_bytes()));
        }
        Change::Group { id, name, settings } => {
            args.group = Some(write_group(fbb, &Group::new(record, *id, name, settings)));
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
    admin::Definition::create(fbb, &args)
}
