//! The command that starts an instance: this test program, or one of the programs in
//! `tests/interop/applications`, which get their part of the plan as environment variables.

use crate::instance::{AppInstance, INSTANCE_ENV_VAR};
use crate::plan::AppKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// While it is set, a JVM writes its client's archive of classes when it exits.
pub(crate) static IS_ARCHIVING: AtomicBool = AtomicBool::new(false);

/// `home` is a directory for the logs and offsets of RocketMQ's clients.
pub(crate) fn instance_command(instance: &AppInstance, home: &Path) -> Command {
    let AppInstance { plan, member, .. } = instance;
    if !member.kind.is_foreign() {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([crate::TEST_NAME, "--exact", "--nocapture"]);
        command.env(INSTANCE_ENV_VAR, serde_json::to_string(instance).unwrap());
        return command;
    }
    let mut command = if member.kind.is_java() {
        java_command(member.kind, home)
    } else {
        Command::new(built_path("INTEROP_APPLICATIONS_GO"))
    };
    let attempts = plan.deployment.filter(|_| !plan.has_defaults).map_or(0, |it| it.attempts);
    command.env("HOME", home).env("APP_OUTAGE_FILE", &instance.outage_file).envs([
        ("APP_KIND", format!("{:?}", member.kind)),
        ("APP_ADDRESS", instance.address.clone()),
        ("APP_NAME", instance.name.clone()),
        ("APP_GROUP", instance.group()),
        ("APP_INDEX", instance.index.to_string()),
        ("APP_TAGS", member.filter.tags().to_owned()),
        ("APP_WORK_MS", plan.work_ms.to_string()),
        ("APP_CONCURRENCY", plan.concurrency.to_string()),
        ("APP_RECEIVE_MAX", member.receive_max.to_string()),
        ("APP_BACKOFF_MS", instance.backoff().as_millis().to_string()),
        // 0: the application keeps all defaults.
        ("APP_ATTEMPTS", attempts.to_string()),
        ("APP_POISON", member.poison.map_or(-1, |it| it.number as i64).to_string()),
        ("APP_POISON_EFFECT", member.poison.map_or(String::new(), |it| format!("{:?}", it.effect))),
    ]);
    command
}

/// The file with the classes that the Java client of this kind loads, which makes a start cheaper.
pub(crate) fn class_archive(kind: AppKind) -> PathBuf {
    let name = if kind.is_grpc() { "grpc.jsa" } else { "remoting.jsa" };
    let directory = built_path("INTEROP_APPLICATIONS_JAVA").join("archives");
    std::fs::create_dir_all(&directory).unwrap();
    directory.join(name)
}

fn java_command(kind: AppKind, home: &Path) -> Command {
    let mut java = Command::new("java");
    java.args(["user.home", "java.io.tmpdir"].map(|key| format!("-D{key}={}", home.display())));
    java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xmx96m"]);
    // A JVM starts without an archive that is missing or incomplete.
    let is_archiving = IS_ARCHIVING.load(Ordering::Relaxed);
    let option = if is_archiving { "ArchiveClassesAtExit" } else { "SharedArchiveFile" };
    java.args(["-Xshare:auto", &format!("-XX:{option}={}", class_archive(kind).display())]);
    let directory = built_path("INTEROP_APPLICATIONS_JAVA");
    java.arg("-cp").arg(format!("{0}/applications.jar:{0}/lib/*", directory.display()));
    java.arg("Instance");
    java
}

fn built_path(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set: run cargo xtask interop applications::"))
        .into()
}
