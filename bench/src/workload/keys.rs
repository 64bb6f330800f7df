//! The names of the keys, and a suggestion for a misspelt one.

use super::error::{InvalidWorkload, reject};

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

/// Rejects a key that a workload does not have.
pub(super) fn check_key(key: &str) -> Result<(), InvalidWorkload> {
    if !KEYS.contains(&key) {
        return reject(unknown_key_message(key));
    }
    if UNSUPPORTED.contains(&key) {
        return reject(format!("{key} is no key of a workload"));
    }
    Ok(())
}

fn unknown_key_message(key: &str) -> String {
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
