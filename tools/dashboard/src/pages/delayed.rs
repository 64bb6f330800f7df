//! Pages with one table: delayed messages, open transactions, connected clients.

use super::groups::Pager;
use super::{PageContext, PageLayout, PageResponse, Result, page_response};
use crate::table::{HtmlCell, HtmlTable, ROWS_PER_PAGE};
use crate::text;
use askama::Template;
use ringmq::ConnectedClient;
use std::collections::BTreeSet;
use std::time::SystemTime;

/// Maximum number of delayed messages and transactions that the pages list. Brokers read each from
/// the log.
const LISTED_MAX: usize = 10 * ROWS_PER_PAGE;

#[derive(Template)]
#[template(path = "table-page.html")]
struct TablePage {
    f: PageLayout,
    summary: String,
    table: HtmlTable,
    pager: Pager,
    /// Breadcrumb: the path of the parent page, relative to the root.
    crumb: Option<String>,
    /// An action link: its path relative to the root, and its label.
    action: Option<(&'static str, &'static str)>,
}

/// A page with one table.
pub(super) fn table_page(
    f: PageLayout,
    summary: String,
    table: HtmlTable,
    pager: Pager,
    action: Option<(&'static str, &'static str)>,
) -> Result<PageResponse> {
    page_response(&TablePage { f, summary, table, pager, crumb: None, action })
}

/// A page with one table that belongs to another page.
pub(crate) fn table_subpage(
    f: PageLayout,
    summary: String,
    table: HtmlTable,
    crumb: Option<&str>,
) -> Result<PageResponse> {
    let crumb = crumb.map(str::to_owned);
    page_response(&TablePage { f, summary, table, pager: Pager::default(), crumb, action: None })
}

pub(super) async fn show_delayed_messages(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut pending = context.admin()?.pending_messages(None, LISTED_MAX).await?;
    let pager = Pager::paginate(context, &mut pending.messages);
    let heads = [
        ("Due in", "n"),
        ("Due at", "n min"),
        ("Topic", ""),
        ("Queue", "opt"),
        ("Message", ""),
        ("Size", "n opt"),
    ];
    let mut table = HtmlTable::new("delayed", &heads);
    for message in &pending.messages {
        let handle = &message.handle;
        let due = handle.deliver_at();
        let left = due.duration_since(SystemTime::now()).unwrap_or_default();
        let queue = handle.queue();
        let id = HtmlCell {
            link: context.viewer.may_change.then(|| {
                let handle = text::url_encode(&handle.to_string());
                format!("{}delayed/recall?handle={handle}", context.request.root)
            }),
            ..HtmlCell::from(handle.message_id().to_string())
        };
        let cells = vec![
            text::age(left).into(),
            text::time(due).into(),
            HtmlCell::link(&*queue.topic, context.link("topics", &queue.topic)),
            HtmlCell::muted(format!("{}/{}", queue.broker, queue.id)),
            id.tone("mono"),
            text::bytes(message.stored_bytes as u64).into(),
        ];
        table.push(handle.message_id().to_string(), cells);
    }
    table.empty = "No delayed messages are pending.".to_owned();
    let summary = match pending.total {
        0 => String::new(),
        total => {
            format!("{} pending, in order of delivery time.", text::pluralize(total, "message"))
        }
    };
    let f = context.layout("Delayed", "timer ls");
    table_page(f, summary, table, pager, None)
}

pub(super) async fn show_transactions(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut open = context.admin()?.open_transactions(LISTED_MAX).await?;
    let summary = match open.len() {
        LISTED_MAX => format!("The oldest {}.", text::format_count(LISTED_MAX as u64)),
        _ => String::new(),
    };
    let pager = Pager::paginate(context, &mut open);
    let heads = [
        ("Open for", "n"),
        ("Topic", ""),
        ("Producer", ""),
        ("Check-backs", "n min"),
        ("Transaction", "opt"),
        ("State", ""),
    ];
    let mut table = HtmlTable::new("transactions", &heads);
    for transaction in &open {
        let id = transaction.id.to_string();
        let link =
            format!("{}transactions/open?id={}", context.request.root, text::url_encode(&id));
        let state = match transaction.is_given_up {
            true => HtmlCell::from("unresolved").tone("warn"),
            false => HtmlCell::muted("open"),
        };
        let cells = vec![
            text::age(transaction.begun_at.elapsed().unwrap_or_default()).into(),
            HtmlCell::link(
                &*transaction.queue.topic,
                context.link("topics", &transaction.queue.topic),
            ),
            HtmlCell::from(&*transaction.producer_group),
            text::format_count(transaction.checks.into()).into(),
            HtmlCell::link(&*id, link).tone("mono"),
            state,
        ];
        table.push(id, cells);
    }
    table.empty = "No transaction is open.".to_owned();
    let f = context.layout("Transactions", "tx ls");
    table_page(f, summary, table, pager, None)
}

pub(super) async fn show_clients(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut clients = context.admin()?.clients().await?;
    clients.sort_by(|a, b| a.name.cmp(&b.name).then_with(|| a.id.cmp(&b.id)));
    let summary = match clients.len() {
        0 => String::new(),
        count => format!("{} connected.", text::pluralize(count as u64, "client")),
    };
    let pager = Pager::paginate(context, &mut clients);
    let heads = [
        ("Client", ""),
        ("Address", "opt"),
        ("Library", "min"),
        ("Consumes", ""),
        ("Producer groups", "opt"),
        ("Connected", "n min"),
    ];
    let mut table = HtmlTable::new("clients", &heads);
    for (at, client) in clients.iter().enumerate() {
        let cells = vec![
            HtmlCell::from(&*client.name),
            HtmlCell::muted(client_addresses(client)),
            HtmlCell::muted(client_library(client)),
            abbreviate_list(subscription_labels(client)).into(),
            abbreviate_list(client.producer_groups.iter().cloned()).into(),
            text::age(client.connected).into(),
        ];
        table.push(client.id.clone().unwrap_or_else(|| format!("{}-{at}", client.name)), cells);
    }
    table.empty = "No client is connected.".to_owned();
    table_page(context.layout("Clients", "cluster clients"), summary, table, pager, None)
}

fn subscription_labels(client: &ConnectedClient) -> BTreeSet<String> {
    let name = |subscription: &ringmq::ClientSubscription| match &subscription.group {
        Some(group) => format!("{} as {group}", subscription.topic),
        None => subscription.topic.clone(),
    };
    client.subscriptions.iter().map(name).collect()
}

pub(super) fn client_addresses(client: &ConnectedClient) -> String {
    let hosts = client.addresses.iter().map(|address| address.ip().to_string());
    abbreviate_list(hosts.collect::<BTreeSet<String>>())
}

pub(super) fn client_library(client: &ConnectedClient) -> String {
    match (&client.language, &client.version) {
        (Some(language), Some(version)) => format!("{language} {version}"),
        (language, version) => {
            language.as_ref().or(version.as_ref()).cloned().unwrap_or_else(|| "–".to_owned())
        }
    }
}

/// The first names of a list, and how many follow.
pub(super) fn abbreviate_list(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect();
    match names.as_slice() {
        [] => "–".to_owned(),
        [a] => a.clone(),
        [a, b] => format!("{a}, {b}"),
        [a, more @ ..] => format!("{a} + {}", more.len()),
    }
}
