//! An operator's commands and dashboard. Commands give up soon, because servers may be frozen.

use ringmq_test_kit::dashboard::start_dashboard_with;
use ringmq_test_kit::{CliCommand, CommandOutput, ServerProcess, eventually_ok};
use serde_json::Value;
use std::fmt::Display;

/// Runs `ringmq` commands and dashboards against the cluster at these name servers.
pub(super) struct OperatorCli {
    namesrv: String,
}

impl OperatorCli {
    pub(super) fn new(namesrv: impl Display) -> OperatorCli {
        OperatorCli { namesrv: namesrv.to_string() }
    }

    fn command(&self, line: &str) -> CliCommand {
        CliCommand::new(line).global_flag("--timeout", "3s").namesrv(&self.namesrv)
    }

    pub(super) fn run(&self, line: &str) -> CommandOutput {
        self.command(line).output()
    }

    /// Waits until a command has this exit code and prints this text. Returns all that it printed.
    pub(super) fn wait_for_output(&self, line: &str, code: i32, text: &str) -> String {
        self.command(line).eventually(|it| it.code == Some(code) && it.text().contains(text)).text()
    }

    /// The findings of `doctor` that need attention, except those about the test's host.
    pub(super) fn actionable_doctor_findings(&self) -> Result<Vec<Value>, String> {
        let CommandOutput { code, stdout, stderr } = self.run("doctor -o json");
        let document: Value = serde_json::from_str(&stdout).map_err(|_| stderr)?;
        let mut all = document["doctor"]["findings"].as_array().unwrap().clone();
        all.retain(|finding| finding["urgency"] != "note");
        assert_eq!(code, Some(i32::from(!all.is_empty())), "{stdout}");
        all.retain(|finding| finding["kind"] != "host");
        Ok(all)
    }

    /// Waits for a finding of `doctor`.
    pub(super) fn wait_for_finding(&self, kind: &str, subject: &str) -> Value {
        eventually_ok(&format!("doctor finds {kind} of {subject}"), || {
            let all = self.actionable_doctor_findings()?;
            let found = all.iter().find(|it| it["kind"] == kind && it["subject"] == subject);
            found.cloned().ok_or_else(|| format!("{all:?}"))
        })
    }

    pub(super) fn wait_until_healthy(&self) {
        eventually_ok("doctor finds nothing", || {
            let all = self.actionable_doctor_findings()?;
            if all.is_empty() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        self.wait_for_output("cluster status", 0, "master");
    }

    pub(super) fn start_dashboard(&self, extra_args: &[&str]) -> ServerProcess {
        start_dashboard_with(CliCommand::new("dashboard").namesrv(&self.namesrv), extra_args)
    }
}
