//! `function test`: runs a function in the brokers' engine, on this machine.

use std::path::PathBuf;

use ringmq_args::{FunctionTestArgs, GlobalOptions};
use ringmq_function::{CallOutcome, FunctionLimits, WasmFunction};
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, count};
use serde::Serialize;

use super::build;
use super::samples::{self, SampleMessage};
use crate::connect_admin;

/// Maximum number of problems that are printed as text.
const PROBLEMS_SHOWN: usize = 10;

#[derive(Default, Serialize)]
struct FunctionTestReport {
    bytes: usize,
    messages: usize,
    matches: usize,
    unknown: usize,
    faults: usize,
    fuel_mean: u64,
    fuel_max: u64,
    problems: Vec<String>,
}

const COLUMNS: &[ListColumn<FunctionTestReport>] = &[
    ListColumn::number("MESSAGES", |it: &FunctionTestReport| it.messages.to_string()),
    ListColumn::number("MATCHES", |it: &FunctionTestReport| it.matches.to_string()),
    ListColumn::number("UNKNOWN", |it: &FunctionTestReport| it.unknown.to_string()),
    ListColumn::number("FAULTS", |it: &FunctionTestReport| it.faults.to_string()),
    ListColumn::number("MEAN FUEL", |it: &FunctionTestReport| it.fuel_mean.to_string()),
    ListColumn::number("MAX FUEL", |it: &FunctionTestReport| it.fuel_max.to_string()),
    ListColumn::number("MODULE", |it: &FunctionTestReport| output::bytes(it.bytes as u64)),
];

pub(super) async fn run(
    args: &FunctionTestArgs,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let source = &args.source;
    let limits = limits_from_args(args);
    let (wasm, path) = match build::locate_source(source) {
        Ok(path) => (build::load_module(&path)?, path),
        Err(missing) if source.topic.is_none() => return Err(missing),
        // An operator who investigates a fault seldom has the source.
        Err(missing) => {
            print_note(&format!("{}, so the deployed module is tested", missing.message));
            (connect_admin(global).await?.function_module(&source.name).await?, PathBuf::new())
        }
    };
    let mut function = WasmFunction::new_with_trial_call(&wasm, limits).map_err(|reason| {
        CommandError::new(
            format!("the module is refused: {reason}"),
            "`ringmq function new` creates one that works",
        )
    })?;
    let default_samples = if path.is_dir() {
        path.join("samples.jsonl")
    } else {
        path.with_file_name("samples.jsonl")
    };
    let arguments = &source.arguments;
    let body_max = limits.body_bytes;
    let samples = match &source.topic {
        Some(topic) => {
            samples::read_newest_from_topic(
                &connect_admin(global).await?,
                topic,
                source.last,
                arguments,
                body_max,
            )
            .await?
        }
        None => samples::read_file(
            args.samples.as_ref().unwrap_or(&default_samples),
            arguments,
            body_max,
        )?,
    };
    if samples.is_empty() {
        return Err(CommandError::new(
            "there are no messages to test with",
            "add some, or name others with --topic or --samples",
        ));
    }
    let report = FunctionTestReport { bytes: wasm.len(), ..run_samples(&mut function, &samples) };
    if global.output == OutputFormat::Json {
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
        problems => Err(CommandError::new(
            format!("the test failed on {}", count(problems, "message")),
            advice,
        )),
    }
}

fn limits_from_args(args: &FunctionTestArgs) -> FunctionLimits {
    let defaults = FunctionLimits::default();
    FunctionLimits {
        fuel: args.fuel.map_or(defaults.fuel, u64::from),
        fuel_per_byte: args.fuel_per_byte.map_or(defaults.fuel_per_byte, u64::from),
        memory_bytes: args.memory.map_or(defaults.memory_bytes, |bytes| bytes as usize),
        body_bytes: args.body_bytes.map_or(defaults.body_bytes, |bytes| bytes as usize),
    }
}

/// Runs the samples forwards, backwards, and each in a new instance: a broker may do any of these.
fn run_samples(function: &mut WasmFunction, samples: &[SampleMessage]) -> FunctionTestReport {
    let forwards: Vec<CallOutcome> =
        samples.iter().map(|sample| sample.run_function(function)).collect();
    let backwards: Vec<CallOutcome> =
        samples.iter().rev().map(|sample| sample.run_function(function)).collect();
    let fuel = forwards.iter().map(|outcome| outcome.fuel_used);
    let mut report = FunctionTestReport {
        messages: samples.len(),
        fuel_mean: fuel.clone().sum::<u64>() / samples.len() as u64,
        fuel_max: fuel.max().unwrap_or(0),
        ..FunctionTestReport::default()
    };
    for ((sample, first), second) in samples.iter().zip(&forwards).zip(backwards.iter().rev()) {
        function.drop_instance();
        let is_pure =
            first.result == second.result && first.result == sample.run_function(function).result;
        let matches = first.result == Ok(Some(true));
        report.matches += usize::from(matches);
        report.unknown += usize::from(first.result == Ok(None));
        report.faults += usize::from(first.result.is_err());
        let problem = match &first.result {
            Err(fault) => &fault.reason,
            Ok(_) if !is_pure => "the result depends on earlier calls, and a function must be pure",
            Ok(_) if sample.expected_match.is_none_or(|expect| expect == matches) => continue,
            Ok(_) if matches => "it matches, and \"expect\" is false",
            Ok(_) => "it does not match, and \"expect\" is true",
        };
        let is_hidden = function.reads_body() && sample.is_body_over_limit();
        let detail = if is_hidden { "; the body is longer than function_body_bytes" } else { "" };
        report.problems.push(format!("{}: {problem}{detail}", sample.origin));
    }
    report
}
