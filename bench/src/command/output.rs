//! Prints the results of a subcommand, and writes its files.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use ringmq_load::record::LatencyHistogram;
use ringmq_load::report::{RunReport, latency_table, rate_table, shares_table};
use ringmq_load::text::group_digits;

use crate::html;
use crate::outcome::{PAGE_FILE, RUN_FILE, RunResult};

/// Writes an outcome to `out` and prints it. Returns the exit code.
pub(super) fn report_results(outcome: &RunResult, out: Option<&Path>) -> anyhow::Result<u8> {
    // Files come first: a reader of stdout may close it, and the result must exist nevertheless.
    write_files(outcome, out)?;
    print!("{}", result_tables(outcome));
    for line in cpu_and_correctness_lines(&outcome.report) {
        println!("{line}");
    }
    Ok(outcome.report.exit_code())
}

pub(super) fn write_files(outcome: &RunResult, out: Option<&Path>) -> anyhow::Result<()> {
    let Some(directory) = out else { return Ok(()) };
    outcome.write(directory)?;
    let page = html::run_page(outcome)?;
    fs::write(directory.join(PAGE_FILE), page).context("writing the page of the report")?;
    let files = [RUN_FILE, PAGE_FILE].map(|name| directory.join(name).display().to_string());
    eprintln!("wrote {}", files.join(" and "));
    Ok(())
}

/// The tables of rates, latencies and shares of the hardware limits.
pub(super) fn result_tables(outcome: &RunResult) -> String {
    let report = &outcome.report;
    let mut rates = Vec::new();
    rates.extend(report.produce.as_ref().map(|stats| ("produce", stats)));
    rates.extend(report.receive.as_ref().map(|stats| ("receive", stats)));
    let mut latencies: Vec<(&str, &LatencyHistogram)> = Vec::new();
    for track in &outcome.series {
        match track.direction {
            "produce" => latencies.push(("produce response", &track.response)),
            _ => latencies.push(("end to end", &track.response)),
        }
        latencies.extend(track.service.as_ref().map(|service| ("produce service", service)));
    }
    let mut text = rate_table(&rates) + "\n";
    if !latencies.is_empty() {
        text.push_str(&latency_table(&latencies));
        text.push('\n');
    }
    text.push_str(&shares_table(report.limits.as_ref(), &report.shares));
    if let Some(raw) = &report.raw {
        text.push_str(&format!("{}\n", raw.summary_line()));
    }
    text.push('\n');
    text
}

/// Lines about CPU, correctness and saturation.
pub(super) fn cpu_and_correctness_lines(report: &RunReport) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(cpu) = &report.cpu {
        let mut line = format!(
            "CPU: generator {:.2} cores, host {:.2} of {}",
            cpu.generator_busy_cores_mean, cpu.host_busy_cores_mean, cpu.host_cores
        );
        if let Some(broker) = cpu.broker_busy_cores_mean {
            let rate = [&report.produce, &report.receive].into_iter().flatten().next();
            let rate = rate.map_or(0.0, |stats| stats.messages_per_second);
            line.push_str(&format!(", broker {broker:.2}"));
            if rate > 0.0 {
                line.push_str(&format!(" ({:.2} µs a message)", broker * 1e6 / rate));
            }
        }
        lines.push(line);
    }
    if report.produce.as_ref().is_some_and(|it| it.messages == 0) {
        lines.push(
            "no send was measured after the warm-up: run for longer than --warmup".to_owned(),
        );
    }
    lines.extend(report.correctness.summary_lines());
    if let Some(generator) = report.generator.as_ref().filter(|generator| generator.saturated) {
        lines.push(format!(
            "generator saturated: {} of {} requests started over 1 ms late, at worst {:.1} ms; \
             these results do not measure the broker. Lower --rate, or use more --producers",
            group_digits(generator.late_requests),
            group_digits(generator.requests),
            generator.late_us_max / 1e3
        ));
    }
    let held = report.generator.as_ref().map_or(0, |generator| generator.held_back_requests);
    if held > 0 {
        lines.push(format!(
            "{} requests started late because the client's window was full: the system fell behind",
            group_digits(held)
        ));
    }
    lines
}
