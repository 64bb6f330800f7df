//! Runs the commands that copy a data directory and upgrade a broker, as the manual prints them. They run
//! in their own network namespace, where the default ports are free.

use crate::secure_cluster::pages::ManualSection;
use ringmq_test_kit::all_binaries;
use std::process::Command;

/// Starts a name server and two brokers with messages. A function stands in for systemd.
const SET_UP: &str = r#"
start_a() {
  nohup ringmq broker --broker broker-a --data-dir a & A=$!
  until ringmq cluster brokers | grep -q broker-a; do sleep 1; done
}
systemctl() { [ "$*" = "restart ringmq-broker" ]; kill $A; wait $A; start_a; }
export NAMESRV_ADDR=127.0.0.1:9876
nohup ringmq namesrv & NAMES=$!
nohup ringmq broker --broker broker-b --data-dir b --port 10912 --http-listen 127.0.0.1:5567 & B=$!
start_a
until ringmq cluster brokers | grep -q broker-b; do sleep 1; done
ringmq topic create orders
ringmq topic produce orders --count 1000
"#;

/// Restores broker-a from its copy, and counts the messages.
const RESTORE: &str = r#"
kill $A; wait $A
mv a lost; cp -a backup a
start_a
until [ "$(ringmq topic consume orders | wc -l)" = 1000 ]; do sleep 1; done
"#;

#[test]
fn a_copy_of_a_data_directory_and_an_upgrade_work_as_printed() {
    let [copy] = ManualSection::read("backup.md", "Copy a data directory").code_blocks();
    let copy =
        copy.replace("/var/lib/ringmq/ringmq-data", "a").replace("/mnt/backups/broker-a", "backup");
    let upgrade: [String; 3] = ManualSection::read("upgrade.md", "Upgrade").code_blocks();
    let commands = [SET_UP, &copy, &upgrade.concat(), RESTORE].concat();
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
