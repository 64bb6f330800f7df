//! Requests about users.
//!
//! Invariants:
//! - the first user is an administrator, and the last administrator stays one;
//! - answers to clients have no keys;
//! - a user's change of its password never outranks a later change by an administrator, not even on a broker
//!   that has missed that one.

use crate::context::Context;
use crate::format::Format;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::accounts::{ACCOUNTS_MAX, Account, Accounts};
use crate::topics::changes::Changes;
use ringmq_access::scram::Keys;
use ringmq_access::user::read_access_key;
use ringmq_access::{BadUser, User, UserDefinition, UserEdit};
use ringmq_schema::access::{
    self, ChangeAccess, FindAccessKey, FindAccessKeyAnswer, FindAccessKeyAnswerArgs, ListUsers,
    ListUsersAnswer, ListUsersAnswerArgs,
};
use ringmq_schema::error::Status;
use std::sync::Arc;

impl Changes {
    pub(crate) fn change_access<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ChangeAccess<'_>>(table)?;
        self.check_home_for_relief(cx)?;
        if cx.state.registry.has_staged_user() {
            let text = "another user is being changed at this moment";
            return Err(Refuse { retry_after_ms: 20, ..refuse(Status::NotReady, text) });
        }
        if let Some(keys) = request.own_keys() {
            return self.change_password(cx, asker, &keys, out);
        }
        let (name, user) = match (request.deleted().or(request.keyed()), request.user()) {
            (Some(name), _) => (name, None),
            (None, Some(user)) => (user.name(), Some(user)),
            (None, None) => {
                return Err(refuse(Status::BadRequest, "the request names no user"));
            }
        };
        let known = definition_of(cx, name);
        let given = request.change();
        if given > 0 && known.changed == given || known.entries.has_command(given) {
            // Another broker has told of this change already.
            cx.done(asker, out);
            return Ok(());
        }
        let present = known.user.as_deref();
        if present.is_none() && !request.creates() {
            return Err(refuse(Status::NotFound, format!("there is no user {name}")));
        }
        if present.is_some() && request.creates() {
            let text = format!("user {name} exists: `ringmq user alter` changes it");
            return Err(refuse(Status::BadRequest, text));
        }
        let stamp = cx.stamp(given, known.changed);
        let accounts = cx.state.registry.accounts();
        let next = match (present, user) {
            (None, Some(user)) => {
                let mut user = User::read(&user, None).map_err(|error| bad_user(&error))?;
                // Only requests of their own concern access keys.
                user.access_keys.clear();
                // Brokers may raise the stamp differently, and this must exceed none of them.
                user.created = given.min(stamp);
                UserDefinition::whole(Some(Arc::new(user)), stamp)
            }
            (Some(present), Some(_)) => {
                let edit = UserEdit::read(present, &request).map_err(|error| bad_user(&error))?;
                edited(&known, &edit, stamp)?
            }
            (Some(present), None) if request.deleted().is_none() => {
                edited(&known, &with_changed_key(present, &request, accounts)?, stamp)?
            }
            (_, None) => UserDefinition::whole(None, stamp),
        };
        let is_administrator = next.user.as_ref().is_some_and(|user| user.is_administrator);
        let leads = |user: &Arc<User>| user.name != name && user.is_administrator;
        if !is_administrator && !accounts.users().any(leads) {
            let text = match present {
                Some(_) => format!("{name} is the only administrator: make another user one first"),
                None => format!("{name} would be the first user, which must be an administrator"),
            };
            return Err(refuse(Status::BadRequest, text));
        }
        if present.is_none() && accounts.users().count() >= ACCOUNTS_MAX {
            let text = format!("there are {ACCOUNTS_MAX} users, the most allowed");
            return Err(refuse(Status::TooMany, text));
        }
        self.define_user(cx, name, next, Some(asker), out)
    }

    fn change_password<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        keys: &access::Keys<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let present = own_user(cx)?;
        let name = present.name.clone();
        let keys = Keys::read(keys)
            .filter(|keys| !keys.are_costly())
            .ok_or_else(|| bad_user(&BadUser::Keys(name.clone())))?;
        if keys == present.keys {
            // Another broker has told of this change already.
            cx.done(asker, out);
            return Ok(());
        }
        // The stamp follows from the last one, not from the time. The salt tells apart two passwords that
        // were set at once on different brokers.
        let known = definition_of(cx, &name);
        // Where entries are not stored, a restart gives the password the stamp of the whole user.
        let last =
            if cx.may_write(Format::METADATA) { known.password_stamp() } else { known.changed };
        let stamp = last.saturating_add(1 + u64::from(keys.noise()));
        let next = edited(&known, &UserEdit::to(User { keys, ..present.clone() }), stamp)?;
        self.define_user(cx, &name, next, Some(asker), out)
    }
}

/// What this broker knows of a name. An unknown one counts as deleted before all changes.
fn definition_of<M: Memory>(cx: &Context<M>, name: &str) -> UserDefinition {
    let account = cx.state.registry.accounts().get(name);
    account.map_or_else(|| UserDefinition::whole(None, 0), Account::definition)
}

fn edited(known: &UserDefinition, edit: &UserEdit, stamp: u64) -> Result<UserDefinition, Refuse> {
    known.edited(edit, stamp).ok_or_else(|| bad_user(&BadUser::Table))
}

fn own_user<M: Memory>(cx: &Context<M>) -> Result<&User, Refuse> {
    cx.reader.as_ref().and_then(|caller| cx.user_of(caller)).ok_or_else(|| {
        let text =
            "this connection has no user of its own: access control is off, or it is a server's";
        refuse(Status::BadRequest, text)
    })
}

/// The user with one access key more, or one less.
fn with_changed_key(
    user: &User,
    request: &ChangeAccess<'_>,
    accounts: &Accounts,
) -> Result<UserEdit, Refuse> {
    let mut user = user.clone();
    if let Some(dropped) = request.dropped_key() {
        let before = user.access_keys.len();
        user.access_keys.retain(|key| key.name != dropped);
        if user.access_keys.len() == before {
            let text = format!("user {} has no such access key", user.name);
            return Err(refuse(Status::NotFound, text));
        }
    }
    if let Some(key) = request.access_key() {
        let key = read_access_key(&key);
        if accounts.by_access_key(&key.name).is_some() {
            let text = "a user has this access key already";
            return Err(refuse(Status::BadRequest, text));
        }
        user.access_keys.push(key);
    }
    user.check().map_err(|error| bad_user(&error))?;
    Ok(UserEdit::to(user))
}

/// Tells a server which user has an access key.
pub(crate) fn find_access_key<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<FindAccessKey<'_>>(table)?;
    let found = cx.state.registry.accounts().by_access_key(request.access_key()).cloned();
    let user = found.ok_or_else(|| refuse(Status::NotFound, "no user has this access key"))?;
    cx.answer(asker, out, |fbb| {
        let user = Some(user.write(fbb, true));
        FindAccessKeyAnswer::create(fbb, &FindAccessKeyAnswerArgs { user })
    });
    Ok(())
}

fn bad_user(error: &BadUser) -> Refuse {
    let status = match error {
        BadUser::Name(_) => Status::BadName,
        BadUser::TooMany(..) => Status::TooMany,
        _ => Status::BadRequest,
    };
    refuse(status, error.to_string())
}

pub(crate) fn list_users<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<ListUsers<'_>>(table)?;
    let prefix = request.prefix().unwrap_or_default();
    let users: Vec<Arc<User>> = if request.own() {
        vec![Arc::new(own_user(cx)?.clone())]
    } else {
        let all = cx.state.registry.accounts().users();
        all.filter(|user| user.name.starts_with(prefix)).cloned().collect()
    };
    cx.answer(asker, out, |fbb| {
        let users: Vec<_> = users.iter().map(|user| user.write(fbb, false)).collect();
        let users = Some(fbb.create_vector(&users));
        ListUsersAnswer::create(fbb, &ListUsersAnswerArgs { users })
    });
    Ok(())
}
