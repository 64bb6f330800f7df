//! Search for messages: by id, by key in all topics, or in one topic with the browser.

use super::browser::{self, BrowserControls};
use super::records::{self, MessageSummary};
use super::search::SearchForm;
use super::{PageContext, PageLayout, PageResponse, Result, page_response, render};
use crate::cluster::TopicRow;
use crate::limits::SearchLimits;
use crate::table::{HtmlTable, ROWS_PER_PAGE};
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, ErrorKind, KeyQuery, MessageRef};
use std::collections::BTreeSet;

pub(crate) use super::search::parse_time;

const CONCURRENT_QUERIES: usize = 16;
/// The CLI command shown on a page without a search.
const HELP_COMMAND: &str = "message find --help";

#[derive(Template)]
#[template(path = "messages.html")]
pub(super) struct MessageSearchPage {
    pub(super) f: PageLayout,
    pub(super) search: SearchForm,
    /// What is wrong with the search.
    pub(super) error: String,
    pub(super) found: Option<HtmlTable>,
    /// Warnings about what was not searched.
    pub(super) gaps: Vec<String>,
    pub(super) paging: Option<BrowserControls>,
}

impl MessageSearchPage {
    pub(super) fn new(f: PageLayout, search: SearchForm) -> MessageSearchPage {
        MessageSearchPage {
            f,
            search,
            error: String::new(),
            found: None,
            gaps: Vec::new(),
            paging: None,
        }
    }

    /// Shows the search form again with an error, so that it can be corrected.
    pub(super) fn reject(
        context: &PageContext<'_>,
        search: SearchForm,
        error: String,
    ) -> Result<PageResponse> {
        let page = MessageSearchPage {
            error,
            ..MessageSearchPage::new(
                context.layout("Messages", HELP_COMMAND).without_refresh(),
                search,
            )
        };
        Ok(PageResponse::Rejected(StatusCode::BAD_REQUEST, render(&page)))
    }
}

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut search = SearchForm::from_request(context.request);
    if search.q.is_empty() && !search.has_filters() {
        return page_response(&MessageSearchPage::new(
            context.layout("Messages", HELP_COMMAND),
            search,
        ));
    }
    let admin = context.admin()?;
    let q = context.request.param("q");
    let limits = context.app.config.limits;
    let first = q.split_whitespace().next().unwrap_or_default();
    let mut is_topic = context.cluster.topic(first).is_some();
    if !is_topic {
        if let Some(id) = find_stored_id(&admin, q, limits).await {
            return Ok(PageResponse::Redirect(context.message_link(&id)));
        }
        // The topic may be new, or only on brokers that are offline.
        is_topic = match admin.route(first).await {
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error.into()),
            route => route.is_ok(),
        };
    }
    if is_topic {
        search.split_query_into_fields(|name| {
            context.cluster.brokers.iter().any(|broker| broker.name == name)
        });
        return browser::show(context, search).await;
    }
    if search.has_filters() {
        let reason = format!("There is no topic “{first}”. A range or a filter needs a topic");
        return MessageSearchPage::reject(context, search, reason);
    }
    let (messages, gaps) = find_by_key(&admin, &context.cluster.topics, q, limits).await;
    if let Some(message) = messages.first().filter(|_| !context.request.param("open").is_empty()) {
        return Ok(PageResponse::Redirect(context.message_link(&message.id)));
    }
    let mut table = records::message_table(context, messages);
    table.empty = match gaps.is_empty() {
        true => {
            format!("No topic, id or key is “{q}”. Messages expire with their topic's retention.")
        }
        false => format!("“{q}” is no topic, and no id or key of the messages that were searched."),
    };
    let f = context
        .layout("Messages", &format!("message get {}", text::shell_quote(q)))
        .without_refresh();
    page_response(&MessageSearchPage {
        found: Some(table),
        gaps,
        ..MessageSearchPage::new(f, search)
    })
}

/// Looks up `text` as a message id, and returns that message's stored id.
pub(crate) async fn find_stored_id(
    admin: &Admin,
    text: &str,
    limits: SearchLimits,
) -> Option<String> {
    let id: MessageRef = text.parse().ok()?;
    let record =
        tokio::time::timeout(limits.search_time, admin.message(None, id)).await.ok()?.ok()?;
    Some(record.stored_id().to_string())
}

/// Searches all non-system topics for a key. Returns the newest messages, and what was not
/// searched.
pub(super) async fn find_by_key(
    admin: &Admin,
    topics: &[TopicRow],
    key: &str,
    limits: SearchLimits,
) -> (Vec<MessageSummary>, Vec<String>) {
    let mut topics: Vec<&TopicRow> =
        topics.iter().filter(|topic| topic.messages > 0 && !topic.is_system()).collect();
    topics.sort_by_key(|topic| std::cmp::Reverse(topic.last_stored_at));
    let total = topics.len();
    let query = async |name: String| {
        admin.find_messages(&name, KeyQuery::new(key).most(ROWS_PER_PAGE)).await
    };
    let names: Vec<String> =
        topics.into_iter().take(limits.search_topics).map(|topic| topic.name.clone()).collect();
    let mut responses =
        stream::iter(names.into_iter().map(query)).buffer_unordered(CONCURRENT_QUERIES);
    let mut messages = Vec::new();
    let mut searched = 0;
    let searching = async {
        while let Some(found) = responses.next().await {
            let Ok(found) = found else { continue };
            searched += usize::from(found.unreadable == 0);
            messages.extend(
                found.records.iter().map(|one| (one.stored_at(), MessageSummary::from_record(one))),
            );
        }
    };
    // On a timeout, show what was found so far.
    let _ = tokio::time::timeout(limits.search_time, searching).await;
    let mut gaps = offline_warnings(admin).await;
    let advice = "Put the topic before the key to search all of its messages.";
    if searched < total {
        gaps.push(format!(
            "Only {searched} of {} were searched. {advice}",
            text::pluralize(total as u64, "topic")
        ));
    } else if messages.len() >= ROWS_PER_PAGE {
        gaps.push(format!("These are the newest {ROWS_PER_PAGE}. {advice}"));
    }
    messages.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    (messages.into_iter().take(ROWS_PER_PAGE).map(|(_, message)| message).collect(), gaps)
}

/// A warning for each replica set without a master. Not every user may list brokers.
async fn offline_warnings(admin: &Admin) -> Vec<String> {
    let offline = admin.brokers_away().await.unwrap_or_default();
    let mut sets: BTreeSet<String> = offline.into_iter().map(|broker| broker.broker).collect();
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
