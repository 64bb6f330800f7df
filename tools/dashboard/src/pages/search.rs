//! The form for searching messages in a topic, and the parsers of its fields.

use crate::request::PageRequest;
use jiff::Timestamp;
use ringmq::{Queue, SeekTo};
use ringmq_inspect::text::TIMESTAMP_MIN_MS;
use std::time::{SystemTime, UNIX_EPOCH};

/// The fields of the search form as typed. They are also the URL's query parameters.
#[derive(Debug, Default, Clone, PartialEq)]
pub(super) struct SearchForm {
    pub(super) q: String,
    pub(super) from: String,
    pub(super) until: String,
    pub(super) queue: String,
    pub(super) tag: String,
    pub(super) key: String,
    pub(super) sql: String,
}

impl SearchForm {
    pub(super) fn from_request(request: &PageRequest) -> SearchForm {
        let [q, from, until, queue, tag, key, sql] =
            ["q", "from", "until", "queue", "tag", "key", "sql"]
                .map(|name| request.param(name).to_owned());
        SearchForm { q, from, until, queue, tag, key, sql }
    }

    fn filters(&self) -> [(&'static str, &str); 6] {
        [
            ("from", &self.from),
            ("until", &self.until),
            ("queue", &self.queue),
            ("tag", &self.tag),
            ("key", &self.key),
            ("sql", &self.sql),
        ]
    }

    pub(super) fn has_filters(&self) -> bool {
        self.filters().iter().any(|(_, value)| !value.is_empty())
    }

    /// A link to this search with more parameters.
    pub(super) fn link(&self, more: &[(&str, &str)]) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("q", &self.q);
        for (name, value) in self.filters().iter().chain(more) {
            if !value.is_empty() {
                query.append_pair(name, value);
            }
        }
        format!("?{}", query.finish())
    }

    /// Moves what follows the topic in `q` to its field: `14:02`, `-10m`, `2026-01-31T12:00:00Z`,
    /// `@4711`, `broker-a/5@4711`, `broker-a/5`, or a key. Without an offset, the text counts as a
    /// queue only if there is such a broker.
    pub(super) fn split_query_into_fields(&mut self, is_broker: impl Fn(&str) -> bool) {
        let Some((topic, rest)) = self.q.split_once(char::is_whitespace) else { return };
        let rest = rest.trim().to_owned();
        self.q = topic.to_owned();
        let offset = rest.split_once('@');
        let offset = offset.and_then(|(queue, offset)| Some((queue, offset.parse::<u64>().ok()?)));
        match offset {
            Some(("", offset)) => self.from = offset.to_string(),
            Some((queue, offset)) if parse_queue(queue).is_some() => {
                self.queue = queue.to_owned();
                (self.from, self.until) =
                    (offset.to_string(), offset.saturating_add(1).to_string());
            }
            _ if parse_queue(&rest).is_some_and(|(broker, _)| is_broker(broker)) => {
                self.queue = rest
            }
            // `1402` would be read as a time of day.
            _ if rest.bytes().all(|byte| byte.is_ascii_digit()) => self.key = rest,
            _ if parse_time(&rest, Timestamp::now()).is_some() => self.from = rest,
            _ => self.key = rest,
        }
    }

    /// Parses the `from` and `until` bounds.
    pub(super) fn range(&self, now: Timestamp) -> Result<(Option<SeekTo>, Option<SeekTo>), String> {
        let from = match self.from.as_str() {
            "first" => Some(SeekTo::First),
            text => parse_bound("From", text, now)?,
        };
        let until = parse_bound("Until", &self.until, now)?;
        let is_reversed = match (from, until) {
            (Some(SeekTo::Time(from)), Some(SeekTo::Time(until))) => until < from,
            (Some(SeekTo::Offset(from)), Some(SeekTo::Offset(until))) => until < from,
            _ => false,
        };
        match is_reversed {
            true => Err(format!("Until ({}) is before From ({})", self.until, self.from)),
            false => Ok((from, until)),
        }
    }

    /// Whether the search covers this queue: the `queue` field is empty, or names it or its broker.
    pub(super) fn includes_queue(&self, queue: &Queue) -> bool {
        self.queue.is_empty()
            || *queue.broker == *self.queue
            || parse_queue(&self.queue) == Some((&*queue.broker, queue.id))
    }
}

/// Parses a queue name such as `broker-a/5`.
pub(super) fn parse_queue(queue: &str) -> Option<(&str, u32)> {
    let (broker, id) = queue.rsplit_once('/')?;
    Some((broker, id.parse().ok()?))
}

/// Parses an offset or a time. Unlike [`parse_time`], it accepts dates without a zone, which could be
/// keys.
fn parse_bound(field: &str, text: &str, now: Timestamp) -> Result<Option<SeekTo>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    if let Ok(ms @ TIMESTAMP_MIN_MS..) = text.parse::<u64>()
        && let Some(at) = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok())
        && let Ok(at) = SystemTime::try_from(at)
    {
        return Ok(Some(SeekTo::Time(at)));
    }
    if let Ok(offset) = text.strip_prefix('@').unwrap_or(text).parse() {
        return Ok(Some(SeekTo::Offset(offset)));
    }
    let forms = [text.to_owned(), format!("{text}Z"), format!("{text}T00:00:00Z")];
    let at = forms.iter().find_map(|form| parse_time(form, now)).ok_or_else(|| {
        let examples = "-10m, 14:02, 2026-01-31 14:02 or 4711";
        format!("{field}: “{text}” is neither a time nor an offset. Write {examples}")
    })?;
    Ok(Some(SeekTo::Time(at)))
}

/// Parses `14:02`, `-10m` or `2026-01-31T12:00:00Z`. A time before 1970 is clamped to the Unix
/// epoch.
pub(crate) fn parse_time(text: &str, now: Timestamp) -> Option<SystemTime> {
    let system = |at: Timestamp| SystemTime::try_from(at).ok();
    // Its unit must be clear: `-10` may mean ten messages, and `-3M` months.
    if let Some(Ok(ago)) = text.strip_prefix('-').map(ringmq_units::parse_deletion_time) {
        return Some(system(now)?.checked_sub(ago)?.max(UNIX_EPOCH));
    }
    // A time without a date means today.
    let day = now.strftime("%Y-%m-%dT").to_string();
    let forms = [text.to_owned(), format!("{day}{text}Z"), format!("{day}{text}:00Z")];
    let at = forms.iter().find_map(|form| form.parse().ok()).and_then(system)?;
    Some(at.max(UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_field_takes_keys_times_and_offsets() {
        for (rest, expected) in [
            ("4711", "key=4711"),
            ("1402", "key=1402"),
            ("a@b", "key=a%40b"),
            ("@4711", "from=4711"),
            ("broker-a/5@4711", "from=4711&until=4712&queue=broker-a%2F5"),
            ("broker-a/5", "queue=broker-a%2F5"),
            ("order/5", "key=order%2F5"),
            ("14:02", "from=14%3A02"),
            ("-10m", "from=-10m"),
            ("2026-01-30", "key=2026-01-30"),
            ("-x", "key=-x"),
            ("-10", "key=-10"),
            ("-3M", "key=-3M"),
        ] {
            let mut search = SearchForm { q: format!("orders {rest}"), ..SearchForm::default() };
            search.split_query_into_fields(|broker| broker == "broker-a");
            assert_eq!(search.link(&[]), format!("?q=orders&{expected}"));
        }
    }

    #[test]
    fn times_without_a_zone_are_utc() {
        let now: Timestamp = "2026-01-31T15:00:00Z".parse().expect("a time");
        for (text, expected) in [
            ("14:02", "2026-01-31T14:02:00Z"),
            ("14:02:31", "2026-01-31T14:02:31Z"),
            ("-10m", "2026-01-31T14:50:00Z"),
            ("-1h30m", "2026-01-31T13:30:00Z"),
            ("2026-01-30", "2026-01-30T00:00:00Z"),
            ("2026-01-30 01:00", "2026-01-30T01:00:00Z"),
            ("2026-01-30T09:00+08:00", "2026-01-30T01:00:00Z"),
            ("-99999d", "1970-01-01T00:00:00Z"),
        ] {
            let at: Timestamp = expected.parse().expect("a time");
            let at = SeekTo::Time(at.try_into().expect("it is not before 1970"));
            assert_eq!(parse_bound("From", text, now), Ok(Some(at)), "{text}");
        }
    }
}
