//! The changes that a request makes to a user.
//!
//! Invariant: fields that the request does not name keep their values.

use crate::rule::AclRule;
use crate::user::{RULES_MAX, User, UserError, read_rule};
use ringmq_schema::access as wire;
use ringmq_schema::field_ids::{FieldSet, user as field};
use ringmq_schema::flatbuffers::{ForwardsUOffset, Vector};

/// A user after a request, and the fields that the request sets explicitly, even to their current
/// values.
#[derive(Debug, Clone)]
pub struct UserEdit {
    /// The changed user.
    pub user: User,
    /// The fields that the request sets explicitly.
    pub explicit_fields: FieldSet,
    /// ACL rules that are added or removed.
    pub added_or_removed_rules: Vec<AclRule>,
}

impl UserEdit {
    /// An edit that sets only the fields in which `user` differs.
    pub fn from_user(user: User) -> UserEdit {
        UserEdit { user, explicit_fields: FieldSet::default(), added_or_removed_rules: Vec::new() }
    }

    /// Takes the password and the named fields from `requested`, then removes and adds ACL rules.
    pub fn new(
        current: &User,
        requested: &User,
        named: FieldSet,
        removed: &[AclRule],
        added: &[AclRule],
    ) -> Result<UserEdit, UserError> {
        let mut user = User { keys: requested.keys.clone(), ..current.clone() };
        for (field, number) in requested.numeric_fields().filter(|(field, _)| named.has(*field)) {
            user.set_numeric_field(field, number);
        }
        if named.has(field::RULES) {
            user.rules.clone_from(&requested.rules);
        }
        user.rules.retain(|rule| !removed.contains(rule));
        for rule in added {
            if !user.rules.contains(rule) {
                user.rules.push(rule.clone());
            }
        }
        user.check()?;
        Ok(UserEdit {
            user,
            explicit_fields: named,
            added_or_removed_rules: [removed, added].concat(),
        })
    }

    /// Reads a request that alters this user.
    pub fn read(current: &User, request: &wire::ChangeAccess<'_>) -> Result<UserEdit, UserError> {
        let table = request.user().ok_or(UserError::Malformed)?;
        let requested = User::read(&table, Some(&current.keys))?;
        let named = request.named().map(FieldSet).filter(|named| named.is_subset(field::ALL));
        let removed = read_rules(&requested.name, request.removed_rules())?;
        let added = read_rules(&requested.name, request.added_rules())?;
        UserEdit::new(current, &requested, named.ok_or(UserError::Malformed)?, &removed, &added)
    }
}

fn read_rules(
    user: &str,
    rules: Option<Vector<'_, ForwardsUOffset<wire::Rule<'_>>>>,
) -> Result<Vec<AclRule>, UserError> {
    let rules = rules.unwrap_or_default();
    if rules.len() > RULES_MAX {
        return Err(UserError::TooManyRules(user.to_owned(), rules.len()));
    }
    let read = |(number, rule)| {
        read_rule(&rule).map_err(|reason| UserError::InvalidRule(user.to_owned(), number, reason))
    };
    (1..).zip(rules).map(read).collect()
}
