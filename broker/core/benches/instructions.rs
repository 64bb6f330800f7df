//! Counts the instructions of a shard for each message.
//!
//! `cargo bench -p ringmq-core --bench instructions` counts each path twice, once with double the
//! rounds. The difference is the cost of the rounds. The result is compared with `instructions.txt`
//! beside this file, and fails if a path takes over a tenth more; `-- --write` writes a new file.
#![allow(clippy::unwrap_used, clippy::expect_used)] // A failure here is the benchmark's.

mod paths;

use paths::PATHS;
use ringmq_test_support::counting;
use std::process::ExitCode;

/// Rounds of the shorter count. The longer one has twice as many.
const ROUNDS: u64 = 200;
/// Rounds until memory is reused, and all tables have their full size.
const WARM_UP: u64 = 400;
const BASELINE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/instructions.txt");

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [run, path, rounds] = args.as_slice()
        && run == "run"
    {
        let path: usize = path.parse().unwrap();
        let rounds: u64 = rounds.parse().unwrap();
        let mut round = (PATHS[path].setup)();
        (0..WARM_UP + rounds).for_each(|_| round());
        return ExitCode::SUCCESS;
    }
    let counted = PATHS.iter().enumerate().map(|(number, path)| {
        let count = |rounds: u64| {
            counting::count_instructions(&["run", &number.to_string(), &rounds.to_string()])
        };
        let more = count(2 * ROUNDS) - count(ROUNDS);
        (path.name, more as f64 / (ROUNDS * path.messages_per_round) as f64)
    });
    counting::compare_with_baseline(BASELINE_FILE, counted)
}
