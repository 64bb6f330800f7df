//! Compares users with their tables.
//!
//! Invariants:
//! - a password is read only for a user that no broker has, and goes only into its [`UserSpec`];
//! - administrators come first and the caller's own demotion last, so no change is refused because
//!   of an earlier one.

use ringmq::Admin;
use ringmq::access::{Rule, User, UserSpec};
use ringmq_args::{UserCreateOrAlterArgs, YesNo};
use ringmq_service::settings::{ByteSize, SettingValue as _};
use ringmq_terminal::failure::CommandError;

use super::file::UserTable;
use super::plan::{Change, ClusterState, Copies, Difference, Step, show_limit};
use crate::user::{describe_rule, new_user_spec, with_quotas};

pub(super) async fn plan_all(
    users: &[UserTable],
    state: &ClusterState,
    admin: &Admin,
) -> Result<Vec<Change>, CommandError> {
    check_an_administrator_remains(users, state)?;
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|user| user.table.args.administrator != Some(YesNo::Yes));
    let mut changes = Vec::new();
    for user in users {
        let name = &user.table.args.name;
        let copies = state.copies(|on| state.users.get(&on.broker)?.get(name));
        if copies.is_empty() {
            changes.push(plan_creation(user)?);
            continue;
        }
        let mut change = plan_update(user, &copies);
        // Brokers learn users from each other within seconds, so this needs no request.
        change.add_missing_brokers(&state.brokers_without(&copies));
        let is_demoted = user.table.args.administrator == Some(YesNo::No)
            && copies.iter().any(|(_, on)| on.is_administrator);
        if is_demoted && caller(admin).await?.as_ref() == Some(name) {
            change.demotes_caller = true;
            change.risks.push(format!("ends your own rights as the administrator {name}"));
        }
        changes.extend(change.if_needed());
    }
    changes.sort_by_key(|change| change.demotes_caller);
    Ok(changes)
}

/// The user who runs the command. There is none without access control, or with the cluster key.
async fn caller(admin: &Admin) -> Result<Option<String>, CommandError> {
    match admin.own_user().await {
        Ok(user) => Ok(Some(user.name)),
        Err(error) if error.kind() == ringmq::ErrorKind::Invalid => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn check_an_administrator_remains(
    users: &[UserTable],
    state: &ClusterState,
) -> Result<(), CommandError> {
    let with = |value| {
        users.iter().map(|it| &it.table).filter(move |it| it.args.administrator == Some(value))
    };
    let remains =
        |user: &User| user.is_administrator && with(YesNo::No).all(|it| it.args.name != user.name);
    if with(YesNo::Yes).next().is_some()
        || state.users.values().flat_map(|on| on.values()).any(remains)
    {
        return Ok(());
    }
    let Some(table) = with(YesNo::No).next().or(users.first().map(|it| &it.table)) else {
        return Ok(());
    };
    let text = "the cluster would have users, but no administrator";
    Err(table.location_of("administrator").error(text, "give a user administrator = true"))
}

fn plan_creation(user: &UserTable) -> Result<Change, CommandError> {
    let UserTable { table, acls } = user;
    let name = &table.args.name;
    if table.args.new_password_file.is_none() && !table.args.no_password {
        let advice =
            "add password_file = \"FILE\", or no_password = true for a user with a certificate";
        return Err(table.location.error(format!("the new user {name} needs a password"), advice));
    }
    let spec = new_user_spec(&table.args).map_err(|failure| {
        table.location_of("password_file").error(failure.message, &failure.advice)
    })?;
    let spec = acls.iter().flatten().cloned().fold(spec, UserSpec::rule);
    Ok(Change::create("user", name, &table.location, Step::CreateUser(spec)))
}

fn plan_update(user: &UserTable, copies: &Copies<'_, User>) -> Change {
    let UserTable { table, acls } = user;
    // Without `..`, a new flag does not compile until it is compared.
    let &UserCreateOrAlterArgs {
        ref name,
        new_password: _,
        new_password_file: _,
        no_password: _,
        administrator,
        max_connections,
        max_bytes_in,
        max_bytes_out,
        max_topics,
        max_groups,
        max_stored_bytes,
        max_delayed,
    } = &table.args;
    let mut change = Change::alter("user", name, &table.location);
    let mut compare = |key, wanted, value_of: fn(&User) -> String| {
        change.compare(key, wanted, copies, value_of);
    };
    let administrator = administrator.map(|it| it == YesNo::Yes);
    compare("administrator", administrator.map(|it| it.to_string()), |on| {
        on.is_administrator.to_string()
    });
    let wanted = max_connections.map(show_limit);
    compare("max_connections", wanted, |on| show_limit(on.max_connections.unwrap_or(0)));
    let wanted = max_bytes_in.map(show_size);
    compare("max_bytes_in", wanted, |on| show_size(on.max_bytes_in.unwrap_or(0)));
    let wanted = max_bytes_out.map(show_size);
    compare("max_bytes_out", wanted, |on| show_size(on.max_bytes_out.unwrap_or(0)));
    compare("max_topics", max_topics.map(show_limit), |on| show_limit(on.max_topics.unwrap_or(0)));
    compare("max_groups", max_groups.map(show_limit), |on| show_limit(on.max_groups.unwrap_or(0)));
    let wanted = max_stored_bytes.map(show_size);
    compare("max_stored_bytes", wanted, |on| show_size(on.max_stored_bytes.unwrap_or(0)));
    compare("max_delayed", max_delayed.map(show_limit), |on| {
        show_limit(on.max_delayed.unwrap_or(0))
    });

    let mut spec = with_quotas(UserSpec::new(name), &table.args);
    if let Some(is_administrator) = administrator {
        spec = spec.administrator(is_administrator);
    }
    if let Some(wanted) = acls {
        let difference = |present, wanted| Difference { key: "acls", present, wanted };
        let mut surplus: Vec<&Rule> = Vec::new();
        for rule in copies.iter().flat_map(|(_, on)| &on.rules) {
            if !wanted.contains(rule) && !surplus.contains(&rule) {
                surplus.push(rule);
                change.differences.push(difference(describe_rule(rule), "none".to_owned()));
                change.risks.push(format!("deletes the ACL of {name}: {}", describe_rule(rule)));
                spec = spec.without_rule(rule.clone());
            }
        }
        for rule in
            wanted.iter().filter(|rule| copies.iter().any(|(_, on)| !on.rules.contains(rule)))
        {
            change.differences.push(difference("none".to_owned(), describe_rule(rule)));
            spec = spec.rule(rule.clone());
        }
    }
    if !change.differences.is_empty() {
        change.steps.push(Step::UpdateUser(spec));
    }
    change
}

fn show_size(bytes: u64) -> String {
    if bytes == 0 { "none".to_owned() } else { ByteSize(bytes).show() }
}
