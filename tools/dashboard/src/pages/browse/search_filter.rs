//! Filters by tag, key and SQL92 expression. A message must match all that are given.

use ringmq::{Filter, Record};
use ringmq_filter::{FilterExpression, KEYS, MESSAGE_GROUP, TAGS, evaluate};

/// The filters of a search. The default selects every message.
#[derive(Debug, Default)]
pub(crate) struct SearchFilter {
    /// A message must have one of these tags. Empty: any tag.
    tags: Vec<String>,
    key: Option<String>,
    sql: Option<FilterExpression>,
}

impl SearchFilter {
    /// Parses the filters, in the consumers' syntax. An empty one selects every message.
    pub(crate) fn parse(tags: &str, key: &str, sql: &str) -> Result<SearchFilter, String> {
        let filter = Filter::tags(tags);
        if filter.check().is_err() {
            return Err("Tag: * selects every message, so it cannot stand beside other tags".into());
        }
        let tags = match filter == Filter::all() {
            true => Vec::new(),
            false => filter.expression().split(" || ").map(str::to_owned).collect(),
        };
        let sql = (!sql.is_empty()).then(|| FilterExpression::parse(sql)).transpose();
        let sql = sql.map_err(|error| format!("SQL: {error}"))?;
        if sql.as_ref().is_some_and(|sql| !sql.calls().is_empty()) {
            return Err("SQL: only consumers can call functions: use ringmq topic consume".into());
        }
        Ok(SearchFilter { tags, key: (!key.is_empty()).then(|| key.to_owned()), sql })
    }

    pub(crate) fn matches_all(&self) -> bool {
        self.tags.is_empty() && self.key.is_none() && self.sql.is_none()
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Tags and expression as one option of `topic consume`, which takes only one of them.
    pub(crate) fn cli_option(&self) -> Option<(&'static str, String)> {
        match (&self.sql, self.tags.as_slice()) {
            (None, []) => None,
            (None, tags) => Some(("--tags", tags.join(" || "))),
            (Some(sql), []) => Some(("--sql", sql.to_string())),
            (Some(sql), tags) => {
                let quoted = |tag: &String| format!("'{}'", tag.replace('\'', "''"));
                let tags: Vec<String> = tags.iter().map(quoted).collect();
                Some(("--sql", format!("{TAGS} IN ({}) AND ({sql})", tags.join(", "))))
            }
        }
    }

    pub(super) fn matches(&self, record: &Record) -> bool {
        let has_tag = |tag: &String| record.tag() == Some(tag.as_str());
        (self.tags.is_empty() || self.tags.iter().any(has_tag))
            && self.key().is_none_or(|key| record.keys().contains(&key))
            && self.sql.as_ref().is_none_or(|sql| matches_sql(sql, record))
    }
}

/// Evaluates an expression on a record, with the same system properties as a broker.
fn matches_sql(sql: &FilterExpression, record: &Record) -> bool {
    let keys = record.keys().join(" ");
    let mut properties = record.properties();
    properties.retain(|(name, _)| ![TAGS, KEYS, MESSAGE_GROUP].contains(name));
    properties.extend(record.tag().map(|tag| (TAGS, tag)));
    properties.extend(record.group().map(|group| (MESSAGE_GROUP, group)));
    if !keys.is_empty() {
        properties.push((KEYS, &keys));
    }
    evaluate(sql, properties.as_slice()) == Some(true)
}
