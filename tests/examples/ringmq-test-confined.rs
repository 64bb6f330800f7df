//! Runs a command as a container does: under a seccomp profile in the format of Docker and Podman.
//!
//! Usage: ringmq-test-confined PROFILE COMMAND ARGUMENTS…. A profile has one default action, and the other action in
//! all of its rules. As with Docker, calls that are unknown here are left out.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::error::Error;
use std::os::unix::process::CommandExt;
use std::process::Command;
use syscalls::Sysno;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Profile {
    default_action: Action,
    default_errno_ret: Option<u32>,
    syscalls: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    names: Vec<String>,
    action: Action,
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Vec<Argument>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Argument {
    index: u8,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: Comparison,
}

#[derive(Deserialize, Clone, Copy, PartialEq)]
enum Action {
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
}

#[derive(Deserialize)]
enum Comparison {
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}

impl Action {
    /// Without a number, a denied call fails with EPERM.
    fn with(self, errno: Option<u32>) -> SeccompAction {
        match self {
            Action::Allow => SeccompAction::Allow,
            Action::Errno => SeccompAction::Errno(errno.unwrap_or(1)),
        }
    }
}

impl Argument {
    fn condition(&self) -> Result<SeccompCondition, seccompiler::BackendError> {
        let (comparison, value) = match self.op {
            Comparison::Less => (SeccompCmpOp::Lt, self.value),
            Comparison::MaskedEqual => (SeccompCmpOp::MaskedEq(self.value), self.value_two),
        };
        SeccompCondition::new(self.index, SeccompCmpArgLen::Qword, comparison, value)
    }
}

fn filter(profile: &Profile) -> Result<BpfProgram, Box<dyn Error>> {
    let default = profile.default_action.with(profile.default_errno_ret);
    let first = profile.syscalls.first().ok_or("the profile has no rule")?;
    let other = first.action.with(first.errno_ret);
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    for rule in &profile.syscalls {
        if rule.action.with(rule.errno_ret) != other {
            return Err("the rules have several actions".into());
        }
        let conditions = rule.args.iter().map(Argument::condition);
        let conditions = conditions.collect::<Result<Vec<_>, _>>()?;
        for number in rule.names.iter().filter_map(|name| name.parse::<Sysno>().ok()) {
            let rules = rules.entry(i64::from(number.id())).or_default();
            if !conditions.is_empty() {
                rules.push(SeccompRule::new(conditions.clone())?);
            }
        }
    }
    let here = std::env::consts::ARCH.try_into()?;
    Ok(SeccompFilter::new(rules, default, other, here)?.try_into()?)
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args_os().skip(1);
    let (Some(profile), Some(command)) = (args.next(), args.next()) else {
        return Err("usage: ringmq-test-confined PROFILE COMMAND ARGUMENTS…".into());
    };
    let profile: Profile = serde_json::from_str(&std::fs::read_to_string(profile)?)?;
    seccompiler::apply_filter(&filter(&profile)?)?;
    Err(Command::new(command).args(args).exec().into())
}
