//! Makes the outcome of a run from what it recorded, for every verb.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use ringmq_load::cpu::Cpu;
use ringmq_load::environment::Environment;
use ringmq_load::json::SCHEMA;
use ringmq_load::limits::{RawSamples, kept};
use ringmq_load::report::{Correctness, Figures, Raw, Report, shares};
use ringmq_load::run::Run;
use ringmq_load::schedule::Punctuality;
use serde::Serialize;

use crate::args::FlushMode;
use crate::outcome::{Outcome, Track};

/// What is measured of the receiving side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receiving {
    /// Nothing: messages are only read for the checker.
    Nothing,
    /// The rate over this many ns. Due times are of another process.
    Rate(u64),
    /// Rate, and latency from when messages were due. This many ns in which nothing was sent do not
    /// count for the rate.
    Latency(u64),
}

/// A run that is over.
#[derive(Debug)]
pub struct Measured {
    /// Its records.
    pub run: Arc<Run>,
    /// How long messages were sent; `None` if none were.
    pub sent_ns: Option<u64>,
    /// How the schedule was kept, in an open loop.
    pub punctuality: Option<Punctuality>,
    /// What is reported of the receiving side.
    pub receiving: Receiving,
    /// Whether stored messages were read back.
    pub checked: bool,
    /// Raw figures of the same minutes.
    pub raw: Option<RawSamples>,
    /// CPU of the same seconds.
    pub cpu: Option<Cpu>,
}

/// Context of the figures in a report.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// The verb.
    pub verb: &'a str,
    /// A directory on the disk that the report names.
    pub disk: &'a Path,
    /// Durability that was asked for.
    pub flush: Option<FlushMode>,
    /// Whether the run was a closed loop with many requests in flight.
    pub queued: bool,
    /// The folder for results. Limits that lie there are used for the shares.
    pub out: Option<&'a Path>,
}

impl Measured {
    /// The outcome of a run with `parameters`.
    pub fn outcome(
        self,
        frame: &Frame<'_>,
        parameters: &impl Serialize,
    ) -> anyhow::Result<Outcome> {
        let run = &self.run;
        let mut tracks = Vec::new();
        let produce = self.sent_ns.map(|ns| {
            let mut recorder = run.produced();
            tracks.push(Track::of("produce", &mut recorder, true));
            Figures::of(&mut recorder, ns)
        });
        let receive = (self.receiving != Receiving::Nothing).then(|| {
            let mut recorder = run.received();
            let ns = match self.receiving {
                Receiving::Rate(ns) => ns,
                Receiving::Latency(paused_ns) => recorder.measured_ns().saturating_sub(paused_ns),
                Receiving::Nothing => recorder.measured_ns(),
            };
            let mut figures = Figures::of(&mut recorder, ns);
            figures.service = None;
            match self.receiving {
                Receiving::Latency(_) => tracks.push(Track::of("receive", &mut recorder, false)),
                _ => figures.without_latency(),
            }
            figures
        });
        let mut environment = Environment::read(frame.disk);
        environment.started_at_ms = run.started_at_ms;
        let limits = self.limits(frame, &environment);
        let shares = limits.as_ref().map(|used| {
            shares(&used.limits, produce.as_ref(), receive.as_ref(), frame.flush, frame.queued)
        });
        let raw = self.raw.as_ref().map(|raw| {
            let service = &run.produced().service;
            Raw::of(&raw.durable_write, &raw.on_two_cpus, &raw.on_one_cpu, service)
        });
        let report = Report {
            schema: SCHEMA,
            verb: frame.verb.to_owned(),
            parameters: serde_json::to_value(parameters).context("writing the parameters")?,
            environment,
            correctness: Correctness::of(run, self.checked),
            measured_from_ms: run.warm_up_ns() as f64 / 1e6,
            produce,
            receive,
            generator: self.punctuality.map(Into::into),
            raw,
            cpu: self.cpu,
            limits,
            shares: shares.unwrap_or_default(),
            sweep: None,
            backlog: None,
        };
        Ok(Outcome { report, tracks })
    }

    fn limits(&self, frame: &Frame<'_>, here: &Environment) -> Option<kept::Used> {
        if let Some(raw) = &self.raw {
            return Some(kept::Used::interleaved(raw.limits()));
        }
        let cache = kept::cache_directory();
        let directories: Vec<&Path> = frame.out.into_iter().chain(cache.as_deref()).collect();
        kept::find(here, &directories)
    }
}
