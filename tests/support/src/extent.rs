//! Which seeds a test runs, and for how long. Only this module reads the two variables:
//!
//! | variable | |
//! |---|---|
//! | `TEST_SEEDS` | replaces a test's fixed seeds: `17`, `17..40` or `10,20,30..33`. A single number also traces and shrinks, where the test can |
//! | `TEST_SCALE` | multiplies rounds, seconds and sizes; default: 1. Above 1, tests also run their slow cases |
//!
//! A seed that has failed joins the fixed seeds of its test.

use crate::output::print_uncaptured;
use std::env::{self, VarError};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

const SEEDS: &str = "TEST_SEEDS";
const SCALE: &str = "TEST_SCALE";

/// The seeds of `TEST_SEEDS`, if it is set. There is at least one.
pub fn requested_seeds() -> Option<Vec<u64>> {
    read(SEEDS, "a number, a range such as 17..40, or a list of those", parse_seeds)
}

/// The requested seeds, or else the `fixed` ones.
pub fn seeds_or(fixed: impl IntoIterator<Item = u64>) -> Vec<u64> {
    requested_seeds().unwrap_or_else(|| fixed.into_iter().collect())
}

/// The seed to trace and shrink. A range is never one, even if it has one seed.
pub fn replayed_seed() -> Option<u64> {
    env::var(SEEDS).ok()?.parse().ok()
}

/// The rounds, seconds or size of a test that has `short` of them by default.
pub fn scaled(short: u64) -> u64 {
    let parse = |text: &str| text.parse::<u64>().ok().filter(|scale| *scale > 0);
    short.saturating_mul(read(SCALE, "a whole number above 0", parse).unwrap_or(1))
}

/// Whether a test runs its slow cases too.
pub fn is_long_run() -> bool {
    scaled(1) > 1
}

/// The command that runs the calling test with one seed. Call it on the test's own thread, which
/// has the test's name.
pub fn replay_command(seed: u64) -> String {
    let path = env::current_exe().expect("a test has a path");
    let file = path.file_name().expect("a test is a file").to_string_lossy();
    // Cargo appends a hash.
    let program = file.split('-').next().unwrap_or_default();
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let scale = if is_long_run() { format!("{SCALE}={} ", scaled(1)) } else { String::new() };
    format!("{scale}{SEEDS}={seed} cargo test --workspace --test {program} {test} -- --nocapture")
}

/// Prints the [`replay_command`] of a seed that has failed. `cargo xtask prove` collects these lines.
pub fn print_replay(seed: u64) {
    print_uncaptured(format_args!("  replay: {}", replay_command(seed)));
}

/// Calls `run`, and prints the replay of `seed` if it panics.
pub fn replay_on_panic<T>(seed: u64, run: impl FnOnce(u64) -> T) -> T {
    catch_unwind(AssertUnwindSafe(|| run(seed))).unwrap_or_else(|panic| {
        print_replay(seed);
        resume_unwind(panic)
    })
}

fn read<T>(variable: &str, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
    let text = match env::var(variable) {
        Err(VarError::NotPresent) => return None,
        text => text.unwrap_or_default(),
    };
    Some(parse(&text).unwrap_or_else(|| panic!("{variable} is {text:?}, and must be {expected}")))
}

fn parse_seeds(text: &str) -> Option<Vec<u64>> {
    let mut seeds: Vec<u64> = Vec::new();
    for part in text.split(',') {
        let Some((first, end)) = part.split_once("..") else {
            seeds.push(part.parse().ok()?);
            continue;
        };
        let range = first.parse::<u64>().ok()?..end.parse().ok()?;
        if range.is_empty() {
            return None;
        }
        seeds.extend(range);
    }
    Some(seeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_numbers_and_ranges_and_never_none() {
        assert_eq!(parse_seeds("17"), Some(vec![17]));
        assert_eq!(parse_seeds("3,17..20,5"), Some(vec![3, 17, 18, 19, 5]));
        for text in ["", "all", "17..", "..17", "17..17", "18..17", "1..=3", "1,", "-1"] {
            assert_eq!(parse_seeds(text), None, "{text}");
        }
    }

    #[test]
    fn a_replay_names_the_seed_the_program_and_the_test() {
        let command = replay_command(17);
        let expected = "TEST_SEEDS=17 cargo test --workspace --test ringmq_test_support \
                        extent::tests::a_replay_names_the_seed_the_program_and_the_test -- --nocapture";
        assert!(command.ends_with(expected), "{command}");
    }
}
