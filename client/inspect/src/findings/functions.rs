//! Findings on filter functions: faults, and consumers that wait for one.

use super::Urgency::{Note, Warning};
use super::{Finding, FindingKind, age, pluralize};
use crate::cluster::ClusterSnapshot;
use crate::functions::{callers_by_function, describe_fault};
use crate::thresholds::FUNCTION_FAULT_WINDOW;

pub(super) fn check_filter_functions(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    // A broker that does not respond is a finding of its own.
    let Some(functions) = &cluster.functions else { return };
    let mut callers = callers_by_function(&cluster.clients);
    for function in functions {
        let name = &function.name;
        let is_called = callers.remove(&function.name).is_some();
        if let Some(fault) = &function.last_fault {
            let urgency = if fault.ago < FUNCTION_FAULT_WINDOW { Warning } else { Note };
            let faults = pluralize(function.faults, "fault");
            let ago = age(fault.ago);
            let text = format!(
                "this function had {faults}, which counted as matches. The last, {ago} ago: {}",
                describe_fault(fault)
            );
            let advice = format!(
                "`ringmq function test {name} --topic TOPIC --arg VALUE` repeats the calls"
            );
            findings.push(Finding::new(FindingKind::FunctionFaults, urgency, name, text, advice));
        }
        if !function.missing_on.is_empty() {
            let text = format!(
                "this version of the function does not run on {}",
                function.missing_on.join(", ")
            );
            let advice = "start the brokers that are offline: one that may have missed a deploy waits \
                          for them (confirm_functions), and its log names them. Otherwise check the setting `functions`, and \
                          the versions of master and slaves";
            let urgency = if is_called { Warning } else { Note };
            findings.push(Finding::new(FindingKind::FunctionMissing, urgency, name, text, advice));
        }
    }
    for (name, groups) in callers {
        let groups = Vec::from_iter(groups).join(", ");
        let text = format!("this function is not deployed, and consumers wait for it: {groups}");
        let advice = format!("`ringmq function deploy {name}`, or change their filter");
        findings.push(Finding::new(FindingKind::FunctionMissing, Warning, &name, text, advice));
    }
}
