//! Runs the commands of `docs/operating/operations.md`, in their own network namespace, where the
//! default ports are free.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq_test_kit::all_binaries;
use std::process::Command;

/// Concatenates the `sh` code blocks of a page.
fn shell_blocks(page: &str) -> String {
    let blocks = page.split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap()).collect()
}

#[test]
fn every_command_of_the_operations_page_works() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/operations.md");
    let commands = shell_blocks(&std::fs::read_to_string(page).unwrap());
    assert!(commands.lines().count() > 20, "{commands}");
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // `doctor` exits with 1 if it has findings, which the test host may cause.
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
        .current_dir(&dir)
        .env("PATH", path)
        // The CLI contexts of whoever runs the test must not apply.
        .env("XDG_CONFIG_HOME", dir.path())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.ends_with("the end\n"), "{stdout}\n{errors}");
}
