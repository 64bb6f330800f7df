//! Speaks with the controller, on the connection to each name server.
//!
//! What this broker wants to say is in [`Candidate`], which all connections share. Every request may
//! be sent on several of them: copies change nothing.

use super::ControlConfig;
use super::session::Session;
use ringmq_core::elect::{Candidate, Change, Entry, Standing};
use ringmq_core::replicate::view::View;
use ringmq_schema::connection::Refusal;
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, PromiseEpoch, PromiseEpochArgs, RegisterReplica,
    RegisterReplicaArgs, ReportReplica, ReportReplicaArgs, SetEntry, ShardLog, StepDown,
    StepDownArgs, WatchSet, WatchSetArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use std::time::Duration;
use tokio::time::Instant;

/// A request without an effect is repeated after this time, and a sign of life is due.
const REPEAT: Duration = Duration::from_millis(200);
/// A registration that was refused is tried again after this time.
const RETRY: Duration = Duration::from_secs(1);
/// Longest wait for news of the set.
const WATCH_MS: u32 = 10_000;

/// What was asked on one connection.
#[derive(Debug, Default)]
pub(super) struct Asks {
    /// The name server has no controller.
    is_off: bool,
    registered: Option<Standing>,
    /// The registration was answered, and accepted.
    is_answered: bool,
    is_known: bool,
    retry: Option<Instant>,
    is_watching: bool,
    /// Newest change that was seen here.
    seen: u64,
    reported: Option<Instant>,
    changed: Option<(Change, Instant)>,
    promised: Option<(u32, Instant)>,
    gave_up: Option<(u64, Instant)>,
}

fn is_due<T: PartialEq>(last: &Option<(T, Instant)>, what: &T, now: Instant) -> bool {
    last.as_ref().is_none_or(|(asked, at)| asked != what || now >= *at + REPEAT)
}

impl Asks {
    /// Whether there is a controller, so that signs of life are due.
    pub(super) fn is_on(&self) -> bool {
        self.is_known && !self.is_off
    }

    /// Whether the controller may still say that another broker leads: then the name server would
    /// refuse this one.
    pub(super) fn is_open(&self) -> bool {
        !self.is_off && !self.is_answered
    }

    /// Appends everything that is due.
    pub(super) fn update(
        &mut self,
        config: &ControlConfig,
        (candidate, views): (&Candidate, &[View]),
        session: &mut Session,
        out: &mut Vec<u8>,
    ) {
        let now = Instant::now();
        if self.is_off || self.retry.is_some_and(|retry| now < retry) {
            return;
        }
        let me = candidate.me();
        let (set, address) = (&config.broker, &config.advertise);
        let id = views.first().map_or(0, |view| view.replica_id);
        let shards: Vec<_> = views.iter().map(|view| ShardLog::new(view.end, view.epoch)).collect();
        let watermarks: Vec<_> = views.iter().map(|view| view.watermark).collect();
        let leads = candidate.leads(views);
        if let Some(standing) = candidate.registration(views, self.registered) {
            self.registered = Some(standing);
            self.retry = None;
            return session.request(out, Opcode::RegisterReplica, |fbb| {
                let (set, address) = (fbb.create_string(set), fbb.create_string(address));
                let args = RegisterReplicaArgs {
                    set: Some(set),
                    replica: me.replica,
                    id,
                    run: me.run,
                    address: Some(address),
                    cluster: Some(fbb.create_string(&config.cluster)),
                    shards: Some(fbb.create_vector(&shards)),
                    promised: standing.promised,
                    leads: standing.leads,
                    claims: me.claims,
                    votes: true,
                    roster: Some(fbb.create_vector(candidate.roster(views))),
                };
                RegisterReplica::create(fbb, &args)
            });
        }
        if !self.is_known {
            return;
        }
        if !self.is_watching {
            self.is_watching = true;
            session.request(out, Opcode::WatchSet, |fbb| {
                let set = Some(fbb.create_string(set));
                WatchSet::create(fbb, &WatchSetArgs { set, after: self.seen, wait_ms: WATCH_MS })
            });
        }
        // A master that may not answer is no better than a silent one.
        let may_answer = views.iter().all(|view| !view.lacks_lease);
        if may_answer && self.reported.is_none_or(|at| now >= at + REPEAT) {
            self.reported = Some(now);
            let reached = if leads > 0 { candidate.reached(views) } else { Vec::new() };
            let watermarks = if leads > 0 { &watermarks[..] } else { &[] };
            session.request(out, Opcode::ReportReplica, |fbb| {
                let args = ReportReplicaArgs {
                    set: Some(fbb.create_string(set)),
                    replica: me.replica,
                    id,
                    run: me.run,
                    shards: Some(fbb.create_vector(&shards)),
                    leads,
                    alone: candidate.is_alone(views),
                    watermarks: Some(fbb.create_vector(watermarks)),
                    reached: Some(fbb.create_vector(&reached)),
                    wall_ms: super::wall_ms(),
                    full: views.iter().any(|view| view.is_full),
                    lacks_master: views.iter().any(|view| view.lacks_master),
                };
                ReportReplica::create(fbb, &args)
            });
        }
        if let Some(change) = candidate.asked_change().filter(|c| is_due(&self.changed, c, now)) {
            self.changed = Some((change, now));
            let Change { epoch, version, replica, id, add } = change;
            session.request(out, Opcode::ChangeInSync, |fbb| {
                let set = Some(fbb.create_string(set));
                let min_in_sync = views.first().map_or(0, |view| view.min_in_sync);
                let args = ChangeInSyncArgs { set, epoch, version, replica, id, add, min_in_sync };
                ChangeInSync::create(fbb, &args)
            });
        }
        let change = candidate.entry().change;
        if candidate.gives_up(views) && is_due(&self.gave_up, &change, now) {
            self.gave_up = Some((change, now));
            self.leave(config, (candidate, views), session, out);
        }
        if let Some(epoch) = candidate.promised(views).filter(|e| is_due(&self.promised, e, now)) {
            self.promised = Some((epoch, now));
            let crashed = views.iter().any(|view| view.has_crashed);
            session.request(out, Opcode::PromiseEpoch, |fbb| {
                let args = PromiseEpochArgs {
                    set: Some(fbb.create_string(set)),
                    epoch,
                    replica: me.replica,
                    id,
                    shards: Some(fbb.create_vector(&shards)),
                    damaged: views.iter().any(|view| view.is_damaged),
                    crashed,
                    restarted: !me.is_confirmed,
                    watermarks: Some(fbb.create_vector(&watermarks)),
                };
                PromiseEpoch::create(fbb, &args)
            });
        }
    }

    /// Appends that this master stops, or cannot write: another broker may lead at once.
    pub(super) fn leave(
        &self,
        config: &ControlConfig,
        (candidate, views): (&Candidate, &[View]),
        session: &mut Session,
        out: &mut Vec<u8>,
    ) {
        let entry = candidate.entry();
        if self.is_on() && entry.epoch > 0 && candidate.leads(views) == entry.epoch {
            session.request(out, Opcode::StepDown, |fbb| {
                let set = Some(fbb.create_string(&config.broker));
                let (epoch, version) = (entry.epoch, entry.version);
                let replica = candidate.me().replica;
                StepDown::create(fbb, &StepDownArgs { set, epoch, version, replica })
            });
        }
    }

    /// Takes an answer. Returns the entry that it has.
    pub(super) fn receive(&mut self, opcode: Opcode, frame: &Frame<'_>) -> Option<Entry> {
        let status = frame.header.status();
        self.is_answered |= opcode == Opcode::RegisterReplica;
        if opcode == Opcode::WatchSet {
            self.is_watching = false;
        }
        if status == Status::Ok {
            if opcode == Opcode::ReportReplica {
                return None;
            }
            let entry = Entry::read(&frame::read_large_table::<SetEntry<'_>>(frame.table).ok()?);
            self.seen = self.seen.max(entry.change);
            self.is_known = true;
            return Some(entry);
        }
        let refusal = frame::read_table::<Refusal<'_>>(frame.table).ok();
        let why = refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given");
        match (status, opcode) {
            (Status::Unsupported | Status::UnknownOpcode, _) => self.is_off = true,
            (_, Opcode::RegisterReplica) => {
                let is_wrong = !matches!(status, Status::NotReady | Status::EpochMismatch);
                if is_wrong && self.retry.is_none() {
                    tracing::warn!("the controller rejected this broker: {why}");
                }
                self.retry = Some(Instant::now() + if is_wrong { RETRY } else { REPEAT });
                self.registered = None;
            }
            (Status::NotFound, Opcode::ReportReplica | Opcode::WatchSet) => {
                (self.registered, self.is_known) = (None, false);
            }
            // The next entry says what holds.
            _ => tracing::debug!(opcode = opcode.name(), %status, why, "the controller refused"),
        }
        None
    }
}

/// Whether an answer with this opcode comes from the controller.
pub(super) fn is_answered_by_controller(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::RegisterReplica
            | Opcode::ReportReplica
            | Opcode::ChangeInSync
            | Opcode::StepDown
            | Opcode::WatchSet
            | Opcode::PromiseEpoch
    )
}
