//! Filters, which select messages of a topic.
//!
//! For a filter by tags, the broker compares hashes and the client compares the tags themselves, so
//! that a hash collision never reaches a user. An SQL92 expression is evaluated by the broker, on
//! the message itself.

use crate::error::{Error, ErrorKind, Result};
use ringmq_filter::FilterExpression;
use ringmq_schema::consume::{FilterKind, Subscription, SubscriptionArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::record;
use std::fmt;

/// Selects messages of a topic.
#[derive(Debug, Clone, Eq, Default)]
pub struct Filter {
    selector: FilterSelector,
    /// Properties that were written as conditions by themselves, and may be calls without parentheses.
    pub(crate) bare_names: Box<[String]>,
}

/// Compares canonical forms, so different spellings of a filter are equal.
impl PartialEq for Filter {
    fn eq(&self, other: &Filter) -> bool {
        self.selector == other.selector
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum FilterSelector {
    /// Tags, sorted and without duplicates. None means every message.
    Tags(Vec<String>),
    /// The canonical text of the expression.
    Sql(String),
    /// An invalid expression with its error, which is returned when somebody subscribes with it.
    Invalid(String, ringmq_filter::Error),
}

impl Default for FilterSelector {
    fn default() -> FilterSelector {
        FilterSelector::Tags(Vec::new())
    }
}

impl Filter {
    /// Every message.
    pub fn all() -> Filter {
        Filter::default()
    }

    /// Messages with one of these tags, as in `"A"` or `"A || B"`. `"*"` and an empty text select
    /// every message.
    pub fn tags(expression: impl AsRef<str>) -> Filter {
        let expression = expression.as_ref().trim();
        if expression.is_empty() || expression == "*" {
            return Filter::all();
        }
        let tags = expression.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        let mut tags: Vec<String> = tags.map(str::to_owned).collect();
        tags.sort_unstable();
        tags.dedup();
        Filter { selector: FilterSelector::Tags(tags), ..Filter::default() }
    }

    /// Messages with exactly this tag. Unlike [`Filter::tags`], it also takes tags such as
    /// `" paid"`, `"a||b"` and `"*"`.
    pub fn tag(tag: impl AsRef<str>) -> Filter {
        let tag = tag.as_ref();
        let filter = Filter::tags(tag);
        match &filter.selector {
            FilterSelector::Tags(tags) if tags.len() == 1 && tags[0] == tag => filter,
            _ => Filter::sql(format!("TAGS = '{}'", tag.replace('\'', "''"))),
        }
    }

    /// Messages for which an SQL92 expression is TRUE, as in `"region = 'eu' AND amount > 100"`.
    /// The names are those of the message's properties, and `TAGS` is its tag.
    ///
    /// An expression may have `= <> < <= > >= AND OR NOT`, `[NOT] BETWEEN x AND y`, `[NOT] IN ('a',
    /// 'b')`, `IS [NOT] NULL`, `[NOT] LIKE 'a_%'` with `ESCAPE`, `[NOT] CONTAINS`, `STARTSWITH` and
    /// `ENDSWITH`, `+ - * /`, parentheses, numbers, strings in single quotes, `TRUE` and `FALSE`. A
    /// property that is compared with a number is read as a number. A comparison with a property
    /// that the message does not have is unknown, which does not select the message. Subscribing
    /// with an invalid expression fails with an error of kind [`ErrorKind::BadFilter`], which shows
    /// the position of the mistake.
    ///
    /// `name(100, 'x')` calls a function, which can also read the body: see
    /// [`Admin::deploy_function`](crate::Admin::deploy_function).
    pub fn sql(expression: impl AsRef<str>) -> Filter {
        let text = expression.as_ref();
        match FilterExpression::parse(text) {
            Ok(parsed) => Filter {
                selector: FilterSelector::Sql(parsed.to_string()),
                bare_names: parsed.bare_boolean_properties().into(),
            },
            Err(error) => Filter {
                selector: FilterSelector::Invalid(text.to_owned(), error),
                ..Filter::default()
            },
        }
    }

    /// The canonical text of the filter. All members of a group must have the same. Different
    /// spellings of an SQL expression have one canonical text.
    pub fn expression(&self) -> String {
        match &self.selector {
            FilterSelector::Tags(tags) if tags.is_empty() => "*".to_owned(),
            FilterSelector::Tags(tags) => tags.join(" || "),
            FilterSelector::Sql(text) | FilterSelector::Invalid(text, _) => text.clone(),
        }
    }

    /// The names of the functions that the filter calls.
    pub fn functions(&self) -> Vec<String> {
        let expression = self.sql_text().and_then(|text| FilterExpression::parse(text).ok());
        expression.iter().flat_map(FilterExpression::calls).map(|call| call.name.clone()).collect()
    }

    /// An equivalent filter that the broker evaluates exactly. For a tag filter it only compares
    /// hashes, so tags become an SQL expression.
    pub(crate) fn tags_as_sql(&self) -> Filter {
        match &self.selector {
            FilterSelector::Tags(tags) if !tags.is_empty() => {
                let quoted = |tag: &String| format!("'{}'", tag.replace('\'', "''"));
                let tags: Vec<String> = tags.iter().map(quoted).collect();
                Filter::sql(format!("TAGS IN ({})", tags.join(", ")))
            }
            _ => self.clone(),
        }
    }

    /// Whether it certainly selects every message that the other does.
    pub(crate) fn covers(&self, other: &Filter) -> bool {
        use FilterSelector::{Sql, Tags};
        match (&self.selector, &other.selector) {
            _ if self.is_all() || self == other => true,
            (Tags(wide), Tags(narrow)) => {
                !other.is_all() && narrow.iter().all(|it| wide.contains(it))
            }
            (Sql(wide), Sql(narrow)) => ringmq_filter::covers(wide, narrow),
            _ => false,
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        matches!(&self.selector, FilterSelector::Tags(tags) if tags.is_empty())
    }

    pub(crate) fn kind(&self) -> FilterKind {
        match self.selector {
            FilterSelector::Tags(_) => FilterKind::Tags,
            FilterSelector::Sql(_) | FilterSelector::Invalid(..) => FilterKind::Sql92,
        }
    }

    pub(crate) fn write_subscription<'a>(
        &self,
        fbb: &mut FlatBufferBuilder<'a>,
        topic: &str,
    ) -> WIPOffset<Subscription<'a>> {
        let topic = Some(fbb.create_string(topic));
        let expression = Some(fbb.create_string(&self.expression()));
        Subscription::create(fbb, &SubscriptionArgs { topic, kind: self.kind(), expression })
    }

    /// Hashes of the tags, which the broker compares with its index; `None` for an expression.
    pub(crate) fn tag_hashes(&self) -> Option<Vec<u32>> {
        match &self.selector {
            FilterSelector::Tags(tags) => {
                Some(tags.iter().map(|tag| record::tag_hash(tag)).collect())
            }
            FilterSelector::Sql(_) | FilterSelector::Invalid(..) => None,
        }
    }

    /// The expression that the broker evaluates.
    pub(crate) fn sql_text(&self) -> Option<&str> {
        match &self.selector {
            FilterSelector::Tags(_) => None,
            FilterSelector::Sql(text) | FilterSelector::Invalid(text, _) => Some(text),
        }
    }

    /// Whether the filter selects a message with this tag, which the broker has already filtered.
    pub(crate) fn matches(&self, tag: Option<&str>) -> bool {
        match &self.selector {
            FilterSelector::Tags(tags) => {
                tags.is_empty()
                    || tag.is_some_and(|tag| tags.iter().any(|selected| selected == tag))
            }
            FilterSelector::Sql(_) | FilterSelector::Invalid(..) => true,
        }
    }

    /// Returns the error with which subscribing would fail, if the filter is invalid.
    pub fn check(&self) -> Result<()> {
        match &self.selector {
            FilterSelector::Tags(tags) if tags.iter().any(|tag| tag == "*") => {
                let text = "\"*\" selects every message, so it cannot stand beside other tags";
                Err(Error::invalid("subscribe", text))
            }
            FilterSelector::Invalid(_, error) => {
                let text = format!("{error}\n{}", error.excerpt_with_caret());
                Err(Error::new(ErrorKind::BadFilter, "subscribe", text))
            }
            FilterSelector::Tags(_) | FilterSelector::Sql(_) => Ok(()),
        }
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.expression())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_are_normalised() {
        assert_eq!(Filter::tags("b||a || b").expression(), "a || b");
        assert_eq!(Filter::tags(" * "), Filter::all());
        assert!(Filter::tags("a").matches(Some("a")));
        assert!(!Filter::tags("a").matches(Some("b")));
        assert!(!Filter::tags("a").matches(None));
        assert!(Filter::all().matches(None));
        assert!(Filter::tags("a || *").check().is_err());
        let sql = Filter::sql("region='eu' and (5 < amount)");
        assert_eq!(sql.expression(), "region = 'eu' AND amount > 5");
        assert_eq!(sql, Filter::sql("(region = 'eu') AND amount > 5.0"));
        assert!(
            sql.check().is_ok() && !sql.is_all() && sql.matches(None) && sql.tag_hashes().is_none()
        );
        assert_eq!(sql.kind(), FilterKind::Sql92);
    }

    #[test]
    fn any_single_tag_can_be_selected() {
        assert_eq!(Filter::tag("paid"), Filter::tags("paid"));
        for (tag, expression) in [
            (" paid", "TAGS = ' paid'"),
            ("a||b", "TAGS = 'a||b'"),
            ("*", "TAGS = '*'"),
            ("it's ", "TAGS = 'it''s '"),
        ] {
            let filter = Filter::tag(tag);
            assert_eq!(filter.expression(), expression);
            filter.check().unwrap();
        }
    }

    #[test]
    fn an_invalid_expression_is_shown_with_its_position() {
        let error = Filter::sql("region = 'eu' AND").check().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::BadFilter);
        assert!(!error.is_retryable());
        let text = error.to_string();
        assert!(text.ends_with("region = 'eu' AND\n                 ^"), "{text}");
    }
}
