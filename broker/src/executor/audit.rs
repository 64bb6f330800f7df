//! The audit log of changes and denied requests: one line each, in the log with the target `audit`,
//! and in a file if one is set.
//!
//! Invariants:
//! - a change is logged with its result, when its response is sent;
//! - at most [`DENIALS_MAX`] denials a second are logged, and the number of the others;
//! - no executor waits for the file.

use super::access::connection_caller;
use super::executor::Executor;
use super::settings_diff;
use crate::net::connection::Connection;
use crate::peer_identity::PendingAuditEntry;
use anyhow::Context as _;
use data_encoding::HEXLOWER;
use ringmq_access::authorization::{AccessRequirement, NoResourceNames, for_each_requirement};
use ringmq_access::{AclRule, User};
use ringmq_core::ShardReplica;
use ringmq_core::peer::FunctionModule;
use ringmq_schema::access::ChangeAccess;
use ringmq_schema::admin::{
    AlterGroup, AlterTopic, ChangeConfig, ChangeRole, DeleteOffsets, DrainBroker,
};
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::function::ChangeFunction;
use ringmq_schema::move_terms::MoveRisk;
use ringmq_schema::moves::{BeginMoves, CancelMoves, GrowTopic};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::retry::{DiscardLetters, PurgeQueue};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

/// Maximum number of denied requests that are logged per second.
const DENIALS_MAX: u64 = 10;
/// Maximum number of lines queued for the file. Further ones are only in the log.
const QUEUED_LINES_MAX: usize = 4096;

/// Maximum length of a change's description, in characters.
const DETAILS_MAX: usize = 1000;

/// Writes audit entries to the broker's log and to the optional audit file.
#[derive(Debug, Default)]
pub(crate) struct AuditLog {
    file_writer: Option<SyncSender<String>>,
    /// The second of the latest denials, and their count.
    denial_second_and_count: (AtomicU64, AtomicU64),
}

impl AuditLog {
    /// Opens the file, and starts the thread that appends to it.
    pub(crate) fn start(path: Option<&Path>) -> anyhow::Result<AuditLog> {
        let Some(path) = path else { return Ok(AuditLog::default()) };
        let file = OpenOptions::new().create(true).append(true).open(path);
        let mut file =
            file.with_context(|| format!("audit_file: cannot open {}", path.display()))?;
        let (lines, waiting) = sync_channel::<String>(QUEUED_LINES_MAX);
        let write = move || {
            for line in waiting {
                if let Err(error) = file.write_all(line.as_bytes()) {
                    tracing::error!("cannot write to audit_file: {error}");
                }
            }
        };
        // The thread exits when the last sender is dropped.
        std::thread::Builder::new().name("ringmq-audit".to_owned()).spawn(write)?;
        Ok(AuditLog { file_writer: Some(lines), ..AuditLog::default() })
    }

    fn write(
        &self,
        user: &str,
        address: &str,
        action: &str,
        resource: &str,
        change: Option<&str>,
        result: &str,
    ) {
        let user = if user.is_empty() { "-" } else { user };
        tracing::info!(target: "audit", user, address, action, resource, change, result);
        if let Some(lines) = &self.file_writer {
            let ms = crate::control::wall_ms();
            let mut line = serde_json::json!({
                "time_ms": ms, "user": user, "address": address, "action": action, "resource": resource, "result": result,
            });
            if let Some(change) = change {
                line["change"] = change.into();
            }
            if lines.try_send(format!("{line}\n")).is_err() {
                tracing::warn!("audit_file is too slow: a line was dropped");
            }
        }
    }

    /// Counts a denial. Returns whether the rate limit allows logging it.
    fn should_log_denial(&self, second: u64) -> bool {
        let (at, count) = &self.denial_second_and_count;
        if at.swap(second, Ordering::Relaxed) != second {
            let left_out = count.swap(0, Ordering::Relaxed).saturating_sub(DENIALS_MAX);
            if left_out > 0 {
                tracing::info!(target: "audit", left_out, "there were more refusals");
            }
        }
        count.fetch_add(1, Ordering::Relaxed) < DENIALS_MAX
    }
}

/// Returns the action and resource of a request, if it changes users, functions, topics, groups or
/// the broker.
fn action_and_resource(opcode: Opcode, table: &[u8]) -> Option<(&'static str, String)> {
    if opcode == Opcode::ChangeAccess {
        let change = frame::read_table::<ChangeAccess<'_>>(table).ok()?;
        if change.own_keys().is_some() {
            return Some(("alter", "own password".to_owned()));
        }
        let user = change.user().map(|user| user.name());
        let user = user.or(change.keyed());
        let action = match (change.deleted(), change.creates()) {
            (Some(_), _) => "delete",
            (None, true) => "create",
            (None, false) => "alter",
        };
        return Some((action, format!("user {}", change.deleted().or(user)?)));
    }
    if opcode == Opcode::ChangeFunction {
        let change = frame::read_table::<ChangeFunction<'_>>(table).ok()?;
        let action = if change.deletes() { "delete" } else { "deploy" };
        return (!change.dry_run()).then(|| (action, format!("function {:.64}", change.name())));
    }
    let is_change = matches!(
        opcode,
        Opcode::CreateTopic
            | Opcode::AlterTopic
            | Opcode::DeleteTopic
            | Opcode::CreateGroup
            | Opcode::AlterGroup
            | Opcode::DeleteGroup
            | Opcode::DeleteOffsets
            | Opcode::EmptyTrash
            | Opcode::DrainBroker
            | Opcode::FinalizeFormat
            | Opcode::ForgetPeer
            | Opcode::ForgetSlave
            | Opcode::BeginMoves
            | Opcode::CancelMoves
            | Opcode::GrowTopic
            | Opcode::RestoreQueues
            | Opcode::ChangeRole
            | Opcode::ChangeConfig
    );
    let is_dry_run = || {
        let change = frame::read_table::<ChangeConfig<'_>>(table);
        change.is_ok_and(|change| change.dry_run())
    };
    let mut found = None;
    if is_change && !(opcode == Opcode::ChangeConfig && is_dry_run()) {
        let read = for_each_requirement(opcode, table, &NoResourceNames, &mut |need| {
            if let AccessRequirement::OnResource(action, resource) = need {
                found = Some((action.name(), resource.to_string()));
            }
            Ok(())
        });
        read.ok()?;
    }
    found
}

/// Describes a change, for requests whose action and resource do not say enough.
fn describe_change(
    opcode: Opcode,
    table: &[u8],
    broker: &str,
    find_user: impl Fn(&str) -> Option<User>,
) -> Option<String> {
    let text = match opcode {
        Opcode::EmptyTrash => "empty its trash".to_owned(),
        Opcode::BeginMoves => {
            let request = frame::read_table::<BeginMoves<'_>>(table).ok()?;
            let mut terms = request.terms().into_iter().flatten();
            let is_lossy = terms.any(|it| it.terms().accepts(MoveRisk::Loss));
            let loss = if is_lossy { ", and skip corrupt messages" } else { "" };
            format!(
                "move {} queues of topic {} from broker {broker}{loss}",
                request.moves()?.len(),
                request.topic()
            )
        }
        Opcode::GrowTopic => {
            let request = frame::read_table::<GrowTopic<'_>>(table).ok()?;
            let verb = if request.opens() { "open" } else { "create" };
            format!("{verb} {} times as many queues", request.factor())
        }
        Opcode::RestoreQueues => {
            let request =
                frame::read_table::<ringmq_schema::moves::RestoreQueues<'_>>(table).ok()?;
            let verb = if request.dry_run() { "check the restore of" } else { "restore" };
            format!("{verb} topic {} on broker {broker}", request.topic())
        }
        Opcode::CancelMoves => {
            let topic = frame::read_table::<CancelMoves<'_>>(table).ok()?.topic();
            format!("cancel the moves of topic {topic} from broker {broker}")
        }
        Opcode::FinalizeFormat => format!("finalize the upgrade of broker {broker}"),
        Opcode::ForgetPeer => {
            let peer = frame::read_table::<ringmq_schema::admin::PeerName<'_>>(table).ok()?;
            format!("forget broker {:.260}", peer.broker())
        }
        Opcode::ForgetSlave => {
            let request = frame::read_table::<ringmq_schema::controller::ForgetReplica<'_>>(table);
            format!("forget replica {} of broker {broker}", request.ok()?.replica())
        }
        Opcode::DeleteOffsets => {
            let topic = frame::read_table::<DeleteOffsets<'_>>(table).ok()?.topic();
            format!("only its offsets in topic {topic}")
        }
        Opcode::DrainBroker => {
            let request = frame::read_table::<DrainBroker<'_>>(table).ok()?;
            let verb = if request.drained() { "drain" } else { "undrain" };
            format!("{} broker {broker}", if request.retired() { "retire" } else { verb })
        }
        Opcode::ChangeFunction => {
            let wasm = frame::read_table::<ChangeFunction<'_>>(table).ok()?.wasm()?.bytes();
            let hash = HEXLOWER.encode(&FunctionModule::hash(wasm));
            format!("{} bytes, SHA-256 {hash}", wasm.len())
        }
        Opcode::ChangeRole => {
            let role = frame::read_table::<ChangeRole<'_>>(table).ok()?;
            match (role.alone(), role.leads()) {
                (true, _) => format!("broker {broker} goes on without its slaves"),
                (false, true) => format!("promote broker {broker}"),
                (false, false) if role.elects() => format!("fail over broker {broker}"),
                (false, false) => format!("demote broker {broker}"),
            }
        }
        Opcode::ChangeConfig => {
            let change = frame::read_table::<ChangeConfig<'_>>(table).ok()?;
            let settings = change.settings().into_iter().flatten();
            let all = settings.map(|one| format!("{}={}", one.key(), one.value()));
            format!("set {} of broker {broker}", all.collect::<Vec<_>>().join(", "))
        }
        Opcode::ChangeAccess => {
            let change = frame::read_table::<ChangeAccess<'_>>(table).ok()?;
            match (change.access_key(), change.dropped_key(), change.user()) {
                (Some(key), ..) => format!("new access key {}", key.name()),
                (None, Some(name), _) => format!("access key {name} deleted"),
                (None, None, user) => diff_user(&change, &find_user(user?.name())?)?,
            }
        }
        _ => return None,
    };
    Some(text)
}

/// Describes how a request changes a user.
fn diff_user(request: &ChangeAccess<'_>, current: &User) -> Option<String> {
    let next = ringmq_access::UserEdit::read(current, request).ok()?.user;
    let mut all = Vec::new();
    if request.user()?.keys().is_some() {
        all.push("new password".to_owned());
    }
    if next.is_administrator != current.is_administrator {
        let text = if next.is_administrator { "administrator" } else { "no administrator" };
        all.push(text.to_owned());
    }
    let rules_only_in = |rules: &[AclRule], others: &[AclRule], label: &str| -> Vec<String> {
        let only_here = rules.iter().filter(|rule| !others.contains(rule));
        only_here.map(|rule| format!("{label}: {rule}")).collect()
    };
    all.extend(rules_only_in(&next.rules, &current.rules, "new rule"));
    all.extend(rules_only_in(&current.rules, &next.rules, "rule deleted"));
    all.extend(settings_diff::diff_quotas(current.quotas, next.quotas));
    all.extend(settings_diff::diff_limits(current.limits, next.limits));
    (!all.is_empty()).then(|| all.join("; "))
}

impl Executor {
    /// Remembers what a request changes, to be logged when its response is sent.
    pub(super) fn remember_request_for_audit(
        &self,
        connection: &Connection,
        opcode: Opcode,
        frame: &Frame<'_>,
    ) {
        let (found, removed) = match self.describe_purge_or_discard(opcode, frame.table) {
            Some((action, resource, change)) => (Some((action, resource)), Some(change)),
            None => (action_and_resource(opcode, frame.table), None),
        };
        if let Some((action, resource)) = found {
            let find = |name: &str| {
                let slot = self.slots.first()?.shard.borrow();
                slot.user(name).ok().flatten().cloned()
            };
            let change = describe_change(opcode, frame.table, &self.state.config.broker, find);
            let change = change.or(removed).or_else(|| self.diff_settings(opcode, frame.table));
            let change = change.map(|text| text.chars().take(DETAILS_MAX).collect());
            let correlation = frame.header.correlation.get();
            let mut changes = connection.identity.pending_audits.borrow_mut();
            changes.push(PendingAuditEntry { correlation, action, resource, change });
            connection.identity.has_pending_audits.set(true);
        }
    }

    /// Action, resource and details of a request that purges messages or discards dead letters.
    fn describe_purge_or_discard(
        &self,
        opcode: Opcode,
        table: &[u8],
    ) -> Option<(&'static str, String, String)> {
        let (action, topic, change) = match opcode {
            Opcode::PurgeQueue => {
                let purge = frame::read_table::<PurgeQueue<'_>>(table).ok()?;
                let queue = purge.queue();
                let before = Some(purge.before()).filter(|it| *it > 0)?;
                ("delete", purge.topic(), format!("purge queue {queue} before offset {before}"))
            }
            Opcode::DiscardLetters => {
                let discard = frame::read_table::<DiscardLetters<'_>>(table).ok()?;
                let all = discard.letters()?.iter().take(DETAILS_MAX);
                let all: Vec<_> = all.map(|it| format!("{}..{}", it.from(), it.to())).collect();
                let queue = discard.queue();
                let all = all.join(", ");
                ("alter", discard.topic(), format!("discard dead letters {all} of queue {queue}"))
            }
            _ => return None,
        };
        let replica = self.slots.first()?.shard.borrow();
        let ShardReplica::Master(shard) = &*replica else { return None };
        Some((action, format!("topic {}", shard.topic_name(topic)?), change))
    }

    /// Describes how a request alters a topic or group. Every shard has all of them.
    fn diff_settings(&self, opcode: Opcode, table: &[u8]) -> Option<String> {
        let replica = self.slots.first()?.shard.borrow();
        let ShardReplica::Master(shard) = &*replica else { return None };
        match opcode {
            Opcode::AlterTopic => {
                let request = frame::read_table::<AlterTopic<'_>>(table).ok()?;
                Some(settings_diff::diff_topic(&shard.preview_alter_topic(&request)?))
            }
            Opcode::AlterGroup => {
                let request = frame::read_table::<AlterGroup<'_>>(table).ok()?;
                Some(settings_diff::diff_group(&shard.preview_alter_group(&request)?))
            }
            _ => None,
        }
    }

    /// Logs the changes and denials among these outgoing response frames.
    pub(super) fn audit_responses(&self, connection: &Connection, mut frames: &[u8]) {
        let mut changes = connection.identity.pending_audits.borrow_mut();
        while let Ok(Some(header)) = frame::parse_header(frames, u32::MAX) {
            let correlation = header.correlation.get();
            let status = header.status();
            let delegated =
                connection.identity.impersonated_by_correlation.borrow_mut().remove(&correlation);
            let at = changes.iter().position(|change| change.correlation == correlation);
            let change = at.map(|at| changes.swap_remove(at));
            let is_denied = matches!(status, Status::Denied | Status::Unauthenticated);
            let should_log =
                || self.state.audit.should_log_denial(self.state.now().mono_us / 1_000_000);
            if change.is_some() || is_denied && should_log() {
                let caller = delegated.unwrap_or_else(|| connection_caller(connection));
                let address = caller.address.to_string();
                let opcode = header.opcode().map_or("?", Opcode::name);
                let (action, resource, change) = change.map_or_else(
                    || (opcode, String::new(), None),
                    |pending| (pending.action, pending.resource, pending.change),
                );
                let claimed = connection.identity.claimed_user.borrow();
                let user = match &*caller.user {
                    "" if opcode == Opcode::Authenticate.name() => claimed.as_deref(),
                    user => Some(user),
                };
                let denial = frame::parse(frames, u32::MAX).ok().flatten().filter(|_| is_denied);
                let reason = denial.and_then(|frame| {
                    let denial = frame::read_table::<Refusal<'_>>(frame.table).ok()?;
                    denial.message().map(str::to_owned)
                });
                let result = reason.unwrap_or_else(|| status.name().to_owned());
                let user = user.unwrap_or_default();
                self.state.audit.write(
                    user,
                    &address,
                    action,
                    &resource,
                    change.as_deref(),
                    &result,
                );
            }
            frames = frames.get(header.length.get() as usize..).unwrap_or_default();
        }
        connection.identity.has_pending_audits.set(!changes.is_empty());
    }
}
