//! The pages that show users, their ACLs and their connections.

use super::groups::Pager;
use super::{PageContext, PageError, PageResponse, Result, delayed, listed};
use crate::rich_text::RichText;
use crate::table::{HtmlCell, HtmlTable, SubmitButton};
use crate::text;
use ringmq::access::{Rule, User};
use std::collections::HashMap;

/// Number of ACL rules shown per user in the list.
const RULES_SHOWN: usize = 2;

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let admin = context.admin()?;
    let mut users = admin.users("").await?;
    // Ignore errors: the page works without the list of clients.
    let mut connected: HashMap<String, Vec<String>> = HashMap::new();
    for client in admin.clients().await.unwrap_or_default() {
        if let Some(user) = client.user {
            connected.entry(user).or_default().push(client.name);
        }
    }
    let summary = match (users.len(), context.cluster.has_access_control) {
        (0, false) => "Access control is off: all clients have full access.".to_owned(),
        (_, false) => "Access control is off: clients are not authenticated yet.".to_owned(),
        (count, true) => {
            format!(
                "{}. Anything that no ACL allows is denied.",
                text::pluralize(count as u64, "user")
            )
        }
    };
    let pager = Pager::paginate(context, &mut users);
    let heads = [("User", ""), ("Permissions", ""), ("Connected", "n"), ("Clients", "opt")];
    let mut table = HtmlTable::new("users", &heads);
    for user in &users {
        let name = HtmlCell::link(&*user.name, context.link("access", &user.name));
        let mut clients = connected.remove(&user.name).unwrap_or_default();
        let count = clients.len() as u64;
        clients.sort();
        clients.dedup();
        table.push(
            &*user.name,
            vec![
                name,
                HtmlCell::from(permission_summary(user)).tone("wide"),
                HtmlCell::count(count),
                HtmlCell::muted(delayed::abbreviate_list(clients)),
            ],
        );
    }
    let program = &context.app.config.command;
    table.empty = "No users yet.".to_owned();
    table.hint = RichText::with_commands(&format!(
        "`{program} user create ann --administrator yes` makes the first one."
    ));
    let action = ("new-user", "Create a user…");
    delayed::table_page(context.layout("Access", "user ls"), summary, table, pager, Some(action))
}

/// Shows a user's ACL rules on a read-only dashboard.
pub(super) async fn show_user(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let users = context.admin()?.users(name).await?;
    let user = users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        PageError::not_found(format!("There is no user {name}"), "The Access page lists them.")
    })?;
    let f = context.layout(name, &format!("acl ls {}", text::shell_quote(name)));
    listed(f, permission_summary(&user), acl_table(context, &user, false), Some("access"))
}

fn permission_summary(user: &User) -> String {
    if user.is_administrator {
        return "everything".to_owned();
    }
    let named: Vec<String> = user.rules.iter().take(RULES_SHOWN).map(format_rule).collect();
    match user.rules.len().saturating_sub(RULES_SHOWN) {
        _ if named.is_empty() => "nothing".to_owned(),
        0 => named.join("; "),
        more => format!("{}; {more} more", named.join("; ")),
    }
}

/// Formats an ACL rule: `publish, subscribe topic orders-*`.
pub(crate) fn format_rule(rule: &Rule) -> String {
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

/// A table of a user's ACL rules, with delete buttons if `may_change` is set.
pub(crate) fn acl_table(context: &PageContext<'_>, user: &User, may_change: bool) -> HtmlTable {
    let heads = [("ACL", ""), ("", "n")];
    let mut table = HtmlTable::new("rules", &heads);
    let mut rules: Vec<&Rule> = user.rules.iter().collect();
    table.pager = Pager::paginate(context, &mut rules);
    for acl in rules {
        let text = format_rule(acl);
        let button =
            SubmitButton { form: "delete-rule", name: "rule", value: text.clone(), text: "Delete" };
        let tone = if acl.denies() { "wide warn" } else { "wide" };
        let cells = vec![
            HtmlCell::from(&*text).tone(tone),
            HtmlCell { button: may_change.then_some(button), ..HtmlCell::default() },
        ];
        table.push(text, cells);
    }
    table.empty = match user.is_administrator {
        true => "No ACLs. An administrator needs none.".to_owned(),
        false => "No ACLs yet: this user has no permissions.".to_owned(),
    };
    table
}
