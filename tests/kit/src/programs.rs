//! The programs that tests start. Cargo builds for a test only those of the test's own package, so
//! they are built here, each when a test first asks for it.
//!
//! `TEST_PROGRAMS=DIR` builds nothing, and takes the programs from `DIR`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};

/// Path of a binary of this workspace, in the profile of the calling test.
pub fn binary(name: &str) -> PathBuf {
    build_once(["--bin", name]).join(name)
}

/// Path of an example of this workspace.
pub fn example(name: &str) -> PathBuf {
    build_once(["--example", name]).join("examples").join(name)
}

/// The directory with all binaries, for tests whose scripts choose among them.
pub fn all_binaries() -> PathBuf {
    build_once(ALL_PROGRAMS)
}

const ALL_PROGRAMS: [&str; 2] = ["--bins", "--examples"];

/// Builds what cargo's flags `targets` select, once for each process, and returns the output
/// directory.
fn build_once(targets: [&str; 2]) -> PathBuf {
    static BUILDS: Mutex<BTreeMap<String, Arc<OnceLock<bool>>>> = Mutex::new(BTreeMap::new());

    if let Some(directory) = std::env::var_os("TEST_PROGRAMS") {
        return workspace().join(directory);
    }
    let test = std::env::current_exe().expect("a test has a path");
    let directory = test.ancestors().nth(5).expect("target/PROFILE/build/PACKAGE/HASH/out/TEST");
    // A run without a filter needs every program, and no test should meet a build halfway.
    let unfiltered = std::env::args().skip(1).all(|argument| argument.starts_with('-'));
    let mut builds = BUILDS.lock().expect("not poisoned");
    let all = unfiltered || builds.contains_key(&ALL_PROGRAMS.join(" "));
    let targets = if all { ALL_PROGRAMS } else { targets };
    let flags = targets.join(" ");
    let build = Arc::clone(builds.entry(flags.clone()).or_default());
    drop(builds);
    let succeeded = build.get_or_init(|| run_cargo(targets, directory.ends_with("release")));
    assert!(succeeded, "cargo build {flags} failed");
    directory.to_owned()
}

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this package is in the workspace")
}

fn run_cargo(targets: [&str; 2], release: bool) -> bool {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    remove_package_env(&mut cargo);
    // With `--workspace`, dependencies have the features that `cargo test --workspace` gave them.
    cargo.args(["build", "--quiet", "--workspace"]).args(targets);
    cargo.args(release.then_some("--release"));
    cargo.current_dir(workspace()).status().expect("cargo runs").success()
}

/// Removes the environment variables in which cargo describes the test's package. The build script
/// of `ring` watches these variables, so with them cargo would build it again, and everything that
/// depends on it.
fn remove_package_env(cargo: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_")
            || text.starts_with("CARGO_MANIFEST_")
            || text == "OUT_DIR"
        {
            cargo.env_remove(name);
        }
    }
}

/// The directory with the programs of the last release, if the environment names one.
pub fn last_release_bin_dir() -> Option<PathBuf> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    Some(workspace.join(std::env::var_os("TEST_RELEASED_PROGRAMS")?))
}
