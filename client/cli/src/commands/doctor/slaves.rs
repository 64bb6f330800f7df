//! Slaves that run but do not replicate. Their master does not list them, so they have no lag, and
//! a replica set with enough other replicas looks healthy.

use ringmq::Admin;

use super::super::release_of;
use super::checks::{Finding, Urgency};
use super::facts::Known;

/// The release that cannot read a log of format 2.
const FORMAT_1_ONLY: &str = "0.2.0";

/// A slave that is registered, and is connected to no shard of its master.
pub(crate) struct Detached {
    set: String,
    number: u32,
    /// It is of [`FORMAT_1_ONLY`], and its master is not.
    is_too_old: bool,
}

/// Asks the masters of these brokers. Other checks report a master that does not respond.
pub(super) async fn detached(admin: &Admin, brokers: &[Known]) -> Vec<Detached> {
    let is_old =
        |broker: &Known| broker.report.as_ref().is_ok_and(|it| release_of(it) == FORMAT_1_ONLY);
    let mut found = Vec::new();
    for master in brokers.iter().filter(|it| it.status.broker_id == 0 && it.report.is_ok()) {
        let set = &master.status.broker;
        // Name servers may still list a new master as a slave, too.
        let is_slave =
            |it: &&Known| it.status.broker == *set && it.status.address != master.status.address;
        let slaves: Vec<&Known> = brokers.iter().filter(is_slave).collect();
        if slaves.is_empty() {
            continue;
        }
        let Ok(shards) = admin.shards(set).await else { continue };
        for slave in slaves {
            let Some(number) = slave.status.broker_id.checked_sub(1) else { continue };
            if !shards.iter().flat_map(|shard| &shard.slaves).any(|it| it.number == number) {
                let is_too_old = is_old(slave) && !is_old(master);
                found.push(Detached { set: set.clone(), number, is_too_old });
            }
        }
    }
    found
}

impl Detached {
    pub(super) fn finding(&self) -> Finding {
        let (found, advice) = match self.is_too_old {
            true => (
                "it does not replicate: it is of 0.2.0, which a master with a log of format 2 rejects",
                "upgrade it, and keep its data directory",
            ),
            false => (
                "it does not replicate: it cannot reach its master, or the master rejects it",
                "its log says why",
            ),
        };
        Finding {
            urgency: Urgency::Warning,
            subject: format!("{} (slave {})", self.set, self.number),
            found: found.to_owned(),
            advice: advice.to_owned(),
            runbook: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detached_slave_of_0_2_0_is_to_be_upgraded() {
        let finding = Detached { set: "a".to_owned(), number: 2, is_too_old: true }.finding();
        assert_eq!((finding.urgency, &*finding.subject), (Urgency::Warning, "a (slave 2)"));
        assert!(finding.found.contains("0.2.0") && finding.advice.contains("upgrade"));
    }
}
