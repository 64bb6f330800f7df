//! `cargo xtask affected REV`: the steps of `.ci/run` that the changes since a commit can affect.
//!
//! Invariant: a path that no rule matches affects every step.

use anyhow::{Context, bail, ensure};
use std::collections::BTreeSet;
use std::process::Command;

/// Steps that read every file of the repository.
const ALWAYS_STEPS: &str = "lint test:project";
const ALL_STEPS: &str = "clippy tests scenarios portable faults interop compare vm";
/// Steps that link the client, or run the program `ringmq`. That leaves out the simulations, and
/// the tests of the core and of single servers.
const CLIENT_STEPS: &str = "clippy unit test:client test:memory test:bench test:cli test:live \
                      test:smoke test:elections test:applications test:operators faults interop compare";
const GATEWAY_STEPS: &str =
    "clippy unit test:cli test:live test:smoke test:applications faults interop compare";
const TOOL_STEPS: &str = "clippy unit test:cli test:live test:elections test:applications:manual:: \
                     test:smoke test:operators faults interop";

/// Path prefixes and the steps that they affect; the first match wins. Tests run the commands of
/// some pages of the manual.
const STEPS_BY_PATH_PREFIX: &[(&str, &str)] = &[
    ("ARCHITECTURE.md", ""),
    ("CONTRIBUTING.md", "test:smoke:examples::"),
    ("README.md", "test:smoke:examples::"),
    ("SECURITY.md", ""),
    ("CHANGELOG.md", ""),
    ("docs/clients/go.md", "interop"),
    ("docs/clients/http.md", "test:cli:manual::"),
    ("docs/clients/python.md", "interop"),
    ("docs/clients/testcontainers.md", "interop"),
    ("docs/clients/", "test:smoke:examples:: test:applications:manual:: faults compare"),
    ("docs/operating/apply.md", "test:cli:manual::"),
    ("docs/operating/", "faults"),
    ("docs/runbook.md", "unit test:cli:alerts::"),
    ("docs/start/first-program.md", "test:smoke:examples:: interop"),
    ("docs/concepts/", ""),
    ("docs/internals/", ""),
    ("docs/", "test:cli"),
    ("deploy/", "test:live:operate::containers:: faults"),
    ("Dockerfile", "faults vm"),
    ("bench/benches/", "clippy"),
    ("bench/quickstart/", TOOL_STEPS),
    ("bench/", "clippy unit test:bench test:cli test:live"),
    ("broker/core/tests/", "clippy test:core test:allocations"),
    ("broker/offline/", TOOL_STEPS),
    ("client/cli/", TOOL_STEPS),
    ("client/inspect/", TOOL_STEPS),
    ("client/terminal/", TOOL_STEPS),
    ("client/", CLIENT_STEPS),
    ("gateway/", GATEWAY_STEPS),
    ("tests/applications/", "clippy test:applications interop"),
    ("tests/interop/", "faults interop compare"),
    ("tests/kubernetes/", "faults"),
    ("tests/operators/", "clippy test:operators test:sim"),
    ("tests/sim/tests/", "clippy test:sim"),
    ("tests/vm/", "vm"),
    ("tests/tests/elections.rs", "clippy test:elections"),
    ("tests/tests/faults/", "clippy faults"),
    ("tests/tests/interop/", "clippy interop compare"),
    ("tests/tests/smoke/", "clippy test:smoke portable"),
    ("tests/tests/storage/support.rs", "clippy test:live test:smoke portable"),
    ("tests/tests/", "clippy test:live portable"),
    ("tools/tests/", "clippy test:cli"),
    ("tools/", TOOL_STEPS),
];

/// Prints one step a line. Uncommitted and untracked files count as changed.
pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let [revision] = args else { bail!("name one commit, such as HEAD~3") };
    let changed =
        git(&["diff", "-z", "--name-only", "--no-renames", "--end-of-options", revision, "--"])?;
    let untracked = git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    for step in affected_ci_steps((changed + &untracked).split_terminator('\0')) {
        println!("{step}");
    }
    Ok(())
}

fn git(args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("git").args(args).current_dir(crate::root()).output();
    let output = output.context("starting git")?;
    ensure!(output.status.success(), "git: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn affected_ci_steps<'a>(paths: impl IntoIterator<Item = &'a str>) -> Vec<&'static str> {
    let lists = paths.into_iter().flat_map(|path| [ALWAYS_STEPS, ci_steps_for_path(path)]);
    let steps: BTreeSet<&str> = lists.flat_map(str::split_whitespace).collect();
    let is_included = |part: &str| steps.iter().any(|whole| step_includes(whole, part));
    steps.iter().copied().filter(|step| !is_included(step)).collect()
}

fn ci_steps_for_path(path: &str) -> &'static str {
    // A manifest can change the features of a dependency for every crate.
    let rule = STEPS_BY_PATH_PREFIX.iter().find(|(prefix, _)| path.starts_with(prefix));
    rule.filter(|_| !path.ends_with("Cargo.toml")).map_or(ALL_STEPS, |(_, steps)| steps)
}

fn step_includes(whole: &str, part: &str) -> bool {
    match whole {
        // `scenarios` is never affected without it.
        "tests" => part == "unit" || part.starts_with("test:"),
        _ => part.strip_prefix(whole).is_some_and(|filter| filter.starts_with(':')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_path_or_a_manifest_affects_every_step() {
        let all = [
            "clippy",
            "compare",
            "faults",
            "interop",
            "lint",
            "portable",
            "scenarios",
            "tests",
            "vm",
        ];
        for path in ["new/file", ".ci/run", "broker/core/src/lib.rs", "gateway/mqtt/Cargo.toml"] {
            assert_eq!(affected_ci_steps([path, "README.md", "gateway/src/lib.rs"]), all, "{path}");
        }
    }

    #[test]
    fn a_known_path_affects_only_its_steps() {
        assert_eq!(affected_ci_steps([]), [""; 0]);
        assert_eq!(affected_ci_steps(["docs/concepts/topics.md"]), ["lint", "test:project"]);
        assert_eq!(
            affected_ci_steps(["docs/clients/http.md", "tools/tests/log.rs"]),
            ["clippy", "lint", "test:cli", "test:project"]
        );
    }

    #[test]
    fn every_rule_names_an_existing_path_and_is_not_shadowed() {
        for (index, (prefix, _)) in STEPS_BY_PATH_PREFIX.iter().enumerate() {
            assert!(crate::root().join(prefix).exists(), "{prefix}");
            let first =
                STEPS_BY_PATH_PREFIX.iter().position(|(other, _)| prefix.starts_with(other));
            assert_eq!(first, Some(index), "{prefix}");
        }
    }
}
