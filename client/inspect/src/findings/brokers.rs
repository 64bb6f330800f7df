//! Findings on connected brokers: their writes, disks, replication, clocks and certificates.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, FindingKind, Urgency, age, broker_name, bytes, pluralize};
use crate::cluster::{
    BrokerProbe, BrokerReportSummary, ClusterHealth, ClusterSnapshot, ReplicaSyncState,
    shard_with_fullest_disk,
};
use crate::text::{rough_duration, shell_quote};
use crate::thresholds::{
    CERTIFICATE_EXPIRY_WARNING, CLOCK_JUMP, CLOCK_SKEW, DISK_FULL_IN, MIN_FREE_FACTOR, SLAVE_LAG,
};
use ringmq::ErrorKind;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// Collects the findings on one broker.
struct BrokerChecker<'a> {
    health: &'a ClusterHealth,
    probe: &'a BrokerProbe,
    findings: &'a mut Vec<Finding>,
}

pub(super) fn check_connected_brokers(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for probe in &health.probes {
        let mut check = BrokerChecker { health, probe, findings: &mut *findings };
        check.check_query_failures();
        check.check_writes();
        check.check_reads();
        check.check_data_loss();
        check.check_data_directory();
        check.check_truncation();
        check.check_failing_moves();
        check.check_disk();
        match probe.status.broker_id.checked_sub(1) {
            Some(number) => check.check_replication(number),
            None => check.check_min_in_sync(),
        }
        if let Ok(report) = &probe.report {
            check.check_slow_replica(report);
            check.check_clock(report);
            check.check_certificate(report);
        }
        super::learners::check_learners(probe, findings);
    }
    check_versions(health, findings);
}

/// Says of a master, without a subject, that it has another data directory than its own.
pub fn different_directory_text(topics_lost: u32) -> String {
    match topics_lost {
        0 => "has a different data directory than the cluster knows".to_owned(),
        topics => format!(
            "came back without the messages of {}: it has a different data directory",
            pluralize(topics.into(), "topic")
        ),
    }
}

/// Why a slave cannot replicate more, if its disk is full.
pub fn slave_disk_full_reason(probe: &BrokerProbe) -> Option<String> {
    let report = probe.report.as_ref().ok().filter(|_| probe.status.broker_id > 0)?;
    let free = bytes(report.free_bytes_if_full()?);
    let needs = bytes(report.segment_bytes);
    Some(format!("its disk is full: {free} are free, and its next log segment needs {needs}"))
}

/// Free bytes on a broker's fullest disk, and the minimum. The shard statuses are fresher than the
/// cached report.
fn disk_free_and_min_bytes(probe: &BrokerProbe) -> Option<(u64, u64)> {
    match shard_with_fullest_disk(probe.known_shards()) {
        Some(shard) => Some((shard.disk_free_bytes, shard.disk_reserve_bytes)),
        None => probe.report.as_ref().ok()?.disk,
    }
}

impl BrokerChecker<'_> {
    fn add_finding(&mut self, kind: FindingKind, urgency: Urgency, text: &str, advice: &str) {
        let status = &self.probe.status;
        let name = broker_name(&status.broker, status.broker_id.checked_sub(1));
        self.findings.push(Finding::new(kind, urgency, &name, text, advice));
    }

    /// The name of the broker's replica set, quoted for a shell.
    fn quoted_set_name(&self) -> String {
        shell_quote(&self.probe.status.broker)
    }

    fn check_query_failures(&mut self) {
        let BrokerProbe { status, shards, report } = self.probe;
        let Some(failure) = shards.as_ref().err().or(report.as_ref().err()) else { return };
        let text = format!("does not report its status: {}", failure.reason);
        if failure.kind == ErrorKind::Denied {
            let advice = "ask the administrator of the cluster for this permission";
            self.add_finding(FindingKind::Unknown, Warning, &text, advice);
        } else if shards.is_ok() && status.broker_id == 0 {
            self.add_finding(FindingKind::Unknown, Warning, &text, "check its log");
        } else {
            let urgency = if status.broker_id == 0 { Critical } else { Warning };
            self.add_finding(FindingKind::BrokerUnresponsive, urgency, &text, "check its log");
        }
    }

    fn check_writes(&mut self) {
        let probe = self.probe;
        let shards = probe.known_shards();
        let is_full =
            disk_free_and_min_bytes(probe).is_some_and(|(free, min_free)| free < min_free);
        let failed = shards.iter().find_map(|shard| shard.failed.as_ref());
        if failed.is_some() || probe.report.as_ref().is_ok_and(|report| report.has_failed) {
            let reason = failed.map_or_else(String::new, |reason| format!(": {reason}"));
            let text = format!("a shard has stopped writing after a disk error{reason}");
            let advice = "look at its log and the disk, then restart the broker";
            self.add_finding(FindingKind::ShardFailed, Critical, &text, advice);
        } else if let Some(reason) = shards.iter().find_map(|shard| shard.refuses.as_ref())
            // `check_min_in_sync` reports missing slaves.
            && !(reason.contains("min_in_sync") && self.in_sync_below_minimum().is_some())
        {
            let advice = match is_full {
                true => self.disk_full_advice(true),
                false => "start its slaves, and see its log; `ringmq cluster controller` shows \
                          whether name servers are missing"
                    .to_owned(),
            };
            let rejecting = shards.iter().filter(|shard| shard.refuses.is_some());
            let numbers: Vec<String> = rejecting.map(|shard| shard.shard.to_string()).collect();
            let text = match numbers.len() == shards.len() {
                true => format!("rejects all messages: {reason}"),
                false => format!("rejects messages on shard {}: {reason}", numbers.join(", ")),
            };
            self.add_finding(FindingKind::RejectsMessages, Critical, &text, &advice);
        }
        if shards.iter().any(|shard| shard.drained) {
            let text = "drained: it accepts no new messages, except of fixed and compacted topics";
            let advice = format!(
                "`ringmq cluster undrain {}` returns it to service",
                self.quoted_set_name()
            );
            self.add_finding(FindingKind::Drained, Note, text, &advice);
        }
    }

    fn check_reads(&mut self) {
        let Ok(BrokerReportSummary { failing_readers: readers, .. }) = &self.probe.report else {
            return;
        };
        if readers.is_empty() {
            return;
        }
        let text = format!("disk reads fail or hang, so these wait: {}", readers.join(", "));
        let advice = "check its disk; the broker retries, and skips nothing. If the disk does not \
                      recover, see \"A disk that cannot be read\" in docs/operating/disks.md";
        self.add_finding(FindingKind::ReadsFailing, Warning, &text, advice);
    }

    fn check_data_loss(&mut self) {
        let probe = self.probe;
        let shards = probe.known_shards();
        let report = probe.report.as_ref().ok();
        // Shard statuses report only the corruption found at startup, repaired or not.
        let at_start = || shards.iter().map(|shard| shard.damaged_bytes).sum();
        let corrupt: u64 = report.map_or_else(at_start, |report| report.unrepaired_bytes);
        if corrupt > 0 {
            let text =
                format!("{} of its log are corrupt, and no other broker has them", bytes(corrupt));
            let advice = "`ringmq log verify DIR` on its host names the messages";
            self.add_finding(FindingKind::Corruption, Critical, &text, advice);
        }
        let advice = "start it with the right data directory, if that exists; otherwise this report \
                      ends after a day";
        let set_back: u64 = match shards {
            [] => report.map_or(0, |report| report.queues_set_back),
            _ => shards.iter().map(|shard| shard.queues_set_back).sum(),
        };
        // Consumers have read from the other directory, and this one is the right one.
        if set_back > 0 && !probe.status.had_other_directory {
            let queues = pluralize(set_back, "queue");
            let text = format!(
                "it lost the newest messages of {queues}: its data directory is out of date"
            );
            self.add_finding(FindingKind::MessagesLost, Warning, &text, advice);
        }
    }

    fn check_data_directory(&mut self) {
        let status = &self.probe.status;
        let forget = format!("`ringmq cluster forget {} --force`", self.quoted_set_name());
        let different = format!("it {}", different_directory_text(status.topics_lost));
        if status.is_unconfirmed {
            let text = format!("{different}. Until that is confirmed, it gets no messages");
            let advice = format!(
                "start it with its own data directory, and keep this one, which may have \
                 acknowledged messages. If its own is lost, {forget} confirms this one"
            );
            self.add_finding(FindingKind::MessagesLost, Critical, &text, &advice);
        } else if status.had_other_directory {
            let text = "it has its own data directory, but has run with another one meanwhile: \
                        messages that it acknowledged then are only there";
            let advice = format!(
                "recover them as in \"A broker has started with the wrong directory\" in \
                 docs/operating/recovery.md; {forget} then ends this report"
            );
            self.add_finding(FindingKind::MessagesLost, Critical, text, &advice);
        } else if status.topics_lost > 0 && status.broker_id == 0 {
            // Name servers of 0.5.0 can report a loss without knowing the right directory.
            let advice =
                "keep both directories, and run it with its own; a restart ends this report";
            self.add_finding(FindingKind::MessagesLost, Warning, &different, advice);
        }
    }

    /// Reports truncated messages as a mere note, because every failover under load truncates
    /// messages that were not acknowledged.
    fn check_truncation(&mut self) {
        let Ok(BrokerReportSummary { truncated_files: files @ 1.., data_dir, .. }) =
            &self.probe.report
        else {
            return;
        };
        let text = format!(
            "it saved messages in {} before it truncated its log; after a restore, or with an \
             async_master, they can include acknowledged ones",
            pluralize(*files, "file")
        );
        let advice = format!(
            "`ringmq log truncated {}` on its host lists them; see \"Recover truncated messages\" in \
             docs/operating/recovery.md",
            shell_quote(data_dir)
        );
        self.add_finding(FindingKind::MessagesTruncated, Note, &text, &advice);
    }

    fn check_failing_moves(&mut self) {
        let Ok(BrokerReportSummary { failing_moves: moves @ 1.., .. }) = &self.probe.report else {
            return;
        };
        let text = format!("it retries the moves of {}", pluralize(*moves, "queue"));
        self.add_finding(
            FindingKind::MovesFailing,
            Warning,
            &text,
            "`ringmq cluster moves` says what they wait for",
        );
    }

    fn check_disk(&mut self) {
        if let Some(text) = slave_disk_full_reason(self.probe) {
            let advice = "free disk space there: it resumes automatically. Until then it cannot \
                          become the master";
            return self.add_finding(FindingKind::SlaveFull, Critical, &text, advice);
        }
        let Some((free, min_free)) = disk_free_and_min_bytes(self.probe) else { return };
        if free >= min_free.saturating_mul(MIN_FREE_FACTOR) {
            return;
        }
        let is_master = self.probe.status.broker_id == 0;
        let who = if is_master { "it" } else { "a master" };
        let rejects = is_master && free < min_free;
        let free = bytes(free);
        let min_free = bytes(min_free);
        let text = format!("{free} of its disk are free; below {min_free} {who} rejects messages");
        let advice = self.disk_full_advice(rejects);
        self.add_finding(
            FindingKind::DiskSpace,
            if rejects { Critical } else { Warning },
            &text,
            &advice,
        );
    }

    /// Advice for a full disk. If the broker already `rejects` messages, a failover is quicker.
    fn disk_full_advice(&self, rejects: bool) -> String {
        let name = &self.probe.status.broker;
        let set = self.quoted_set_name();
        let advice = format!(
            "delete unneeded files there, or shorten the retention: `ringmq config set {set} \
             retention=24h`"
        );
        let has_space = |other: &BrokerProbe| {
            other.status.broker == *name
                && other.status.broker_id > 0
                && disk_free_and_min_bytes(other).is_some_and(|(free, min_free)| free > min_free)
        };
        if !rejects || !self.health.probes.iter().any(has_space) {
            return advice;
        }
        let command = match self.health.roster.controller_entry(name) {
            Some(_) => format!("`ringmq cluster failover {set}`"),
            None => format!("`ringmq cluster demote {set}`, then `ringmq cluster promote {set}`"),
        };
        format!("{command}: a slave with free space becomes the master. Then {advice}")
    }

    /// The in-sync replicas of a master that has too few, and how many it needs.
    fn in_sync_below_minimum(&self) -> Option<(usize, usize)> {
        let required = self.probe.report.as_ref().ok()?.min_in_sync?;
        let shards = self.probe.known_shards().iter();
        let slaves = shards.map(|shard| shard.slaves.iter().filter(|it| it.is_in_sync).count());
        Some((slaves.min()? + 1, required)).filter(|(in_sync, _)| *in_sync < required)
    }

    fn check_min_in_sync(&mut self) {
        let Some((in_sync, required)) = self.in_sync_below_minimum() else { return };
        let text = format!("only {in_sync} of the required {required} replicas are in sync");
        let advice = "start its slaves; `ringmq cluster status` shows how far behind they are";
        self.add_finding(FindingKind::UnderReplicated, Critical, &text, advice);
    }

    fn check_replication(&mut self, number: u32) {
        let health = self.health;
        let probe = self.probe;
        let Some(master) = health.master(&probe.status.broker) else { return };
        let behind =
            master.slave_statuses(number).map(|part| part.behind).max().unwrap_or_default();
        match health.sync_state(&probe.status.broker, number) {
            ReplicaSyncState::NotFullyConnected => {
                let text = "it does not replicate: it cannot reach its master, or their logs conflict, or the \
                     master rejects it";
                let advice = "its log says why. Keep its data directory: if the logs conflict, it \
                              may have the last copy of acknowledged messages";
                self.add_finding(FindingKind::NotReplicating, Warning, text, advice);
            }
            _ if behind > SLAVE_LAG => {
                let lag_bytes = bytes(master.slave_statuses(number).map(|part| part.lacks).sum());
                let text = format!("it is {} behind its master, by {lag_bytes}", age(behind));
                self.add_finding(
                    FindingKind::SlaveBehind,
                    Warning,
                    &text,
                    "look at its disk and its network",
                );
            }
            ReplicaSyncState::BehindByBytes(lag_bytes) => {
                let text = format!("it is not in sync, and is behind by {}", bytes(lag_bytes));
                let advice = "wait until it has caught up before you stop another replica";
                self.add_finding(FindingKind::SlaveBehind, Note, &text, advice);
            }
            // The findings on its replica set and its master say why nothing is known.
            ReplicaSyncState::InSync
            | ReplicaSyncState::NoMaster
            | ReplicaSyncState::Unknown(_) => {}
        }
    }

    fn check_slow_replica(&mut self, report: &BrokerReportSummary) {
        let Some((slave, write_time)) = report.slow_replica else { return };
        let name = broker_name(&self.probe.status.broker, slave);
        let text = format!(
            "its disk is much slower than those of the other replicas: a write takes {} ms",
            write_time.as_millis()
        );
        let advice = "run `ringmq tune check` on its host, and look for a failing or throttled \
                      disk. It slows down sends while it is in sync";
        self.findings.push(Finding::new(FindingKind::SlowDisk, Warning, &name, text, advice));
    }

    fn check_clock(&mut self, report: &BrokerReportSummary) {
        if let Some(text) = clock_skew_warning(report.clock_ahead_ms, report.clock_error_ms) {
            let advice = "synchronise the clocks of all hosts, as with chrony: delays and \
                          retention depend on them";
            self.add_finding(FindingKind::ClockSkew, Warning, &text, advice);
        }
        if report.clock_jump > CLOCK_JUMP {
            let text = format!("its clock jumped ahead by {}", age(report.clock_jump));
            let advice = "correct the clock if it is wrong, or messages expire early";
            self.add_finding(FindingKind::ClockJump, Warning, &text, advice);
        }
    }

    fn check_certificate(&mut self, report: &BrokerReportSummary) {
        let Some(expiry) = report.certificate_expiry else { return };
        let (urgency, text) = match expiry.duration_since(SystemTime::now()) {
            Ok(left) if left >= CERTIFICATE_EXPIRY_WARNING => return,
            Ok(left) => (Warning, format!("its certificate expires in {}", age(left))),
            Err(_) => (Critical, "its certificate has expired".to_owned()),
        };
        self.add_finding(
            FindingKind::Certificate,
            urgency,
            &text,
            "renew it: see docs/operating/tls.md",
        );
    }
}

fn clock_skew_warning(ahead_ms: i64, error_ms: u64) -> Option<String> {
    let skew = Duration::from_millis(ahead_ms.unsigned_abs());
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let is_wrong = skew.saturating_sub(Duration::from_millis(error_ms)) > CLOCK_SKEW;
    is_wrong.then(|| format!("its clock is {} {side} the local clock", age(skew)))
}

fn check_versions(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for probe in &health.probes {
        if let Ok(report) = &probe.report {
            versions.entry(&report.release).or_default().push(&probe.status.broker);
        }
    }
    if versions.len() > 1 {
        let each = versions.iter().map(|(version, on)| format!("{version} on {}", on.join(", ")));
        let each = each.collect::<Vec<_>>().join("; ");
        let text = format!("brokers have different versions: {each}");
        findings.push(Finding::new(
            FindingKind::Versions,
            Note,
            "cluster",
            text,
            "finish the upgrade",
        ));
    }
}

/// Adds the broker findings that need the lists of groups and topics, or several polls.
pub(super) fn check_snapshot(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for broker in &cluster.brokers {
        let name = &broker.name;
        let has = |kinds: &[FindingKind]| {
            findings.iter().any(|finding| finding.subject == *name && kinds.contains(&finding.kind))
        };
        let is_unresponsive = has(&[FindingKind::BrokerUnresponsive]);
        let is_nearly_full = has(&[FindingKind::DiskSpace]);
        if let Some(failure) = broker.failure.as_ref().filter(|_| !is_unresponsive) {
            let text = format!("the lag of its groups is unknown: {}", failure.reason);
            findings.push(Finding::new(FindingKind::Unknown, Warning, name, text, "check its log"));
        }
        if let Some(left) =
            broker.disk_full_in.filter(|left| *left < DISK_FULL_IN && !is_nearly_full)
        {
            let text = format!("its disk is full in {}", rough_duration(left));
            let advice = "free space or shorten the retention, or it then rejects messages";
            findings.push(Finding::new(FindingKind::DiskSpace, Warning, name, text, advice));
        }
    }
    if let Some((broker, shard, busy, others)) = cluster.hot_shard() {
        let busy = busy * 100.0;
        let others = others * 100.0;
        let text =
            format!("shard {shard} is {busy:.0}% busy, and the others are near {others:.0}%");
        let advice = "`ringmq top` shows the busiest topics: give them more queues";
        findings.push(Finding::new(FindingKind::BusyShard, Note, broker, text, advice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_reported_only_beyond_the_measurement_error() {
        assert_eq!(clock_skew_warning(1_500, 1_000), None);
        let behind = clock_skew_warning(-61_000, 0);
        assert_eq!(behind.as_deref(), Some("its clock is 1m 1s behind the local clock"));
        assert!(
            clock_skew_warning(i64::MAX, u64::MAX).is_none()
                && clock_skew_warning(i64::MIN, 0).is_some()
        );
    }
}
