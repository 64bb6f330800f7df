//! Users, their rights, and their connections.

use super::groups::Pager;
use super::{Context, Result, Shown, Trouble, delayed, listed};
use crate::prose::Prose;
use crate::table::{Button, Cell, Table};
use crate::text;
use ringmq::access::{Rule, User};
use std::collections::HashMap;

/// Rules of a user that the list names.
const RULES: usize = 2;

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let admin = context.admin()?;
    let mut users = admin.users("").await?;
    // The page works without them.
    let mut connected: HashMap<String, Vec<String>> = HashMap::new();
    for client in admin.clients().await.unwrap_or_default() {
        if let Some(user) = client.user {
            connected.entry(user).or_default().push(client.name);
        }
    }
    let summary = match (users.len(), context.cluster.is_guarded) {
        (0, false) => "Access control is off: all clients have full access.".to_owned(),
        (_, false) => "Access control is off: clients are not authenticated yet.".to_owned(),
        (count, true) => {
            format!(
                "{}. Anything that no ACL allows is denied.",
                text::counted(count as u64, "user")
            )
        }
    };
    let pager = Pager::cut(context, &mut users);
    let heads = [("User", ""), ("Permissions", ""), ("Connected", "n"), ("Clients", "opt")];
    let mut table = Table::new("users", &heads);
    for user in &users {
        let name = Cell::link(&*user.name, context.link("access", &user.name));
        let mut programs = connected.remove(&user.name).unwrap_or_default();
        let count = programs.len() as u64;
        programs.sort();
        programs.dedup();
        table.push(
            &*user.name,
            vec![
                name,
                Cell::from(may_do(user)).tone("wide"),
                Cell::count(count),
                Cell::quiet(delayed::listed(programs)),
            ],
        );
    }
    let program = &context.app.config.command;
    table.empty = "No users yet.".to_owned();
    table.hint = Prose::advice(&format!(
        "`{program} user create ann --administrator yes` makes the first one."
    ));
    let action = ("new-user", "Create a user…");
    delayed::page(context.frame("Access", "user ls"), summary, table, pager, Some(action))
}

/// The rules of a user, on a dashboard that only reads.
pub(super) async fn user(context: &Context<'_>, name: &str) -> Result<Shown> {
    let users = context.admin()?.users(name).await?;
    let user = users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        Trouble::missing(format!("There is no user {name}"), "The Access page lists them.")
    })?;
    let f = context.frame(name, &format!("acl ls {}", text::quoted(name)));
    listed(f, may_do(&user), rules(context, &user, false), Some("access"))
}

fn may_do(user: &User) -> String {
    if user.is_administrator {
        return "everything".to_owned();
    }
    let named: Vec<String> = user.rules.iter().take(RULES).map(rule).collect();
    match user.rules.len().saturating_sub(RULES) {
        _ if named.is_empty() => "nothing".to_owned(),
        0 => named.join("; "),
        more => format!("{}; {more} more", named.join("; ")),
    }
}

/// A rule as people say it: `publish, subscribe topic orders-*`.
pub(crate) fn rule(rule: &Rule) -> String {
    let all = ringmq::access::Action::ALL.len();
    let actions: Vec<&str> = rule.actions().map(|action| action.name()).collect();
    let actions = if actions.len() == all { "all".to_owned() } else { actions.join(", ") };
    let denies = if rule.denies() { "deny " } else { "" };
    let mut text = format!("{denies}{actions} {} {}", rule.resource(), rule.pattern());
    text.truncate(text.trim_end().len());
    match rule.networks() {
        networks if networks.is_empty() => text,
        networks => format!("{text} from {}", networks.join(", ")),
    }
}

/// The rules of a user, each with a button that deletes it if the page can make changes.
pub(crate) fn rules(context: &Context<'_>, user: &User, may_change: bool) -> Table {
    let heads = [("ACL", ""), ("", "n")];
    let mut table = Table::new("rules", &heads);
    let mut rules: Vec<&Rule> = user.rules.iter().collect();
    table.pager = Pager::cut(context, &mut rules);
    for one in rules {
        let text = rule(one);
        let button =
            Button { form: "delete-rule", name: "rule", value: text.clone(), text: "Delete" };
        let tone = if one.denies() { "wide warn" } else { "wide" };
        let cells = vec![
            Cell::from(&*text).tone(tone),
            Cell { button: may_change.then_some(button), ..Cell::default() },
        ];
        table.push(text, cells);
    }
    table.empty = match user.is_administrator {
        true => "No ACLs. An administrator needs none.".to_owned(),
        false => "No ACLs yet: this user has no permissions.".to_owned(),
    };
    table
}
