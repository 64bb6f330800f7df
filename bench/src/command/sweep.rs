//! `sweep`: the highest open-loop rate that meets the SLO.

use std::time::Duration;

use ringmq_load::report::{SweepReport, SweepStep};
use ringmq_load::search::{NextSearchStep, RateSearch, SearchOutcome, StepVerdict};
use ringmq_load::session::BenchSession;
use ringmq_load::text::group_digits;

use super::e2e::{self, ConsumerGroupSize};
use super::output::{cpu_and_correctness_lines, result_tables, write_files};
use super::produce;
use crate::args::{RateSweepArgs as Args, SweepLatency};
use crate::finished_run::ReportContext;
use crate::outcome::{LatencySeries, RunResult};

/// Concurrent listener calls per consumer.
const CONCURRENCY: usize = 64;

pub(super) async fn run(args: &Args) -> anyhow::Result<u8> {
    let session = BenchSession::open(&args.target, true).await?;
    let mut search = RateSearch::new(args.min_rate, args.max_rate, args.resolution);
    let mut steps = Vec::new();
    let mut last = None;
    let result = loop {
        let (rate, confirmation) = match search.next() {
            NextSearchStep::Done(result) => break result,
            NextSearchStep::TryRate(rate) => (rate, false),
            NextSearchStep::ConfirmRate(rate) => (rate, true),
        };
        let duration = if confirmation {
            args.confirm_duration.unwrap_or(args.step_duration * 2)
        } else {
            args.step_duration
        };
        let title = format!("step {} at {}/s", steps.len() + 1, group_digits(rate));
        let outcome = run_step(args, &session, rate, duration, &title).await?;
        let step = evaluate_step(args, rate, confirmation, &outcome);
        eprintln!("{title}: {}", step.verdict_text());
        search.record_verdict(step.verdict);
        steps.push(step);
        last = Some(outcome);
    };
    session.close().await?;
    let mut outcome = last.expect("a search makes at least one step");
    let mut sweep = SweepReport::new(args.slo.to_string(), result, steps);
    if let SearchOutcome::HighestRate(rate, _) = result {
        let measured = (args.step_duration - args.warmup).as_secs_f64();
        sweep.remark = args.slo.few_samples_warning((rate as f64 * measured) as u64);
    }
    outcome.report.sweep = Some(sweep.clone());
    write_files(&outcome, args.target.out.as_deref())?;
    println!("{}", sweep.table());
    // Results of the last step: the confirmation, or the step at which the search ended.
    print!("{}", result_tables(&outcome));
    for line in cpu_and_correctness_lines(&outcome.report) {
        println!("{line}");
    }
    println!("{}", sweep.ended);
    if let Some(remark) = &sweep.remark {
        println!("note: {remark}");
    }
    Ok(exit_code(result))
}

fn exit_code(result: SearchOutcome) -> u8 {
    match result {
        SearchOutcome::HighestRate(..) => 0,
        SearchOutcome::NoRateMeetsSlo
        | SearchOutcome::NeverConfirmed
        | SearchOutcome::DeliveryFaults => 1,
        SearchOutcome::GeneratorSaturated => 3,
    }
}

async fn run_step(
    args: &Args,
    session: &BenchSession,
    rate: u64,
    duration: Duration,
    title: &str,
) -> anyhow::Result<RunResult> {
    let load = args.load(rate, duration);
    let measured = match args.of {
        SweepLatency::Produce => {
            produce::measure(session, &load, &args.watch, None, true, title).await?
        }
        SweepLatency::E2e => {
            let members = ConsumerGroupSize { consumers: args.consumers, concurrency: CONCURRENCY };
            e2e::measure(session, &load, members, &args.watch, None, title).await?
        }
    };
    let frame = ReportContext {
        verb: "sweep",
        measured_disk_dir: &args.watch.dir,
        flush: Some(args.flush),
        is_pipelined_closed_loop: false,
        results_dir: args.target.out.as_deref(),
    };
    measured.into_result(&frame, args)
}

fn evaluate_step(args: &Args, rate: u64, confirmation: bool, outcome: &RunResult) -> SweepStep {
    let report = &outcome.report;
    let direction = match args.of {
        SweepLatency::Produce => "produce",
        SweepLatency::E2e => "receive",
    };
    let track = outcome.series.iter().find(|track| track.direction == direction);
    let saturated = report.generator.as_ref().is_some_and(|generator| generator.saturated);
    let mut reasons = Vec::new();
    let verdict = if !report.correctness.faults.is_clean() {
        reasons.push(report.correctness.faults.to_string());
        StepVerdict::Faulty
    } else if report.correctness.failed > 0 {
        reasons.push(format!("{} sends failed", group_digits(report.correctness.failed)));
        StepVerdict::Misses
    } else if saturated {
        StepVerdict::Saturated
    } else {
        reasons.extend(track.map(|track| args.slo.violations(&track.response)).unwrap_or_default());
        if reasons.is_empty() { StepVerdict::Holds } else { StepVerdict::Misses }
    };
    let stats = match args.of {
        SweepLatency::Produce => report.produce.as_ref(),
        SweepLatency::E2e => report.receive.as_ref(),
    };
    SweepStep {
        messages_per_second: rate,
        confirmation,
        verdict,
        reasons,
        achieved_messages_per_second: stats.map_or(0.0, |stats| stats.messages_per_second),
        late_requests: report.generator.as_ref().map_or(0, |generator| generator.late_requests),
        response: track.map(|track: &LatencySeries| track.response.summary()),
    }
}
