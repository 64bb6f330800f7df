//! Findings on connected brokers: their writes, disks, replication, clocks and certificates.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, Kind, Urgency, age, broker_name, bytes, count};
use crate::cluster::{Health, Probe, Replication, Snapshot, Upkeep, fullest};
use crate::text::{about, quoted};
use crate::thresholds::{
    CERTIFICATE_LEFT, CLOCK_JUMP, CLOCK_SKEW, DISK_FULL_IN, SLAVE_LAG, WATERMARKS_FREE,
};
use ringmq::ErrorKind;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// The release whose brokers give no report.
const UNCHECKED: &str = "0.1.0";
/// The release that cannot read a log of format 2.
const FORMAT_1_ONLY: &str = "0.2.0";

/// Collects the findings on one broker.
struct Check<'a> {
    health: &'a Health,
    probe: &'a Probe,
    found: &'a mut Vec<Finding>,
}

pub(super) fn check(health: &Health, found: &mut Vec<Finding>) {
    for probe in &health.probes {
        let mut check = Check { health, probe, found: &mut *found };
        check.responses();
        check.writes();
        check.losses();
        check.truncated();
        check.moves();
        check.disk();
        match probe.status.broker_id.checked_sub(1) {
            Some(number) => check.slave(number),
            None => check.master(),
        }
        if let Ok(report) = &probe.report {
            check.clock(report);
            check.certificate(report);
        }
    }
    versions(health, found);
}

/// Why a slave cannot replicate more, if its disk is full.
pub fn full_slave(probe: &Probe) -> Option<String> {
    let report = probe.report.as_ref().ok().filter(|_| probe.status.broker_id > 0)?;
    let (free, needs) = (bytes(report.too_little_space()?), bytes(report.segment_bytes));
    Some(format!("its disk is full: {free} are free, and its next log segment needs {needs}"))
}

/// Free bytes on a broker's fullest disk, and the minimum. Shards are newer than the report.
fn disk_space(probe: &Probe) -> Option<(u64, u64)> {
    match fullest(probe.known_shards()) {
        Some(shard) => Some((shard.disk_free_bytes, shard.disk_reserve_bytes)),
        None => probe.report.as_ref().ok()?.disk,
    }
}

impl Check<'_> {
    fn add(&mut self, kind: Kind, urgency: Urgency, text: &str, advice: &str) {
        let status = &self.probe.status;
        let name = broker_name(&status.broker, status.broker_id.checked_sub(1));
        self.found.push(Finding::new(kind, urgency, &name, text, advice));
    }

    /// The name of its replica set, for commands.
    fn set(&self) -> String {
        quoted(&self.probe.status.broker)
    }

    fn responses(&mut self) {
        let Probe { status, shards, report } = self.probe;
        let failure = shards.as_ref().err().or(report.as_ref().err());
        // `versions` names brokers that do not know a request.
        let Some(failure) = failure.filter(|it| it.kind != ErrorKind::Unsupported) else { return };
        let text = format!("does not report its status: {}", failure.why);
        if failure.is_refusal() {
            let advice = "ask the administrator of the cluster for this permission";
            self.add(Kind::Unknown, Warning, &text, advice);
        } else if shards.is_ok() && status.broker_id == 0 {
            self.add(Kind::Unknown, Warning, &text, "check its log");
        } else {
            let urgency = if status.broker_id == 0 { Critical } else { Warning };
            self.add(Kind::BrokerUnresponsive, urgency, &text, "check its log");
        }
    }

    fn writes(&mut self) {
        let probe = self.probe;
        let shards = probe.known_shards();
        let failed = shards.iter().find_map(|shard| shard.failed.as_ref());
        if failed.is_some() || probe.report.as_ref().is_ok_and(|report| report.has_failed) {
            let why = failed.map_or_else(String::new, |why| format!(": {why}"));
            let text = format!("a shard has stopped writing after a disk error{why}");
            let advice = "look at its log and the disk, then restart the broker";
            self.add(Kind::ShardFailed, Critical, &text, advice);
        } else if let Some(why) = shards.iter().find_map(|shard| shard.refuses.as_ref()) {
            let is_full = disk_space(probe).is_some_and(|(free, least)| free < least);
            let advice = match is_full {
                true => self.free_space(true),
                false => "start its slaves, and see its log; `ringmq cluster controller` shows \
                          whether name servers are missing"
                    .to_owned(),
            };
            let rejecting = shards.iter().filter(|shard| shard.refuses.is_some());
            let numbers: Vec<String> = rejecting.map(|shard| shard.shard.to_string()).collect();
            let text = match numbers.len() == shards.len() {
                true => format!("rejects all messages: {why}"),
                false => format!("rejects messages on shard {}: {why}", numbers.join(", ")),
            };
            self.add(Kind::RejectsMessages, Critical, &text, &advice);
        }
        if shards.iter().any(|shard| shard.drained) {
            let text = "drained: it accepts no new messages, except of fixed and compacted topics";
            let advice = format!("`ringmq cluster undrain {}` returns it to service", self.set());
            self.add(Kind::Drained, Note, text, &advice);
        }
    }

    fn losses(&mut self) {
        let probe = self.probe;
        let (shards, report) = (probe.known_shards(), probe.report.as_ref().ok());
        // Shards tell only what was corrupt at the start, repaired or not.
        let at_start = || shards.iter().map(|shard| shard.damaged_bytes).sum();
        let corrupt: u64 = report.map_or_else(at_start, |report| report.unrepaired_bytes);
        if corrupt > 0 {
            let text =
                format!("{} of its log are corrupt, and no other broker has them", bytes(corrupt));
            let advice = "`ringmq log verify DIR` on its host names the messages";
            self.add(Kind::Corruption, Critical, &text, advice);
        }
        let advice = "start it with the right data directory, if that exists; otherwise a restart \
                      ends this report";
        let set_back: u64 = shards.iter().map(|shard| shard.queues_set_back).sum();
        let set_back = set_back.max(report.map_or(0, |report| report.queues_set_back));
        if set_back > 0 {
            let queues = count(set_back, "queue");
            let text = format!(
                "it lost the newest messages of {queues}: its data directory is out of date"
            );
            self.add(Kind::MessagesLost, Warning, &text, advice);
        }
        // A slave gets them back from its master.
        if probe.status.topics_lost > 0 && probe.status.broker_id == 0 {
            let topics = count(probe.status.topics_lost.into(), "topic");
            let text = format!(
                "it came back without the messages of {topics}: it has a different data directory"
            );
            self.add(Kind::MessagesLost, Warning, &text, advice);
        }
    }

    /// Only a note, because every failover under load truncates messages that were not acknowledged.
    fn truncated(&mut self) {
        let Ok(Upkeep { truncated_files: files @ 1.., data_dir, .. }) = &self.probe.report else {
            return;
        };
        let text = format!(
            "it saved messages in {} before it truncated its log; after a restore, or with an \
             async_master, they can include acknowledged ones",
            count(*files, "file")
        );
        let advice = format!(
            "`ringmq log truncated {}` on its host lists them; see \"Recover truncated messages\" in \
             docs/operating/replication.md",
            quoted(data_dir)
        );
        self.add(Kind::MessagesTruncated, Note, &text, &advice);
    }

    fn moves(&mut self) {
        let Ok(Upkeep { failing_moves: moves @ 1.., .. }) = &self.probe.report else { return };
        let text = format!("it retries the moves of {}", count(*moves, "queue"));
        self.add(
            Kind::MovesFailing,
            Warning,
            &text,
            "`ringmq cluster moves` says what they wait for",
        );
    }

    fn disk(&mut self) {
        if let Some(text) = full_slave(self.probe) {
            let advice = "free disk space there: it resumes automatically. Until then it cannot \
                          become the master";
            return self.add(Kind::SlaveFull, Critical, &text, advice);
        }
        let Some((free, least)) = disk_space(self.probe) else { return };
        if free >= least.saturating_mul(WATERMARKS_FREE) {
            return;
        }
        let is_master = self.probe.status.broker_id == 0;
        let (who, rejects) = (if is_master { "it" } else { "a master" }, is_master && free < least);
        let (free, least) = (bytes(free), bytes(least));
        let text = format!("{free} of its disk are free; below {least} {who} rejects messages");
        let advice = self.free_space(rejects);
        self.add(Kind::DiskSpace, if rejects { Critical } else { Warning }, &text, &advice);
    }

    /// What helps a full disk. If it `rejects` messages already, another master is quicker.
    fn free_space(&self, rejects: bool) -> String {
        let (name, set) = (&self.probe.status.broker, self.set());
        let advice = format!(
            "delete unneeded files there, or shorten the retention: `ringmq config set {set} \
             retention=24h`"
        );
        let has_space = |other: &Probe| {
            other.status.broker == *name
                && other.status.broker_id > 0
                && disk_space(other).is_some_and(|(free, least)| free > least)
        };
        if !rejects || !self.health.probes.iter().any(has_space) {
            return advice;
        }
        let command = match self.health.roster.entry(name) {
            Some(_) => format!("`ringmq cluster failover {set}`"),
            None => format!("`ringmq cluster demote {set}`, then `ringmq cluster promote {set}`"),
        };
        format!("{command}: a slave with free space becomes the master. Then {advice}")
    }

    fn master(&mut self) {
        let probe = self.probe;
        let Some(wanted) = probe.report.as_ref().ok().and_then(|it| it.min_in_sync) else { return };
        let shards = probe.known_shards().iter();
        let slaves = shards.map(|shard| shard.slaves.iter().filter(|it| it.is_in_sync).count());
        if let Some(in_sync) = slaves.min().map(|slaves| slaves + 1).filter(|n| *n < wanted) {
            let text = format!("only {in_sync} of the required {wanted} replicas are in sync");
            let advice = "start its slaves; `ringmq cluster status` shows how far behind they are";
            self.add(Kind::UnderReplicated, Critical, &text, advice);
        }
    }

    fn slave(&mut self, number: u32) {
        let (health, probe) = (self.health, self.probe);
        let Some(master) = health.master(&probe.status.broker) else { return };
        let behind = master.slave(number).map(|part| part.behind).max().unwrap_or_default();
        let is_old = |it: &Probe| it.report.as_ref().is_ok_and(|it| it.release == FORMAT_1_ONLY);
        match health.replication(&probe.status.broker, number) {
            Replication::Detached if is_old(probe) && !is_old(master) => {
                let text = "it does not replicate: it is of 0.2.0, which a master with a log of \
                            format 2 or higher rejects";
                let advice = "upgrade it, and keep its data directory";
                self.add(Kind::NotReplicating, Warning, text, advice);
            }
            Replication::Detached => {
                let text = "it does not replicate: it cannot reach its master, or their logs conflict, or the \
                     master rejects it";
                let advice = "its log says why. Keep its data directory: if the logs conflict, it \
                              may have the last copy of acknowledged messages";
                self.add(Kind::NotReplicating, Warning, text, advice);
            }
            _ if behind > SLAVE_LAG => {
                let lacks = bytes(master.slave(number).map(|part| part.lacks).sum());
                let text = format!("it is {} behind its master, by {lacks}", age(behind));
                self.add(Kind::SlaveBehind, Warning, &text, "look at its disk and its network");
            }
            Replication::Behind(lacks) => {
                let text = format!("it is not in sync, and is behind by {}", bytes(lacks));
                let advice = "wait until it has caught up before you stop another replica";
                self.add(Kind::SlaveBehind, Note, &text, advice);
            }
            // The findings on its replica set and its master say why nothing is known.
            Replication::InSync | Replication::NoMaster | Replication::Unknown(_) => {}
        }
    }

    fn clock(&mut self, report: &Upkeep) {
        if let Some(text) = clock_skew(report.clock_ahead_ms, report.clock_error_ms) {
            let advice = "synchronise the clocks of all hosts, as with chrony: delays and \
                          retention depend on them";
            self.add(Kind::ClockSkew, Warning, &text, advice);
        }
        if report.clock_jump > CLOCK_JUMP {
            let text = format!("its clock jumped ahead by {}", age(report.clock_jump));
            let advice = "correct the clock if it is wrong, or messages expire early";
            self.add(Kind::ClockJump, Warning, &text, advice);
        }
    }

    fn certificate(&mut self, report: &Upkeep) {
        let Some(ends) = report.certificate_ends else { return };
        let (urgency, text) = match ends.duration_since(SystemTime::now()) {
            Ok(left) if left >= CERTIFICATE_LEFT => return,
            Ok(left) => (Warning, format!("its certificate expires in {}", age(left))),
            Err(_) => (Critical, "its certificate has expired".to_owned()),
        };
        self.add(Kind::Certificate, urgency, &text, "renew it: see docs/operating/tls.md");
    }
}

fn clock_skew(ahead_ms: i64, error_ms: u64) -> Option<String> {
    let skew = Duration::from_millis(ahead_ms.unsigned_abs());
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let is_wrong = skew.saturating_sub(Duration::from_millis(error_ms)) > CLOCK_SKEW;
    is_wrong.then(|| format!("its clock is {} {side} the local clock", age(skew)))
}

fn versions(health: &Health, found: &mut Vec<Finding>) {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for probe in &health.probes {
        let version = match &probe.report {
            Ok(report) => report.release.as_str(),
            Err(failure) if failure.kind == ErrorKind::Unsupported => UNCHECKED,
            Err(_) => continue,
        };
        versions.entry(version).or_default().push(&probe.status.broker);
    }
    if let Some(names) = versions.get(UNCHECKED) {
        let text = format!("brokers of {UNCHECKED} cannot be checked: {}", names.join(", "));
        found.push(Finding::new(Kind::Versions, Note, "cluster", text, "upgrade them"));
    }
    if versions.len() > 1 {
        let each = versions.iter().map(|(version, on)| format!("{version} on {}", on.join(", ")));
        let each = each.collect::<Vec<_>>().join("; ");
        let text = format!("brokers have different versions: {each}");
        found.push(Finding::new(Kind::Versions, Note, "cluster", text, "finish the upgrade"));
    }
}

/// What only the lists of groups and topics show, or several rounds.
pub(super) fn check_rows(cluster: &Snapshot, found: &mut Vec<Finding>) {
    for broker in &cluster.brokers {
        let name = &broker.name;
        let has = |kinds: &[Kind]| {
            found.iter().any(|finding| finding.subject == *name && kinds.contains(&finding.kind))
        };
        let is_unresponsive = has(&[Kind::BrokerUnresponsive]);
        let is_nearly_full = has(&[Kind::DiskSpace]);
        if let Some(failure) = broker.failure.as_ref().filter(|_| !is_unresponsive) {
            let text = format!("the lag of its groups is unknown: {}", failure.why);
            found.push(Finding::new(Kind::Unknown, Warning, name, text, "check its log"));
        }
        if let Some(left) = broker.full_in.filter(|left| *left < DISK_FULL_IN && !is_nearly_full) {
            let text = format!("its disk is full in {}", about(left));
            let advice = "free space or shorten the retention, or it then rejects messages";
            found.push(Finding::new(Kind::DiskSpace, Warning, name, text, advice));
        }
    }
    if let Some((broker, shard, busy, others)) = cluster.unusual_shard() {
        let (busy, others) = (busy * 100.0, others * 100.0);
        let text =
            format!("shard {shard} is {busy:.0}% busy, and the others are near {others:.0}%");
        let advice = "`ringmq top` shows the busiest topics: give them more queues";
        found.push(Finding::new(Kind::BusyShard, Note, broker, text, advice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_wrong_only_if_the_request_does_not_explain_it() {
        assert_eq!(clock_skew(1_500, 1_000), None);
        let behind = clock_skew(-61_000, 0);
        assert_eq!(behind.as_deref(), Some("its clock is 1m 1s behind the local clock"));
        assert!(clock_skew(i64::MAX, u64::MAX).is_none() && clock_skew(i64::MIN, 0).is_some());
    }
}
