//! Global search for a topic, a group, or a message by id or key. A single match redirects to its
//! page.

use super::messages::{find_by_key, find_stored_id};
use super::{PageContext, PageLayout, PageResponse, Result, page_response, records};
use crate::table::HtmlTable;
use crate::text;
use askama::Template;

/// Maximum number of matching topics, and of matching groups.
const NAMES_MAX: usize = 20;

#[derive(Template)]
#[template(path = "find.html")]
struct SearchResultsPage {
    f: PageLayout,
    /// The matching groups and topics: a heading, and names with their links.
    kinds: Vec<(&'static str, Vec<(String, String)>)>,
    messages: Option<HtmlTable>,
    /// Warnings about what was not searched.
    gaps: Vec<String>,
    /// The URL-encoded query, for links to the filtered lists.
    filter: String,
}

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let q = context.request.param("q");
    if q.is_empty() {
        return Ok(PageResponse::Redirect(context.request.root.clone()));
    }
    let filter = q.to_lowercase();
    let links = |section: &str, names: Vec<&str>| -> Vec<(String, String)> {
        let found = names.into_iter().filter(|name| name.to_lowercase().contains(&filter));
        found.take(NAMES_MAX).map(|name| (name.to_owned(), context.link(section, name))).collect()
    };
    let cluster = &context.cluster;
    let topics = cluster.topics.iter().filter(|topic| !topic.is_system());
    let topics = links("topics", topics.map(|topic| topic.name.as_str()).collect());
    let groups = links("groups", cluster.groups.iter().map(|group| &*group.name).collect());
    let all = || topics.iter().chain(&groups);
    let mut exact = all().filter(|(name, _)| name == q);
    if let (Some((_, link)), None) = (exact.next(), exact.next()) {
        return Ok(PageResponse::Redirect(link.clone()));
    }
    let admin = context.admin()?;
    let (records, gaps) = match all().next() {
        Some(_) => (Vec::new(), Vec::new()),
        None => {
            if let Some(id) = find_stored_id(&admin, q, context.app.config.limits).await {
                return Ok(PageResponse::Redirect(context.message_link(&id)));
            }
            find_by_key(&admin, &cluster.topics, q, context.app.config.limits).await
        }
    };
    let only = match (all().count(), records.as_slice()) {
        (1, []) => all().next().map(|(_, link)| link.clone()),
        (0, [message]) => Some(context.message_link(&message.id)),
        _ => None,
    };
    if let Some(link) = only {
        return Ok(PageResponse::Redirect(link));
    }
    let kinds = [("Groups", groups), ("Topics", topics)];
    let command = format!("topic ls | grep -i -e {} || true", text::shell_quote(q));
    let page = SearchResultsPage {
        f: context.layout(&format!("“{q}”"), &command),
        kinds: kinds.into_iter().filter(|(_, names)| !names.is_empty()).collect(),
        messages: (!records.is_empty()).then(|| records::message_table(context, records)),
        gaps,
        filter: text::url_encode(q),
    };
    page_response(&page)
}
