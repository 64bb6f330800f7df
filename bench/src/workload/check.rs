//! Validates the values of a workload.

use ringmq_load::payload::STAMP_BYTES;

use super::error::{InvalidWorkload, reject};
use super::file::WorkloadFile;
use crate::args::WorkloadLimits;

const QUEUES_MAX: u32 = 65_536;
const BODY_BYTES_MAX: usize = 4 << 20;

/// Rejects values that make no sense, alone or together.
pub(super) fn check_values(workload: &WorkloadFile) -> Result<(), InvalidWorkload> {
    for (key, count) in
        [("topics", workload.topics), ("producersPerTopic", workload.producers_per_topic)]
    {
        if count == 0 {
            return reject(format!("{key}: at least 1, not 0"));
        }
    }
    let queues = workload.partitions_per_topic;
    if !(1..=QUEUES_MAX).contains(&queues) {
        return reject(format!("partitionsPerTopic: from 1 to {QUEUES_MAX}, not {queues}"));
    }
    if workload.subscriptions_per_topic > 0 && workload.consumer_per_subscription == 0 {
        return reject("consumerPerSubscription is 0: the subscriptions would have no consumers");
    }
    check_payload(workload)?;
    check_numbers(workload)
}

/// Rejects a workload that is larger than the limits, and names every flag that it needs.
pub(super) fn check_size(
    workload: &WorkloadFile,
    limits: &WorkloadLimits,
) -> Result<(), InvalidWorkload> {
    let topics = u128::from(workload.topics);
    let producers = topics * u128::from(workload.producers_per_topic);
    let groups = topics * u128::from(workload.subscriptions_per_topic);
    let consumers = groups * u128::from(workload.consumer_per_subscription);
    let sizes = [
        ("topics", topics, limits.max_topics),
        ("producers", producers, limits.max_producers),
        ("consumers", consumers, limits.max_consumers),
    ];
    let (over, flags): (Vec<String>, Vec<String>) = sizes
        .into_iter()
        .filter(|(_, count, max)| *count > u128::from(*max))
        .map(|(what, count, max)| {
            (format!("{count} {what} (at most {max})"), format!("--max-{what} {count}"))
        })
        .unzip();
    if over.is_empty() {
        return Ok(());
    }
    reject(format!(
        "the workload has {}. One process runs all of them, with a thread for each producer: add \
         `{}` if this host can do that",
        over.join(" and "),
        flags.join(" ")
    ))
}

fn check_payload(workload: &WorkloadFile) -> Result<(), InvalidWorkload> {
    if !(STAMP_BYTES..=BODY_BYTES_MAX).contains(&workload.message_size) {
        return reject(format!(
            "messageSize: from {STAMP_BYTES} (the stamp that shows lost messages) to \
             {BODY_BYTES_MAX}, not {}",
            workload.message_size
        ));
    }
    match (workload.use_randomized_payloads, &workload.payload_file) {
        (true, Some(_)) => reject("useRandomizedPayloads and payloadFile exclude each other"),
        (false, None) => reject(
            "payloadFile is missing: name one, or set useRandomizedPayloads: true with \
             randomBytesRatio and randomizedPayloadPoolSize",
        ),
        (true, None) if workload.randomized_payload_pool_size == 0 => {
            reject("randomizedPayloadPoolSize: at least 1 with useRandomizedPayloads")
        }
        (false, Some(_))
            if workload.randomized_payload_pool_size > 0 || workload.random_bytes_ratio > 0.0 =>
        {
            reject(
                "randomBytesRatio and randomizedPayloadPoolSize need useRandomizedPayloads: true",
            )
        }
        _ => Ok(()),
    }
}

fn check_numbers(workload: &WorkloadFile) -> Result<(), InvalidWorkload> {
    for (key, value) in [
        ("randomBytesRatio", workload.random_bytes_ratio),
        ("backlogDrainRatio", workload.backlog_drain_ratio),
    ] {
        if !(0.0..=1.0).contains(&value) {
            return reject(format!("{key}: from 0 to 1, not {value}"));
        }
    }
    let minutes = 0.0..=60.0 * 24.0 * 366.0;
    for (key, value) in [
        ("testDurationMinutes", workload.test_duration_minutes),
        ("warmupDurationMinutes", workload.warmup_duration_minutes),
    ] {
        if !minutes.contains(&value) {
            return reject(format!("{key}: from 0 to {} minutes, not {value}", minutes.end()));
        }
    }
    if workload.test_duration_minutes == 0.0 {
        return reject("testDurationMinutes is 0: nothing would be measured");
    }
    if !(0.0..=1e6).contains(&workload.consumer_backlog_size_gb) {
        return reject(format!(
            "consumerBacklogSizeGB: from 0 to 1000000, not {}",
            workload.consumer_backlog_size_gb
        ));
    }
    if workload.consumer_backlog_size_gb > 0.0 && workload.subscriptions_per_topic == 0 {
        return reject("consumerBacklogSizeGB needs subscriptionsPerTopic above 0");
    }
    Ok(())
}
