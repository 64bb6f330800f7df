//! Requests about users.
//!
//! Invariants:
//! - the first user is an administrator, and the last administrator stays one;
//! - responses to clients contain no keys;
//! - a user's change of its password never outranks a later change by an administrator, not even on a broker
//!   that has missed that one.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::request::{
    ReplyTo, RequestError, RequestResult, check_names_fields, parse_table, request_error,
};
use crate::state::accounts::{ACCOUNTS_MAX, UserAccount, UserAccounts};
use crate::topics::changes::RegistryCoordinator;
use ringmq_access::scram::ScramKeys;
use ringmq_access::user::read_access_key;
use ringmq_access::{User, UserDefinition, UserEdit, UserError};
use ringmq_schema::access::{
    self, ChangeAccess, FindAccessKey, FindAccessKeyAnswer, FindAccessKeyAnswerArgs, ListUsers,
    ListUsersAnswer, ListUsersAnswerArgs,
};
use ringmq_schema::error::Status;
use std::sync::Arc;

impl RegistryCoordinator {
    pub(crate) fn serve_user_or_acl_change(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<ChangeAccess<'_>>(table)?;
        self.check_can_change_on_full_disk(cx)?;
        if cx.state.registry.has_staged_user() {
            let text = "another user is being changed at this moment";
            return Err(request_error(Status::NotReady, text).with_retry_after_ms(20));
        }
        if let Some(keys) = request.own_keys() {
            return self.change_password(cx, reply_to, &keys, out);
        }
        let (name, user) = match (request.deleted().or(request.keyed()), request.user()) {
            (Some(name), _) => (name, None),
            (None, Some(user)) => (user.name(), Some(user)),
            (None, None) => {
                return Err(request_error(Status::BadRequest, "the request names no user"));
            }
        };
        let definition = user_definition(cx, name);
        let client_stamp = request.change();
        if client_stamp > 0 && definition.change_stamp == client_stamp
            || definition.entries.has_entry_with_stamp(client_stamp)
        {
            // Another broker has relayed this change already.
            cx.respond_ok(reply_to, out);
            return Ok(());
        }
        let current = definition.user.as_deref();
        if current.is_none() && !request.creates() {
            return Err(request_error(Status::NotFound, format!("there is no user {name}")));
        }
        if current.is_some() && request.creates() {
            let text = format!("user {name} exists: `ringmq user alter` changes it");
            return Err(request_error(Status::BadRequest, text));
        }
        let stamp = cx.change_stamp(client_stamp, definition.change_stamp);
        let accounts = cx.state.registry.accounts();
        let next = match (current, user) {
            (None, Some(user)) => {
                let mut user = User::read(&user, None).map_err(|error| bad_user_error(&error))?;
                // Access keys are changed only by separate requests.
                user.access_keys.clear();
                // Brokers may raise the stamp differently, and this must exceed none of them.
                user.creation_stamp = client_stamp.min(stamp);
                UserDefinition::created_or_deleted(Some(Arc::new(user)), stamp)
            }
            (Some(current), Some(_)) => {
                check_names_fields(request.named())?;
                let edit =
                    UserEdit::read(current, &request).map_err(|error| bad_user_error(&error))?;
                apply_edit(&definition, &edit, stamp)?
            }
            (Some(current), None) if request.deleted().is_none() => {
                apply_edit(&definition, &access_key_edit(current, &request, accounts)?, stamp)?
            }
            (_, None) => UserDefinition::created_or_deleted(None, stamp),
        };
        let is_administrator = next.user.as_ref().is_some_and(|user| user.is_administrator);
        let is_other_admin = |user: &Arc<User>| user.name != name && user.is_administrator;
        if !is_administrator && !accounts.users().any(is_other_admin) {
            let text = match current {
                Some(_) => format!("{name} is the only administrator: make another user one first"),
                None => format!("{name} would be the first user, which must be an administrator"),
            };
            return Err(request_error(Status::BadRequest, text));
        }
        if current.is_none() && accounts.users().count() >= ACCOUNTS_MAX {
            let text = format!("there are {ACCOUNTS_MAX} users, the most allowed");
            return Err(request_error(Status::TooMany, text));
        }
        self.define_user(cx, name, next, Some(reply_to), out);
        Ok(())
    }

    fn change_password(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        keys: &access::Keys<'_>,
        out: &mut Outbox,
    ) -> RequestResult {
        let current = authenticated_user(cx)?;
        let name = current.name.clone();
        let keys = ScramKeys::read(keys)
            .filter(|keys| !keys.has_excessive_iterations())
            .ok_or_else(|| bad_user_error(&UserError::InvalidScramKeys(name.clone())))?;
        if keys == current.keys {
            // Another broker has relayed this change already.
            cx.respond_ok(reply_to, out);
            return Ok(());
        }
        // The stamp follows from the last one, not from the time. The salt tells apart two passwords that
        // were set at once on different brokers.
        let definition = user_definition(cx, &name);
        let stamp = definition.password_stamp().saturating_add(1 + u64::from(keys.salt_byte()));
        let next =
            apply_edit(&definition, &UserEdit::from_user(User { keys, ..current.clone() }), stamp)?;
        self.define_user(cx, &name, next, Some(reply_to), out);
        Ok(())
    }
}

/// This broker's definition of a user. An unknown user counts as deleted before all changes.
fn user_definition(cx: &ShardContext, name: &str) -> UserDefinition {
    let account = cx.state.registry.accounts().get(name);
    account.map_or_else(|| UserDefinition::created_or_deleted(None, 0), UserAccount::definition)
}

fn apply_edit(
    definition: &UserDefinition,
    edit: &UserEdit,
    stamp: u64,
) -> Result<UserDefinition, RequestError> {
    definition.with_edit(edit, stamp).ok_or_else(|| bad_user_error(&UserError::Malformed))
}

fn authenticated_user(cx: &ShardContext) -> Result<&User, RequestError> {
    cx.caller.as_ref().and_then(|caller| cx.user_of(caller)).ok_or_else(|| {
        let text =
            "this connection has no user of its own: access control is off, or it is a server's";
        request_error(Status::BadRequest, text)
    })
}

/// The edit that adds or removes an access key of a user.
fn access_key_edit(
    user: &User,
    request: &ChangeAccess<'_>,
    accounts: &UserAccounts,
) -> Result<UserEdit, RequestError> {
    let mut user = user.clone();
    if let Some(dropped) = request.dropped_key() {
        let before = user.access_keys.len();
        user.access_keys.retain(|key| key.name != dropped);
        if user.access_keys.len() == before {
            let text = format!("user {} has no such access key", user.name);
            return Err(request_error(Status::NotFound, text));
        }
    }
    if let Some(key) = request.access_key() {
        let key = read_access_key(&key);
        if accounts.by_access_key(&key.name).is_some() {
            let text = "a user has this access key already";
            return Err(request_error(Status::BadRequest, text));
        }
        user.access_keys.push(key);
    }
    user.check().map_err(|error| bad_user_error(&error))?;
    Ok(UserEdit::from_user(user))
}

/// Tells a server which user has an access key.
pub(crate) fn find_user_by_access_key(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<FindAccessKey<'_>>(table)?;
    let found = cx.state.registry.accounts().by_access_key(request.access_key()).cloned();
    let user =
        found.ok_or_else(|| request_error(Status::NotFound, "no user has this access key"))?;
    cx.respond(reply_to, out, |fbb| {
        let user = Some(user.write(fbb, true));
        FindAccessKeyAnswer::create(fbb, &FindAccessKeyAnswerArgs { user })
    });
    Ok(())
}

fn bad_user_error(error: &UserError) -> RequestError {
    let status = match error {
        UserError::InvalidName(_) => Status::BadName,
        UserError::TooManyRules(..) => Status::TooMany,
        _ => Status::BadRequest,
    };
    request_error(status, error.to_string())
}

pub(crate) fn list_users(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<ListUsers<'_>>(table)?;
    let prefix = request.prefix().unwrap_or_default();
    let users: Vec<Arc<User>> = if request.own() {
        vec![Arc::new(authenticated_user(cx)?.clone())]
    } else {
        let all = cx.state.registry.accounts().users();
        all.filter(|user| user.name.starts_with(prefix)).cloned().collect()
    };
    cx.respond(reply_to, out, |fbb| {
        let users: Vec<_> = users.iter().map(|user| user.write(fbb, false)).collect();
        let users = Some(fbb.create_vector(&users));
        ListUsersAnswer::create(fbb, &ListUsersAnswerArgs { users })
    });
    Ok(())
}
