//! Runs the commands of `docs/operating/operations.md`, in a network of their own, where the usual ports are free.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::server::all_binaries;
use std::process::Command;

/// The shell blocks of a page, one after the other.
fn commands(page: &str) -> String {
    let blocks = page.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap()).collect()
}

#[test]
fn every_command_of_the_operations_page_works() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/operations.md");
    let commands = commands(&std::fs::read_to_string(page).unwrap());
    assert!(commands.lines().count() > 20, "{commands}");
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // `doctor` exits with 1 if it finds something, and the host of a test may have something.
    let script = format!(
        "set -e\n\
         trap 'kill $NAMES $A $B 2>/dev/null; wait' EXIT\n\
         trap 'echo \"failed: $BASH_COMMAND\"' ERR\n\
         ip link set lo up\n\
         ringmq() {{ command ringmq \"$@\" || [ \"$1\" = doctor ]; }}\n\
         {commands}\necho the end\n"
    );
    let programs = all_binaries().display().to_string();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
    let output = Command::new("unshare")
        .args(["--net", "timeout", "-k", "5", "120", "bash", "-c", &script])
        .current_dir(&folder)
        .env("PATH", path)
        // The contexts of whoever runs the test must not apply.
        .env("XDG_CONFIG_HOME", folder.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(said.ends_with("the end\n"), "{said}\n{errors}");
}
