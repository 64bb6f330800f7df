//! Blocking administration.

use super::macros::waiting;
use super::runtime::BlockingRuntime;
use crate::access::{AccessKey, Signer, User, UserSpec};
use crate::{
    BrokerDefinitions, BrokerReport, BrokerSetting, BrokerStatus, ConnectedClient,
    ControllerStatus, DeadLetters, Filter, FoundMessages, Function, Gone, GroupDescription,
    GroupSettings, GroupSpec, KeyQuery, LagBounds, MessageRef, MessageTrace, MovePlan, OffsetJumps,
    OpenTransaction, PendingMessages, Pulled, Queue, QueueLag, QueueMove, QueuePosition,
    QueueProgress, QueueReset, QueueStats, RecallHandle, Record, ResetTo, SeekTo, ShardStatus,
    StoredMessageId, TopicDescription, TopicFigures, TopicRoute, TopicSpec, Trash, TrashEntry,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Administers a cluster.
#[derive(Clone)]
pub struct Admin {
    pub(super) inner: crate::Admin,
    pub(super) runtime: Arc<BlockingRuntime>,
}

waiting! { Admin {
    fn brokers(self: &Self) -> Result<Vec<BrokerStatus>>;
    fn brokers_away(self: &Self) -> Result<Vec<BrokerStatus>>;
    fn unsafe_name_server_settings(self: &Self) -> Result<Vec<String>>;
    fn shards(self: &Self, broker: &str) -> Result<Vec<ShardStatus>>;
    fn broker_report(self: &Self, broker: &BrokerStatus) -> Result<BrokerReport>;
    fn change_settings(
        self: &Self, broker: &BrokerStatus, settings: &[(String, String)], dry_run: bool
    ) -> Result<Vec<BrokerSetting>>;
    fn drain(self: &Self, broker: &str) -> Result<()>;
    fn undrain(self: &Self, broker: &str) -> Result<()>;
    fn finish_retirement(self: &Self, broker: &str) -> Result<()>;
    fn finalize_upgrade(self: &Self) -> Result<()>;
    fn plan_rebalance(self: &Self, topics: &[&str]) -> Result<MovePlan>;
    fn plan_retirement(self: &Self, broker: &str, to: &[&str]) -> Result<MovePlan>;
    fn plan_moves(self: &Self, queues: &[Queue], to: &str) -> Result<MovePlan>;
    fn begin_moves(self: &Self, plan: &MovePlan) -> Result<()>;
    fn moves(self: &Self) -> Result<Vec<QueueMove>>;
    fn moves_of(self: &Self, broker: &str) -> Result<Vec<QueueMove>>;
    fn cancel_moves(self: &Self, topic: Option<&str>) -> Result<Vec<QueueMove>>;
    fn cancel_listed_moves(self: &Self, moves: &[QueueMove]) -> Result<()>;
    fn forget_broker(self: &Self, broker: &str) -> Result<()>;
    fn forget_replica(self: &Self, set: &str, number: u32) -> Result<()>;
    fn confirm_broker(self: &Self, broker: &str) -> Result<()>;
    fn demote(self: &Self, broker: &str) -> Result<()>;
    fn force_demote(self: &Self, broker: &str) -> Result<()>;
    fn read_log(
        self: &Self, address: &str, shard: u16, position: u64, bytes: u32
    ) -> Result<Vec<u8>>;
    fn promote(self: &Self, broker: &str, number: Option<u32>, force: bool) -> Result<()>;
    fn go_on_alone(self: &Self, broker: &str) -> Result<()>;
    fn controller(self: &Self) -> Result<ControllerStatus>;
    fn fail_over(self: &Self, set: &str, to: Option<u32>, accept_loss: bool) -> Result<()>;
    fn progress(
        self: &Self, broker: &BrokerStatus, group: Option<&str>
    ) -> Result<Vec<QueueProgress>>;
    fn progress_in(
        self: &Self, broker: &BrokerStatus, group: &str, topic: &str
    ) -> Result<Vec<QueueProgress>>;
    fn topic_figures(self: &Self, broker: &BrokerStatus) -> Result<Vec<TopicFigures>>;
    fn clients(self: &Self) -> Result<Vec<ConnectedClient>>;
    fn clients_of(self: &Self, broker: &str) -> Result<Vec<ConnectedClient>>;

    fn create_topic(self: &Self, spec: TopicSpec) -> Result<()>;
    fn ensure_topic(self: &Self, spec: TopicSpec) -> Result<()>;
    fn alter_topic(self: &Self, spec: TopicSpec) -> Result<()>;
    fn update_topic(self: &Self, spec: TopicSpec) -> Result<()>;
    fn fix_topic(self: &Self, topic: &str) -> Result<()>;
    fn grow_topic(self: &Self, topic: &str, factor: u32) -> Result<()>;
    fn grow_topic_to(self: &Self, topic: &str, queues: u32) -> Result<()>;
    fn delete_topic(self: &Self, topic: &str) -> Result<()>;
    fn check_one_cluster(self: &Self) -> Result<()>;
    fn delete_topic_without_trash(self: &Self, topic: &str) -> Result<()>;
    fn trash(self: &Self, broker: &BrokerStatus, name: Option<&str>) -> Result<Trash>;
    fn empty_trash(self: &Self, entry: &TrashEntry) -> Result<u64>;
    fn restore_topic_from_trash(
        self: &Self, topic: &str, broker: Option<&str>
    ) -> Result<Vec<crate::RestoredQueue>>;
    fn topics(self: &Self, prefix: &str) -> Result<Vec<String>>;
    fn brokers_want_topics(self: &Self) -> Result<bool>;
    fn describe_topic(self: &Self, topic: &str) -> Result<Vec<TopicDescription>>;
    fn route(self: &Self, topic: &str) -> Result<TopicRoute>;
    fn gone(self: &Self, queue: &Queue) -> Result<Option<Gone>>;
    fn topics_of(self: &Self, broker: &str) -> Result<Vec<TopicDescription>>;
    fn definitions(self: &Self) -> Result<Vec<BrokerDefinitions>>;
    fn topic_stats(self: &Self, topic: &str) -> Result<Vec<QueueStats>>;
    fn offset_jumps(self: &Self, queue: &Queue, end: u64) -> Result<OffsetJumps>;

    fn create_group(self: &Self, group: impl Into<GroupSpec>) -> Result<()>;
    fn ensure_group(self: &Self, group: impl Into<GroupSpec>) -> Result<()>;
    fn alter_group(self: &Self, group: impl Into<GroupSpec>) -> Result<()>;
    fn update_group(self: &Self, group: impl Into<GroupSpec>) -> Result<()>;
    fn delete_group(self: &Self, group: &str) -> Result<()>;
    fn delete_offsets(self: &Self, group: &str, topic: &str) -> Result<()>;
    fn groups(self: &Self, prefix: &str) -> Result<Vec<String>>;
    fn group_settings(self: &Self, prefix: &str) -> Result<BTreeMap<String, GroupSettings>>;
    fn describe_group(self: &Self, group: &str) -> Result<GroupDescription>;
    fn lag(self: &Self, group: &str) -> Result<Vec<QueueLag>>;
    fn lag_within(self: &Self, group: &str, bounds: LagBounds) -> Result<Vec<QueueLag>>;
    fn positions(self: &Self, group: &str, topic: Option<&str>) -> Result<Vec<QueuePosition>>;
    fn preview_reset(
        self: &Self, group: &str, topic: Option<&str>, to: ResetTo
    ) -> Result<Vec<QueueReset>>;
    fn reset_group(self: &Self, group: &str, to: ResetTo) -> Result<Vec<(Queue, u64)>>;
    fn reset_offsets(
        self: &Self, group: &str, topic: &str, to: ResetTo
    ) -> Result<Vec<(Queue, u64)>>;
    fn reset_queues(
        self: &Self, group: &str, queues: &[Queue], to: ResetTo
    ) -> Result<Vec<(Queue, u64)>>;

    fn find_messages(self: &Self, topic: &str, query: impl Into<KeyQuery>) -> Result<FoundMessages>;
    fn message(self: &Self, topic: Option<&str>, message: impl Into<MessageRef>) -> Result<Record>;
    fn message_trace(self: &Self, message: impl Into<MessageRef>) -> Result<MessageTrace>;
    fn pull(self: &Self, queue: &Queue, offset: u64, max: usize) -> Result<Pulled>;
    fn find_offset(self: &Self, queue: &Queue, to: SeekTo) -> Result<u64>;
    fn dead_letters(self: &Self, group: &str) -> Result<Vec<DeadLetters>>;
    fn canaries(self: &Self) -> Result<Vec<crate::Canary>>;
    fn create_canary(self: &Self, spec: crate::CanarySpec) -> Result<()>;
    fn start_canary(self: &Self, group: &str) -> Result<std::time::Duration>;
    fn stop_canary(self: &Self, group: &str) -> Result<std::time::Duration>;
    fn canary_backlog(self: &Self, group: &str) -> Result<crate::GroupLag>;
    fn return_canary_backlog(self: &Self, group: &str) -> Result<u64>;
    fn delete_canary(self: &Self, group: &str) -> Result<()>;
    fn retry_dead_letter(self: &Self, letter: &Record) -> Result<bool>;
    fn discard_dead_letters(self: &Self, queue: &Queue, offsets: &[Range<u64>]) -> Result<u64>;
    fn purge(self: &Self, queue: &Queue, before: u64) -> Result<u64>;
    fn purge_topic(self: &Self, topic: &str) -> Result<u64>;
    fn preview_purge(self: &Self, topic: &str) -> Result<Vec<QueueStats>>;
    fn purge_queues(self: &Self, queues: &[QueueStats]) -> Result<u64>;
    fn recall(self: &Self, handle: &RecallHandle) -> Result<()>;
    fn pending_messages(self: &Self, topic: Option<&str>, max: usize) -> Result<PendingMessages>;

    fn open_transactions(self: &Self, limit: usize) -> Result<Vec<OpenTransaction>>;
    fn open_transaction(self: &Self, id: &StoredMessageId) -> Result<(OpenTransaction, Record)>;
    fn commit_transaction(self: &Self, id: &StoredMessageId) -> Result<(Queue, u64)>;
    fn rollback_transaction(self: &Self, id: &StoredMessageId) -> Result<()>;

    fn users(self: &Self, prefix: &str) -> Result<Vec<User>>;
    fn has_access_control(self: &Self) -> Result<bool>;
    fn create_user(self: &Self, spec: UserSpec) -> Result<()>;
    fn alter_user(self: &Self, spec: UserSpec) -> Result<()>;
    fn update_user(self: &Self, spec: UserSpec) -> Result<()>;
    fn users_of(self: &Self, broker: &str) -> Result<Vec<User>>;
    fn own_user(self: &Self) -> Result<User>;
    fn change_password(self: &Self, password: &str) -> Result<()>;
    fn delete_user(self: &Self, name: &str) -> Result<()>;
    fn deploy_function(self: &Self, name: &str, wasm: &[u8]) -> Result<()>;
    fn delete_function(self: &Self, name: &str, force: bool) -> Result<()>;
    fn functions(self: &Self) -> Result<Vec<Function>>;
    fn function_module(self: &Self, name: &str) -> Result<Vec<u8>>;
    fn check_filter(self: &Self, filter: &Filter) -> Result<()>;
    fn create_access_key(self: &Self, user: &str, key: &AccessKey) -> Result<()>;
    fn delete_access_key(self: &Self, user: &str, access_key: &str) -> Result<()>;
    fn signer(self: &Self, access_key: &str) -> Result<Option<Signer>>;
    fn has_password(self: &Self, user: &str, password: &str) -> Result<bool>;
    fn register_gateway(self: &Self, port: u16) -> Result<()>;
} }
