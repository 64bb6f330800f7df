//! Who changed what, and who was refused: one line each, in the log with the target `audit`, and in a
//! file if one is set.
//!
//! Invariants:
//! - a change is written down with its result, when it is answered;
//! - at most [`REFUSALS_MAX`] refusals a second are written down, and the number of the others;
//! - no executor waits for the file.

use super::access::caller_of;
use super::altered;
use super::executor::Executor;
use crate::net::connection::Connection;
use crate::visitor::Begun;
use anyhow::Context as _;
use ringmq_access::gate::{Need, NoNames, touched};
use ringmq_access::{Rule, User};
use ringmq_core::Replica;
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

/// Most refusals that are written down in a second, for each executor.
const REFUSALS_MAX: u64 = 10;
/// Most lines that wait for the file. Further ones are only in the log.
const WAITING_MAX: usize = 4096;

/// Most characters that say what changed.
const DETAILS_MAX: usize = 1000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    lines: Option<SyncSender<String>>,
    /// The second of the last refusals, and their number.
    refused: (AtomicU64, AtomicU64),
}

impl Audit {
    /// Opens the file, and starts the thread that appends to it.
    pub(crate) fn start(path: Option<&Path>) -> anyhow::Result<Audit> {
        let Some(path) = path else { return Ok(Audit::default()) };
        let file = OpenOptions::new().create(true).append(true).open(path);
        let mut file =
            file.with_context(|| format!("audit_file: cannot open {}", path.display()))?;
        let (lines, waiting) = sync_channel::<String>(WAITING_MAX);
        let write = move || {
            for line in waiting {
                if let Err(error) = file.write_all(line.as_bytes()) {
                    tracing::error!("cannot write to audit_file: {error}");
                }
            }
        };
        // It ends with the last sender.
        std::thread::Builder::new().name("ringmq-audit".to_owned()).spawn(write)?;
        Ok(Audit { lines: Some(lines), ..Audit::default() })
    }

    fn write(
        &self,
        (user, address): (&str, &str),
        (action, resource, change): (&str, &str, Option<&str>),
        result: &str,
    ) {
        let user = if user.is_empty() { "-" } else { user };
        tracing::info!(target: "audit", user, address, action, resource, change, result);
        if let Some(lines) = &self.lines {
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

    /// Whether one more refusal is written down in this second.
    fn takes_refusal(&self, second: u64) -> bool {
        let (at, count) = &self.refused;
        if at.swap(second, Ordering::Relaxed) != second {
            let left_out = count.swap(0, Ordering::Relaxed).saturating_sub(REFUSALS_MAX);
            if left_out > 0 {
                tracing::info!(target: "audit", left_out, "there were more refusals");
            }
        }
        count.fetch_add(1, Ordering::Relaxed) < REFUSALS_MAX
    }
}

/// Returns what a request changes, if it changes users, functions, topics, groups or the broker.
fn change_in(opcode: Opcode, table: &[u8]) -> Option<(&'static str, String)> {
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
            | Opcode::BeginMoves
            | Opcode::CancelMoves
            | Opcode::GrowTopic
            | Opcode::ChangeRole
            | Opcode::ChangeConfig
    );
    let only_asks = || {
        let change = frame::read_table::<ChangeConfig<'_>>(table);
        change.is_ok_and(|change| change.dry_run())
    };
    let mut found = None;
    if is_change && !(opcode == Opcode::ChangeConfig && only_asks()) {
        let read = touched(opcode, table, &NoNames, &mut |need| {
            if let Need::Of(action, resource) = need {
                found = Some((action.name(), resource.to_string()));
            }
            Ok(())
        });
        read.ok()?;
    }
    found
}

/// Says what changes where action and resource leave it open.
fn details(
    opcode: Opcode,
    table: &[u8],
    broker: &str,
    find: impl Fn(&str) -> Option<User>,
) -> Option<String> {
    let text = match opcode {
        Opcode::EmptyTrash => "empty its trash".to_owned(),
        Opcode::BeginMoves => {
            let request = frame::read_table::<BeginMoves<'_>>(table).ok()?;
            let mut terms = request.terms().into_iter().flatten();
            let is_lossy = terms.any(|it| it.terms().accept(MoveRisk::Loss));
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
        Opcode::CancelMoves => {
            let topic = frame::read_table::<CancelMoves<'_>>(table).ok()?.topic();
            format!("cancel the moves of topic {topic} from broker {broker}")
        }
        Opcode::FinalizeFormat => format!("finalize the upgrade of broker {broker}"),
        Opcode::ForgetPeer => {
            let peer = frame::read_table::<ringmq_schema::admin::PeerName<'_>>(table).ok()?;
            format!("forget broker {:.260}", peer.broker())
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
            let hash = FunctionModule::hash(wasm).map(|byte| format!("{byte:02x}")).concat();
            format!("{} bytes, SHA-256 {hash}", wasm.len())
        }
        Opcode::ChangeRole => {
            let role = frame::read_table::<ChangeRole<'_>>(table).ok()?;
            match (role.alone(), role.leads()) {
                (true, _) => format!("broker {broker} goes on without its slaves"),
                (false, true) => format!("promote broker {broker}"),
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
                (None, None, user) => changes_of_user(&change, &find(user?.name())?)?,
            }
        }
        _ => return None,
    };
    Some(text)
}

/// Compares a user with what it becomes.
fn changes_of_user(request: &ChangeAccess<'_>, present: &User) -> Option<String> {
    let next = ringmq_access::UserEdit::read(present, request).ok()?.user;
    let mut all = Vec::new();
    if request.user()?.keys().is_some() {
        all.push("new password".to_owned());
    }
    if next.is_administrator != present.is_administrator {
        let text = if next.is_administrator { "administrator" } else { "no administrator" };
        all.push(text.to_owned());
    }
    let beside = |rules: &[Rule], others: &[Rule], what: &str| -> Vec<String> {
        let only_here = rules.iter().filter(|rule| !others.contains(rule));
        only_here.map(|rule| format!("{what}: {rule}")).collect()
    };
    all.extend(beside(&next.rules, &present.rules, "new rule"));
    all.extend(beside(&present.rules, &next.rules, "rule deleted"));
    all.extend(altered::of_quotas(present.quotas, next.quotas));
    all.extend(altered::of_limits(present.limits, next.limits));
    (!all.is_empty()).then(|| all.join("; "))
}

impl Executor {
    /// A request arrived that will be answered: notes what it changes.
    pub(super) fn audit_request(&self, connection: &Connection, opcode: Opcode, frame: &Frame<'_>) {
        let (found, removed) = match self.removal_in(opcode, frame.table) {
            Some((action, resource, change)) => (Some((action, resource)), Some(change)),
            None => (change_in(opcode, frame.table), None),
        };
        if let Some((action, resource)) = found {
            let find = |name: &str| {
                let slot = self.slots.first()?.shard.borrow();
                slot.user(name).ok().flatten().cloned()
            };
            let change = details(opcode, frame.table, &self.state.config.broker, find);
            let change = change.or(removed).or_else(|| self.altered_settings(opcode, frame.table));
            let change = change.map(|text| text.chars().take(DETAILS_MAX).collect());
            let correlation = frame.header.correlation.get();
            let mut changes = connection.visitor.changes.borrow_mut();
            changes.push(Begun { correlation, action, resource, change });
            connection.visitor.is_audited.set(true);
        }
    }

    /// Action, resource and details of a request that purges messages or discards dead letters.
    fn removal_in(&self, opcode: Opcode, table: &[u8]) -> Option<(&'static str, String, String)> {
        let (action, topic, change) = match opcode {
            Opcode::PurgeQueue => {
                let purge = frame::read_table::<PurgeQueue<'_>>(table).ok()?;
                let (queue, before) = (purge.queue(), Some(purge.before()).filter(|it| *it > 0)?);
                ("delete", purge.topic(), format!("purge queue {queue} before offset {before}"))
            }
            Opcode::DiscardLetters => {
                let discard = frame::read_table::<DiscardLetters<'_>>(table).ok()?;
                let all = discard.letters()?.iter().take(DETAILS_MAX);
                let all: Vec<_> = all.map(|it| format!("{}..{}", it.from(), it.to())).collect();
                let (queue, all) = (discard.queue(), all.join(", "));
                ("alter", discard.topic(), format!("discard dead letters {all} of queue {queue}"))
            }
            _ => return None,
        };
        let replica = self.slots.first()?.shard.borrow();
        let Replica::Leads(shard) = &*replica else { return None };
        Some((action, format!("topic {}", shard.topic_name(topic)?), change))
    }

    /// Compares a topic or group with what a request makes of it. Every shard has all of them.
    fn altered_settings(&self, opcode: Opcode, table: &[u8]) -> Option<String> {
        let replica = self.slots.first()?.shard.borrow();
        let Replica::Leads(shard) = &*replica else { return None };
        match opcode {
            Opcode::AlterTopic => {
                let request = frame::read_table::<AlterTopic<'_>>(table).ok()?;
                Some(altered::of_topic(&shard.altered_topic(&request)?))
            }
            Opcode::AlterGroup => {
                let request = frame::read_table::<AlterGroup<'_>>(table).ok()?;
                Some(altered::of_group(&shard.altered_group(&request)?))
            }
            _ => None,
        }
    }

    /// Answers are sent: writes down the changes and refusals among them.
    pub(super) fn audit_answers(&self, connection: &Connection, mut frames: &[u8]) {
        let mut changes = connection.visitor.changes.borrow_mut();
        while let Ok(Some(header)) = frame::parse_header(frames, u32::MAX) {
            let (correlation, status) = (header.correlation.get(), header.status());
            let acted = connection.visitor.acted.borrow_mut().remove(&correlation);
            let at = changes.iter().position(|change| change.correlation == correlation);
            let change = at.map(|at| changes.swap_remove(at));
            let is_refused = matches!(status, Status::Denied | Status::Unauthenticated);
            let takes = || self.state.audit.takes_refusal(self.state.now().mono_us / 1_000_000);
            if change.is_some() || is_refused && takes() {
                let caller = acted.unwrap_or_else(|| caller_of(connection));
                let address = caller.address.to_string();
                let opcode = header.opcode().map_or("?", Opcode::name);
                let (action, resource, change) = change.map_or_else(
                    || (opcode, String::new(), None),
                    |begun| (begun.action, begun.resource, begun.change),
                );
                let claimed = connection.visitor.claimed.borrow();
                let user = match &*caller.user {
                    "" if opcode == Opcode::Authenticate.name() => claimed.as_deref(),
                    user => Some(user),
                };
                let refusal = frame::parse(frames, u32::MAX).ok().flatten().filter(|_| is_refused);
                let why = refusal.and_then(|frame| {
                    let refusal = frame::read_table::<Refusal<'_>>(frame.table).ok()?;
                    refusal.message().map(str::to_owned)
                });
                let result = why.unwrap_or_else(|| status.name().to_owned());
                let (user, done) =
                    (user.unwrap_or_default(), (action, &*resource, change.as_deref()));
                self.state.audit.write((user, &address), done, &result);
            }
            frames = frames.get(header.length.get() as usize..).unwrap_or_default();
        }
        connection.visitor.is_audited.set(!changes.is_empty());
    }
}
