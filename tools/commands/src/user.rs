//! `user` and `acl`: manage users, their access keys and their ACL rules.

use ringmq::access::{AccessKey, Action, Rule, User, UserSpec};
use ringmq::{Admin, ErrorKind};
use ringmq_args::{
    AccessKeyVerb, AclActionArg, AclCreateArgs, AclVerb, GlobalOptions, UserCreateOrAlterArgs,
    UserVerb, YesNo,
};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, value_or_dash};
use serde::Serialize;

use super::connect_admin;
use crate::password;

pub(super) async fn run(verb: &UserVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    match verb {
        UserVerb::Ls { prefix } => show_users(&admin.users(prefix).await?, global),
        UserVerb::Describe { name } => {
            let user = match name {
                Some(name) => find_user_or_self(name, &admin).await?,
                None => admin.own_user().await?,
            };
            if global.output == output::OutputFormat::Json {
                let name = &user.name;
                let rules = user
                    .rules
                    .iter()
                    .enumerate()
                    .map(|(index, rule)| acl_rule_row(name, index, rule));
                let mut description = serde_json::json!(user_row(&user));
                description["rules"] = serde_json::json!(rules.collect::<Vec<_>>());
                return output::json("user", &description);
            }
            show_users(std::slice::from_ref(&user), global)?;
            show_quotas(&user, global)?;
            if !user.rules.is_empty() {
                output::print("\n")?;
                show_rules(&[user], global)?;
            }
            Ok(())
        }
        UserVerb::Password { new_password_file } => {
            let name = global.user.clone().unwrap_or_else(|| "your user".to_owned());
            admin
                .change_password(&password::new_password(&name, new_password_file.as_deref())?)
                .await?;
            global.print_status(format!("changed the password of {name}"));
            Ok(())
        }
        UserVerb::Create(args) => create(args, &admin, global).await,
        UserVerb::Alter(args) => alter(args, &admin, global).await,
        UserVerb::Rm { name } => {
            let user = find_user(name, &admin).await?;
            let rules = output::count(user.rules.len() as u64, "ACL");
            let effect = format!("deletes user {name} with {rules}, and ends its connections");
            confirm::require_confirmation(&effect, global.yes)?;
            admin.delete_user(name).await?;
            global.print_status(format!("deleted {name}"));
            Ok(())
        }
        UserVerb::Key(verb) => run_access_key_command(verb, &admin, global).await,
    }
}

async fn run_access_key_command(
    verb: &AccessKeyVerb,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    match verb {
        AccessKeyVerb::Ls { user } => {
            const COLUMNS: &[ListColumn<AccessKeyRow>] =
                &[ListColumn::text("ACCESS KEY", |row: &AccessKeyRow| row.access_key.clone())];
            let keys = find_user(user, admin).await?.access_keys;
            let rows: Vec<_> =
                keys.into_iter().map(|access_key| AccessKeyRow { access_key }).collect();
            output::list(global.output, "access_keys", &rows, COLUMNS)
        }
        AccessKeyVerb::Create { user, from_file } => {
            let key = match from_file {
                Some(path) => password::read_access_key(path)?,
                None => AccessKey::generate(),
            };
            admin.create_access_key(user, &key).await?;
            if from_file.is_some() {
                global.print_status(format!("{user} has the access key {}", key.name()));
                return Ok(());
            }
            const COLUMNS: &[ListColumn<NewAccessKeyRow>] = &[
                ListColumn::text("ACCESS KEY", |row: &NewAccessKeyRow| row.access_key.clone()),
                ListColumn::text("SECRET", |row: &NewAccessKeyRow| row.secret.clone()),
            ];
            let access_key = key.name().to_owned();
            let secret = key.secret().to_owned();
            output::list(
                global.output,
                "access_keys",
                &[NewAccessKeyRow { access_key, secret }],
                COLUMNS,
            )
        }
        AccessKeyVerb::Rm { user, access_key } => {
            let effect = format!(
                "revokes the access key {access_key} of {user} for all clients that use it"
            );
            confirm::require_confirmation(&effect, global.yes)?;
            admin.delete_access_key(user, access_key).await?;
            global.print_status(format!("deleted {access_key}"));
            Ok(())
        }
    }
}

#[derive(Serialize)]
struct AccessKeyRow {
    access_key: String,
}

#[derive(Serialize)]
struct NewAccessKeyRow {
    access_key: String,
    secret: String,
}

pub(super) async fn run_acl(verb: &AclVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    match verb {
        AclVerb::Ls { user: None } => match admin.users("").await {
            Err(error) if error.kind() == ErrorKind::Denied => {
                show_rules(&[admin.own_user().await.map_err(|_| error)?], global)
            }
            users => show_rules(&users?, global),
        },
        AclVerb::Ls { user: Some(user) } => {
            show_rules(&[find_user_or_self(user, &admin).await?], global)
        }
        AclVerb::Create(args) => {
            let mut user = find_user(&args.user, &admin).await?;
            let rule = rule_from_args(args)?;
            // Sent even if the user already has the rule: an offline broker may know of its
            // removal.
            admin.update_user(UserSpec::new(&*args.user).rule(rule.clone())).await?;
            if user.rules.contains(&rule) {
                global.print_status(format!("{} already has this ACL", args.user));
            } else {
                user.rules.push(rule);
            }
            show_rules(&[user], global)
        }
        AclVerb::Rm { user: name, rule } => {
            let mut user = find_user(name, &admin).await?;
            let Some(index) = rule.checked_sub(1).filter(|index| *index < user.rules.len()) else {
                let advice = format!("`ringmq acl ls {name}` shows the numbers of its ACLs");
                return Err(CommandError::not_found(
                    format!("user {name} has no ACL {rule}"),
                    advice,
                ));
            };
            let effect =
                format!("deletes the ACL of {name}: {}", describe_rule(&user.rules[index]));
            confirm::require_confirmation(&effect, global.yes)?;
            admin.update_user(UserSpec::new(name).without_rule(user.rules.remove(index))).await?;
            show_rules(&[user], global)
        }
    }
}

async fn find_user(name: &str, admin: &Admin) -> Result<User, CommandError> {
    let users = admin.users(name).await?;
    users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        CommandError::not_found(format!("there is no user {name}"), "`ringmq user ls` lists them")
    })
}

/// Finds a user. A non-administrator, who may not list users, can still find their own.
async fn find_user_or_self(name: &str, admin: &Admin) -> Result<User, CommandError> {
    match find_user(name, admin).await {
        Err(failure) if failure.exit == CommandExit::Denied => {
            admin.own_user().await.ok().filter(|own| own.name == name).ok_or(failure)
        }
        found => found,
    }
}

async fn create(
    args: &UserCreateOrAlterArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    admin.create_user(new_user_spec(args)?).await?;
    global.print_status(format!("created {}", args.name));
    if args.administrator != Some(YesNo::Yes) {
        global.print_status(format!(
            "it has no permissions yet: `ringmq acl create {} --help`",
            args.name
        ));
    }
    Ok(())
}

/// A new user with its password, and without ACLs.
pub(crate) fn new_user_spec(args: &UserCreateOrAlterArgs) -> Result<UserSpec, CommandError> {
    let spec = UserSpec::new(&*args.name).password(read_or_generate_password(args)?);
    Ok(with_quotas(spec.administrator(args.administrator == Some(YesNo::Yes)), args))
}

/// Reads the new password. With `--no-password`, the user gets a random one that nobody knows.
fn read_or_generate_password(args: &UserCreateOrAlterArgs) -> Result<String, CommandError> {
    if args.no_password {
        return Ok(ringmq_access::scram::random_hex::<32>());
    }
    password::new_password(&args.name, args.new_password_file.as_deref())
}

/// Applies the quota options to `spec`. Omitted ones change nothing.
pub(crate) fn with_quotas(mut spec: UserSpec, args: &UserCreateOrAlterArgs) -> UserSpec {
    if let Some(max) = args.max_connections {
        spec = spec.max_connections(max);
    }
    if let Some(max) = args.max_bytes_in {
        spec = spec.max_bytes_in(max);
    }
    if let Some(max) = args.max_bytes_out {
        spec = spec.max_bytes_out(max);
    }
    if let Some(max) = args.max_topics {
        spec = spec.max_topics(max);
    }
    if let Some(max) = args.max_groups {
        spec = spec.max_groups(max);
    }
    if let Some(max) = args.max_stored_bytes {
        spec = spec.max_stored_bytes(max);
    }
    if let Some(max) = args.max_delayed {
        spec = spec.max_delayed(u64::from(max));
    }
    spec
}

async fn alter(
    args: &UserCreateOrAlterArgs,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let user = find_user(&args.name, admin).await.map_err(|mut failure| {
        if failure.exit == CommandExit::Denied
            && (args.new_password || args.new_password_file.is_some())
        {
            failure.advice = "`ringmq user password` changes your own password".to_owned();
        }
        failure
    })?;
    let mut spec = with_quotas(UserSpec::new(user.name), args);
    if let Some(administrator) = args.administrator {
        spec = spec.administrator(administrator == YesNo::Yes);
    }
    if args.new_password || args.new_password_file.is_some() || args.no_password {
        spec = spec.password(read_or_generate_password(args)?);
    }
    admin.update_user(spec).await.map_err(|error| {
        let is_rejected = error.kind() == ErrorKind::Invalid;
        let mut failure = CommandError::from(error);
        if is_rejected {
            failure.advice = "`ringmq user ls` shows who is an administrator".to_owned();
        }
        failure
    })?;
    global.print_status(format!("changed {}", args.name));
    Ok(())
}

#[derive(Serialize)]
struct UserRow {
    name: String,
    administrator: bool,
    rules: usize,
    /// Limits for each broker; `null`: there is none.
    max_connections: Option<u32>,
    max_bytes_in: Option<u64>,
    max_bytes_out: Option<u64>,
    max_topics: Option<u32>,
    max_groups: Option<u32>,
    max_stored_bytes: Option<u64>,
    max_delayed: Option<u64>,
}

fn user_row(user: &User) -> UserRow {
    UserRow {
        name: user.name.clone(),
        administrator: user.is_administrator,
        rules: user.rules.len(),
        max_connections: user.max_connections,
        max_bytes_in: user.max_bytes_in,
        max_bytes_out: user.max_bytes_out,
        max_topics: user.max_topics,
        max_groups: user.max_groups,
        max_stored_bytes: user.max_stored_bytes,
        max_delayed: user.max_delayed,
    }
}

fn show_users(users: &[User], global: &GlobalOptions) -> Result<(), CommandError> {
    const COLUMNS: &[ListColumn<UserRow>] = &[
        ListColumn::text("USER", |row: &UserRow| row.name.clone()),
        ListColumn::text("ADMINISTRATOR", |row: &UserRow| {
            if row.administrator { "yes" } else { "no" }.to_owned()
        }),
        ListColumn::number("ACLS", |row: &UserRow| row.rules.to_string()),
        ListColumn::number("CONNECTIONS MAX", |row: &UserRow| value_or_dash(row.max_connections)),
        ListColumn::number("IN MAX", |row: &UserRow| format_rate_limit(row.max_bytes_in)),
        ListColumn::number("OUT MAX", |row: &UserRow| format_rate_limit(row.max_bytes_out)),
    ];
    let rows: Vec<UserRow> = users.iter().map(user_row).collect();
    output::list(global.output, "users", &rows, COLUMNS)
}

/// Shows a user's quotas on topics, groups, storage and delayed messages, if it has any.
fn show_quotas(user: &User, global: &GlobalOptions) -> Result<(), CommandError> {
    const COLUMNS: &[ListColumn<UserRow>] = &[
        ListColumn::number("TOPICS MAX", |row: &UserRow| value_or_dash(row.max_topics)),
        ListColumn::number("GROUPS MAX", |row: &UserRow| value_or_dash(row.max_groups)),
        ListColumn::number("STORED MAX", |row: &UserRow| {
            value_or_dash(row.max_stored_bytes.map(output::bytes))
        }),
        ListColumn::number("DELAYED MAX", |row: &UserRow| value_or_dash(row.max_delayed)),
    ];
    let counts = user.max_topics.or(user.max_groups);
    if counts.is_none() && user.max_stored_bytes.or(user.max_delayed).is_none() {
        return Ok(());
    }
    output::print("\n")?;
    output::list(global.output, "users", &[user_row(user)], COLUMNS)
}

/// Formats a limit in bytes per second.
fn format_rate_limit(max: Option<u64>) -> String {
    value_or_dash(max.map(|max| format!("{}/s", output::bytes(max))))
}

#[derive(Serialize)]
struct AclRuleRow {
    user: String,
    rule: usize,
    effect: &'static str,
    actions: Vec<&'static str>,
    resource: &'static str,
    name: String,
    networks: Vec<String>,
}

fn acl_rule_row(user: &str, index: usize, rule: &Rule) -> AclRuleRow {
    AclRuleRow {
        user: user.to_owned(),
        rule: index + 1,
        effect: if rule.denies() { "deny" } else { "allow" },
        actions: rule.actions().map(|action| action.name()).collect(),
        resource: rule.resource(),
        name: rule.pattern(),
        networks: rule.networks(),
    }
}

/// A rule in one line, as in `allow publish topic orders from 10.0.0.0/8`.
pub(crate) fn describe_rule(rule: &Rule) -> String {
    let AclRuleRow { effect, actions, resource, name, networks, .. } = acl_rule_row("", 0, rule);
    let text = format!("{effect} {} {resource} {name}", actions.join(","));
    let from = if networks.is_empty() { "" } else { " from " };
    format!("{}{from}{}", text.trim_end(), networks.join(","))
}

fn show_rules(users: &[User], global: &GlobalOptions) -> Result<(), CommandError> {
    const COLUMNS: &[ListColumn<AclRuleRow>] = &[
        ListColumn::text("USER", |row: &AclRuleRow| row.user.clone()),
        ListColumn::number("ACL", |row: &AclRuleRow| row.rule.to_string()),
        ListColumn::text("EFFECT", |row: &AclRuleRow| row.effect.to_owned()),
        ListColumn::text("ACTIONS", |row: &AclRuleRow| row.actions.join(",")),
        ListColumn::text("RESOURCE", |row: &AclRuleRow| row.resource.to_owned()),
        ListColumn::text("NAME", |row: &AclRuleRow| value_or_dash(Some(&row.name))),
        ListColumn::text("FROM", |row: &AclRuleRow| value_or_dash(Some(row.networks.join(",")))),
    ];
    let rows = |user: &User| -> Vec<AclRuleRow> {
        user.rules
            .iter()
            .enumerate()
            .map(|(index, rule)| acl_rule_row(&user.name, index, rule))
            .collect()
    };
    let rows: Vec<AclRuleRow> = users.iter().flat_map(rows).collect();
    output::list(global.output, "rules", &rows, COLUMNS)
}

pub(crate) fn rule_from_args(args: &AclCreateArgs) -> Result<Rule, CommandError> {
    let actions = |verbs: &[AclActionArg]| {
        let expand = |verb: &AclActionArg| match verb {
            AclActionArg::All if args.mqtt_topic.is_some() => {
                vec![Action::Publish, Action::Subscribe]
            }
            verb => verb.actions(),
        };
        verbs.iter().flat_map(expand).collect::<Vec<_>>()
    };
    let mut rule = if args.deny.is_empty() {
        Rule::allow(actions(&args.allow))
    } else {
        Rule::deny(actions(&args.deny))
    };
    if let Some(topic) = &args.topic {
        rule = rule.topics(topic);
    } else if let Some(group) = &args.group {
        rule = rule.groups(group);
    } else if let Some(filter) = &args.mqtt_topic {
        rule = rule.mqtt_topics(filter);
    }
    for network in &args.from {
        rule = rule.from_network(network)?;
    }
    Ok(rule)
}
