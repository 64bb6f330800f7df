//! The names of the keys, and a suggestion for a misspelt one.

use super::refused::{Refused, refuse};

/// Every key of a workload file.
const KEYS: [&str; 19] = [
    "name",
    "topics",
    "partitionsPerTopic",
    "keyDistributor",
    "messageSize",
    "useRandomizedPayloads",
    "randomBytesRatio",
    "randomizedPayloadPoolSize",
    "payloadFile",
    "subscriptionsPerTopic",
    "producersPerTopic",
    "consumerPerSubscription",
    "producerRate",
    "consumerBacklogSizeGB",
    "backlogDrainRatio",
    "testDurationMinutes",
    "warmupDurationMinutes",
    // These are for the generator of workloads, and never in a workload.
    "workloadFile",
    "driverFile",
];
const UNSUPPORTED: [&str; 2] = ["workloadFile", "driverFile"];

/// Refuses a key that a workload does not have.
pub(super) fn check(key: &str) -> Result<(), Refused> {
    if !KEYS.contains(&key) {
        return refuse(unknown(key));
    }
    if UNSUPPORTED.contains(&key) {
        return refuse(format!("{key} is no key of a workload"));
    }
    Ok(())
}

fn unknown(key: &str) -> String {
    let nearest = KEYS
        .iter()
        .filter(|known| !UNSUPPORTED.contains(known))
        .map(|known| (strsim::levenshtein(&key.to_lowercase(), &known.to_lowercase()), *known))
        .min();
    match nearest {
        Some((distance, known)) if distance <= 1 + key.len() / 3 => {
            format!("unknown key {key}: did you mean {known}?")
        }
        _ => format!("unknown key {key}; a workload has {}", KEYS[..17].join(", ")),
    }
}
