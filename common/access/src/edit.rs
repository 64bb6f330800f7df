//! What a request changes of a user.
//!
//! Invariant: whatever the request does not name stays, even if the request's whole user, which is there for
//! older brokers, lacks it.

use crate::rule::Rule;
use crate::user::{BadUser, RULES_MAX, User, read_rule};
use ringmq_schema::access as wire;
use ringmq_schema::flatbuffers::{ForwardsUOffset, Vector};
use ringmq_schema::named::{FieldSet, user as field};

/// A user after a request, and what the request names even if it does not change it here.
#[derive(Debug, Clone)]
pub struct UserEdit {
    /// The changed user.
    pub user: User,
    /// Its named fields.
    pub named: FieldSet,
    /// ACL rules that are added or removed.
    pub rules: Vec<Rule>,
}

impl UserEdit {
    /// An edit that names only what differs.
    pub fn to(user: User) -> UserEdit {
        UserEdit { user, named: FieldSet::default(), rules: Vec::new() }
    }

    /// Takes the password and the named fields from `given`, then removes and adds ACL rules.
    pub fn new(
        present: &User,
        given: &User,
        named: FieldSet,
        removed: &[Rule],
        added: &[Rule],
    ) -> Result<UserEdit, BadUser> {
        let mut user = User { keys: given.keys.clone(), ..present.clone() };
        for (field, number) in given.numbers().filter(|(field, _)| named.has(*field)) {
            user.set_number(field, number);
        }
        if named.has(field::RULES) {
            user.rules.clone_from(&given.rules);
        }
        user.rules.retain(|rule| !removed.contains(rule));
        for rule in added {
            if !user.rules.contains(rule) {
                user.rules.push(rule.clone());
            }
        }
        user.check()?;
        Ok(UserEdit { user, named, rules: [removed, added].concat() })
    }

    /// Reads a request that alters this user.
    pub fn read(present: &User, request: &wire::ChangeAccess<'_>) -> Result<UserEdit, BadUser> {
        let table = request.user().ok_or(BadUser::Table)?;
        let mut given = User::read(&table, Some(&present.keys))?;
        if let Some(named) = request.named().map(FieldSet) {
            if !named.is_within(field::ALL) {
                return Err(BadUser::Table);
            }
            let removed = read_rules(&given.name, request.removed_rules())?;
            let added = read_rules(&given.name, request.added_rules())?;
            return UserEdit::new(present, &given, named, &removed, &added);
        }
        // An older client sends the whole user, without the parts that it does not know.
        given.quotas = table.quotas().map_or(present.quotas, |_| given.quotas);
        given.limits = table.limits().map_or(present.limits, |_| given.limits);
        if table.mqtt_rules().is_none() {
            given.rules.extend(present.rules.iter().filter(|rule| rule.is_for_mqtt()).cloned());
        }
        let edit = UserEdit::new(present, &given, field::ALL, &[], &[])?;
        // It may be revoking a promotion that this broker has missed.
        let named = FieldSet::default().with(field::ADMINISTRATOR, !given.is_administrator);
        Ok(UserEdit { named, ..edit })
    }
}

fn read_rules(
    user: &str,
    rules: Option<Vector<'_, ForwardsUOffset<wire::Rule<'_>>>>,
) -> Result<Vec<Rule>, BadUser> {
    let rules = rules.unwrap_or_default();
    if rules.len() > RULES_MAX {
        return Err(BadUser::TooMany(user.to_owned(), rules.len()));
    }
    let read = |(number, rule)| {
        read_rule(&rule).map_err(|why| BadUser::Rule(user.to_owned(), number, why))
    };
    (1..).zip(rules).map(read).collect()
}
