//! What the clients of a fault run have observed, and which promises that breaks.

use super::amqp::judge::{SHARED, SOLE};
use super::{TEAMS, USERS, amqp, mqtt};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Instant;

/// A team and a client id.
pub(super) type Client = (&'static str, &'static str);
/// A team, a broker and the number of a queue.
pub(super) type Place = (&'static str, &'static str, u32);

/// The time for which an orderly consumer could rely on its lock.
#[derive(Clone)]
pub(super) struct Tenure {
    pub(super) place: Place,
    pub(super) client: &'static str,
    pub(super) from: Instant,
    pub(super) until: Instant,
}

/// Messages go by their bodies, such as `red:17`, with a number that rises in each team.
#[derive(Clone, Default)]
pub(super) struct Ledger {
    /// With the place of those whose order is promised.
    pub(super) acknowledged: BTreeMap<String, Option<Place>>,
    /// Those whose error has said that they are not stored.
    pub(super) not_stored: BTreeSet<String>,
    /// By orderly consumers, in the order of their first deliveries.
    pub(super) ordered: BTreeMap<Place, Vec<String>>,
    /// By the kind of consumer.
    pub(super) consumed: BTreeMap<&'static str, BTreeSet<String>>,
    pub(super) tenures: Vec<Tenure>,
    /// How often each team has done each thing.
    pub(super) done: BTreeMap<(&'static str, &'static str), u64>,
    /// What a team got of another's.
    pub(super) leaks: Vec<String>,
    pub(super) mqtt: mqtt::judge::Journal,
    pub(super) amqp: amqp::judge::Journal,
}

#[derive(Default)]
pub(super) struct Verdict {
    acknowledged: usize,
    not_stored: usize,
    tenures: usize,
    pub(super) lost: Vec<String>,
    pub(super) out_of_order: Vec<String>,
    pub(super) overlaps: Vec<String>,
    leaks: Vec<String>,
    /// What has not worked again after the faults.
    pub(super) stuck: Vec<String>,
    pub(super) duplicates: Vec<String>,
    /// MQTT messages from before or after a subscription.
    pub(super) unsubscribed: Vec<String>,
    /// Persistent sessions that were not present again.
    pub(super) forgotten: Vec<String>,
    pub(super) violations: Vec<String>,
    /// How much of each kind of MQTT and AMQP traffic was checked, and of which a team had too little.
    checked: BTreeMap<&'static str, usize>,
    too_few: Vec<String>,
}

/// What else the teams with a password do: by remoting, MQTT and AMQP.
const OF_USERS: [&str; 9] =
    ["send", "check", "reply", "publish", "lamp-1", "lamp-2", "transfer", SOLE, SHARED];

/// The consumers that each message of a team must reach.
fn consumers(team: &str) -> &'static [&'static str] {
    if USERS.contains(&team) { &["orderly", "pop"] } else { &["receive"] }
}

pub(super) fn parts(body: &str) -> (&str, u64) {
    body.split_once(':').map_or((body, 0), |(team, number)| (team, number.parse().unwrap_or(0)))
}

impl Ledger {
    /// A client of a team has seen a body.
    pub(super) fn saw(&mut self, team: &'static str, how: &'static str, body: &str) {
        *self.done.entry((team, how)).or_default() += 1;
        if parts(body).0 != team {
            self.leaks.push(format!("{team} got {body} by {how}"));
        }
    }

    /// Returns whether this kind of consumer has the message for the first time.
    pub(super) fn consume(&mut self, team: &'static str, kind: &'static str, body: &str) -> bool {
        self.saw(team, kind, body);
        self.consumed.entry(kind).or_default().insert(body.to_owned())
    }

    /// Whether each team has done everything again since then.
    pub(super) fn flows_since(&self, before: &Ledger) -> Result<(), String> {
        for team in TEAMS {
            let others: &[&str] = if USERS.contains(&team) { &OF_USERS } else { &["send"] };
            for what in consumers(team).iter().chain(others) {
                if self.done.get(&(team, what)) <= before.done.get(&(team, what)) {
                    return Err(format!("{what} of team {team}"));
                }
            }
        }
        Ok(())
    }

    /// `before`: the ledger when the faults had ended. `least`: the messages of each kind that a team
    /// must have had by MQTT and AMQP.
    pub(super) fn verdict(&self, before: &Ledger, least: usize) -> Verdict {
        let (acknowledged, tenures) = (self.acknowledged.len(), self.tenures.len());
        let (leaks, stuck) = (self.leaks.clone(), Vec::from_iter(self.flows_since(before).err()));
        let not_stored = self.not_stored.len();
        let mut verdict =
            Verdict { acknowledged, not_stored, tenures, leaks, stuck, ..Verdict::default() };
        for body in self.acknowledged.keys() {
            let lacks =
                |kind: &&&str| !self.consumed.get(**kind).is_some_and(|all| all.contains(body));
            verdict.lost.extend(
                consumers(parts(body).0)
                    .iter()
                    .filter(lacks)
                    .map(|kind| format!("{body} by {kind}")),
            );
        }
        for (place, bodies) in &self.ordered {
            let mut last = 0;
            for body in bodies {
                let Some(Some(sent_to)) = self.acknowledged.get(body) else { continue };
                if sent_to != place || parts(body).1 < last {
                    verdict
                        .out_of_order
                        .push(format!("{body} for {sent_to:?} after {last} in {place:?}"));
                }
                last = last.max(parts(body).1);
            }
        }
        let refuted = self.consumed.values().flat_map(|all| all.intersection(&self.not_stored));
        verdict
            .violations
            .extend(refuted.map(|body| format!("{body} is stored despite its error")));
        verdict.overlaps = self.overlaps();
        self.mqtt.judge(least, &mut verdict);
        self.amqp.judge(least, &mut verdict);
        verdict
    }

    /// The times at which two orderly consumers relied on the lock of one queue.
    pub(super) fn overlaps(&self) -> Vec<String> {
        let mut tenures: Vec<&Tenure> = self.tenures.iter().collect();
        tenures.sort_by_key(|tenure| (tenure.place, tenure.from));
        let pairs = tenures.iter().zip(tenures.iter().skip(1));
        pairs
            .filter(|(earlier, later)| {
                earlier.place == later.place && earlier.client != later.client
            })
            .filter(|(earlier, later)| later.from < earlier.until)
            .map(|(earlier, later)| {
                format!("{:?} for {:?}", later.place, earlier.until - later.from)
            })
            .collect()
    }
}

impl Verdict {
    /// A team has had `count` of a kind, and needs `least`.
    pub(super) fn count(&mut self, team: &str, kind: &'static str, count: usize, least: usize) {
        *self.checked.entry(kind).or_default() += count;
        self.too_few.extend((count < least).then(|| format!("{team}: {count} of {least} {kind}")));
    }

    /// Whether waiting longer could not improve it.
    pub(super) fn is_final(&self) -> bool {
        self.lost.is_empty() && self.stuck.is_empty()
    }

    pub(super) fn has_enough(&self) -> Result<(), String> {
        self.too_few.first().cloned().map_or(Ok(()), Err)
    }

    fn findings(&self) -> [(&'static str, &[String]); 10] {
        [
            ("lost", &self.lost),
            ("out of order", &self.out_of_order),
            ("with two orderly consumers", &self.overlaps),
            ("leaked", &self.leaks),
            ("stuck", &self.stuck),
            ("twice with QoS 2", &self.duplicates),
            ("outside a subscription", &self.unsubscribed),
            ("forgotten sessions", &self.forgotten),
            ("protocol violations", &self.violations),
            ("too few", &self.too_few),
        ]
    }

    /// The kinds of what was found.
    pub(super) fn kinds(&self) -> Vec<&'static str> {
        self.findings().iter().filter(|(_, found)| !found.is_empty()).map(|it| it.0).collect()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acknowledged, {} locks", self.acknowledged, self.tenures)?;
        write!(f, ", {} reported as not stored", self.not_stored)?;
        for (kind, count) in &self.checked {
            write!(f, ", {count} {kind}")?;
        }
        for (name, found) in self.findings() {
            write!(f, ", {} {name}", found.len())?;
            if !found.is_empty() {
                write!(f, " {:?}", &found[..found.len().min(5)])?;
            }
        }
        Ok(())
    }
}

#[test]
fn a_run_without_traffic_or_with_a_leak_fails() {
    let mut ledger = Ledger::default();
    ledger.saw("red", SOLE, "blue:1");
    let verdict = ledger.verdict(&Ledger::default(), 15);
    assert_eq!(verdict.kinds(), ["leaked", "stuck", "too few"]);
    assert_eq!(verdict.too_few.len(), 2 * verdict.checked.len(), "each kind of each user");
}

#[test]
fn a_message_that_arrives_although_it_was_reported_as_not_stored_fails_a_run() {
    let mut ledger = Ledger::default();
    ledger.not_stored.insert("http:1".to_owned());
    ledger.consume("http", "receive", "http:1");
    assert_eq!(ledger.verdict(&Ledger::default(), 0).violations.len(), 1);
}
