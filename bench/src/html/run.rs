//! The page of a run.

use ringmq_load::environment::format_utc;
use ringmq_load::report::{HardwareLimitComparison, RunReport, TrafficStats};
use ringmq_load::text::{format_us, group_digits};

use super::charts::heat::heat_map;
use super::charts::percentiles::{SvgCurve, percentile_curves};
use super::charts::ratios::hardware_limit_bars;
use super::charts::steps::sweep_chart;
use super::charts::time_series::{RateSeries, cpu_chart, rate_chart as rates_chart};
use super::lists;
use super::page::{KeyValueList, MetricCard, ReportPage, ReportSection, StatusBadge, badge};
use crate::outcome::RunResult;

/// Renders the HTML report of a run.
pub fn run_page(outcome: &RunResult) -> anyhow::Result<String> {
    let report = &outcome.report;
    let environment = &report.environment;
    let mut sections = Vec::new();
    sections.extend(sweep_section(report));
    sections.extend(percentile_section(outcome));
    sections.extend(heat_map_section(outcome));
    sections.extend(rate_section(report));
    sections.extend(cpu_section(report));
    sections.push(limits_section(report));
    let page = ReportPage {
        title: title(report),
        subtitle: format!("{}, {}", format_utc(environment.started_at_ms), environment.summary()),
        badges: badges(report),
        cards: cards(report),
        sections,
        lists: vec![
            KeyValueList {
                title: "Parameters".to_owned(),
                rows: lists::parameter_rows(&report.parameters),
            },
            KeyValueList {
                title: "Environment".to_owned(),
                rows: lists::environment_rows(environment),
            },
            KeyValueList {
                title: "Correctness and schedule".to_owned(),
                rows: lists::correctness_rows(report),
            },
        ],
    };
    page.to_html()
}

fn title(report: &RunReport) -> String {
    if let Some(sweep) = &report.sweep {
        return match sweep.messages_per_second {
            Some(rate) => format!("sweep: {} messages/s at {}", group_digits(rate), sweep.slo),
            None => format!("sweep: no rate holds {}", sweep.slo),
        };
    }
    let name = report.parameters["workload"]["name"].as_str();
    let what = name.map_or_else(|| report.verb.clone(), |name| format!("{}: {name}", report.verb));
    let stats = report.receive.as_ref().or(report.produce.as_ref());
    match stats {
        Some(f) => {
            format!("{what}, {} messages/s", group_digits(f.messages_per_second.round() as u64))
        }
        None => what,
    }
}

fn badges(report: &RunReport) -> Vec<StatusBadge> {
    let correctness = &report.correctness;
    let mut badges = vec![match (correctness.checked, correctness.is_clean()) {
        (_, false) => badge("bad", "messages failed verification"),
        (true, true) => badge("good", "nothing lost, duplicated, out of order or corrupt"),
        (false, true) => badge("warn", "not read back"),
    }];
    if let Some(generator) = &report.generator {
        badges.push(if generator.saturated {
            badge("bad", "generator saturated: the results do not measure the system")
        } else {
            badge("good", "schedule kept")
        });
    }
    if !report.environment.optimised {
        badges.push(badge("warn", "debug build of the client"));
    }
    badges
}

/// A row of cards for each direction.
fn cards(report: &RunReport) -> Vec<Vec<MetricCard>> {
    let row = |(name, stats): (&str, &Option<TrafficStats>)| {
        let stats = stats.as_ref()?;
        let rate = format!("{}/s", group_digits(stats.messages_per_second.round() as u64));
        let note = format!("{:.1} MB/s", stats.bytes_per_second / 1e6);
        let mut cards = vec![MetricCard { name: name.to_owned(), value: rate, note }];
        let label = if name == "produce" { "produce response" } else { "end to end" };
        for (percentile, value) in stats.response.iter().flat_map(|response| {
            [
                ("p50", response.p50_us),
                ("p99", response.p99_us),
                ("p99.9", response.p99_9_us),
                ("max", response.max_us),
            ]
        }) {
            let name = percentile.to_owned();
            let note = label.to_owned();
            cards.push(MetricCard { name, value: format_us(value), note });
        }
        Some(cards)
    };
    [("produce", &report.produce), ("receive", &report.receive)]
        .into_iter()
        .filter_map(row)
        .collect()
}

fn percentile_section(outcome: &RunResult) -> Option<ReportSection> {
    let mut curves = Vec::new();
    for track in &outcome.series {
        let (name, class) = match track.direction {
            "produce" => ("produce response", "l1"),
            _ => ("end to end", "l2"),
        };
        curves.push(SvgCurve { name, class, dashed: false, latencies: track.response.to_sparse() });
        if let Some(service) = &track.service {
            let cells = service.to_sparse();
            curves.push(SvgCurve {
                name: "produce service",
                class: "l3",
                dashed: true,
                latencies: cells,
            });
        }
    }
    let plot = percentile_curves(&curves)?;
    Some(ReportSection {
        title: "Latency by percentile",
        note: "Response counts from when a request was due, service from when it was sent; where \
               they part, requests waited for others. Warm-up excluded."
            .to_owned(),
        plots: vec![plot],
        head: vec!["", "samples", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"],
        rows: lists::percentile_rows(outcome),
        numbers: true,
        ..ReportSection::default()
    })
}

fn heat_map_section(outcome: &RunResult) -> Option<ReportSection> {
    let plots: Vec<String> = outcome
        .series
        .iter()
        .filter_map(|track| {
            let name = if track.direction == "produce" { "produce" } else { "end to end" };
            heat_map(name, &track.intervals)
        })
        .collect();
    (!plots.is_empty()).then(|| ReportSection {
        title: "Latency over time",
        note: "Response times, second by second, without the warm-up.".to_owned(),
        plots,
        ..ReportSection::default()
    })
}

fn rate_section(report: &RunReport) -> Option<ReportSection> {
    let mut series = Vec::new();
    let mut add = |name, class, stats: &Option<TrafficStats>| {
        // If interleaved with raw measurements, the load ends later than its duration.
        let ended_s = |stats: &TrafficStats| match report.raw {
            Some(_) => f64::INFINITY,
            None => (report.measured_from_ms + stats.measured_ms) / 1e3,
        };
        let rates = stats.as_ref().map(|f| (f.seconds.clone(), ended_s(f)));
        series.extend(rates.map(|(seconds, ended_s)| (name, class, seconds, ended_s)));
    };
    add("produce", "l1", &report.produce);
    add("receive", "l2", &report.receive);
    let failed: u64 = series.iter().flat_map(|(_, _, s, _)| s.iter()).map(|s| s.failed).sum();
    let series: Vec<RateSeries<'_>> = series
        .iter()
        .map(|(name, class, seconds, ended_s)| RateSeries {
            name,
            class,
            seconds,
            ended_s: *ended_s,
        })
        .collect();
    let plot = rates_chart(&series, report.measured_from_ms / 1e3)?;
    Some(ReportSection {
        title: "Rate and errors over time",
        note: match failed {
            0 => "Messages per second; no send failed.".to_owned(),
            failed => format!("Messages per second; {} failed.", group_digits(failed)),
        },
        plots: vec![plot],
        ..ReportSection::default()
    })
}

fn cpu_section(report: &RunReport) -> Option<ReportSection> {
    let cpu = report.cpu.as_ref()?;
    let plot = cpu_chart(cpu, report.measured_from_ms / 1e3)?;
    let broker = cpu.broker_busy_cores_mean;
    Some(ReportSection {
        title: "CPU",
        note: format!(
            "On average: generator {:.2} cores, {}host {:.2} of {}.{}",
            cpu.generator_busy_cores_mean,
            broker.map_or_else(String::new, |cores| format!("broker {cores:.2}, ")),
            cpu.host_busy_cores_mean,
            cpu.host_cores,
            if broker.is_none() { " The broker's own: --broker-pid PID." } else { "" }
        ),
        plots: vec![plot],
        ..ReportSection::default()
    })
}

fn limits_section(report: &RunReport) -> ReportSection {
    let title = "Shares of what disk and loopback do by themselves";
    let Some(limits) = &report.limits else {
        let note = "Not measured: `ringmq-bench limits` measures them, --with-limits interleaved \
                    with a run.";
        return ReportSection { title, note: note.to_owned(), ..ReportSection::default() };
    };
    let row = |share: &HardwareLimitComparison| {
        let [ours, bare, ratio] = share.display_values();
        vec![share.figure.clone(), ours, bare, ratio, share.limit.clone()]
    };
    ReportSection {
        title,
        note: format!("Baseline {}.", limits.describe_source()),
        plots: hardware_limit_bars(&report.shares).into_iter().collect(),
        head: vec!["metric", "RingMQ", "bare", "ratio", "bare is"],
        rows: report.shares.iter().map(row).collect(),
        numbers: true,
        words_last: true,
    }
}

fn sweep_section(report: &RunReport) -> Option<ReportSection> {
    let sweep = report.sweep.as_ref()?;
    Some(ReportSection {
        title: "Steps of the search",
        note: format!(
            "Result: {}. {}The sections below show the last step.",
            sweep.ended,
            sweep.remark.as_ref().map_or_else(String::new, |remark| format!("{remark}. "))
        ),
        plots: sweep_chart(&sweep.steps).into_iter().collect(),
        head: vec!["rate", "achieved", "p50", "p99", "p99.9", "max", "late", "verdict"],
        rows: lists::sweep_rows(sweep),
        numbers: true,
        words_last: true,
    })
}
