//! Merging changes to a user that were made on different servers.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_access::scram::ScramKeys;
use ringmq_access::user::RULES_MAX;
use ringmq_access::{AclRule, ActionSet, ResourcePattern, User, UserDefinition, UserEdit};
use ringmq_schema::field_ids::{FieldSet, user as field};
use ringmq_test_support::random::SmallRng;
use std::sync::Arc;

fn new_user() -> User {
    User::new("shop", ScramKeys::decoy_for_unknown_user(b"", "shop"))
}

fn rule(number: usize, denies: bool) -> AclRule {
    let sources = ["10.0.0.0/8", "::1"].iter().take(number % 3).map(|it| it.parse().unwrap());
    AclRule {
        denies,
        resource_pattern: ResourcePattern::Topic(format!("t{number}"), number == 1),
        actions: ActionSet::ALL,
        sources: sources.collect(),
    }
}

fn sorted(mut user: User) -> User {
    user.rules.sort_by_key(|rule| format!("{rule:?}"));
    user
}

#[test]
fn users_end_as_if_one_server_had_got_all_commands() {
    for seed in 0..200 {
        let mut random = SmallRng::splitmix(seed);
        let mut expected = Some(new_user());
        let mut servers =
            vec![UserDefinition::created_or_deleted(expected.clone().map(Arc::new), 100); 3];
        for stamp in (2..25).map(|step| step * 100) {
            let at = random.below(3);
            servers[at] = match (random.below(12), servers[at].user.clone()) {
                (0..4, _) => servers[at].merged("shop", &servers[random.below(3)]).unwrap(),
                (4, current) | (_, current @ None) => {
                    expected = current.is_none().then(new_user);
                    UserDefinition::created_or_deleted(expected.clone().map(Arc::new), stamp)
                }
                (_, Some(current)) => {
                    let mut requested =
                        User { is_administrator: random.below(2) == 0, ..new_user() };
                    requested.limits.topics = random.below(3) as u32;
                    let named = FieldSet::default()
                        .with(field::ADMINISTRATOR, random.below(3) == 0)
                        .with(field::TOPICS, random.below(3) == 0);
                    let [removed, added] = [(); 2].map(|()| [rule(random.below(6), true)]);
                    let edit = |user: &User| {
                        UserEdit::new(user, &requested, named, &removed, &added).unwrap()
                    };
                    expected = expected.map(|user| edit(&user).user);
                    servers[at].with_edit(&edit(&current), stamp).unwrap()
                }
            };
        }
        for round in 0..18 {
            let to = round % 3;
            servers[to] = servers[to].merged("shop", &servers[round / 3 % 3]).unwrap();
        }
        assert!(servers.iter().all(|server| server.user == servers[0].user), "seed {seed}");
        let found = servers[0].user.as_deref().cloned();
        assert_eq!(found.map(sorted), expected.map(sorted), "seed {seed}");
    }
}

#[test]
fn a_merge_beyond_the_limit_keeps_the_rules_that_deny() {
    let created = UserDefinition::created_or_deleted(Some(Arc::new(new_user())), 100);
    let [a, b] = [(RULES_MAX, false, 1_000), (10, true, 2_000)].map(|(count, denies, stamp)| {
        let rules = (0..count).map(|number| rule(number, denies)).collect();
        created.with_edit(&UserEdit::from_user(User { rules, ..new_user() }), stamp).unwrap()
    });
    let user = a.merged("shop", &b).unwrap().user.unwrap();
    assert_eq!(user.rules.len(), RULES_MAX);
    assert_eq!(user.rules.iter().filter(|rule| rule.denies).count(), 10);
}

#[test]
fn whole_users_with_one_stamp_agree_without_a_promotion() {
    let user = new_user();
    let [a, b] = [true, false].map(|is_administrator| {
        UserDefinition::created_or_deleted(
            Some(Arc::new(User { is_administrator, ..user.clone() })),
            100,
        )
    });
    assert_eq!(a.merged("shop", &b), b.merged("shop", &a));
    assert_eq!(a.merged("shop", &b).unwrap().user, b.user);
}
