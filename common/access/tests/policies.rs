//! ACL decisions agree with a model that was written from the rules' description alone, and shares
//! no code with them.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use ringmq_access::scram::ScramKeys;
use ringmq_access::{AclResource, AclRule, Action, ActionSet, ResourcePattern, User, UserQuotas};
use ringmq_test_support::random::SmallRng;
use std::net::IpAddr;

const NAMES: [&str; 6] = ["a", "ab", "abc", "b", "ba", "orders"];
const PATTERNS: [&str; 6] = ["", "a", "ab", "b", "ord", "orders"];

/// A rule as plain values: denies, kind (0 cluster, 1 topic, 2 group), pattern, prefix, actions by
/// number, and one network: all addresses that begin with this byte, or with `true` only byte.2.3.4.
#[derive(Debug, Clone)]
struct ModelRule {
    denies: bool,
    kind: usize,
    pattern: &'static str,
    prefix: bool,
    actions: Vec<usize>,
    network: Option<(u8, bool)>,
}

/// An authorization query: kind (3: all topics), name, action by number, and the address: its first
/// byte, and whether .2.3.4 follows.
type AclQuery = (usize, &'static str, usize, (u8, bool));

/// The model's decision: allowed if a matching rule allows the action and none denies it.
fn model_allows(rules: &[ModelRule], (kind, name, action, from): AclQuery) -> bool {
    let matches_source = |rule: &&ModelRule| match rule.network {
        None => true,
        Some((first, false)) => first == from.0,
        Some((first, true)) => (first, true) == from,
    };
    let matches_resource = |rule: &&ModelRule| match (rule.kind, kind) {
        (0, 0) => true,
        (1, 3) if rule.denies => true,
        (1, 3) => rule.prefix && rule.pattern.is_empty(),
        (own, other) if own == other => {
            let matching = rule.pattern.chars().zip(name.chars()).all(|(a, b)| a == b);
            let own = rule.pattern.len();
            let other = name.len();
            matching && if rule.prefix { own <= other } else { own == other }
        }
        _ => false,
    };
    let applicable: Vec<&ModelRule> =
        rules.iter().filter(matches_source).filter(matches_resource).collect();
    let is_denied = applicable.iter().any(|rule| rule.denies && rule.actions.contains(&action));
    let is_get_or_list = action >= 5;
    let is_allowed = applicable
        .iter()
        .any(|rule| !rule.denies && (is_get_or_list || rule.actions.contains(&action)));
    is_allowed && !is_denied
}

fn to_acl_rule(rule: &ModelRule) -> AclRule {
    let name = rule.pattern.to_owned();
    let subject = match rule.kind {
        0 => ResourcePattern::Cluster,
        1 => ResourcePattern::Topic(name, rule.prefix),
        _ => ResourcePattern::Group(name, rule.prefix),
    };
    let network = rule.network.map(|(first, is_one)| match is_one {
        true => format!("{first}.2.3.4").parse().unwrap(),
        false => format!("{first}.0.0.0/8").parse().unwrap(),
    });
    let actions: ActionSet = rule.actions.iter().map(|number| Action::ALL[*number]).collect();
    AclRule {
        denies: rule.denies,
        resource_pattern: subject,
        actions,
        sources: network.into_iter().collect(),
    }
}

#[test]
fn a_hundred_thousand_policies_agree_with_the_model() {
    let mut random = SmallRng::splitmix(7);
    let keys = ScramKeys::decoy_for_unknown_user(b"", "ann");
    let mut allowed = 0;
    let mut denied = 0;
    for round in 0..100_000 {
        let rules: Vec<ModelRule> = (0..random.below(5))
            .map(|_| ModelRule {
                denies: random.below(3) == 0,
                kind: random.below(3),
                pattern: PATTERNS[random.below(PATTERNS.len())],
                prefix: random.below(2) == 0,
                actions: (0..7).filter(|_| random.below(3) == 0).collect(),
                network: (random.below(3) == 0)
                    .then(|| (random.below(2) as u8 + 1, random.below(2) == 0)),
            })
            .map(|rule| match rule.actions.is_empty() {
                // A rule without actions is invalid.
                true => ModelRule { actions: vec![0], ..rule },
                false => rule,
            })
            .collect();
        let rules_built: Vec<_> = rules.iter().map(to_acl_rule).collect();
        let user = User {
            name: "ann".to_owned(),
            keys: keys.clone(),
            is_administrator: false,
            rules: rules_built,
            quotas: UserQuotas::default(),
            limits: Default::default(),
            access_keys: Vec::new(),
            creation_stamp: 0,
        };
        for _ in 0..4 {
            let kind = random.below(4);
            let query = (
                kind,
                NAMES[random.below(NAMES.len())],
                random.below(7),
                (random.below(3) as u8 + 1, random.below(2) == 0),
            );
            let resource = match query.0 {
                0 => AclResource::Cluster,
                1 => AclResource::Topic(query.1),
                2 => AclResource::Group(query.1),
                _ => AclResource::AllTopics,
            };
            let (first, is_named) = query.3;
            let rest = if is_named { "2.3.4" } else { "9.9.9" };
            let from: IpAddr = format!("{first}.{rest}").parse().unwrap();
            let may = user.is_allowed(Action::ALL[query.2], resource, from);
            assert_eq!(may, model_allows(&rules, query), "round {round}: {rules:?} {query:?}");
            if may { allowed += 1 } else { denied += 1 }
        }
    }
    assert!(allowed > 20_000 && denied > 20_000, "both were tried: {allowed}, {denied}");
}

#[test]
fn networks_have_their_addresses_and_no_others() {
    let has = |network: &str, address: &str| {
        network.parse::<ringmq_access::IpNetwork>().unwrap().contains(address.parse().unwrap())
    };
    assert!(has("10.1.0.0/16", "10.1.255.1") && !has("10.1.0.0/16", "10.2.0.1"));
    assert!(has("0.0.0.0/0", "1.2.3.4") && !has("0.0.0.0/0", "::1"));
    assert!(has("10.1.2.3", "::ffff:10.1.2.3") && !has("10.1.2.3", "10.1.2.4"));
    assert!(has("fe80::/10", "fe80::1") && !has("fe80::/10", "2001::1") && has("::/0", "::1"));
    for wrong in ["", "10", "10.0.0.0/33", "::/129", "10.0.0.0/", "10.0.0.0/x", "a/8"] {
        assert!(wrong.parse::<ringmq_access::IpNetwork>().is_err(), "{wrong}");
    }
}

#[test]
fn users_round_trip_and_corruption_does_not_panic() {
    let mut random = SmallRng::splitmix(8);
    let rule = AclRule {
        denies: true,
        resource_pattern: ResourcePattern::Topic("orders-".to_owned(), true),
        actions: ActionSet::ALL,
        sources: vec!["10.0.0.0/8".parse().unwrap(), "::1".parse().unwrap()],
    };
    let groups =
        AclRule { resource_pattern: ResourcePattern::Group("g".to_owned(), false), ..rule.clone() };
    let cluster =
        AclRule { resource_pattern: ResourcePattern::Cluster, sources: Vec::new(), ..rule.clone() };
    let subject = ResourcePattern::MqttTopic("cars/${clientid}/#".to_owned());
    let mqtt = AclRule { resource_pattern: subject, actions: ActionSet(3), ..rule.clone() };
    let user = User {
        name: "ann@shop".to_owned(),
        keys: ScramKeys::new("secret"),
        is_administrator: true,
        access_keys: Vec::new(),
        creation_stamp: 0,
        rules: vec![rule, mqtt.clone(), groups, cluster, mqtt],
        limits: ringmq_access::UserLimits {
            topics: 1,
            groups: 2,
            stored_bytes: 1 << 40,
            delayed_messages: 4,
        },
        quotas: UserQuotas { connections: 3, bytes_in: 1 << 40, bytes_out: 5 },
    };
    let bytes = user.to_bytes();
    assert_eq!(User::from_bytes(&bytes), Ok(user.clone()));
    let table =
        ringmq_schema::frame::read_table::<ringmq_schema::access::User<'_>>(&bytes).unwrap();
    let kinds: Vec<u8> = table.rules().unwrap().iter().map(|rule| rule.resource().0).collect();
    assert_eq!(kinds, [1, 2, 0], "rules for MQTT topics are stored apart");
    assert!(!format!("{user:?}").contains("salt"), "keys are not shown");
    for _ in 0..20_000 {
        let mut corrupt = bytes.clone();
        for _ in 0..=random.below(3) {
            let at = random.below(corrupt.len());
            corrupt[at] ^= 1 << random.below(8);
        }
        corrupt.truncate(corrupt.len() - random.below(2) * random.below(corrupt.len()));
        // Any user that decodes must be valid.
        if let Ok(user) = User::from_bytes(&corrupt) {
            assert_eq!(user.check(), Ok(()));
        }
    }
}
