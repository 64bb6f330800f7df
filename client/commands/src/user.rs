//! `user` and `acl`.

use ringmq::access::{AccessKey, Action, Rule, User, UserSpec};
use ringmq::{Admin, ErrorKind};
use ringmq_args::{AclVerb, Global, KeyVerb, NewRule, UserChange, UserVerb, Verb, YesNo};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Column};
use serde::Serialize;

use super::admin;
use crate::password;

pub(super) async fn run(verb: &UserVerb, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    match verb {
        UserVerb::Ls { prefix } => show(&admin.users(prefix).await?, global),
        UserVerb::Describe { name } => {
            let user = match name {
                Some(name) => find_or_own(name, &admin).await?,
                None => admin.own_user().await?,
            };
            if global.output == output::Form::Json {
                let name = &user.name;
                let rules = user.rules.iter().enumerate().map(|(at, rule)| row(name, at, rule));
                let mut description = serde_json::json!(user_row(&user));
                description["rules"] = serde_json::json!(rules.collect::<Vec<_>>());
                return output::json("user", &description);
            }
            show(std::slice::from_ref(&user), global)?;
            show_limits(&user, global)?;
            if !user.rules.is_empty() {
                output::print("\n")?;
                show_rules(&[user], global)?;
            }
            Ok(())
        }
        UserVerb::Password { new_password_file } => {
            let name = global.user.clone().unwrap_or_else(|| "your user".to_owned());
            admin.change_password(&password::new(&name, new_password_file.as_deref())?).await?;
            say(global, &format!("changed the password of {name}"));
            Ok(())
        }
        UserVerb::Create(args) => create(args, &admin, global).await,
        UserVerb::Alter(args) => alter(args, &admin, global).await,
        UserVerb::Rm { name } => {
            let user = find(name, &admin).await?;
            let rules = output::count(user.rules.len() as u64, "ACL");
            let effect = format!("deletes user {name} with {rules}, and ends its connections");
            confirm::destructive(&effect, global.yes)?;
            admin.delete_user(name).await?;
            say(global, &format!("deleted {name}"));
            Ok(())
        }
        UserVerb::Key(verb) => run_key(verb, &admin, global).await,
    }
}

async fn run_key(verb: &KeyVerb, admin: &Admin, global: &Global) -> Result<(), Failure> {
    match verb {
        KeyVerb::Ls { user } => {
            const COLUMNS: &[Column<KeyRow>] =
                &[Column::text("ACCESS KEY", |row: &KeyRow| row.access_key.clone())];
            let keys = find(user, admin).await?.access_keys;
            let rows: Vec<_> = keys.into_iter().map(|access_key| KeyRow { access_key }).collect();
            output::list(global.output, "access_keys", &rows, COLUMNS)
        }
        KeyVerb::Create { user, from_file } => {
            let key = match from_file {
                Some(path) => password::access_key(path)?,
                None => AccessKey::generate(),
            };
            admin.create_access_key(user, &key).await?;
            if from_file.is_some() {
                say(global, &format!("{user} has the access key {}", key.name()));
                return Ok(());
            }
            const COLUMNS: &[Column<NewKeyRow>] = &[
                Column::text("ACCESS KEY", |row: &NewKeyRow| row.access_key.clone()),
                Column::text("SECRET", |row: &NewKeyRow| row.secret.clone()),
            ];
            let (access_key, secret) = (key.name().to_owned(), key.secret().to_owned());
            output::list(global.output, "access_keys", &[NewKeyRow { access_key, secret }], COLUMNS)
        }
        KeyVerb::Rm { user, access_key } => {
            let effect = format!(
                "revokes the access key {access_key} of {user} for all clients that use it"
            );
            confirm::destructive(&effect, global.yes)?;
            admin.delete_access_key(user, access_key).await?;
            say(global, &format!("deleted {access_key}"));
            Ok(())
        }
    }
}

#[derive(Serialize)]
struct KeyRow {
    access_key: String,
}

#[derive(Serialize)]
struct NewKeyRow {
    access_key: String,
    secret: String,
}

pub(super) async fn run_acl(verb: &AclVerb, global: &Global) -> Result<(), Failure> {
    let admin = admin(global).await?;
    match verb {
        AclVerb::Ls { user: None } => match admin.users("").await {
            Err(error) if error.kind() == ErrorKind::Denied => {
                show_rules(&[admin.own_user().await.map_err(|_| error)?], global)
            }
            users => show_rules(&users?, global),
        },
        AclVerb::Ls { user: Some(user) } => show_rules(&[find_or_own(user, &admin).await?], global),
        AclVerb::Create(args) => {
            let mut user = find(&args.user, &admin).await?;
            let rule = new_rule(args)?;
            // Also if the user has the rule: an offline broker may know of its removal.
            admin.update_user(UserSpec::new(&*args.user).rule(rule.clone())).await?;
            if user.rules.contains(&rule) {
                say(global, &format!("{} already has this ACL", args.user));
            } else {
                user.rules.push(rule);
            }
            show_rules(&[user], global)
        }
        AclVerb::Rm { user: name, rule } => {
            let mut user = find(name, &admin).await?;
            let Some(at) = rule.checked_sub(1).filter(|at| *at < user.rules.len()) else {
                let advice = format!("`ringmq acl ls {name}` shows the numbers of its ACLs");
                return Err(Failure::not_found(format!("user {name} has no ACL {rule}"), advice));
            };
            let RuleRow { effect, actions, resource, name: of, .. } =
                row(name, at, &user.rules[at]);
            let effect = format!(
                "deletes the ACL of {name}: {effect} {} {resource} {of}",
                actions.join(",")
            );
            confirm::destructive(effect.trim_end(), global.yes)?;
            admin.update_user(UserSpec::new(name).without_rule(user.rules.remove(at))).await?;
            show_rules(&[user], global)
        }
    }
}

fn say(global: &Global, text: &str) {
    if !global.quiet {
        eprintln!("{text}");
    }
}

async fn find(name: &str, admin: &Admin) -> Result<User, Failure> {
    let users = admin.users(name).await?;
    users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        Failure::not_found(format!("there is no user {name}"), "`ringmq user ls` lists them")
    })
}

/// Users who are no administrator find themselves.
async fn find_or_own(name: &str, admin: &Admin) -> Result<User, Failure> {
    match find(name, admin).await {
        Err(failure) if failure.exit == Exit::Denied => {
            admin.own_user().await.ok().filter(|own| own.name == name).ok_or(failure)
        }
        found => found,
    }
}

async fn create(args: &UserChange, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let password = new_password(args)?;
    let is_administrator = args.administrator == Some(YesNo::Yes);
    let spec = UserSpec::new(&*args.name).password(password).administrator(is_administrator);
    admin.create_user(with_limits(spec, args)).await?;
    say(global, &format!("created {}", args.name));
    if !is_administrator {
        say(
            global,
            &format!("it has no permissions yet: `ringmq acl create {} --help`", args.name),
        );
    }
    Ok(())
}

/// Without a password, the user gets one that nobody knows.
fn new_password(args: &UserChange) -> Result<String, Failure> {
    if args.no_password {
        let random = ringmq_access::scram::random::<32>();
        return Ok(random.iter().map(|byte| format!("{byte:02x}")).collect());
    }
    password::new(&args.name, args.new_password_file.as_deref())
}

/// Options that were left out change nothing.
fn with_limits(mut spec: UserSpec, args: &UserChange) -> UserSpec {
    if let Some(most) = args.max_connections {
        spec = spec.max_connections(most);
    }
    if let Some(most) = args.max_bytes_in {
        spec = spec.max_bytes_in(most);
    }
    if let Some(most) = args.max_bytes_out {
        spec = spec.max_bytes_out(most);
    }
    if let Some(most) = args.max_topics {
        spec = spec.max_topics(most);
    }
    if let Some(most) = args.max_groups {
        spec = spec.max_groups(most);
    }
    if let Some(most) = args.max_stored_bytes {
        spec = spec.max_stored_bytes(most);
    }
    if let Some(most) = args.max_delayed {
        spec = spec.max_delayed(u64::from(most));
    }
    spec
}

async fn alter(args: &UserChange, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let user = find(&args.name, admin).await.map_err(|mut failure| {
        if failure.exit == Exit::Denied && (args.new_password || args.new_password_file.is_some()) {
            failure.advice = "`ringmq user password` changes your own password".to_owned();
        }
        failure
    })?;
    let mut spec = with_limits(UserSpec::new(user.name), args);
    if let Some(administrator) = args.administrator {
        spec = spec.administrator(administrator == YesNo::Yes);
    }
    if args.new_password || args.new_password_file.is_some() || args.no_password {
        spec = spec.password(new_password(args)?);
    }
    admin.update_user(spec).await.map_err(|error| {
        let is_refused = error.kind() == ErrorKind::Invalid;
        let mut failure = Failure::from(error);
        if is_refused {
            failure.advice = "`ringmq user ls` shows who is an administrator".to_owned();
        }
        failure
    })?;
    say(global, &format!("changed {}", args.name));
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

fn show(users: &[User], global: &Global) -> Result<(), Failure> {
    const COLUMNS: &[Column<UserRow>] = &[
        Column::text("USER", |row: &UserRow| row.name.clone()),
        Column::text("ADMINISTRATOR", |row: &UserRow| {
            if row.administrator { "yes" } else { "no" }.to_owned()
        }),
        Column::number("ACLS", |row: &UserRow| row.rules.to_string()),
        Column::number("CONNECTIONS MAX", |row: &UserRow| {
            row.max_connections.map_or_else(|| "-".to_owned(), |most| most.to_string())
        }),
        Column::number("IN MAX", |row: &UserRow| rate(row.max_bytes_in)),
        Column::number("OUT MAX", |row: &UserRow| rate(row.max_bytes_out)),
    ];
    let rows: Vec<UserRow> = users.iter().map(user_row).collect();
    output::list(global.output, "users", &rows, COLUMNS)
}

/// Shows the limits on what a user holds, if it has any.
fn show_limits(user: &User, global: &Global) -> Result<(), Failure> {
    fn count(most: Option<impl ToString>) -> String {
        most.map_or_else(|| "-".to_owned(), |most| most.to_string())
    }
    const COLUMNS: &[Column<UserRow>] = &[
        Column::number("TOPICS MAX", |row: &UserRow| count(row.max_topics)),
        Column::number("GROUPS MAX", |row: &UserRow| count(row.max_groups)),
        Column::number("STORED MAX", |row: &UserRow| {
            count(row.max_stored_bytes.map(output::bytes))
        }),
        Column::number("DELAYED MAX", |row: &UserRow| count(row.max_delayed)),
    ];
    let counts = user.max_topics.or(user.max_groups);
    if counts.is_none() && user.max_stored_bytes.or(user.max_delayed).is_none() {
        return Ok(());
    }
    output::print("\n")?;
    output::list(global.output, "users", &[user_row(user)], COLUMNS)
}

/// A limit of bytes a second.
fn rate(most: Option<u64>) -> String {
    most.map_or_else(|| "-".to_owned(), |most| format!("{}/s", output::bytes(most)))
}

#[derive(Serialize)]
struct RuleRow {
    user: String,
    rule: usize,
    effect: &'static str,
    actions: Vec<&'static str>,
    resource: &'static str,
    name: String,
    networks: Vec<String>,
}

fn row(user: &str, at: usize, rule: &Rule) -> RuleRow {
    RuleRow {
        user: user.to_owned(),
        rule: at + 1,
        effect: if rule.denies() { "deny" } else { "allow" },
        actions: rule.actions().map(|action| action.name()).collect(),
        resource: rule.resource(),
        name: rule.pattern(),
        networks: rule.networks(),
    }
}

fn show_rules(users: &[User], global: &Global) -> Result<(), Failure> {
    const COLUMNS: &[Column<RuleRow>] = &[
        Column::text("USER", |row: &RuleRow| row.user.clone()),
        Column::number("ACL", |row: &RuleRow| row.rule.to_string()),
        Column::text("EFFECT", |row: &RuleRow| row.effect.to_owned()),
        Column::text("ACTIONS", |row: &RuleRow| row.actions.join(",")),
        Column::text("RESOURCE", |row: &RuleRow| row.resource.to_owned()),
        Column::text("NAME", |row: &RuleRow| or_dash(&row.name)),
        Column::text("FROM", |row: &RuleRow| or_dash(&row.networks.join(","))),
    ];
    let rows = |user: &User| -> Vec<RuleRow> {
        user.rules.iter().enumerate().map(|(at, rule)| row(&user.name, at, rule)).collect()
    };
    let rows: Vec<RuleRow> = users.iter().flat_map(rows).collect();
    output::list(global.output, "rules", &rows, COLUMNS)
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

fn new_rule(args: &NewRule) -> Result<Rule, Failure> {
    let actions = |verbs: &[Verb]| {
        let of = |verb: &Verb| match verb {
            Verb::All if args.mqtt_topic.is_some() => vec![Action::Publish, Action::Subscribe],
            verb => verb.actions(),
        };
        verbs.iter().flat_map(of).collect::<Vec<_>>()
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
