//! The state machine of one shard: dispatches inputs to its subsystems, and coordinates work that
//! spans several of them.
//!
//! [`Shard::handle`] is the only entry point. Each subsystem handles its own requests. A response
//! that depends on a record is sent once the log has written that record or made it durable, as the
//! request demands.

mod audit;
mod changes;
mod client_list;
mod deferred_steps;
mod deletions;
mod function_calls;
mod lifecycle;
mod metrics;
pub(crate) mod open;
mod own_writes;
mod peer_messages;
mod queued_requests;
mod read_completion;
mod settings;
mod stalled;
mod table_diff;
mod tail_readers;

use crate::groups::dead_letters::{
    discard_dead_letters, list_handled_dead_letters, retry_dead_letter,
};
pub use crate::groups::{expiries::UnreadExpiry, lag::GroupLag};
use crate::moves::export::{export_state, inspect_move};
use crate::moves::import::import_moved_records;
use crate::moves::list::MoveReports;
use crate::moves::profile::query_profile;
use crate::moves::trashed::query_trashed;
use crate::topics::purge::purge_queue;
pub use open::check_segment_identity;

use crate::clients::ClientRegistry;
use crate::config::ShardConfig;
use crate::context::ShardContext;
use crate::context::role::ReplicationRole;
use crate::fetch::pending::PendingFetches;
use crate::functions::list_functions;
use crate::groups::admin::{describe_group, list_groups};
use crate::groups::commit::{commit_offsets, query_offsets, reset_offsets, search_offsets};
use crate::groups::heartbeat::GroupCoordinator;
use crate::groups::lag::{LagTracker, query_lag};
use crate::groups::progress::list_progress;
use crate::groups::retry::retry_later;
use crate::groups::start_offsets::store_start_offsets;
use crate::interface::{Action, ConnectionId, CorruptRange, DiskError, Input, Now, Outbox};
use crate::lookup::{ActiveLookups, InternalTimeSearchPurpose};
use crate::maintenance::LogMaintenance;
use crate::pop::pending::PendingPops;
use crate::pop::receipts::ack;
use crate::produce::produce;
use crate::reads::ReadId;
use crate::replicate::MasterReplication;
use crate::replies::ReplyRouter;
use crate::request::{ReplyTo, RequestError, RequestResult, request_error};
use crate::scrub::Scrubber;
use crate::shard::lifecycle::is_served_without_lease;
use crate::shard::own_writes::HeldReads;
use crate::timers::TimerScheduler;
use crate::topics::admin::query_queues;
use crate::topics::changes::{HomeShardRegistrySync, RegistryCoordinator};
use crate::topics::storage_stats::list_topic_storage_stats;
use crate::topics::trash::{empty_trash, list_trash};
use crate::transactions::TransactionCoordinator;
use crate::users::admin::{find_user_by_access_key, list_users};
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;

/// A fixed part of a broker with its own log, as a state machine without I/O.
pub struct Shard {
    pub(crate) cx: ShardContext,
    pub(crate) fetches: PendingFetches,
    pending_pops: PendingPops,
    pub(crate) lookups: ActiveLookups,
    pub(crate) timers: TimerScheduler,
    transactions: TransactionCoordinator,
    replies: ReplyRouter,
    clients: ClientRegistry,
    groups: GroupCoordinator,
    changes: RegistryCoordinator,
    lags: LagTracker,
    held_reads: HeldReads,
    move_reports: MoveReports,
    pub(crate) replicas: MasterReplication,
    pub(crate) maintenance: LogMaintenance,
    pub(crate) scrubber: Scrubber,
    corrupt_ranges: Vec<CorruptRange>,
    /// The settings of the replica set are yet to be compared with those of the replicas.
    needs_settings_check: bool,
    stopped: bool,
}

impl std::fmt::Debug for Shard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("shard", &self.cx.config.shard)
            .field("flushed", &self.cx.log.flushed())
            .finish_non_exhaustive()
    }
}

impl Shard {
    /// Handles one `input` at `now` and adds the resulting actions to `out`.
    pub fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) {
        let now = self.replicas.advance_clock(&self.cx.config, now);
        self.cx.now = now;
        match input {
            Input::Request { connection, frame } => self.handle_request(connection, frame, out),
            Input::LateRequest { connection, frame, waited_us } => {
                self.handle_or_shed_queued_request(connection, frame, waited_us, out);
            }
            Input::GuardedRequest { connection, frame, waited_us, caller } => {
                self.authorize_and_handle(connection, frame, waited_us, caller, out);
            }
            Input::TurnEnd => {
                self.handle_own_messages(out);
                self.pending_pops.pop_before_flush(&mut self.cx, out);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::Written { write, result: Ok(()) } => {
                self.cx.log.complete_write(write);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::RingReady { result } => self.cx.log.complete_ring_open(result.is_ok(), now),
            Input::Staged { end, result } => {
                self.cx.log.complete_staging(end, result.ok(), now, out);
                self.handle_log_progress(out);
            }
            Input::Synced { sync, result: Ok(()) } => {
                self.cx.log.complete_sync(sync);
                self.handle_log_progress(out);
            }
            Input::SegmentReady { base, result: Ok(()) } => {
                self.cx.log.handle_segment_ready(base, out);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::SegmentReady { base, result: Err(error) } => {
                self.cx.log.handle_segment_failure(base, error.to_string(), now, out);
            }
            Input::Written { result: Err(error), .. }
            | Input::Synced { result: Err(error), .. }
            | Input::DiskFailed { error } => self.fail(&error, out),
            Input::Read { read, result } | Input::IndexRead { read, result } => {
                if let Some(read) = ReadId::decode(read) {
                    self.complete_read(read, result, out);
                }
            }
            Input::IndexWritten { base, result } => {
                self.maintenance.complete_index_write(&mut self.cx, base, result);
                self.handle_log_progress(out);
            }
            Input::Punched { .. } => {
                self.maintenance.complete_punch(&mut self.cx, &mut self.timers, out);
            }
            Input::Peer { from, message } => {
                self.handle_peer_message(from, message, out);
                self.handle_own_messages(out);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::Routes(routes) => self.update_routes(routes, out),
            Input::DiskHasSpace(has_space) => self.cx.disk_has_space = has_space,
            Input::SpareMemory(spare) => self.cx.log.resize_tail_cache(spare, now),
            Input::FunctionsConfirmed(is_confirmed) => self.cx.set_deploys_confirmed(is_confirmed),
            Input::CatchUp(progress) => self.handle_metadata_sync_status(progress, out),
            Input::ReplacesLostLog => self.cx.jump_over_lost_log(out),
            Input::CanTransfer(can_transfer) => self.cx.can_transfer = can_transfer,
            Input::DurableWritesOnDisk(has) => self.cx.has_durable_writes_on_disk = has,
            Input::Settings(settings) => {
                self.cx.config.apply_live_settings(&settings);
                self.scrubber.handle_rate_change(now.mono_us);
                self.needs_settings_check = self.changes.home.is_some();
            }
            Input::ChangeSettings(change) => self.change_settings(*change, out),
            Input::Connected { connection, hello: greeting } => {
                self.clients.add_connection(connection, &greeting, now.mono_us);
            }
            Input::Authenticated { connection, user } => {
                self.clients.set_user(connection, user);
            }
            Input::ConnectionClosed { connection } => self.handle_disconnect(connection),
            Input::Tick => {
                self.tick(out);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::ReplicaResponse { result } => {
                self.scrubber.handle_replica_response(&mut self.cx, result, out);
            }
            Input::RepairWritten { result } => {
                if self.scrubber.complete_repair_write(&mut self.cx, result, out).is_some() {
                    // Pops may be waiting for the repaired range.
                    self.pending_pops.finish_all(&mut self.cx, None, out);
                    self.cx.log.group_commit(now, out);
                }
            }
            Input::Stop => self.stop(out),
            Input::InSync(in_sync) => {
                self.replicas.update_in_sync(&self.cx, &in_sync, out);
                self.handle_log_progress(out);
            }
            Input::Handover(number) => {
                self.replicas.set_handover(&mut self.cx, number);
                self.cx.log.group_commit(now, out);
                self.handle_log_progress(out);
            }
            Input::Roster(roster) => {
                self.replicas.persist_replica_list(&self.cx, roster, out);
                self.refresh_slave_status();
            }
            Input::PageWritten { result } => {
                self.replicas.complete_page_write(&mut self.cx, result, out);
                self.handle_slaves_changed(out);
                if self.cx.stopping {
                    self.handle_log_progress(out);
                }
            }
            Input::Promise { .. }
            | Input::MasterConnected
            | Input::MasterDisconnected
            | Input::MasterIsSending
            | Input::FromMaster { .. } => {}
        }
    }

    fn step_timers(&mut self, out: &mut Outbox) {
        if self.timers.step(&mut self.cx, out) {
            self.maintenance.punch_next(&mut self.cx, &mut self.timers, out);
        }
    }

    /// Returns when the next `Tick` is due at the latest, in `Now::mono_us`. A time that has passed
    /// means at once.
    pub fn next_wake(&self) -> Option<u64> {
        let log = self.cx.log.next_wake();
        let own_messages = self.cx.has_messages_to_self().then_some(0);
        let fetches = self.fetches.next_due();
        let groups = self.groups.next_wake();
        let group_starts = self.groups.pending_starts.next_wake();
        let lookups = self.lookups.next_wake();
        let sealing = self.cx.sealing.next_wake();
        let maintenance = self.maintenance.next_wake(&self.cx);
        let timers = self.timers.next_wake();
        let pops = self.pending_pops.next_wake(self.cx.now, self.cx.state.pops.now_ms(self.cx.now));
        let others = sealing
            .into_iter()
            .chain(own_messages)
            .chain(pops)
            .chain(self.pending_pops.next_dead_letter_wake(&self.cx))
            .chain(maintenance)
            .chain(lookups)
            .chain(self.next_calls_wake())
            .chain(group_starts)
            .chain(timers)
            .chain(self.transactions.next_wake(&self.cx))
            .chain(self.replies.next_wake())
            .chain(self.held_reads.next_wake())
            .chain(self.scrubber.next_wake(&self.cx))
            .chain(self.replicas.next_wake(&self.cx.config.replication, self.cx.now));
        log.into_iter().chain(fetches).chain(groups).chain(others).min()
    }

    /// Whether the new epoch is durable and, on the home shard, all shards have the same topics and
    /// groups. A broker is ready when all its shards are; a shard serves producers and consumers as
    /// soon as its own epoch is durable.
    pub fn is_ready(&self) -> bool {
        self.cx.epoch_is_durable
            && !self.cx.stopping
            && self.cx.log.failure().is_none()
            && self.changes.home.as_ref().is_none_or(HomeShardRegistrySync::are_shards_synced)
    }

    /// Whether more than `backlog_bytes` wait for the device. The runtime stops reading from
    /// connections until this is false again.
    pub fn is_write_backlog_full(&self) -> bool {
        // A failed shard writes no more, but its requests must be read: it rejects writes and still
        // serves what is durable.
        self.cx.log.failure().is_none()
            && self.cx.log.backlog_bytes() > self.cx.config.backlog_bytes
    }

    /// Why the shard stopped writing, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.cx.log.failure()
    }

    /// Looks up a user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.cx.state.registry.accounts().get(name)?.user.as_deref()
    }

    /// Authorizes a request that the runtime serves itself.
    pub fn authorize(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        let checked = self.cx.authorize(caller, frame);
        checked.map_err(|rejection| (rejection.status, rejection.message))
    }

    /// Corrupt ranges of the log, as found when the shard was opened.
    pub fn corrupt_ranges(&self) -> &[CorruptRange] {
        &self.corrupt_ranges
    }

    /// The shard's settings.
    pub fn config(&self) -> &ShardConfig {
        &self.cx.config
    }

    fn handle_request(&mut self, connection: ConnectionId, frame: Frame<'_>, out: &mut Outbox) {
        if !self.hold_read(connection, &frame) {
            self.serve_request(connection, frame, out);
        }
    }

    fn serve_request(&mut self, connection: ConnectionId, frame: Frame<'_>, out: &mut Outbox) {
        let reply_to = ReplyTo::from_frame(connection, &frame);
        if let Err(rejection) = self.dispatch(reply_to, frame, out) {
            self.cx.reject(reply_to, &rejection, out);
        }
    }

    /// Handles a request if its caller is authorized to send it.
    fn authorize_and_handle(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        waited_us: u64,
        caller: &Caller,
        out: &mut Outbox,
    ) {
        if let Err(rejection) = self.cx.authorize(caller, &frame) {
            return self.cx.reject(ReplyTo::from_frame(connection, &frame), &rejection, out);
        }
        let needs_user = match frame.header.opcode() {
            Some(Opcode::Produce) => {
                self.cx.state.registry.accounts().has_storage_quota(&caller.user)
            }
            // Other frequent requests also avoid the cost of cloning the caller.
            Some(Opcode::Fetch | Opcode::Pop | Opcode::Ack | Opcode::CommitOffsets) => false,
            _ => true,
        };
        self.cx.caller = (needs_user && !caller.is_server()).then(|| caller.clone());
        match waited_us {
            0 => self.handle_request(connection, frame, out),
            _ => self.handle_or_shed_queued_request(connection, frame, waited_us, out),
        }
        self.cx.caller = None;
    }

    pub(crate) fn dispatch(
        &mut self,
        reply_to: ReplyTo,
        frame: Frame<'_>,
        out: &mut Outbox,
    ) -> RequestResult {
        let Some(opcode) = frame.header.opcode() else {
            let text = format!("there is no opcode {}", reply_to.opcode);
            return Err(request_error(Status::UnknownOpcode, text));
        };
        // Replication is also served while the shard starts or stops, because it may wait for its
        // slaves.
        match opcode {
            Opcode::ReplicateEpochs => {
                self.replicas.handle_handshake(&mut self.cx, reply_to, frame.table, out)?;
                self.handle_slaves_changed(out);
                return Ok(());
            }
            Opcode::ReplicateFetch => {
                return self.replicas.handle_fetch(&self.cx, reply_to, frame.table);
            }
            Opcode::ReplicateRead => {
                return self.replicas.serve_repair_read(&self.cx, reply_to, frame.table, out);
            }
            _ => {}
        }
        if self.cx.stopping || !self.cx.catch_up.is_serving {
            self.check_started(opcode)?;
        }
        if let Some(text) =
            self.replicas.write_obstacle(&self.cx).filter(|_| !is_served_without_lease(opcode))
        {
            let error = request_error(Status::NotReady, text);
            return Err(RequestError { retry_after_ms: 100, ..error });
        }
        if reply_to.one_way && opcode != Opcode::Produce {
            // A one-way request has no response, so a rejection would go unnoticed. Only messages
            // may be sent that way.
            let text = format!("{} is not sent one-way", opcode.name());
            return Err(request_error(Status::BadRequest, text));
        }
        if matches!(opcode, Opcode::RetryLetter | Opcode::DiscardLetters | Opcode::PurgeQueue) {
            self.replicas.check_min_in_sync(&self.cx.config)?;
        }
        match opcode {
            Opcode::Produce => {
                self.replicas.check_min_in_sync(&self.cx.config)?;
                produce(
                    &mut self.cx,
                    &mut self.timers,
                    &mut self.transactions,
                    reply_to,
                    frame,
                    out,
                )
            }
            Opcode::EndTransaction => self.transactions.end_transaction(
                &mut self.cx,
                &mut self.timers,
                reply_to,
                frame.table,
                out,
            ),
            Opcode::CheckBack => {
                let cx = &mut self.cx;
                self.transactions.poll_check_backs(cx, &self.clients, reply_to, frame.table, out)
            }
            Opcode::RegisterClients => {
                self.clients.register(&mut self.cx, reply_to, frame.table, out)?;
                let cx = &mut self.cx;
                self.transactions.handle_clients_registered(
                    cx,
                    &self.clients,
                    reply_to.connection,
                    out,
                );
                Ok(())
            }
            Opcode::ListClients => self.list_clients(reply_to, frame.table, out),
            Opcode::ListTransactions => self.transactions.list_transactions(
                &mut self.cx,
                &mut self.timers,
                reply_to,
                frame.table,
                out,
            ),
            Opcode::Recall => self.timers.recall(&mut self.cx, reply_to, frame.table, out),
            Opcode::ListTimers => self.timers.list_timers(&mut self.cx, reply_to, frame.table, out),
            Opcode::Fetch => self.fetches.handle_fetch(&mut self.cx, reply_to, frame.table, out),
            Opcode::Pop => self.pending_pops.pop(&mut self.cx, reply_to, frame.table, out),
            Opcode::Ack => ack(&mut self.cx, reply_to, frame.table, out),
            Opcode::ChangeInvisible => {
                self.pending_pops.change_invisible(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::CommitOffsets => commit_offsets(&mut self.cx, reply_to, frame.table, out),
            Opcode::QueryOffsets => query_offsets(&mut self.cx, reply_to, frame.table, out),
            Opcode::SearchOffsets => {
                search_offsets(&mut self.cx, &mut self.lookups, reply_to, frame.table, out)
            }
            Opcode::GetMessage => {
                self.lookups.get_message(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::FindMessages => {
                self.lookups.find_messages(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::QueryLag => query_lag(&mut self.cx, reply_to, frame.table, out),
            Opcode::ListProgress => {
                list_progress(&mut self.cx, &self.lags, reply_to, frame.table, out)
            }
            Opcode::CountMessages => self.lookups.count_messages(
                &mut self.cx,
                &mut self.pending_pops,
                reply_to,
                frame.table,
                out,
            ),
            Opcode::ResetOffsets => reset_offsets(&mut self.cx, reply_to, frame.table, out),
            Opcode::GroupHeartbeat => {
                self.groups.handle_heartbeat(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::BeginGroup => self.groups.pending_starts.handle_begin_group(
                &mut self.cx,
                reply_to,
                frame.table,
                out,
            ),
            Opcode::ShareGroup => {
                self.groups.handle_share_group(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::LockQueues => {
                self.groups.handle_lock_queues(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::GroupLeave => {
                self.groups.handle_leave(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::RetryLater => retry_later(&mut self.cx, &mut self.timers, reply_to, frame, out),
            Opcode::RetryLetter => retry_dead_letter(&mut self.cx, reply_to, frame, out),
            Opcode::DiscardLetters => {
                discard_dead_letters(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ListHandled => {
                list_handled_dead_letters(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::PurgeQueue => purge_queue(&mut self.cx, reply_to, frame.table, out),
            Opcode::ListTrash => list_trash(&mut self.cx, reply_to, frame.table, out),
            Opcode::EmptyTrash => empty_trash(&mut self.cx, reply_to, frame.table, out),
            Opcode::AwaitReplies => {
                self.replies.await_replies(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::Reply => self.replies.handle_reply(&mut self.cx, reply_to, frame, out),
            Opcode::DescribeGroup => {
                describe_group(&mut self.cx, &mut self.groups, reply_to, frame.table, out)
            }
            Opcode::CreateTopic => {
                self.changes.create_topic(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::AlterTopic => {
                self.changes.alter_topic(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::DeleteTopic => {
                self.changes.delete_topic(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::DescribeTopic => {
                self.changes.describe_topic(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ListTopics => {
                self.changes.list_topics(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::QueryQueues => query_queues(&mut self.cx, reply_to, frame.table, out),
            Opcode::ListStored => {
                list_topic_storage_stats(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::CreateGroup => {
                self.changes.create_group(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::AlterGroup => {
                self.changes.alter_group(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::DeleteGroup => {
                self.changes.delete_group(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::DeleteOffsets => {
                self.changes.delete_offsets(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ListGroups => list_groups(&mut self.cx, reply_to, frame.table, out),
            Opcode::QueryDefinitions => {
                self.changes.query_definitions(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::TakeDefinitions => {
                self.changes.merge_definitions(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ForgetSlave => {
                self.replicas.forget_slave(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::FinalizeFormat => self.finalize_format(reply_to, frame.table, out),
            Opcode::DrainBroker => {
                self.changes.drain_broker(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ChangeAccess => {
                self.changes.serve_user_or_acl_change(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ChangeFunction => {
                self.changes.change_function(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ListFunctions => list_functions(&mut self.cx, reply_to, frame.table, out),
            Opcode::ListUsers => list_users(&mut self.cx, reply_to, frame.table, out),
            Opcode::FindAccessKey => {
                find_user_by_access_key(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::BeginMoves => {
                self.changes.begin_moves(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::CancelMoves => {
                self.changes.cancel_moves(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::StepMove => self.changes.step_move(&mut self.cx, reply_to, frame.table, out),
            Opcode::AcceptMove => {
                self.changes.accept_move(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ListMoves => {
                self.move_reports.list_moves(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::ReportMove => {
                self.move_reports.handle_report(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::GrowTopic => {
                self.changes.multiply_topic_queues(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::QueryProfile => {
                query_profile(&mut self.cx, &self.replicas, reply_to, frame.table, out)
            }
            Opcode::InspectMove => inspect_move(&mut self.cx, reply_to, frame.table, out),
            Opcode::ExportState => export_state(&mut self.cx, reply_to, frame.table, out),
            Opcode::ExportTimers => {
                self.timers.export_timers(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::RestoreQueues => {
                self.changes.restore_queues(&mut self.cx, reply_to, frame.table, out)
            }
            Opcode::QueryTrashed => query_trashed(&mut self.cx, reply_to, frame.table, out),
            Opcode::ImportRun | Opcode::RestoreRun => {
                self.replicas.check_min_in_sync(&self.cx.config)?;
                import_moved_records(&mut self.cx, &mut self.timers, reply_to, frame, out)
            }
            Opcode::QueryShard => self.query_shard(reply_to, out),
            other => {
                let text = format!("{} is not served by this broker", other.name());
                Err(request_error(Status::Unsupported, text))
            }
        }
    }

    fn handle_disconnect(&mut self, connection: ConnectionId) {
        let now = self.cx.now;
        self.fetches.close_connection(&mut self.cx, connection);
        self.pending_pops.close_connection(&mut self.cx, connection);
        self.lookups.close_connection(connection);
        self.held_reads.close_connection(connection);
        self.timers.close_connection(connection);
        self.transactions.close_connection(connection);
        self.replies.close_connection(&self.cx, connection);
        self.clients.remove_connection(connection);
        self.replicas.close_connection(&self.cx, connection);
        self.refresh_slave_status();
        for group in self.groups.groups.values_mut() {
            group.on_connection_closed(connection, now.mono_us);
        }
        self.groups.on_gateway_disconnected(connection, now.mono_us);
        self.groups.awaiting_group.retain(|(_, heartbeat)| heartbeat.connection != connection);
    }

    fn tick(&mut self, out: &mut Outbox) {
        let now = self.cx.now;
        self.end_revoked_polls(out);
        self.step_function_calls(out);
        self.fetches.serve_due_fetches(&mut self.cx, out);
        self.fetches.serve_stalled(&mut self.cx, out);
        self.pending_pops.tick(&mut self.cx, out);
        self.replies.tick(&mut self.cx, out);
        self.groups.tick(&mut self.cx, out);
        self.changes.time_out_unconfirmed_changes(&mut self.cx, out);
        self.reconcile_settings(out);
        // Without a lease, another master may have been elected, which will truncate these
        // messages. Their producers get no response, or learn that this broker is no longer master,
        // and resend them.
        if self.replicas.has_lease(&self.cx.config.replication, self.cx.now) {
            self.cx.ack_timed_out_produces(out);
        }
        self.cx.log.retry_segment(now, out);
        self.cx.log.write_flush_mark_if_idle(false, now, out);
        self.lags.step(&mut self.cx, &mut self.timers, out);
        self.cx.step_quota_scan(out);
        self.cx.has_slave_under_pressure = self.replicas.has_slave_low_on_disk();
        if self.cx.repairs.has_waits(now) {
            self.refresh_slave_status();
        }
        self.scrubber.step(&mut self.cx, &self.replicas, out);
    }

    /// Acts on progress of the log: responds to requests, wakes consumers, requests syncs, and
    /// completes a pending stop.
    fn handle_log_progress(&mut self, out: &mut Outbox) {
        let now = self.cx.now;
        let mut woken = self.cx.take_woken();
        let limit = self.replicas.watermark_limit(&self.cx);
        let unreplicated_from = self.replicas.min_slave_position(&self.cx).0;
        if let ReplicationRole::Master {
            unreplicated_from: slaves_from,
            read_replica: reads_at,
            ..
        } = &mut self.cx.role
        {
            *slaves_from = unreplicated_from;
            *reads_at = self.replicas.preferred_read_slave(&self.cx.config.replication, now);
        }
        let queues = &mut self.cx.state.queues;
        self.cx.log.advance_flushed_and_watermark(limit, |slot, offset| {
            let queue = queues.at_mut(slot);
            queue.visible_end = offset.min(queue.next).max(queue.visible_end);
            woken.append(&mut queue.waiters);
        });
        self.cx.wake_unflushed_readers(&mut woken);
        let awaits_slaves = self.replicas.has_minimum(&self.cx.config.replication);
        self.cx.open_staging_ring_if_needed(awaits_slaves, out);
        self.run_deferred_steps(out);
        let appended = self.cx.log.appended();
        self.release_held_reads(out);
        loop {
            self.handle_own_messages(out);
            for (purpose, ends) in self.lookups.take_found_offsets() {
                match purpose {
                    InternalTimeSearchPurpose::GroupStartOffsets(pending) => {
                        store_start_offsets(&mut self.cx, pending, &ends, out)
                    }
                    InternalTimeSearchPurpose::DeletionBoundary(number) => {
                        self.cx.purge_older_than_deletion(number, &ends, out)
                    }
                }
            }
            self.groups.pending_starts.step_group_starts(&mut self.cx, out);
            self.groups.reconcile_all(&mut self.cx, out);
            if !self.cx.has_messages_to_self() {
                break;
            }
        }
        // A topic may have been deleted, or a queue may have a new owner.
        woken.append(&mut self.cx.take_woken());
        self.serve_woken(woken, out);
        if self.cx.log.appended() != appended {
            // Group starts or pops have appended records, and there may be no further input to
            // submit them to the device.
            self.cx.log.group_commit(now, out);
        }
        self.step_timers(out);
        self.transactions.step(&mut self.cx, &mut self.timers, out);
        self.lookups.step(&mut self.cx, out);
        self.maintenance.step(&mut self.cx, &mut self.timers, &self.changes, out);
        self.fail_stale_index_reads(out);
        if self.cx.log.tail.needs_reader_check() {
            self.update_tail_cache_demand();
        }
        self.replicas.step(&mut self.cx, out);
        self.cx.log.sync_if_due(self.cx.stopping, now, out);
        if self.cx.stopping {
            self.finish_stop(out);
        }
    }

    fn stop(&mut self, out: &mut Outbox) {
        let now = self.cx.now;
        if self.cx.stopping {
            return;
        }
        self.cx.stopping = true;
        self.fetches.complete_all(&mut self.cx, out);
        self.pending_pops.finish_all(&mut self.cx, None, out);
        self.lookups.reject_all(&mut self.cx, out);
        self.drain_call_queue(out);
        self.timers.reject_all(&mut self.cx, out);
        self.transactions.end_all_polls(&mut self.cx, out);
        self.replies.complete_all(&mut self.cx, out);
        self.groups.abort_all(&mut self.cx, out);
        self.maintenance.write_final_snapshot(&mut self.cx, &self.changes, out);
        self.cx.log.group_commit(now, out);
        self.handle_log_progress(out);
    }

    fn finish_stop(&mut self, out: &mut Outbox) {
        let now = self.cx.now;
        let failed = self.cx.log.failure().is_some();
        if !failed {
            self.cx.log.group_commit(now, out);
            if !self.cx.log.is_fully_flushed()
                || self.cx.log.write_flush_mark_if_idle(true, now, out)
            {
                return;
            }
            // Wait for the slaves, so that another replica can become master at once.
            if self.replicas.should_delay_stop(&self.cx) {
                return;
            }
            if !self.maintenance.write_indexes_at_shutdown(&mut self.cx, &mut self.timers, out) {
                return;
            }
        }
        if !self.stopped {
            self.stopped = true;
            out.actions.push(Action::Stopped);
        }
    }

    /// A device operation failed: the shard writes no more. Requests that wait for the log are
    /// rejected, and all pops end.
    fn fail(&mut self, error: &DiskError, out: &mut Outbox) {
        self.cx.log.fail(error.to_string());
        self.reject_requests_awaiting_log(out);
        self.pending_pops.finish_all(&mut self.cx, None, out);
        if self.cx.stopping {
            self.finish_stop(out);
        }
    }
}
