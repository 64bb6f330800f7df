//! Search for messages: by id, by key in all topics, or in one topic with the browser.

use super::browser::{self, Paging};
use super::records::{self, Summary};
use super::search::Search;
use super::{Context, Frame, Result, Shown, render, shown};
use crate::cluster::TopicRow;
use crate::limits::SearchLimits;
use crate::table::{ROWS, Table};
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, ErrorKind, KeyQuery, MessageRef};
use std::collections::BTreeSet;

pub(crate) use super::search::time;

const AT_ONCE: usize = 16;
/// The command of a page without a search.
const HELP: &str = "message find --help";

#[derive(Template)]
#[template(path = "messages.html")]
pub(super) struct Page {
    pub(super) f: Frame,
    pub(super) search: Search,
    /// What is wrong with the search.
    pub(super) trouble: String,
    pub(super) found: Option<Table>,
    /// What was not searched.
    pub(super) gaps: Vec<String>,
    pub(super) paging: Option<Paging>,
}

impl Page {
    pub(super) fn new(f: Frame, search: Search) -> Page {
        Page { f, search, trouble: String::new(), found: None, gaps: Vec::new(), paging: None }
    }

    /// The form again, so that it can be corrected.
    pub(super) fn refused(context: &Context<'_>, search: Search, trouble: String) -> Result<Shown> {
        let page = Page { trouble, ..Page::new(context.frame("Messages", HELP).still(), search) };
        Ok(Shown::Refused(StatusCode::BAD_REQUEST, render(&page)))
    }
}

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let mut search = Search::read(context.ask);
    if search.q.is_empty() && !search.has_filters() {
        return shown(&Page::new(context.frame("Messages", HELP), search));
    }
    let (admin, q, limits) = (context.admin()?, context.ask.get("q"), context.app.config.limits);
    let first = q.split_whitespace().next().unwrap_or_default();
    let mut is_topic = context.cluster.topic(first).is_some();
    if !is_topic {
        if let Some(id) = id_of(&admin, q, limits).await {
            return Ok(Shown::Redirect(context.message(&id)));
        }
        // The topic may be new, or only on brokers that are offline.
        is_topic = match admin.route(first).await {
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error.into()),
            route => route.is_ok(),
        };
    }
    if is_topic {
        search.spread(|name| context.cluster.brokers.iter().any(|broker| broker.name == name));
        return browser::show(context, search).await;
    }
    if search.has_filters() {
        let why = format!("There is no topic “{first}”. A range or a filter needs a topic");
        return Page::refused(context, search, why);
    }
    let (messages, gaps) = by_key(&admin, &context.cluster.topics, q, limits).await;
    if let Some(message) = messages.first().filter(|_| !context.ask.get("open").is_empty()) {
        return Ok(Shown::Redirect(context.message(&message.id)));
    }
    let mut table = records::table(context, messages);
    table.empty = match gaps.is_empty() {
        true => {
            format!("No topic, id or key is “{q}”. Messages expire with their topic's retention.")
        }
        false => format!("“{q}” is no topic, and no id or key of the messages that were searched."),
    };
    let f = context.frame("Messages", &format!("message get {}", text::quoted(q))).still();
    shown(&Page { found: Some(table), gaps, ..Page::new(f, search) })
}

/// Whether this is the id of a message: returns its stored id.
pub(crate) async fn id_of(admin: &Admin, text: &str, limits: SearchLimits) -> Option<String> {
    let id: MessageRef = text.parse().ok()?;
    let record =
        tokio::time::timeout(limits.search_time, admin.message(None, id)).await.ok()?.ok()?;
    Some(record.stored_id().to_string())
}

/// Looks for a key in all topics of users. Returns the newest messages, and what was not searched.
pub(super) async fn by_key(
    admin: &Admin,
    topics: &[TopicRow],
    key: &str,
    limits: SearchLimits,
) -> (Vec<Summary>, Vec<String>) {
    let mut topics: Vec<&TopicRow> =
        topics.iter().filter(|topic| topic.messages > 0 && !topic.is_of_system()).collect();
    topics.sort_by_key(|topic| std::cmp::Reverse(topic.last_stored_at));
    let all = topics.len();
    let ask = async |name: String| admin.find_messages(&name, KeyQuery::new(key).most(ROWS)).await;
    let names: Vec<String> =
        topics.into_iter().take(limits.search_topics).map(|topic| topic.name.clone()).collect();
    let mut asked = stream::iter(names.into_iter().map(ask)).buffer_unordered(AT_ONCE);
    let (mut messages, mut searched) = (Vec::new(), 0);
    let searching = async {
        while let Some(found) = asked.next().await {
            let Ok(found) = found else { continue };
            searched += usize::from(found.unreadable == 0);
            messages.extend(found.records.iter().map(|one| (one.stored_at(), Summary::of(one))));
        }
    };
    // What was found in time is shown.
    let _ = tokio::time::timeout(limits.search_time, searching).await;
    let mut gaps = offline(admin).await;
    let advice = "Put the topic before the key to search all of its messages.";
    if searched < all {
        gaps.push(format!(
            "Only {searched} of {} were searched. {advice}",
            text::counted(all as u64, "topic")
        ));
    } else if messages.len() >= ROWS {
        gaps.push(format!("These are the newest {ROWS}. {advice}"));
    }
    messages.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    (messages.into_iter().take(ROWS).map(|(_, message)| message).collect(), gaps)
}

/// A sentence for each replica set without a master. Not every user may list brokers.
async fn offline(admin: &Admin) -> Vec<String> {
    let away = admin.brokers_away().await.unwrap_or_default();
    let mut sets: BTreeSet<String> = away.into_iter().map(|broker| broker.broker).collect();
    if !sets.is_empty() {
        for master in admin.brokers().await.unwrap_or_default() {
            if master.broker_id == 0 {
                sets.remove(&master.broker);
            }
        }
    }
    sets.iter()
        .map(|set| format!("Broker {set} is offline. Its messages were not searched."))
        .collect()
}
