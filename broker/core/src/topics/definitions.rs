//! Metadata sync between brokers: each queries the others for changed topics, groups and settings,
//! and merges them.
//!
//! Rules:
//! - an incarnation (`life`) of a name begins when a topic or group is created under it. A deletion
//!   ends the incarnations until then, not the name: a topic created again stays;
//! - only a tombstone deletes. That something is missing on another broker means nothing;
//! - settings and users merge per field (see `definition`). A value meant for one broker stays there,
//!   and a later value for all brokers replaces it;
//! - a topic is created here only if it belongs on every broker, or is fixed: outside its layout
//!   it has no queues, and keeps the name taken while its brokers are offline;
//! - the layout of a fixed topic is adopted regardless of stamps, and sets the number of queues;
//! - so is the layout of a topic's message groups. Of two different layouts, the greater one wins;
//! - so are the places of its queues: for each, the highest generation wins;
//! - a move that only its target knows is cancelled: the copy would hold back retention there;
//! - a topic that was created again without knowledge of this one shortens no retention here, and
//!   does not turn synchronous flush off;
//! - of two splits of a group, the one that has taken more steps wins, regardless of stamps;
//! - for a function, the newest change wins, including a deletion.

use crate::context::ShardContext;
use crate::definition::{MergeableSettings, TopicOrGroupDefinition};
use crate::interface::Outbox;
use crate::peer::{
    DefinitionOrigin, FunctionModule, GroupSettings, RegistryChange, RegistryOp, TopicSettings,
};
use crate::request::{ReplyTo, RequestResult, parse_table};
use crate::state::records as state;
use crate::state::registry::RegisteredGroup;
use crate::state::tombstones::STAMP_BITS;
use crate::topic_moves::{QueueMove, TopicMoves};
use crate::topics::admin::{read_topic, write_group, write_topic};
use crate::topics::changes::RegistryCoordinator;
use crate::topics::cluster_settings::encode_cluster_settings;
use ringmq_access::user::check_name;
use ringmq_access::{User, UserDefinition};
use ringmq_schema::admin::{
    self, DefinitionArgs, Definitions, DefinitionsArgs, QueryDefinitions, TakeDefinitionsAnswer,
    TakeDefinitionsAnswerArgs,
};
use ringmq_schema::entries::FieldEntries;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::FUNCTION_BYTES_MAX;
use ringmq_schema::names;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::split::GroupSplit;
use std::sync::Arc;

/// Maximum number of definitions in one response.
const PAGE_DEFINITIONS_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 << 10;
/// The stamp that a client gives a change may be this far ahead of the broker's clock, ms.
const STAMP_SKEW_MAX_MS: u64 = 24 * 3_600_000;

/// The result of merging a definition from another broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MergeOutcome {
    /// This broker has the same or something newer.
    Unchanged,
    Changed,
    /// The definition cannot be merged yet.
    Deferred,
    /// Not merged, for example because the broker is drained or at a limit. It still counts as
    /// caught up.
    Declined,
}

impl MergeOutcome {
    fn from_result(stored: RequestResult) -> MergeOutcome {
        stored.map_or(MergeOutcome::Deferred, |()| MergeOutcome::Changed)
    }
}

impl ShardContext {
    /// Returns the stamp of a change, above `must_exceed`: the one that the client gave if it is
    /// plausible, otherwise a new one.
    pub(crate) fn change_stamp(&mut self, client_stamp: u64, must_exceed: u64) -> u64 {
        let now = self.now;
        let ms = u64::try_from(self.log.clock_ms(now)).unwrap_or(0);
        let noise = mix_bits(self.config.log_id ^ self.state.registry.staged_version())
            >> (64 - STAMP_BITS);
        let is_plausible = client_stamp > 0 && client_stamp >> STAMP_BITS <= ms + STAMP_SKEW_MAX_MS;
        let stamp = if is_plausible { client_stamp } else { ms << STAMP_BITS | noise };
        stamp.max(must_exceed.saturating_add(1))
    }

    /// Returns the stamp of a command that alters a definition: above all its stamps, unless
    /// another broker has already relayed this command.
    pub(crate) fn command_stamp<S: MergeableSettings>(
        &mut self,
        client_stamp: u64,
        current: &TopicOrGroupDefinition<S>,
    ) -> u64 {
        if current.entries.has_entry_with_stamp(client_stamp) {
            return client_stamp;
        }
        self.change_stamp(
            client_stamp,
            current.origin.changed_stamp.max(current.entries.max_stamp()),
        )
    }

    /// Generates a move id. The target keeps its cursor under this id, among the producers. Clients
    /// cannot guess it.
    pub(crate) fn new_move_id(&self, number: u32) -> u64 {
        let parts = [self.state.registry.staged_version(), self.now.mono_us, number.into()];
        parts.into_iter().fold(mix_bits(self.config.log_id), |id, part| mix_bits(id ^ part)).max(1)
    }

    /// Returns the creation stamp of a new topic or group, which identifies its incarnation.
    pub(crate) fn new_creation_stamp(
        &mut self,
        is_group: bool,
        name: &str,
        client_stamp: u64,
    ) -> u64 {
        let known = self.state.registry.tombstones().last_deleted_incarnation(is_group, name);
        self.change_stamp(client_stamp, known.unwrap_or(0))
    }
}

impl RegistryCoordinator {
    pub(crate) fn query_definitions(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let after = parse_table::<QueryDefinitions<'_>>(table)?.after();
        self.check_shards_synced()?;
        let last = cx.state.registry.version();
        // A broker that knows a later version has seen another log: it gets everything.
        let after = if after > last { 0 } else { after };
        let mut changes = cx.state.registry.changes_since(after, PAGE_DEFINITIONS_MAX);
        let mut bytes = 0;
        let found = changes.len();
        let fits = changes.iter().take_while(|change| {
            bytes += state::write_change(change).len();
            bytes <= PAGE_BYTES_MAX
        });
        // Send at least one: a single definition is never too long.
        changes.truncate(fits.count().max(1));
        let more = changes.len() == PAGE_DEFINITIONS_MAX || changes.len() < found;
        let version = changes.last().filter(|_| more).map_or(last, |change| change.version);
        let functions_confirmed = cx.has_all_function_deploys();
        let retired = cx.catch_up.is_retired && cx.are_all_start_times_stored();
        cx.respond(reply_to, out, |fbb| {
            let list: Vec<_> = changes.iter().map(|change| write_definition(fbb, change)).collect();
            let definitions = Some(fbb.create_vector(&list));
            Definitions::create(
                fbb,
                &DefinitionsArgs { definitions, version, more, functions_confirmed, retired },
            )
        });
        Ok(())
    }

    pub(crate) fn merge_definitions(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<Definitions<'_>>(table)?;
        self.check_can_change_on_full_disk(cx)?;
        let mut changed = 0;
        let mut left = 0;
        let mut functions_left = false;
        let mut declined = 0;
        // Tombstones go first: a deleted incarnation that had merged with its successor would
        // escape them.
        let mut all = Vec::from_iter(request.definitions().into_iter().flatten());
        all.sort_by_key(|it| it.deleted_topic().or(it.deleted_group()).is_none());
        for definition in all {
            let outcome = self.merge_definition(cx, &definition, out);
            let function = definition.function_name().or(definition.deleted_function());
            // Like an older function, an older split could skip messages.
            let has_split = definition.group().is_some_and(|group| group.split().is_some());
            functions_left |=
                (function.is_some() || has_split) && outcome != MergeOutcome::Unchanged;
            match outcome {
                MergeOutcome::Unchanged => {}
                MergeOutcome::Changed => changed += 1,
                MergeOutcome::Deferred => left += 1,
                MergeOutcome::Declined => declined += 1,
            }
        }
        let version = cx.state.registry.staged_version();
        cx.respond(reply_to, out, |fbb| {
            TakeDefinitionsAnswer::create(
                fbb,
                &TakeDefinitionsAnswerArgs { changed, left, functions_left, declined, version },
            )
        });
        Ok(())
    }

    fn merge_definition(
        &mut self,
        cx: &mut ShardContext,
        definition: &admin::Definition<'_>,
        out: &mut Outbox,
    ) -> MergeOutcome {
        let origin = DefinitionOrigin {
            created_stamp: definition.life(),
            changed_stamp: definition.changed(),
            is_cluster_wide: definition.everywhere(),
            has_local_settings: definition.own(),
            is_declared: definition.declared(),
        };
        let Some(entries) = FieldEntries::read(definition.entries()) else {
            return MergeOutcome::Unchanged;
        };
        if let Some(name) = definition.deleted_user() {
            self.merge_user(cx, name, None, origin.changed_stamp, entries, out)
        } else if let Some(bytes) = definition.user() {
            // Ignore a user that this release does not understand.
            User::from_bytes(bytes.bytes()).map_or(MergeOutcome::Unchanged, |user| {
                self.merge_user(
                    cx,
                    &user.name.clone(),
                    Some(Arc::new(user)),
                    origin.changed_stamp,
                    entries,
                    out,
                )
            })
        } else if let Some(name) = definition.deleted_function() {
            self.merge_function(cx, name, None, origin, out)
        } else if let Some((name, wasm)) =
            definition.function_name().zip(definition.function_wasm())
        {
            let user = definition.function_deployed_by().unwrap_or_default();
            // No broker sends this. Its record might not fit into a segment.
            if wasm.len() > FUNCTION_BYTES_MAX || !user.is_empty() && check_name(user).is_err() {
                return MergeOutcome::Unchanged;
            }
            self.merge_function(
                cx,
                name,
                Some(FunctionModule::new(wasm.bytes(), user)),
                origin,
                out,
            )
        } else if let Some(settings) = definition.cluster_settings() {
            self.merge_cluster_settings(cx, settings.bytes(), out)
        } else if let Some(start) = definition.group_start() {
            self.merge_peer_start(cx, &start, origin.created_stamp, out)
        } else if let Some(name) = definition.deleted_topic() {
            self.merge_tombstone(cx, false, name, origin, out)
        } else if let Some(name) = definition.deleted_group() {
            self.merge_tombstone(cx, true, name, origin, out)
        } else if let Some(topic) = definition.topic() {
            let incoming = definition.incoming().and_then(|it| TopicMoves::from_bytes(it.bytes()));
            let incoming = incoming.map(|it| it.list).unwrap_or_default();
            // Ignore a topic that this release would not create.
            match (read_topic(&topic), QueuePlaces::read(topic.places())) {
                (Ok(mut settings), Ok(places)) if names::check_topic(&settings.name).is_ok() => {
                    settings.ordering_layout.take_if(|_| !cx.is_finalized());
                    if let Some((layout, growths)) = settings.layout.clone().zip(topic.growths()) {
                        let Ok(layout) = layout.with_growths_from_bytes(growths.bytes()) else {
                            return MergeOutcome::Unchanged;
                        };
                        settings.layout = Some(layout);
                    }
                    TopicOrGroupDefinition::from_peer(origin, settings, entries)
                        .map_or(MergeOutcome::Unchanged, |theirs| {
                            self.merge_topic(cx, theirs, &places, &incoming, out)
                        })
                }
                _ => MergeOutcome::Unchanged,
            }
        } else if let Some(group) = definition.group() {
            let settings = GroupSettings::decode(group.settings(), cx.config.delay_ms_max);
            match settings {
                Ok(mut settings) if names::check_group(group.name()).is_ok() => {
                    let split = group.split().and_then(|split| GroupSplit::read(split).ok());
                    settings.split =
                        split.filter(|it| it.stable_group == group.name()).map(Arc::new);
                    TopicOrGroupDefinition::from_peer(origin, settings, entries)
                        .map_or(MergeOutcome::Unchanged, |theirs| {
                            self.merge_group(cx, group.name(), theirs, out)
                        })
                }
                _ => MergeOutcome::Unchanged,
            }
        } else {
            MergeOutcome::Unchanged
        }
    }

    fn merge_topic(
        &mut self,
        cx: &mut ShardContext,
        mut theirs: TopicOrGroupDefinition<TopicSettings>,
        places: &QueuePlaces,
        incoming: &[Arc<QueueMove>],
        out: &mut Outbox,
    ) -> MergeOutcome {
        // An alter after the deletion takes effect at once: retention must not run without it.
        while let Some(tombstone) = cx.state.registry.tombstones().find_covering(
            false,
            &theirs.settings.name,
            theirs.origin.created_stamp,
        ) {
            if !theirs.is_altered_after(tombstone.changed_stamp) {
                return MergeOutcome::Unchanged;
            }
            theirs = theirs.into_surviving_topic(tombstone);
        }
        let name = &theirs.settings.name;
        if cx.state.registry.is_change_in_progress(name) {
            return MergeOutcome::Deferred;
        }
        let Some(topic) = cx.state.registry.topic_named(name) else {
            return self.adopt_new_topic(cx, theirs, places, out);
        };
        // An earlier incarnation may have been deleted. If not, its broker sends the places again
        // with this incarnation.
        let is_current = theirs.origin.created_stamp >= topic.origin.created_stamp
            && theirs.settings.layout.is_some();
        let places = if is_current { places } else { &QueuePlaces::default() };
        let id = topic.id;
        let current = topic.definition();
        let mut ours = current.clone();
        // A topic that survived a deletion must not compact the messages of a non-compacted
        // successor.
        if theirs.origin.created_stamp > ours.origin.created_stamp
            && cx.state.registry.tombstones().has_survived_deletion(name, ours.origin.created_stamp)
        {
            ours.settings.latest_per_key &= theirs.settings.latest_per_key;
        }
        ours.settings.ordering_layout =
            ours.settings.ordering_layout.take().max(theirs.settings.ordering_layout.clone());
        let layout = theirs.settings.layout.clone().max(ours.settings.layout.clone());
        if let Some(layout) = layout.filter(|_| names::owning_group(name).is_none()) {
            let known = ours.settings.places();
            if ours.settings.layout.as_ref() != Some(&layout) || known.merged(places) != known {
                ours.settings = with_merged_places(
                    cx,
                    id,
                    ours.settings.with_layout(layout, &cx.config.broker),
                    places,
                );
            }
        }
        let mut merged = ours.merged(&theirs, &cx.config);
        if merged == current {
            let mut moves = merged.settings.moves_or_new(&cx.config.broker);
            if !is_current || !moves.cancel_orphaned(incoming) {
                return MergeOutcome::Unchanged;
            }
            // Another broker may know that the queue was handed over.
            if !cx.may_apply_retention() {
                return MergeOutcome::Declined;
            }
            merged.settings = merged.settings.with_moves(moves);
        }
        MergeOutcome::from_result(self.define_topic(cx, id, merged, None, out))
    }

    fn adopt_new_topic(
        &mut self,
        cx: &mut ShardContext,
        mut theirs: TopicOrGroupDefinition<TopicSettings>,
        places: &QueuePlaces,
        out: &mut Outbox,
    ) -> MergeOutcome {
        let has_shared =
            !theirs.origin.has_local_settings || !theirs.entries.cluster_scoped().is_empty();
        let belongs_here =
            theirs.settings.layout.is_some() || theirs.origin.is_cluster_wide && has_shared;
        if !belongs_here || names::check_new_topic(&theirs.settings.name).is_err() {
            return MergeOutcome::Unchanged;
        }
        let id = cx.state.registry.next_topic_id();
        if let Some(layout) = theirs.settings.layout.take() {
            let empty = TopicSettings { read_queues: 0, first_closing_queue: 0, ..theirs.settings };
            theirs.settings =
                with_merged_places(cx, id, empty.with_layout(layout, &cx.config.broker), places);
        }
        let mut ours = theirs.derive_settings(&cx.config);
        // The other broker's surplus queues have no messages here.
        if ours.settings.first_closing_queue > 0 {
            ours.settings.read_queues = std::mem::take(&mut ours.settings.first_closing_queue);
        }
        if cx.state.registry.is_drained() || cx.check_topic_fits(&ours.settings).is_err() {
            return MergeOutcome::Declined;
        }
        if self.check_can_change(cx).is_err() {
            return MergeOutcome::Deferred;
        }
        MergeOutcome::from_result(self.define_topic(cx, id, ours, None, out))
    }

    fn merge_user(
        &mut self,
        cx: &mut ShardContext,
        name: &str,
        user: Option<Arc<User>>,
        changed: u64,
        entries: FieldEntries,
        out: &mut Outbox,
    ) -> MergeOutcome {
        if check_name(name).is_err() {
            return MergeOutcome::Unchanged;
        }
        if cx.state.registry.has_staged_user() {
            return MergeOutcome::Deferred;
        }
        let Some(theirs) = UserDefinition::from_peer(name, user, changed, entries) else {
            return MergeOutcome::Unchanged;
        };
        let Some(ours) = cx.state.registry.accounts().get(name).map(|it| it.definition()) else {
            self.define_user(cx, name, theirs, None, out);
            return MergeOutcome::Changed;
        };
        let Some(mut merged) = ours.merged(name, &theirs) else { return MergeOutcome::Unchanged };
        // Gateways accept a user only with a higher stamp.
        let is_outdated =
            |it: &UserDefinition| it.change_stamp == merged.change_stamp && it.user != merged.user;
        if is_outdated(&ours) || is_outdated(&theirs) {
            merged.change_stamp = merged.change_stamp.saturating_add(1);
        }
        if merged == ours {
            return MergeOutcome::Unchanged;
        }
        self.define_user(cx, name, merged, None, out);
        MergeOutcome::Changed
    }

    /// Merges a peer's function; the newest change wins. This broker's limits for deploys do not
    /// apply: it would go on filtering with an older version.
    fn merge_function(
        &mut self,
        cx: &mut ShardContext,
        name: &str,
        module: Option<Arc<FunctionModule>>,
        origin: DefinitionOrigin,
        out: &mut Outbox,
    ) -> MergeOutcome {
        let functions = cx.state.registry.functions();
        // Two deploys can get the same stamp on different brokers. Then the hash decides.
        let theirs = (origin.changed_stamp, module.as_ref().map(|it| it.sha256));
        let hash = functions.module(name).map(|it| it.sha256);
        let is_known = functions
            .last_change(name)
            .is_some_and(|ours| (ours.origin.changed_stamp, hash) >= theirs);
        // The broker's functions are confirmed once nothing is deferred, and then every shard calls
        // the version that it has.
        if is_known && self.is_propagating(functions.last_change(name)) {
            return MergeOutcome::Deferred;
        }
        if is_known || ringmq_filter::check_function_name(name).is_err() {
            return MergeOutcome::Unchanged;
        }
        if cx.state.registry.has_staged_function()
            || module.as_ref().is_some_and(|it| cx.check_capacity(it.wasm.len()).is_err())
        {
            return MergeOutcome::Deferred;
        }
        self.submit_change(
            cx,
            origin,
            RegistryOp::Function { name: name.to_owned(), module },
            None,
            out,
        );
        MergeOutcome::Changed
    }

    /// Creates a missing group. Returns false at the limit of groups, or while nothing can be changed.
    pub(crate) fn try_create_group(
        &mut self,
        cx: &mut ShardContext,
        name: String,
        settings: GroupSettings,
        origin: DefinitionOrigin,
        out: &mut Outbox,
    ) -> bool {
        if cx.check_group_fits(&name).is_err() || self.check_can_change(cx).is_err() {
            return false;
        }
        let id = cx.state.registry.next_group_id();
        self.submit_change(cx, origin, RegistryOp::Group { id, name, settings }, None, out);
        true
    }

    fn merge_group(
        &mut self,
        cx: &mut ShardContext,
        name: &str,
        theirs: TopicOrGroupDefinition<GroupSettings>,
        out: &mut Outbox,
    ) -> MergeOutcome {
        if cx.state.registry.tombstones().is_deleted(true, name, theirs.origin.created_stamp) {
            return MergeOutcome::Unchanged;
        }
        if cx.state.registry.is_change_in_progress(name) {
            return MergeOutcome::Deferred;
        }
        let Some(group) = cx.state.registry.group_named(name) else {
            if !theirs.origin.is_cluster_wide {
                return MergeOutcome::Unchanged;
            }
            if cx.check_group_fits(name).is_err() {
                return MergeOutcome::Declined;
            }
            if self.check_can_change(cx).is_err() {
                return MergeOutcome::Deferred;
            }
            let id = cx.state.registry.next_group_id();
            return MergeOutcome::from_result(self.define_group(cx, id, name, theirs, None, out));
        };
        let id = group.id;
        let ours = group.definition();
        let mut merged = ours.merged(&theirs, &cx.config);
        if !merged.settings.backoff_fits_max_delay(cx.config.delay_ms_max) {
            merged = ours.clone();
        }
        let splits = ours.settings.split.iter().chain(&theirs.settings.split);
        merged.settings.split = splits.max_by_key(|split| split.rank()).cloned();
        if merged == ours {
            let is_propagating =
                self.home.as_ref().is_some_and(|home| !home.is_durable_on_all(group.version));
            return match ours.settings.split.is_some() && is_propagating {
                true => MergeOutcome::Deferred,
                false => MergeOutcome::Unchanged,
            };
        }
        MergeOutcome::from_result(self.define_group(cx, id, name, merged, None, out))
    }
}

fn with_merged_places(
    cx: &ShardContext,
    id: u32,
    settings: TopicSettings,
    theirs: &QueuePlaces,
) -> TopicSettings {
    let mut moves = settings.moves_or_new(&cx.config.broker);
    moves.merge_places(theirs, cx.is_finalized(), |number| cx.new_move_id(number));
    // After a restore, only the source of a move may know that this broker was its target.
    let arrived = moves.places.moved().filter(|(_, place)| place.host == moves.broker);
    if let Some(first) = arrived.map(|(_, place)| place.number_on_host).min() {
        moves.places =
            moves.places.with_created_count(&moves.broker, settings.read_queues.min(first), id);
    }
    settings.with_moves(moves)
}

fn write_definition(
    fbb: &mut FlatBufferBuilder<'static>,
    record: &RegistryChange,
) -> WIPOffset<admin::Definition<'static>> {
    let RegistryChange { version, origin, change, entries } = record;
    let DefinitionOrigin {
        created_stamp: life,
        changed_stamp: changed,
        is_cluster_wide: everywhere,
        has_local_settings: own,
        is_declared: declared,
    } = *origin;
    let mut args =
        DefinitionArgs { life, changed, everywhere, own, declared, ..DefinitionArgs::default() };
    args.entries = entries.write(fbb);
    match change {
        RegistryOp::Topic { id, settings } => {
            args.topic = Some(write_topic(fbb, *id, *version, settings));
            let incoming = settings.moves.as_ref().and_then(|moves| moves.incoming());
            args.incoming = incoming.map(|moves| fbb.create_vector(&moves.to_bytes()));
        }
        RegistryOp::Group { id, name, settings } => {
            args.group = Some(write_group(fbb, &RegisteredGroup::new(record, *id, name, settings)));
        }
        RegistryOp::DeletedElsewhere { is_group: false, name } => {
            args.deleted_topic = Some(fbb.create_string(name));
        }
        RegistryOp::DeletedElsewhere { is_group: true, name } => {
            args.deleted_group = Some(fbb.create_string(name));
        }
        RegistryOp::GroupStart(start) => args.group_start = Some(start.write_table(fbb)),
        RegistryOp::User { name, user: None } => args.deleted_user = Some(fbb.create_string(name)),
        RegistryOp::User { user: Some(user), .. } => {
            args.user = Some(fbb.create_vector(&user.to_bytes()));
        }
        RegistryOp::Function { name, module: None } => {
            args.deleted_function = Some(fbb.create_string(name))
        }
        RegistryOp::Function { name, module: Some(module) } => {
            args.function_name = Some(fbb.create_string(name));
            args.function_wasm = Some(fbb.create_vector(&module.wasm));
            args.function_deployed_by = Some(fbb.create_string(&module.deployed_by));
        }
        RegistryOp::ReplicaSetSettings(settings) => {
            args.cluster_settings =
                encode_cluster_settings(settings).map(|it| fbb.create_vector(&it));
        }
        // The registry returns deletions as `DeletedElsewhere`, and the rest concerns this broker
        // only.
        RegistryOp::TopicDeleted { .. }
        | RegistryOp::GroupDeleted { .. }
        | RegistryOp::BrokerDrained(_) => {}
    }
    admin::Definition::create(fbb, &args)
}
