//! Find anything: a topic, a group, or a message by id or key. One match opens at once.

use super::messages::{by_key, id_of};
use super::{Context, Frame, Result, Shown, records, shown};
use crate::table::Table;
use crate::text;
use askama::Template;

/// Most names of each kind.
const NAMES: usize = 20;

#[derive(Template)]
#[template(path = "find.html")]
struct Page {
    f: Frame,
    /// For each kind its names with their links.
    kinds: Vec<(&'static str, Vec<(String, String)>)>,
    messages: Option<Table>,
    /// What was not searched.
    gaps: Vec<String>,
    /// Filters a list by the same text.
    filter: String,
}

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let q = context.ask.get("q");
    if q.is_empty() {
        return Ok(Shown::Redirect(context.ask.root.clone()));
    }
    let filter = q.to_lowercase();
    let links = |place: &str, names: Vec<&str>| -> Vec<(String, String)> {
        let found = names.into_iter().filter(|name| name.to_lowercase().contains(&filter));
        found.take(NAMES).map(|name| (name.to_owned(), context.link(place, name))).collect()
    };
    let cluster = &context.cluster;
    let topics = cluster.topics.iter().filter(|topic| !topic.is_of_system());
    let topics = links("topics", topics.map(|topic| topic.name.as_str()).collect());
    let groups = links("groups", cluster.groups.iter().map(|group| &*group.name).collect());
    let all = || topics.iter().chain(&groups);
    let mut exact = all().filter(|(name, _)| name == q);
    if let (Some((_, link)), None) = (exact.next(), exact.next()) {
        return Ok(Shown::Redirect(link.clone()));
    }
    let admin = context.admin()?;
    let (records, gaps) = match all().next() {
        Some(_) => (Vec::new(), Vec::new()),
        None => {
            if let Some(id) = id_of(&admin, q, context.app.config.limits).await {
                return Ok(Shown::Redirect(context.message(&id)));
            }
            by_key(&admin, &cluster.topics, q, context.app.config.limits).await
        }
    };
    let only = match (all().count(), records.as_slice()) {
        (1, []) => all().next().map(|(_, link)| link.clone()),
        (0, [message]) => Some(context.message(&message.id)),
        _ => None,
    };
    if let Some(link) = only {
        return Ok(Shown::Redirect(link));
    }
    let kinds = [("Groups", groups), ("Topics", topics)];
    let command = format!("topic ls | grep -i -e {} || true", text::quoted(q));
    let page = Page {
        f: context.frame(&format!("“{q}”"), &command),
        kinds: kinds.into_iter().filter(|(_, names)| !names.is_empty()).collect(),
        messages: (!records.is_empty()).then(|| records::table(context, records)),
        gaps,
        filter: text::encoded(q),
    };
    shown(&page)
}
