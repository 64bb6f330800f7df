//! Pages with one table: delayed messages, open transactions, connected clients.

use super::groups::Pager;
use super::{Context, Frame, Result, Shown, shown};
use crate::table::{Cell, ROWS, Table};
use crate::text;
use askama::Template;
use ringmq::ConnectedClient;
use std::collections::BTreeSet;
use std::time::SystemTime;

/// Most delayed messages and transactions that the pages list. Brokers read each from the log.
const LISTED_MAX: usize = 10 * ROWS;

#[derive(Template)]
#[template(path = "table-page.html")]
struct Page {
    f: Frame,
    summary: String,
    table: Table,
    pager: Pager,
    /// Where the page belongs: a path from the first page.
    crumb: Option<String>,
    /// A path from the first page, and what it does.
    action: Option<(&'static str, &'static str)>,
}

/// A page with one table.
pub(super) fn page(
    f: Frame,
    summary: String,
    table: Table,
    pager: Pager,
    action: Option<(&'static str, &'static str)>,
) -> Result<Shown> {
    shown(&Page { f, summary, table, pager, crumb: None, action })
}

/// A page with one table that belongs to another page.
pub(crate) fn listed_page(
    f: Frame,
    summary: String,
    table: Table,
    crumb: Option<&str>,
) -> Result<Shown> {
    let crumb = crumb.map(str::to_owned);
    shown(&Page { f, summary, table, pager: Pager::default(), crumb, action: None })
}

pub(super) async fn messages(context: &Context<'_>) -> Result<Shown> {
    let mut pending = context.admin()?.pending_messages(None, LISTED_MAX).await?;
    let pager = Pager::cut(context, &mut pending.messages);
    let heads = [
        ("Due in", "n"),
        ("Due at", "n min"),
        ("Topic", ""),
        ("Queue", "opt"),
        ("Message", ""),
        ("Size", "n opt"),
    ];
    let mut table = Table::new("delayed", &heads);
    for message in &pending.messages {
        let handle = &message.handle;
        let due = handle.deliver_at();
        let left = due.duration_since(SystemTime::now()).unwrap_or_default();
        let queue = handle.queue();
        let id = Cell {
            link: context.visitor.may_change.then(|| {
                let handle = text::encoded(&handle.to_string());
                format!("{}delayed/recall?handle={handle}", context.ask.root)
            }),
            ..Cell::from(handle.message_id().to_string())
        };
        let cells = vec![
            text::age(left).into(),
            text::time(due).into(),
            Cell::link(&*queue.topic, context.link("topics", &queue.topic)),
            Cell::quiet(format!("{}/{}", queue.broker, queue.id)),
            id.tone("mono"),
            text::bytes(message.stored_bytes as u64).into(),
        ];
        table.push(handle.message_id().to_string(), cells);
    }
    table.empty = "No delayed messages are pending.".to_owned();
    let summary = match pending.total {
        0 => String::new(),
        total => {
            format!("{} pending, in order of delivery time.", text::counted(total, "message"))
        }
    };
    let f = context.frame("Delayed", "timer ls");
    page(f, summary, table, pager, None)
}

pub(super) async fn transactions(context: &Context<'_>) -> Result<Shown> {
    let mut open = context.admin()?.open_transactions(LISTED_MAX).await?;
    let summary = match open.len() {
        LISTED_MAX => format!("The oldest {}.", text::count(LISTED_MAX as u64)),
        _ => String::new(),
    };
    let pager = Pager::cut(context, &mut open);
    let heads = [
        ("Open for", "n"),
        ("Topic", ""),
        ("Producer", ""),
        ("Check-backs", "n min"),
        ("Transaction", "opt"),
        ("State", ""),
    ];
    let mut table = Table::new("transactions", &heads);
    for one in &open {
        let id = one.id.to_string();
        let link = format!("{}transactions/open?id={}", context.ask.root, text::encoded(&id));
        let state = match one.is_given_up {
            true => Cell::from("unresolved").tone("warn"),
            false => Cell::quiet("open"),
        };
        let cells = vec![
            text::age(one.begun_at.elapsed().unwrap_or_default()).into(),
            Cell::link(&*one.queue.topic, context.link("topics", &one.queue.topic)),
            Cell::from(&*one.producer_group),
            text::count(one.checks.into()).into(),
            Cell::link(&*id, link).tone("mono"),
            state,
        ];
        table.push(id, cells);
    }
    table.empty = "No transaction is open.".to_owned();
    let f = context.frame("Transactions", "tx ls");
    page(f, summary, table, pager, None)
}

pub(super) async fn clients(context: &Context<'_>) -> Result<Shown> {
    let mut clients = context.admin()?.clients().await?;
    clients.sort_by(|a, b| a.name.cmp(&b.name).then_with(|| a.id.cmp(&b.id)));
    let summary = match clients.len() {
        0 => String::new(),
        count => format!("{} connected.", text::counted(count as u64, "client")),
    };
    let pager = Pager::cut(context, &mut clients);
    let heads = [
        ("Client", ""),
        ("Address", "opt"),
        ("Library", "min"),
        ("Consumes", ""),
        ("Producer groups", "opt"),
        ("Connected", "n min"),
    ];
    let mut table = Table::new("clients", &heads);
    for (at, client) in clients.iter().enumerate() {
        let cells = vec![
            Cell::from(&*client.name),
            Cell::quiet(addresses(client)),
            Cell::quiet(library(client)),
            listed(consumed(client)).into(),
            listed(client.producer_groups.iter().cloned()).into(),
            text::age(client.connected).into(),
        ];
        table.push(client.id.clone().unwrap_or_else(|| format!("{}-{at}", client.name)), cells);
    }
    table.empty = "No client is connected.".to_owned();
    page(context.frame("Clients", "cluster clients"), summary, table, pager, None)
}

fn consumed(client: &ConnectedClient) -> BTreeSet<String> {
    let name = |subscription: &ringmq::ClientSubscription| match &subscription.group {
        Some(group) => format!("{} as {group}", subscription.topic),
        None => subscription.topic.clone(),
    };
    client.subscriptions.iter().map(name).collect()
}

pub(super) fn addresses(client: &ConnectedClient) -> String {
    let hosts = client.addresses.iter().map(|address| address.ip().to_string());
    listed(hosts.collect::<BTreeSet<String>>())
}

pub(super) fn library(client: &ConnectedClient) -> String {
    match (&client.language, &client.version) {
        (Some(language), Some(version)) => format!("{language} {version}"),
        (language, version) => {
            language.as_ref().or(version.as_ref()).cloned().unwrap_or_else(|| "–".to_owned())
        }
    }
}

/// The first names of a list, and how many follow.
pub(super) fn listed(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect();
    match names.as_slice() {
        [] => "–".to_owned(),
        [a] => a.clone(),
        [a, b] => format!("{a}, {b}"),
        [a, more @ ..] => format!("{a} + {}", more.len()),
    }
}
