//! One shard: takes inputs, calls the subjects, and does what concerns several of them.
//!
//! [`Shard::handle`] is the only way in. Each subject handles its own requests. An answer that
//! depends on a record goes out when the log has written that record or made it durable, as the
//! request demands.

mod altered;
mod answers;
mod calls;
mod changes;
mod client_list;
mod deletions;
mod figures;
mod late;
mod lifecycle;
pub(crate) mod open;
mod reading;
mod settings;
mod stalled;
mod tail_readers;

pub use crate::groups::lag::GroupLag;
use crate::groups::letters::{discard_letters, list_handled, retry_letter};
use crate::moves::export::{export_state, inspect_move};
use crate::moves::import::import_run;
use crate::moves::list::Reports;
use crate::moves::profile::query_profile;
use crate::topics::purge::purge_queue;
pub use open::check_segment;

use crate::clients::Clients;
use crate::config::ShardConfig;
use crate::context::Context;
use crate::context::role::Role;
use crate::fetch::waiting::Fetches;
use crate::functions::list_functions;
use crate::groups::admin::{describe_group, list_groups};
use crate::groups::begin::{begin_here, queues_ended};
use crate::groups::commit::{commit_offsets, query_offsets, reset_offsets, search_offsets};
use crate::groups::heartbeat::Groups;
use crate::groups::lag::{Lags, query_lag};
use crate::groups::progress::list_progress;
use crate::groups::retry::retry_later;
use crate::lookup::{Lookups, SearchPurpose};
use crate::peer::PeerMessage;
use crate::pop::parked::Poppers;
use crate::pop::receipts::ack;
use crate::produce::produce;
use crate::reads::ReadId;
use crate::replicate::Replicas;
use crate::replies::Replies;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::scrub::Scrubber;
use crate::seam::{Action, ConnectionId, DamagedRange, DiskError, Input, Memory, Now, Outbox};
use crate::state::holdings::Held;
use crate::timers::Timers;
use crate::topics::admin::query_queues;
use crate::topics::changes::{Changes, HomeState, registry_change, registry_whole};
use crate::topics::stored::list_stored;
use crate::topics::trash::{empty_trash, list_trash};
use crate::transactions::Transacting;
use crate::upkeep::Upkeep;
use crate::users::admin::{find_access_key, list_users};
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;

/// See the module.
pub struct Shard<M: Memory> {
    pub(crate) cx: Context<M>,
    pub(crate) fetches: Fetches,
    poppers: Poppers<M::Block>,
    pub(crate) lookups: Lookups<M::Block>,
    pub(crate) timers: Timers,
    transacting: Transacting,
    replies: Replies,
    clients: Clients,
    groups: Groups,
    changes: Changes,
    lags: Lags,
    moves: Reports,
    pub(crate) replicas: Replicas,
    pub(crate) upkeep: Upkeep,
    pub(crate) scrubber: Scrubber,
    damage: Vec<DamagedRange>,
    /// The settings of the replica set are yet to be compared with those of the replicas.
    settings_are_due: bool,
    stopped: bool,
}

impl<M: Memory> std::fmt::Debug for Shard<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("shard", &self.cx.config.shard)
            .field("flushed", &self.cx.log.flushed())
            .finish_non_exhaustive()
    }
}

impl<M: Memory> Shard<M> {
    /// Handles one `input` at `now` and adds the resulting actions to `out`.
    #[inline(never)] // So that crates share one instance.
    pub fn handle(&mut self, now: Now, input: Input<'_, M::Block>, out: &mut Outbox<M::Block>) {
        self.cx.now = now;
        match input {
            Input::Request { connection, frame } => self.request(connection, frame, out),
            Input::LateRequest { connection, frame, waited_us } => {
                self.late_request(connection, frame, waited_us, out);
            }
            Input::GuardedRequest { connection, frame, waited_us, caller } => {
                self.guarded_request(connection, frame, (waited_us, caller), out);
            }
            Input::TurnEnd => {
                self.handle_own_messages(out);
                self.poppers.pop_ahead(&mut self.cx, out);
                self.cx.log.pump(now, out);
                self.settle(out);
            }
            Input::Written { write, result: Ok(()) } => {
                self.cx.log.written_units(write);
                self.cx.log.pump(now, out);
                self.settle(out);
            }
            Input::RingReady { result } => self.cx.log.ring_ready(result.is_ok(), now),
            Input::Staged { end, result } => {
                self.cx.log.staged_units(end, result.ok(), now, out);
                self.settle(out);
            }
            Input::Synced { sync, result: Ok(()) } => {
                self.cx.log.synced(sync);
                self.settle(out);
            }
            Input::SegmentReady { base, result: Ok(()) } => {
                self.cx.log.segment_ready(base, out);
                self.cx.log.pump(now, out);
                self.settle(out);
            }
            Input::SegmentReady { base, result: Err(error) } => {
                self.cx.log.segment_failed(base, error.to_string(), now, out);
            }
            Input::Written { result: Err(error), .. }
            | Input::Synced { result: Err(error), .. }
            | Input::DiskFailed { error } => self.fail(&error, out),
            Input::Read { read, result } | Input::IndexRead { read, result } => {
                if let Some(read) = ReadId::from_code(read) {
                    self.read_ended(read, result, out);
                }
            }
            Input::IndexWritten { base, result } => {
                self.upkeep.index_ended(&mut self.cx, base, result);
                self.settle(out);
            }
            Input::Punched { .. } => {
                self.upkeep.punched(&mut self.cx, &mut self.timers, out);
            }
            Input::Peer { from, message } => {
                self.peer(from, message, out);
                self.handle_own_messages(out);
                self.cx.log.pump(now, out);
                self.settle(out);
            }
            Input::Routes(routes) => self.routes_changed(routes, out),
            Input::DiskHasRoom(room) => self.cx.disk_has_room = room,
            Input::SpareMemory(spare) => self.cx.log.fit_tail(spare, now),
            Input::FunctionsConfirmed(is_confirmed) => self.cx.confirm_functions(is_confirmed),
            Input::CatchUp(news) => self.catch_up(news, out),
            Input::CanTransfer(can) => self.cx.can_transfer = can,
            Input::Settings(new) => {
                self.cx.config.take_over(&new);
                self.scrubber.rate_changed(now.mono_us);
                self.settings_are_due = self.changes.home.is_some();
            }
            Input::ChangeSettings(change) => self.change_settings(*change, out),
            Input::Connected { connection, greeting } => {
                self.clients.connected(connection, &greeting, now.mono_us);
            }
            Input::Authenticated { connection, user } => {
                self.clients.authenticated(connection, user);
            }
            Input::ConnectionClosed { connection } => self.connection_closed(connection),
            Input::Tick => {
                self.tick(out);
                self.cx.log.pump(now, out);
                self.settle(out);
            }
            Input::ReplicaAnswered { result } => {
                self.scrubber.answered(&mut self.cx, result, out);
            }
            Input::Mended { result } => {
                if self.scrubber.mended(&mut self.cx, result, out).is_some() {
                    // Pops may wait for the range.
                    self.poppers.end_all(&mut self.cx, None, out);
                    self.cx.log.pump(now, out);
                }
            }
            Input::Stop => self.stop(out),
            Input::InSync(told) => {
                self.replicas.told(&self.cx, &told, out);
                self.settle(out);
            }
            Input::Roster(roster) => {
                self.replicas.note_roster(&self.cx, roster, out);
                self.note_slaves();
            }
            Input::PageWritten { result } => {
                self.replicas.page_written(&mut self.cx, result, out);
                self.slaves_changed(out);
                if self.cx.stopping {
                    self.settle(out);
                }
            }
            Input::Promise { .. } | Input::Linked | Input::Unlinked | Input::FromMaster { .. } => {}
        }
    }

    fn step_timers(&mut self, out: &mut Outbox<M::Block>) {
        if self.timers.step(&mut self.cx, out) {
            self.upkeep.punch_next(&mut self.cx, &mut self.timers, out);
        }
    }

    /// Returns when the next `Tick` is due at the latest, in `Now::mono_us`. A time that has passed
    /// means at once.
    #[inline(never)] // So that crates share one instance.
    pub fn next_wake(&self) -> Option<u64> {
        let log = self.cx.log.next_wake();
        let itself = (!self.cx.to_itself.is_empty()).then_some(0);
        let fetches = self.fetches.next_due();
        let groups = self.groups.next_wake();
        let beginners = self.groups.beginners.next_wake();
        let lookups = self.lookups.next_wake();
        let sealing = self.cx.sealing.next_wake();
        let upkeep = self.upkeep.next_wake(&self.cx);
        let timers = self.timers.next_wake();
        let pops = self.poppers.next_wake(self.cx.now, self.cx.state.pops.now_ms(self.cx.now));
        let own = sealing
            .into_iter()
            .chain(itself)
            .chain(pops)
            .chain(self.poppers.burials_wake(&self.cx))
            .chain(upkeep)
            .chain(lookups)
            .chain(self.calls_wake())
            .chain(beginners)
            .chain(timers)
            .chain(self.transacting.next_wake(&self.cx))
            .chain(self.replies.next_wake())
            .chain(self.scrubber.next_wake(&self.cx))
            .chain(self.replicas.next_wake(&self.cx.config.replication, self.cx.now));
        log.into_iter().chain(fetches).chain(groups).chain(own).min()
    }

    /// Whether the new epoch is durable and, on the home shard, all shards have the same topics and
    /// groups. A broker is ready when all its shards are; a shard serves producers and consumers as
    /// soon as its own epoch is durable.
    pub fn is_ready(&self) -> bool {
        self.cx.epoch_is_durable
            && !self.cx.stopping
            && self.cx.log.failed().is_none()
            && self.changes.home.as_ref().is_none_or(HomeState::agrees)
    }

    /// Whether more than `backlog_bytes` wait for the device. The runtime stops reading from
    /// connections until this is false again.
    pub fn is_congested(&self) -> bool {
        // A failed shard writes no more, but its requests must be read: it refuses writes and still
        // serves what is durable.
        self.cx.log.failed().is_none() && self.cx.log.backlog_bytes() > self.cx.config.backlog_bytes
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.cx.log.failed()
    }

    /// The user of this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.cx.state.registry.accounts().get(name)?.user.as_deref()
    }

    /// Checks that the sender of a request may send it. For requests that the runtime itself serves.
    pub fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        let checked = self.cx.check_caller(caller, frame);
        checked.map_err(|refused| (refused.status, refused.message))
    }

    /// Damaged ranges of the log, as found when the shard was opened.
    pub fn damage(&self) -> &[DamagedRange] {
        &self.damage
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        &self.cx.config
    }

    fn request(&mut self, connection: ConnectionId, frame: Frame<'_>, out: &mut Outbox<M::Block>) {
        let asker = ReplyTo::of(connection, &frame);
        if let Err(refused) = self.dispatch(asker, frame, out) {
            self.cx.refuse(asker, &refused, out);
        }
    }

    /// Takes a request if its sender may send it.
    fn guarded_request(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        (waited_us, caller): (u64, &Caller),
        out: &mut Outbox<M::Block>,
    ) {
        if let Err(refused) = self.cx.check_caller(caller, &frame) {
            return self.cx.refuse(ReplyTo::of(connection, &frame), &refused, out);
        }
        let needs_user = match frame.header.opcode() {
            Some(Opcode::Produce) => self.cx.state.registry.accounts().is_limited(&caller.user),
            // Other frequent requests do not pay for it either.
            Some(Opcode::Fetch | Opcode::Pop | Opcode::Ack | Opcode::CommitOffsets) => false,
            _ => true,
        };
        self.cx.reader = (needs_user && !caller.is_server()).then(|| caller.clone());
        match waited_us {
            0 => self.request(connection, frame, out),
            _ => self.late_request(connection, frame, waited_us, out),
        }
        self.cx.reader = None;
    }

    pub(crate) fn dispatch(
        &mut self,
        asker: ReplyTo,
        frame: Frame<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let Some(opcode) = frame.header.opcode() else {
            let text = format!("there is no opcode {}", asker.opcode);
            return Err(refuse(Status::UnknownOpcode, text));
        };
        // Slaves copy the log while the shard starts and stops too: it may wait for them.
        match opcode {
            Opcode::ReplicateEpochs => {
                self.replicas.greet(&mut self.cx, asker, frame.table, out)?;
                self.slaves_changed(out);
                return Ok(());
            }
            Opcode::ReplicateFetch => return self.replicas.fetch(&self.cx, asker, frame.table),
            Opcode::ReplicateRead => {
                return self.replicas.read_range(&self.cx, asker, frame.table, out);
            }
            _ => {}
        }
        if self.cx.stopping || !self.cx.catch_up.is_serving {
            self.check_started(opcode)?;
        }
        if !is_read_only(opcode)
            && !self.replicas.has_lease(&self.cx.config.replication, self.cx.now)
        {
            let text = "the master's lease has expired: no slave has responded for 1 s, so another \
                        broker may be the master now";
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) });
        }
        if asker.one_way && opcode != Opcode::Produce {
            // A one-way request has no answer, so a refusal would go unnoticed. Only messages may
            // be sent that way.
            let text = format!("{} is not sent one-way", opcode.name());
            return Err(refuse(Status::BadRequest, text));
        }
        if matches!(opcode, Opcode::RetryLetter | Opcode::DiscardLetters | Opcode::PurgeQueue) {
            self.replicas.check_minimum(&self.cx.config)?;
        }
        match opcode {
            Opcode::Produce => {
                self.replicas.check_minimum(&self.cx.config)?;
                let begun = (&mut self.timers, &mut self.transacting);
                produce(&mut self.cx, begun, asker, frame, out)
            }
            Opcode::EndTransaction => self.transacting.end_transaction(
                &mut self.cx,
                &mut self.timers,
                asker,
                frame.table,
                out,
            ),
            Opcode::CheckBack => {
                let cx = &mut self.cx;
                self.transacting.check_back(cx, &self.clients, asker, frame.table, out)
            }
            Opcode::RegisterClients => {
                self.clients.register(&mut self.cx, asker, frame.table, out)?;
                let cx = &mut self.cx;
                self.transacting.registered(cx, &self.clients, asker.connection, out);
                Ok(())
            }
            Opcode::ListClients => self.list_clients(asker, frame.table, out),
            Opcode::ListTransactions => {
                self.transacting.list(&mut self.cx, &mut self.timers, asker, frame.table, out)
            }
            Opcode::Recall => self.timers.recall(&mut self.cx, asker, frame.table, out),
            Opcode::ListTimers => self.timers.list_timers(&mut self.cx, asker, frame.table, out),
            Opcode::Fetch => self.fetches.fetch(&mut self.cx, asker, frame.table, out),
            Opcode::Pop => self.poppers.pop(&mut self.cx, asker, frame.table, out),
            Opcode::Ack => ack(&mut self.cx, asker, frame.table, out),
            Opcode::ChangeInvisible => {
                self.poppers.change_invisible(&mut self.cx, asker, frame.table, out)
            }
            Opcode::CommitOffsets => commit_offsets(&mut self.cx, asker, frame.table, out),
            Opcode::QueryOffsets => query_offsets(&mut self.cx, asker, frame.table, out),
            Opcode::SearchOffsets => {
                search_offsets(&mut self.cx, &mut self.lookups, asker, frame.table, out)
            }
            Opcode::GetMessage => self.lookups.get_message(&mut self.cx, asker, frame.table, out),
            Opcode::FindMessages => {
                self.lookups.find_messages(&mut self.cx, asker, frame.table, out)
            }
            Opcode::QueryLag => query_lag(&mut self.cx, asker, frame.table, out),
            Opcode::ListProgress => {
                list_progress(&mut self.cx, &self.lags, asker, frame.table, out)
            }
            Opcode::CountMessages => self.lookups.count_messages(
                &mut self.cx,
                &mut self.poppers,
                asker,
                frame.table,
                out,
            ),
            Opcode::ResetOffsets => reset_offsets(&mut self.cx, asker, frame.table, out),
            Opcode::GroupHeartbeat => self.groups.heartbeat(&mut self.cx, asker, frame.table, out),
            Opcode::BeginGroup => self.groups.begin_group(&mut self.cx, asker, frame.table, out),
            Opcode::ShareGroup => self.groups.share(&mut self.cx, asker, frame.table, out),
            Opcode::LockQueues => self.groups.lock(&mut self.cx, asker, frame.table, out),
            Opcode::GroupLeave => self.groups.leave(&mut self.cx, asker, frame.table, out),
            Opcode::RetryLater => retry_later(&mut self.cx, &mut self.timers, asker, frame, out),
            Opcode::RetryLetter => retry_letter(&mut self.cx, asker, frame, out),
            Opcode::DiscardLetters => discard_letters(&mut self.cx, asker, frame.table, out),
            Opcode::ListHandled => list_handled(&mut self.cx, asker, frame.table, out),
            Opcode::PurgeQueue => purge_queue(&mut self.cx, asker, frame.table, out),
            Opcode::ListTrash => list_trash(&mut self.cx, asker, frame.table, out),
            Opcode::EmptyTrash => empty_trash(&mut self.cx, asker, frame.table, out),
            Opcode::AwaitReplies => {
                self.replies.await_replies(&mut self.cx, asker, frame.table, out)
            }
            Opcode::Reply => self.replies.reply(&mut self.cx, asker, frame, out),
            Opcode::DescribeGroup => {
                describe_group(&mut self.cx, &mut self.groups, asker, frame.table, out)
            }
            Opcode::CreateTopic => self.changes.create_topic(&mut self.cx, asker, frame.table, out),
            Opcode::AlterTopic => self.changes.alter_topic(&mut self.cx, asker, frame.table, out),
            Opcode::DeleteTopic => self.changes.delete_topic(&mut self.cx, asker, frame.table, out),
            Opcode::DescribeTopic => {
                self.changes.describe_topic(&mut self.cx, asker, frame.table, out)
            }
            Opcode::ListTopics => self.changes.list_topics(&mut self.cx, asker, frame.table, out),
            Opcode::QueryQueues => query_queues(&mut self.cx, asker, frame.table, out),
            Opcode::ListStored => list_stored(&mut self.cx, asker, frame.table, out),
            Opcode::CreateGroup => self.changes.create_group(&mut self.cx, asker, frame.table, out),
            Opcode::AlterGroup => self.changes.alter_group(&mut self.cx, asker, frame.table, out),
            Opcode::DeleteGroup => self.changes.delete_group(&mut self.cx, asker, frame.table, out),
            Opcode::DeleteOffsets => {
                self.changes.delete_offsets(&mut self.cx, asker, frame.table, out)
            }
            Opcode::ListGroups => list_groups(&mut self.cx, asker, frame.table, out),
            Opcode::QueryDefinitions => {
                self.changes.query_definitions(&mut self.cx, asker, frame.table, out)
            }
            Opcode::TakeDefinitions => {
                self.changes.take_definitions(&mut self.cx, asker, frame.table, out)
            }
            Opcode::FinalizeFormat => self.finalize(asker, frame.table, out),
            Opcode::DrainBroker => self.changes.drain_broker(&mut self.cx, asker, frame.table, out),
            Opcode::ChangeAccess => {
                self.changes.change_access(&mut self.cx, asker, frame.table, out)
            }
            Opcode::ChangeFunction => {
                self.changes.change_function(&mut self.cx, asker, frame.table, out)
            }
            Opcode::ListFunctions => list_functions(&mut self.cx, asker, frame.table, out),
            Opcode::ListUsers => list_users(&mut self.cx, asker, frame.table, out),
            Opcode::FindAccessKey => find_access_key(&mut self.cx, asker, frame.table, out),
            Opcode::BeginMoves => {
                self.changes.begin_moves(&mut self.cx, &mut self.moves, asker, frame.table, out)
            }
            Opcode::CancelMoves => self.changes.cancel_moves(&mut self.cx, asker, frame.table, out),
            Opcode::StepMove => self.changes.step_move(&mut self.cx, asker, frame.table, out),
            Opcode::AcceptMove => self.changes.accept_move(&mut self.cx, asker, frame.table, out),
            Opcode::ListMoves => self.moves.list(&mut self.cx, asker, frame.table, out),
            Opcode::ReportMove => self.moves.report(&mut self.cx, asker, frame.table, out),
            Opcode::GrowTopic => self.changes.grow_topic(&mut self.cx, asker, frame.table, out),
            Opcode::QueryProfile => {
                query_profile(&mut self.cx, &self.replicas, asker, frame.table, out)
            }
            Opcode::InspectMove => inspect_move(&mut self.cx, asker, frame.table, out),
            Opcode::ExportState => export_state(&mut self.cx, asker, frame.table, out),
            Opcode::ExportTimers => {
                self.timers.export_timers(&mut self.cx, asker, frame.table, out)
            }
            Opcode::ImportRun => {
                self.replicas.check_minimum(&self.cx.config)?;
                import_run(&mut self.cx, &mut self.timers, asker, frame, out)
            }
            Opcode::QueryShard => self.query_shard(asker, out),
            other => {
                let text = format!("{} is not served by this broker", other.name());
                Err(refuse(Status::Unsupported, text))
            }
        }
    }

    fn peer(&mut self, from: u16, message: PeerMessage, out: &mut Outbox<M::Block>) {
        match message {
            PeerMessage::Registry(change) => registry_change(&mut self.cx, change, out),
            PeerMessage::RegistryDone { version } => {
                self.changes.registry_done(&mut self.cx, from, version, out)
            }
            PeerMessage::RegistryHeld { version, digest } => {
                self.changes.registry_held(&mut self.cx, from, version, digest, out);
            }
            PeerMessage::RegistryWanted => {
                let whole = self.cx.state.registry.whole().into();
                self.cx.send(from, PeerMessage::RegistryWhole(whole), out);
            }
            PeerMessage::RegistryWhole(whole) => registry_whole(&mut self.cx, whole, out),
            PeerMessage::Deletion(step) => self.take_deletion_step(*step, out),
            PeerMessage::Emptied { topic, version } => {
                self.changes.queues_emptied(&mut self.cx, from, (topic, version), out);
            }
            PeerMessage::EnsureGroup { name } => self.changes.ensure_group(&mut self.cx, name, out),
            PeerMessage::GroupStarted(start) => {
                self.changes.group_started(&mut self.cx, start, out)
            }
            PeerMessage::AdoptGroup { name, life } => {
                self.changes.adopt_group(&mut self.cx, name, life, out)
            }
            PeerMessage::EnsureGroupTopic { group, dead_letters } => {
                self.changes.ensure_group_topic(&mut self.cx, group, dead_letters, out);
            }
            PeerMessage::CheckBack { transaction, group, checks, record } => {
                let cx = &mut self.cx;
                let transaction = (transaction, checks);
                self.transacting.question(cx, &self.clients, transaction, group, record, out);
            }
            PeerMessage::CheckedBack { position, checks } => {
                self.transacting.checked(&mut self.cx, position, checks);
            }
            PeerMessage::EnsureGivenUpTopic => {
                self.changes.ensure_given_up_topic(&mut self.cx, out);
            }
            PeerMessage::Assign(ownership) => self.assign(from, ownership, out),
            PeerMessage::Assigned { ownership, accepted } => {
                self.groups.assigned(&self.cx, &ownership, accepted);
            }
            PeerMessage::Begin { number, group, topics, write } => {
                begin_here(
                    &mut self.cx,
                    &mut self.lookups,
                    (from, number, group),
                    &topics,
                    write,
                    out,
                );
            }
            PeerMessage::Began { number, group, consumed } => {
                self.groups.began(from, (number, group), &consumed);
            }
            PeerMessage::Consumed(pairs) => self.lags.learn(&pairs),
            PeerMessage::TopicSizes(sizes) => self.upkeep.learn_sizes(from, &sizes),
            PeerMessage::Held { user, bytes, delayed } => {
                self.cx.holdings.learn(user, from, Held { bytes, delayed });
            }
            PeerMessage::Finalized => {
                self.cx.config.format_max = crate::format::Format::NEWEST;
                self.cx.expect_starts();
            }
            PeerMessage::Owned(ownership) => self.groups.owned(&mut self.cx, &ownership),
        }
    }

    fn handle_own_messages(&mut self, out: &mut Outbox<M::Block>) {
        while let Some(message) = self.cx.to_itself.pop_front() {
            self.peer(self.cx.config.shard, message, out);
        }
    }

    fn connection_closed(&mut self, connection: ConnectionId) {
        let now = self.cx.now;
        self.fetches.close(&mut self.cx, connection);
        self.poppers.close(&mut self.cx, connection);
        self.lookups.close(connection);
        self.timers.close(connection);
        self.transacting.close(connection);
        self.replies.close(&self.cx, connection);
        self.clients.close(connection);
        self.replicas.close(&self.cx, connection);
        self.note_slaves();
        for group in self.groups.groups.values_mut() {
            group.connection_closed(connection, now.mono_us);
        }
        self.groups.gateway_closed(connection, now.mono_us);
        self.groups.awaiting_group.retain(|(_, heartbeat)| heartbeat.connection != connection);
    }

    fn tick(&mut self, out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        self.end_revoked_polls(out);
        self.step_calls(out);
        self.fetches.expire(&mut self.cx, out);
        self.fetches.rescue(&mut self.cx, out);
        self.poppers.tick(&mut self.cx, out);
        self.replies.tick(&mut self.cx, out);
        self.groups.tick(&mut self.cx, out);
        self.changes.expire_changes(&mut self.cx, out);
        self.compare_settings(out);
        // Without a lease another master may have been elected, which will cut these messages off. Their
        // producers hear nothing, or that this broker leads no more, and send them again.
        if self.replicas.has_lease(&self.cx.config.replication, self.cx.now) {
            self.cx.expire_produces(out);
        }
        self.cx.log.retry_segment(now, out);
        self.cx.log.mark_if_idle(false, now, out);
        self.lags.step(&mut self.cx, &mut self.timers, out);
        self.cx.step_holdings(out);
        self.cx.has_slave_under_pressure = self.replicas.has_slave_under_pressure();
        if self.cx.repairs.has_waits(now) {
            self.note_slaves();
        }
        self.scrubber.step(&mut self.cx, &self.replicas, out);
    }

    /// Does what follows from progress of the log: answers requests, wakes consumers, requests
    /// syncs, and ends a shard that is stopping.
    fn settle(&mut self, out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        let mut woken = self.cx.take_woken();
        let limit = self.replicas.limit(&self.cx);
        if let Role::Master { slaves_from, reads_at, .. } = &mut self.cx.role {
            *slaves_from = self.replicas.needed_from().0;
            *reads_at = self.replicas.reader(&self.cx.config.replication, now);
        }
        let queues = &mut self.cx.state.queues;
        self.cx.log.advance(limit, |slot, offset| {
            let queue = queues.at_mut(slot);
            queue.visible = offset.min(queue.next).max(queue.visible);
            woken.append(&mut queue.waiting);
        });
        self.cx.open_ring_if_wanted(out);
        self.answer_waiting(out);
        let appended = self.cx.log.appended();
        loop {
            self.handle_own_messages(out);
            for (purpose, ends) in self.lookups.take_ends() {
                match purpose {
                    SearchPurpose::Group(debt) => queues_ended(&mut self.cx, debt, &ends, out),
                    SearchPurpose::Deletion(number) => self.cx.purge_older(number, &ends, out),
                }
            }
            self.groups.step_beginnings(&mut self.cx, out);
            self.groups.reconcile_all(&mut self.cx, out);
            if self.cx.to_itself.is_empty() {
                break;
            }
        }
        // A topic may have been deleted, or a queue may have a new owner.
        woken.append(&mut self.cx.take_woken());
        self.serve_woken(woken, out);
        if self.cx.log.appended() != appended {
            // Beginning groups or pops have appended records, and perhaps no other input follows
            // that would hand these to the device.
            self.cx.log.pump(now, out);
        }
        self.step_timers(out);
        self.transacting.step(&mut self.cx, &mut self.timers, out);
        self.lookups.step(&mut self.cx, out);
        self.upkeep.step(&mut self.cx, &mut self.timers, &self.changes, out);
        self.end_held_reads(out);
        if self.cx.log.tail.needs_check() {
            self.check_tail_readers();
        }
        self.replicas.step(&mut self.cx, out);
        let wanted = self.cx.sync_wanted > self.cx.log.flushed() || self.cx.stopping;
        self.cx.log.sync_if_due(wanted, now, out);
        if self.cx.stopping {
            self.finish_stop(out);
        }
    }

    fn stop(&mut self, out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        if self.cx.stopping {
            return;
        }
        self.cx.stopping = true;
        self.fetches.end_all(&mut self.cx, out);
        self.poppers.end_all(&mut self.cx, None, out);
        self.lookups.end_all(&mut self.cx, out);
        self.end_calls(out);
        self.timers.end_all(&mut self.cx, out);
        self.transacting.end_all(&mut self.cx, out);
        self.replies.end_all(&mut self.cx, out);
        self.groups.end_heartbeats(&mut self.cx, out);
        self.upkeep.write_snapshot(&mut self.cx, &self.changes, out);
        self.cx.log.pump(now, out);
        self.settle(out);
    }

    fn finish_stop(&mut self, out: &mut Outbox<M::Block>) {
        let now = self.cx.now;
        let failed = self.cx.log.failed().is_some();
        if !failed {
            self.cx.log.pump(now, out);
            if !self.cx.log.is_quiet() || self.cx.log.mark_if_idle(true, now, out) {
                return;
            }
            // Then another replica can lead at once.
            if self.replicas.hold_stop(&self.cx) {
                return;
            }
            if !self.upkeep.finish(&mut self.cx, &mut self.timers, out) {
                return;
            }
        }
        if !self.stopped {
            self.stopped = true;
            out.actions.push(Action::Stopped);
        }
    }

    /// A device operation failed: the shard writes no more. Requests that wait for the log are
    /// refused, and all pops end.
    fn fail(&mut self, error: &DiskError, out: &mut Outbox<M::Block>) {
        self.cx.log.fail(error.to_string());
        self.refuse_waiting(out);
        self.poppers.end_all(&mut self.cx, None, out);
        if self.cx.stopping {
            self.finish_stop(out);
        }
    }
}

/// Whether a master that may have been replaced still answers this: consumers see only what all members
/// have, so each master shows the same.
fn is_read_only(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Fetch
            | Opcode::QueryOffsets
            | Opcode::SearchOffsets
            | Opcode::GetMessage
            | Opcode::FindMessages
            | Opcode::QueryShard
            | Opcode::QueryLag
            | Opcode::ListProgress
            | Opcode::ListStored
            | Opcode::ListHandled
            | Opcode::ListTrash
            | Opcode::ListFunctions
    )
}
