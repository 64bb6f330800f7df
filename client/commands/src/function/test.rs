//! `function test`: runs a function in the brokers' engine, on this machine.

use std::path::PathBuf;

use ringmq_args::{FunctionTest, Global};
use ringmq_function::{Function, Limits, Outcome};
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::{self, Column, Form, count};
use serde::Serialize;

use super::build;
use super::samples::{self, Sample};
use crate::admin;

/// Most problems that are printed as text.
const PROBLEMS_SHOWN: usize = 10;

#[derive(Default, Serialize)]
struct Report {
    bytes: usize,
    messages: usize,
    matches: usize,
    unknown: usize,
    faults: usize,
    fuel_mean: u64,
    fuel_max: u64,
    problems: Vec<String>,
}

const COLUMNS: &[Column<Report>] = &[
    Column::number("MESSAGES", |it: &Report| it.messages.to_string()),
    Column::number("MATCHES", |it: &Report| it.matches.to_string()),
    Column::number("UNKNOWN", |it: &Report| it.unknown.to_string()),
    Column::number("FAULTS", |it: &Report| it.faults.to_string()),
    Column::number("MEAN FUEL", |it: &Report| it.fuel_mean.to_string()),
    Column::number("MAX FUEL", |it: &Report| it.fuel_max.to_string()),
    Column::number("MODULE", |it: &Report| output::bytes(it.bytes as u64)),
];

pub(super) async fn run(args: &FunctionTest, global: &Global) -> Result<(), Failure> {
    let (source, limits) = (&args.source, limits(args));
    let (wasm, path) = match build::locate(source) {
        Ok(path) => (build::module(&path)?, path),
        Err(missing) if source.topic.is_none() => return Err(missing),
        // An operator who looks into a fault seldom has the source.
        Err(missing) => {
            note(&format!("{}, so the deployed module is tested", missing.message));
            (admin(global).await?.function_module(&source.name).await?, PathBuf::new())
        }
    };
    let mut function = Function::checked(&wasm, limits).map_err(|why| {
        Failure::new(
            format!("the module is refused: {why}"),
            "`ringmq function new` creates one that works",
        )
    })?;
    let beside = if path.is_dir() {
        path.join("samples.jsonl")
    } else {
        path.with_file_name("samples.jsonl")
    };
    let (arguments, body_max) = (&source.arguments, limits.body_bytes);
    let samples = match &source.topic {
        Some(topic) => {
            samples::of_topic(&admin(global).await?, (topic, source.last), arguments, body_max)
                .await?
        }
        None => samples::of_file(args.samples.as_ref().unwrap_or(&beside), arguments, body_max)?,
    };
    if samples.is_empty() {
        return Err(Failure::new(
            "there are no messages to test with",
            "add some, or name others with --topic or --samples",
        ));
    }
    let report = Report { bytes: wasm.len(), ..examine(&mut function, &samples) };
    if global.output == Form::Json {
        output::json("test", &report)?;
    } else {
        output::list(global.output, "test", std::slice::from_ref(&report), COLUMNS)?;
        report.problems.iter().take(PROBLEMS_SHOWN).for_each(|problem| eprintln!("{problem}"));
    }
    let advice = match source.topic.is_some() && arguments.is_empty() {
        true => "the calls had no arguments: --arg gives them",
        false if report.faults == 0 => "fix the function or the samples",
        false => "a broker delivers every message on which a function fails",
    };
    match report.problems.len() as u64 {
        0 => Ok(()),
        problems => {
            Err(Failure::new(format!("the test failed on {}", count(problems, "message")), advice))
        }
    }
}

fn limits(args: &FunctionTest) -> Limits {
    let usual = Limits::default();
    Limits {
        fuel: args.fuel.map_or(usual.fuel, u64::from),
        fuel_per_byte: args.fuel_per_byte.map_or(usual.fuel_per_byte, u64::from),
        memory_bytes: args.memory.map_or(usual.memory_bytes, |bytes| bytes as usize),
        body_bytes: args.body_bytes.map_or(usual.body_bytes, |bytes| bytes as usize),
    }
}

/// Runs the samples forwards, backwards, and each in a new instance: a broker may do any of these.
fn examine(function: &mut Function, samples: &[Sample]) -> Report {
    let forwards: Vec<Outcome> = samples.iter().map(|sample| sample.call(function)).collect();
    let backwards: Vec<Outcome> =
        samples.iter().rev().map(|sample| sample.call(function)).collect();
    let fuel = forwards.iter().map(|outcome| outcome.fuel);
    let mut report = Report {
        messages: samples.len(),
        fuel_mean: fuel.clone().sum::<u64>() / samples.len() as u64,
        fuel_max: fuel.max().unwrap_or(0),
        ..Report::default()
    };
    for ((sample, first), second) in samples.iter().zip(&forwards).zip(backwards.iter().rev()) {
        function.drop_instance();
        let is_pure = first.result == second.result && first.result == sample.call(function).result;
        let matches = first.result == Ok(Some(true));
        report.matches += usize::from(matches);
        report.unknown += usize::from(first.result == Ok(None));
        report.faults += usize::from(first.result.is_err());
        let problem = match &first.result {
            Err(fault) => &fault.reason,
            Ok(_) if !is_pure => "the result depends on earlier calls, and a function must be pure",
            Ok(_) if sample.expect.is_none_or(|expect| expect == matches) => continue,
            Ok(_) if matches => "it matches, and \"expect\" is false",
            Ok(_) => "it does not match, and \"expect\" is true",
        };
        let is_hidden = function.reads_body() && sample.is_too_long();
        let more = if is_hidden { "; the body is longer than function_body_bytes" } else { "" };
        report.problems.push(format!("{}: {problem}{more}", sample.place));
    }
    report
}
