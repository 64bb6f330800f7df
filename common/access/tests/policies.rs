//! Decisions agree with a model that was written from the rules' description alone, and shares no code
//! with them.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use crate::random::Random;
use ringmq_access::scram::Keys;
use ringmq_access::{Action, Actions, Quotas, Resource, Rule, Subject, User};
use std::net::IpAddr;

const NAMES: [&str; 6] = ["a", "ab", "abc", "b", "ba", "orders"];
const PATTERNS: [&str; 6] = ["", "a", "ab", "b", "ord", "orders"];

/// A rule as plain values: denies, kind (0 cluster, 1 topic, 2 group), pattern, prefix, actions by
/// number, and one network: all addresses that begin with this byte, or with `true` only byte.2.3.4.
#[derive(Debug, Clone)]
struct Plain {
    denies: bool,
    kind: usize,
    pattern: &'static str,
    prefix: bool,
    actions: Vec<usize>,
    network: Option<(u8, bool)>,
}

/// What is asked: kind (3: all topics), name, action by number, and the address: its first byte, and
/// whether .2.3.4 follows.
type Asked = (usize, &'static str, usize, (u8, bool));

/// First every denial is looked for, then anything that allows it.
fn model(rules: &[Plain], (kind, name, action, from): Asked) -> bool {
    let counts = |rule: &&Plain| match rule.network {
        None => true,
        Some((first, false)) => first == from.0,
        Some((first, true)) => (first, true) == from,
    };
    let names_it = |rule: &&Plain| match (rule.kind, kind) {
        (0, 0) => true,
        (1, 3) if rule.denies => true,
        (1, 3) => rule.prefix && rule.pattern.is_empty(),
        (own, other) if own == other => {
            let matching = rule.pattern.chars().zip(name.chars()).all(|(a, b)| a == b);
            let (own, other) = (rule.pattern.len(), name.len());
            matching && if rule.prefix { own <= other } else { own == other }
        }
        _ => false,
    };
    let about: Vec<&Plain> = rules.iter().filter(counts).filter(names_it).collect();
    let is_denied = about.iter().any(|rule| rule.denies && rule.actions.contains(&action));
    let sees = action >= 5;
    let is_allowed =
        about.iter().any(|rule| !rule.denies && (sees || rule.actions.contains(&action)));
    is_allowed && !is_denied
}

fn built(rule: &Plain) -> Rule {
    let name = rule.pattern.to_owned();
    let subject = match rule.kind {
        0 => Subject::Cluster,
        1 => Subject::Topic(name, rule.prefix),
        _ => Subject::Group(name, rule.prefix),
    };
    let network = rule.network.map(|(first, is_one)| match is_one {
        true => format!("{first}.2.3.4").parse().unwrap(),
        false => format!("{first}.0.0.0/8").parse().unwrap(),
    });
    let actions: Actions = rule.actions.iter().map(|number| Action::ALL[*number]).collect();
    Rule { denies: rule.denies, subject, actions, sources: network.into_iter().collect() }
}

#[test]
fn a_hundred_thousand_policies_agree_with_the_model() {
    let mut random = Random::new(7);
    let keys = Keys::of_nobody(b"", "ann");
    let (mut allowed, mut denied) = (0, 0);
    for round in 0..100_000 {
        let rules: Vec<Plain> = (0..random.below(5))
            .map(|_| Plain {
                denies: random.below(3) == 0,
                kind: random.below(3),
                pattern: PATTERNS[random.below(PATTERNS.len())],
                prefix: random.below(2) == 0,
                actions: (0..7).filter(|_| random.below(3) == 0).collect(),
                network: (random.below(3) == 0)
                    .then(|| (random.below(2) as u8 + 1, random.below(2) == 0)),
            })
            .map(|rule| match rule.actions.is_empty() {
                // A rule without actions cannot be made.
                true => Plain { actions: vec![0], ..rule },
                false => rule,
            })
            .collect();
        let (name, is_administrator) = ("ann".to_owned(), false);
        let quotas = Quotas::default();
        let rules_built: Vec<_> = rules.iter().map(built).collect();
        let (keys, access_keys) = (keys.clone(), Vec::new());
        let user = User {
            name,
            keys,
            is_administrator,
            rules: rules_built,
            quotas,
            limits: Default::default(),
            access_keys,
            created: 0,
        };
        for _ in 0..4 {
            let kind = random.below(4);
            let asked = (
                kind,
                NAMES[random.below(NAMES.len())],
                random.below(7),
                (random.below(3) as u8 + 1, random.below(2) == 0),
            );
            let resource = match asked.0 {
                0 => Resource::Cluster,
                1 => Resource::Topic(asked.1),
                2 => Resource::Group(asked.1),
                _ => Resource::AllTopics,
            };
            let (first, is_named) = asked.3;
            let rest = if is_named { "2.3.4" } else { "9.9.9" };
            let from: IpAddr = format!("{first}.{rest}").parse().unwrap();
            let may = user.may(Action::ALL[asked.2], resource, from);
            assert_eq!(may, model(&rules, asked), "round {round}: {rules:?} {asked:?}");
            if may { allowed += 1 } else { denied += 1 }
        }
    }
    assert!(allowed > 20_000 && denied > 20_000, "both were tried: {allowed}, {denied}");
}

#[test]
fn networks_have_their_addresses_and_no_others() {
    let has = |network: &str, address: &str| {
        network.parse::<ringmq_access::Network>().unwrap().has(address.parse().unwrap())
    };
    assert!(has("10.1.0.0/16", "10.1.255.1") && !has("10.1.0.0/16", "10.2.0.1"));
    assert!(has("0.0.0.0/0", "1.2.3.4") && !has("0.0.0.0/0", "::1"));
    assert!(has("10.1.2.3", "::ffff:10.1.2.3") && !has("10.1.2.3", "10.1.2.4"));
    assert!(has("fe80::/10", "fe80::1") && !has("fe80::/10", "2001::1") && has("::/0", "::1"));
    for wrong in ["", "10", "10.0.0.0/33", "::/129", "10.0.0.0/", "10.0.0.0/x", "a/8"] {
        assert!(wrong.parse::<ringmq_access::Network>().is_err(), "{wrong}");
    }
}

#[test]
fn users_are_read_as_they_were_written_and_damage_does_not_panic() {
    let mut random = Random::new(8);
    let rule = Rule {
        denies: true,
        subject: Subject::Topic("orders-".to_owned(), true),
        actions: Actions::ALL,
        sources: vec!["10.0.0.0/8".parse().unwrap(), "::1".parse().unwrap()],
    };
    let groups = Rule { subject: Subject::Group("g".to_owned(), false), ..rule.clone() };
    let cluster = Rule { subject: Subject::Cluster, sources: Vec::new(), ..rule.clone() };
    let subject = Subject::MqttTopic("cars/${clientid}/#".to_owned());
    let mqtt = Rule { subject, actions: Actions(3), ..rule.clone() };
    let user = User {
        name: "ann@shop".to_owned(),
        keys: Keys::new("secret"),
        is_administrator: true,
        access_keys: Vec::new(),
        created: 0,
        rules: vec![rule, mqtt.clone(), groups, cluster, mqtt],
        limits: ringmq_access::Limits { topics: 1, groups: 2, stored_bytes: 1 << 40, delayed: 4 },
        quotas: Quotas { connections: 3, bytes_in: 1 << 40, bytes_out: 5 },
    };
    let bytes = user.to_bytes();
    assert_eq!(User::from_bytes(&bytes), Ok(user.clone()));
    let table =
        ringmq_schema::frame::read_table::<ringmq_schema::access::User<'_>>(&bytes).unwrap();
    let kinds: Vec<u8> = table.rules().unwrap().iter().map(|rule| rule.resource().0).collect();
    assert_eq!(kinds, [1, 2, 0], "0.2.0 knows no other kinds of resources");
    assert!(!format!("{user:?}").contains("salt"), "keys are not shown");
    for _ in 0..20_000 {
        let mut damaged = bytes.clone();
        for _ in 0..=random.below(3) {
            let at = random.below(damaged.len());
            damaged[at] ^= 1 << random.below(8);
        }
        damaged.truncate(damaged.len() - random.below(2) * random.below(damaged.len()));
        // Whatever is read keeps the limits.
        if let Ok(user) = User::from_bytes(&damaged) {
            assert_eq!(user.check(), Ok(()));
        }
    }
}
