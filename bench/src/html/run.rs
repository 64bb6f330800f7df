//! The page of a run.

use ringmq_load::environment::utc;
use ringmq_load::report::{Figures, Report, Share};
use ringmq_load::text::{duration_us, grouped};

use super::charts::heat::heat_map;
use super::charts::percentiles::{Curve, percentile_curves};
use super::charts::ratios::share_bars;
use super::charts::seconds::{Rates, cpu as cpu_chart, rates as rates_chart};
use super::charts::steps::sweep_steps;
use super::lists;
use super::page::{Badge, Card, List, Page, Section, badge};
use crate::outcome::Outcome;

/// The page of a run.
pub fn run_page(outcome: &Outcome) -> anyhow::Result<String> {
    let report = &outcome.report;
    let environment = &report.environment;
    let mut sections = Vec::new();
    sections.extend(sweep(report));
    sections.extend(curves(outcome));
    sections.extend(heat(outcome));
    sections.extend(rates(report));
    sections.extend(cpu(report));
    sections.push(limits(report));
    let page = Page {
        title: title(report),
        subtitle: format!("{}, {}", utc(environment.started_at_ms), environment.summary()),
        badges: badges(report),
        cards: cards(report),
        sections,
        lists: vec![
            List { title: "Parameters".to_owned(), rows: lists::parameters(&report.parameters) },
            List { title: "Environment".to_owned(), rows: lists::environment(environment) },
            List { title: "Correctness and schedule".to_owned(), rows: lists::correctness(report) },
        ],
    };
    page.html()
}

fn title(report: &Report) -> String {
    if let Some(sweep) = &report.sweep {
        return match sweep.messages_per_second {
            Some(rate) => format!("sweep: {} messages/s at {}", grouped(rate), sweep.slo),
            None => format!("sweep: no rate holds {}", sweep.slo),
        };
    }
    let name = report.parameters["workload"]["name"].as_str();
    let what = name.map_or_else(|| report.verb.clone(), |name| format!("{}: {name}", report.verb));
    let figures = report.receive.as_ref().or(report.produce.as_ref());
    match figures {
        Some(f) => format!("{what}, {} messages/s", grouped(f.messages_per_second.round() as u64)),
        None => what,
    }
}

fn badges(report: &Report) -> Vec<Badge> {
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

/// A row for each direction.
fn cards(report: &Report) -> Vec<Vec<Card>> {
    let row = |(name, figures): (&str, &Option<Figures>)| {
        let figures = figures.as_ref()?;
        let rate = format!("{}/s", grouped(figures.messages_per_second.round() as u64));
        let note = format!("{:.1} MB/s", figures.bytes_per_second / 1e6);
        let mut cards = vec![Card { name: name.to_owned(), value: rate, note }];
        let of = if name == "produce" { "produce response" } else { "end to end" };
        for (percentile, value) in figures.response.iter().flat_map(|response| {
            [
                ("p50", response.p50_us),
                ("p99", response.p99_us),
                ("p99.9", response.p99_9_us),
                ("max", response.max_us),
            ]
        }) {
            let (name, note) = (percentile.to_owned(), of.to_owned());
            cards.push(Card { name, value: duration_us(value), note });
        }
        Some(cards)
    };
    [("produce", &report.produce), ("receive", &report.receive)]
        .into_iter()
        .filter_map(row)
        .collect()
}

fn curves(outcome: &Outcome) -> Option<Section> {
    let mut curves = Vec::new();
    for track in &outcome.tracks {
        let (name, class) = match track.direction {
            "produce" => ("produce response", "l1"),
            _ => ("end to end", "l2"),
        };
        curves.push(Curve { name, class, dashed: false, cells: track.response.cells() });
        if let Some(service) = &track.service {
            let cells = service.cells();
            curves.push(Curve { name: "produce service", class: "l3", dashed: true, cells });
        }
    }
    let plot = percentile_curves(&curves)?;
    Some(Section {
        title: "Latency by percentile",
        note: "Response counts from when a request was due, service from when it was sent; where \
               they part, requests waited for others. Warm-up excluded."
            .to_owned(),
        plots: vec![plot],
        head: vec!["", "samples", "mean", "p50", "p90", "p99", "p99.9", "p99.99", "max"],
        rows: lists::percentiles(outcome),
        numbers: true,
        ..Section::default()
    })
}

fn heat(outcome: &Outcome) -> Option<Section> {
    let plots: Vec<String> = outcome
        .tracks
        .iter()
        .filter_map(|track| {
            let name = if track.direction == "produce" { "produce" } else { "end to end" };
            heat_map(name, &track.intervals)
        })
        .collect();
    (!plots.is_empty()).then(|| Section {
        title: "Latency over time",
        note: "Response times, second by second, without the warm-up.".to_owned(),
        plots,
        ..Section::default()
    })
}

fn rates(report: &Report) -> Option<Section> {
    let mut series = Vec::new();
    let mut add = |name, class, figures: &Option<Figures>| {
        // In turns with raw measurements the load ends later than its duration.
        let ended_s = |figures: &Figures| match report.raw {
            Some(_) => f64::INFINITY,
            None => (report.measured_from_ms + figures.measured_ms) / 1e3,
        };
        let rates = figures.as_ref().map(|f| (f.seconds.clone(), ended_s(f)));
        series.extend(rates.map(|(seconds, ended_s)| (name, class, seconds, ended_s)));
    };
    add("produce", "l1", &report.produce);
    add("receive", "l2", &report.receive);
    let failed: u64 = series.iter().flat_map(|(_, _, s, _)| s.iter()).map(|s| s.failed).sum();
    let series: Vec<Rates<'_>> = series
        .iter()
        .map(|(name, class, seconds, ended_s)| Rates { name, class, seconds, ended_s: *ended_s })
        .collect();
    let plot = rates_chart(&series, report.measured_from_ms / 1e3)?;
    Some(Section {
        title: "Rate and errors over time",
        note: match failed {
            0 => "Messages per second; no send failed.".to_owned(),
            failed => format!("Messages per second; {} failed.", grouped(failed)),
        },
        plots: vec![plot],
        ..Section::default()
    })
}

fn cpu(report: &Report) -> Option<Section> {
    let cpu = report.cpu.as_ref()?;
    let plot = cpu_chart(cpu, report.measured_from_ms / 1e3)?;
    let broker = cpu.broker_busy_cores_mean;
    Some(Section {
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
        ..Section::default()
    })
}

fn limits(report: &Report) -> Section {
    let title = "Shares of what disk and loopback do by themselves";
    let Some(limits) = &report.limits else {
        let note = "Not measured: `ringmq-bench limits` measures them, --with-limits interleaved \
                    with a run.";
        return Section { title, note: note.to_owned(), ..Section::default() };
    };
    let row = |share: &Share| {
        let [ours, bare, ratio] = share.words();
        vec![share.figure.clone(), ours, bare, ratio, share.limit.clone()]
    };
    Section {
        title,
        note: format!("Baseline {}.", limits.words()),
        plots: share_bars(&report.shares).into_iter().collect(),
        head: vec!["metric", "RingMQ", "bare", "ratio", "bare is"],
        rows: report.shares.iter().map(row).collect(),
        numbers: true,
        words_last: true,
    }
}

fn sweep(report: &Report) -> Option<Section> {
    let sweep = report.sweep.as_ref()?;
    Some(Section {
        title: "Steps of the search",
        note: format!(
            "Result: {}. {}The sections below show the last step.",
            sweep.ended,
            sweep.remark.as_ref().map_or_else(String::new, |remark| format!("{remark}. "))
        ),
        plots: sweep_steps(&sweep.steps).into_iter().collect(),
        head: vec!["rate", "achieved", "p50", "p99", "p99.9", "max", "late", "verdict"],
        rows: lists::steps(sweep),
        numbers: true,
        words_last: true,
    })
}
