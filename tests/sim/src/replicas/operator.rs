//! An operator who changes settings and the offsets of a consumer group, in every third run. The
//! replicas of such a run differ in their retention.
//!
//! Both are derived from the log, and each change has a higher value than the one before. So:
//! - a master never shows less than was acknowledged, nor more than was sent;
//! - at the end all replicas have the same settings, with the master's retention if a slave's is shorter.

use super::World;
use super::clients::{CLIENTS_FROM, READER};
use super::planted::Bug;
use crate::talk::{Entry, Intent, QueueKey, Reply, Request};
use crate::{Verdict, violation};
use ringmq_core::seam::Input;
use ringmq_core::settings::{SettingsChange, SharedSettings};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The override that is changed. Its value counts the changes.
const SETTING: &str = "retention";
/// It acts once in so many turns.
const PAUSE: u64 = 10;

/// The highest values of something that only rises.
#[derive(Debug, Clone, Copy, Default)]
struct Rising {
    acknowledged: Option<u64>,
    sent: Option<u64>,
}

impl Rising {
    fn allows(self, shown: Option<u64>) -> bool {
        (self.acknowledged..=self.sent).contains(&shown)
    }
}

/// What it has changed so far.
#[derive(Debug, Default)]
pub(super) struct Operator {
    group: Option<u32>,
    offsets: BTreeMap<QueueKey, Rising>,
    setting: Rising,
}

impl World {
    /// Its place among the clients, if the run has one.
    pub(super) fn operator_client(&self) -> Option<usize> {
        self.operator.as_ref().map(|_| self.clients.len() - 1)
    }

    /// Its next request. One with [`Intent::Idle`] stands for a change of settings.
    pub(super) fn operates(&mut self) -> Option<Request> {
        if !self.random.once_in(PAUSE) {
            return None;
        }
        let mut queues = self.queues();
        queues.retain(|queue| !self.expires(*queue));
        let operator = self.operator.as_mut()?;
        if queues.is_empty() {
            return None;
        }
        let Some(group) = operator.group else { return Some(self.words.group("readers", 1)) };
        match self.random.below(8) {
            0 if self.produces => {
                operator.setting.sent = Some(operator.setting.sent.map_or(1, |sent| sent + 1));
                Some(self.words.figures(0))
            }
            1..=3 if self.produces => {
                let queue = *self.random.pick(&queues);
                let rising = operator.offsets.entry(queue).or_default();
                rising.sent = rising.sent.max(self.clients[READER].offsets.get(&queue).copied());
                let entry = Entry { queue, offset: rising.sent?, generation: 0 };
                Some(self.words.reset(0, group, entry))
            }
            _ => Some(self.words.offsets(0, group, queues)),
        }
    }

    /// The runtime of a master hands it the operator's change of settings.
    pub(super) fn changes_settings(&mut self, broker: usize, correlation: u64) -> Verdict {
        let Some((operator, client)) = self.operator.as_ref().zip(self.operator_client()) else {
            return Ok(());
        };
        let mut response = Vec::new();
        FrameBuilder::new().done(&mut response, Opcode::ChangeConfig.code(), correlation);
        let value = operator.setting.sent.map(|sent| sent.to_string());
        let (connection, overrides) = (CLIENTS_FROM + client as u64, vec![(SETTING.into(), value)]);
        let change =
            SettingsChange { connection, correlation, overrides, dry_run: false, response };
        self.feed(broker, Input::ChangeSettings(Box::new(change)))
    }

    /// The master answers it.
    pub(super) fn operator_hears(&mut self, master: usize, asked: Intent, reply: Reply) -> Verdict {
        let in_force = &self.brokers[master].config.replication.settings;
        let in_force = in_force.overrides.get(SETTING).and_then(|value| value.parse().ok());
        let Some(operator) = &mut self.operator else { return Ok(()) };
        match (asked, reply) {
            (_, Reply::Group(group)) => operator.group = Some(group),
            (_, Reply::Refused { status: Status::UnknownGroup, .. }) => {
                return violation(format!("broker {master} does not know the operator's group"));
            }
            (Intent::Idle, Reply::Done) => operator.setting.acknowledged = operator.setting.sent,
            (Intent::Reset { entry, .. }, Reply::Committed(all)) if all[0].1 == Status::Ok => {
                operator.offsets.entry(entry.queue).or_default().acknowledged = Some(entry.offset);
            }
            (_, Reply::Offsets(all)) => {
                for shown in all.iter().filter(|shown| shown.status == Status::Ok) {
                    let rising = operator.offsets.get(&shown.queue).copied().unwrap_or_default();
                    if !rising.allows(u64::try_from(shown.committed).ok()) {
                        return violation(format!(
                            "broker {master} shows {shown:?} for {rising:?}"
                        ));
                    }
                }
                if !operator.setting.allows(in_force) {
                    let rising = operator.setting;
                    return violation(format!(
                        "broker {master} leads with the setting {in_force:?} for {rising:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The runtime of a broker puts the settings of its replica set in force, and stores them.
    pub(super) fn adopts(&mut self, broker: usize, settings: Arc<SharedSettings>) -> Verdict {
        let one = &mut self.brokers[broker];
        if self.planted.is(Bug::SettingsStayLocal) && !(one.leads() && one.served) {
            return Ok(());
        }
        one.config.replication.settings = settings;
        let config = Box::new(one.config.clone());
        self.feed(broker, Input::Settings(config))
    }

    /// A replica whose settings are not yet what they must become.
    pub(super) fn left_to_adopt(&self) -> Option<String> {
        self.operator.as_ref()?;
        let master = &self.brokers[self.master].config.replication;
        let is_promised = master.settings.masters.get(&master.replica) == Some(&master.retention);
        self.brokers.iter().map(|broker| &broker.config.replication).find_map(|own| {
            let is_behind = own.settings != master.settings
                || own.retention.0[0] < master.retention.0[0] && !is_promised;
            let (replica, settings) = (own.replica, &own.settings);
            is_behind.then(|| format!("replica {replica} has {settings:?}: {master:?}"))
        })
    }
}
