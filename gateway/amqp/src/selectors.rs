//! JMS selectors as filters of brokers, which see a message as `messages.rs` stores it.
//!
//! Invariants:
//! - a selector is parsed by itself before conditions are added, so it cannot undo them;
//! - terms are rewritten in the canonical text, where no NOT encloses them. So a replacement only
//!   has to be TRUE for the right messages: FALSE and UNKNOWN have the same effect.

use super::messages::{
    CONTAINER, CORRELATION, CORRELATION_TYPE, DELIVERY_MODE, EXPIRES, ID_TYPE, PRIORITY, SUBJECT,
};
use super::properties;
use super::refusal::{Condition, Refusal};
use super::temporary;
use super::terminus::Terminus;
use ringmq::Filter;
use ringmq_filter::{Expression, TAGS, evaluate};
use ringmq_gateway_base::expressions::{ID, renamed};

const MESSAGE_ID: &str = "JMSMessageID";
const TYPE: &str = "JMSType";
const EXPIRATION: &str = "JMSExpiration";

/// Headers that brokers cannot see, and the names that Artemis has for headers.
const UNSUPPORTED: [&str; 13] = [
    "JMSXDeliveryCount",
    "JMSRedelivered",
    "JMSDeliveryTime",
    "JMSDestination",
    "AMQAddress",
    "AMQDurable",
    "AMQExpiration",
    "AMQFullSize",
    "AMQGroupID",
    "AMQPriority",
    "AMQSize",
    "AMQTimestamp",
    "AMQUserID",
];

/// What a consumer reads if the header is not stored, as literals.
const DEFAULTS: [(&str, &str); 3] =
    [(EXPIRATION, "0"), (PRIORITY, "4"), (DELIVERY_MODE, "'PERSISTENT'")];

/// What a consumer of the connection `container` wants of its source.
pub(super) fn filter(container: &str, source: &Terminus) -> Result<Filter, Refusal> {
    let tag = source.address.as_deref().and_then(temporary::tag);
    let mut all = Vec::new();
    if let Some(selector) = source.selector.as_deref().filter(|it| !it.trim().is_empty()) {
        // The tag of a temporary destination's message is that destination.
        all.push(translated(selector, if tag.is_some() { SUBJECT } else { TAGS })?);
    }
    if source.no_local {
        all.push(format!("{CONTAINER} IS NULL OR {CONTAINER} <> {}", quoted(container)));
    }
    if all.is_empty() {
        return Ok(tag.map_or_else(Filter::all, Filter::tag));
    }
    all.extend(tag.map(|tag| format!("{TAGS} = {}", quoted(tag))));
    let filter = match &all[..] {
        [one] => Filter::sql(one),
        _ => Filter::sql(format!("({})", all.join(") AND ("))),
    };
    filter.check()?;
    Ok(filter)
}

fn invalid(text: &str) -> Refusal {
    Refusal::new(Condition::InvalidField, format!("invalid selector: {text}"))
}

fn parse(text: &str) -> Result<Expression, Refusal> {
    Expression::parse(text).map_err(|error| invalid(&format!("{error}\n{}", error.caret())))
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

fn unquoted(token: &str) -> Option<String> {
    Some(token.strip_prefix('\'')?.strip_suffix('\'')?.replace("''", "'"))
}

/// The expression for brokers. `subject`: where `JMSType` is stored.
fn translated(selector: &str, subject: &str) -> Result<String, Refusal> {
    let expression = parse(&tokens(selector).map(decimal).collect::<Result<String, _>>()?)?;
    if let Some(call) = expression.calls().first() {
        return Err(invalid(&format!(
            "JMS selectors have no function calls, such as {}()",
            call.name
        )));
    }
    if let Some(name) = expression.names().find(|name| UNSUPPORTED.contains(name)) {
        return Err(invalid(&format!(
            "{name} is not supported; select by properties, {MESSAGE_ID}, {CORRELATION}, {TYPE}, \
             {PRIORITY}, {DELIVERY_MODE}, JMSTimestamp or {EXPIRATION}"
        )));
    }
    let (mut out, mut part, mut is_between) = (String::new(), String::new(), false);
    for token in tokens(expression.as_str()) {
        is_between |= token == "BETWEEN";
        if token == "OR" || (token == "AND" && !std::mem::take(&mut is_between)) {
            out += &format!("{} {token} ", in_parentheses(part.trim())?);
            part.clear();
        } else {
            part += token;
        }
    }
    out += &in_parentheses(part.trim())?;
    Ok(renamed(&out, &[(MESSAGE_ID, ID), (TYPE, subject), (TAGS, subject), (EXPIRATION, EXPIRES)]))
}

/// Splits a text into names, numbers, quoted texts and single characters, and drops nothing.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    let is_part = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '$' | '.');
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let (mut before, mut is_open) = (first, true);
        let end = rest.char_indices().skip(1).find(|&(_, letter)| {
            let is_exponent = matches!((before, letter), ('e' | 'E', '+' | '-'));
            before = letter;
            is_open ^= letter == first;
            match first {
                '\'' | '"' => !is_open && letter != first,
                '0'..='9' | '.' => !is_part(letter) && !is_exponent,
                _ => !is_part(first) || !is_part(letter),
            }
        });
        let (token, left) = rest.split_at(end.map_or(rest.len(), |(at, _)| at));
        rest = left;
        Some(token)
    })
}

/// As in Java, an integer that begins with 0 is octal. Other tokens stay as they are.
fn decimal(token: &str) -> Result<String, Refusal> {
    let digits = token.strip_suffix(['l', 'L']).unwrap_or(token);
    if !digits.starts_with('0') || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(token.to_owned());
    }
    let wrong = |_| invalid(&format!("{token:.64} begins with 0, but is not an octal long"));
    i64::from_str_radix(digits, 8).map(|number| number.to_string()).map_err(wrong)
}

/// Rewrites a term with the parentheses that it opens or closes for several terms.
fn in_parentheses(part: &str) -> Result<String, Refusal> {
    let [open, close] = ["(", ")"].map(|it| tokens(part).filter(|token| *token == it).count());
    let (before, rest) = part.split_at(open.saturating_sub(close));
    let (term, after) = rest.split_at(rest.len() - close.saturating_sub(open));
    Ok(format!("{before}{}{after}", rewritten(term)?))
}

/// Rewrites a term whose header is not always stored as a consumer reads it.
fn rewritten(term: &str) -> Result<String, Refusal> {
    let words: Vec<&str> = tokens(term).filter(|token| *token != " ").collect();
    let holds = |name: &str, value: &str| parse(term).map(|it| evaluate(&it, &[(name, value)]));
    let is_null = words.ends_with(&["IS", "NULL"]);
    if let Some(&(name, literal)) = DEFAULTS.iter().find(|(name, _)| words.contains(name)) {
        return Ok(match holds(name, literal.trim_matches('\''))? {
            Some(true) => format!("({term} OR {name} IS NULL)"),
            Some(false) if is_null => "FALSE".to_owned(),
            Some(false) => term.to_owned(),
            // It depends on other properties, unless the literal makes no sense there.
            None => match parse(&renamed(term, &[(name, literal)])) {
                Ok(default) => format!("({term} OR {name} IS NULL AND {default})"),
                Err(_) => term.to_owned(),
            },
        });
    }
    Ok(match &words[..] {
        [MESSAGE_ID, test @ ..] => of_id(term, MESSAGE_ID, ID_TYPE, test)?,
        [CORRELATION, test @ ..] => of_id(term, CORRELATION, CORRELATION_TYPE, test)?,
        // An empty subject is a property, because a tag cannot be empty.
        [TYPE, ..] if is_null => format!("({term} AND {SUBJECT} IS NULL)"),
        [TYPE, ..] if holds(TYPE, "")? == Some(true) => format!("({term} OR {SUBJECT} = '')"),
        _ => term.to_owned(),
    })
}

/// Rewrites a term that has IDs such as `ID:AMQP_ULONG:7`. `types`: the property with the ID's type.
fn of_id(term: &str, name: &str, types: &str, test: &[&str]) -> Result<String, Refusal> {
    let texts: Vec<String> = test.iter().copied().filter_map(unquoted).collect();
    let is_negated = match test {
        ["=" | "IN", ..] => false,
        ["<", ">", ..] | ["NOT", "IN", ..] => true,
        _ if texts.iter().any(|text| text.starts_with("ID:AMQP")) => {
            let text =
                format!("{name} cannot match a pattern that begins with ID:AMQP; use = or IN");
            return Err(invalid(&text));
        }
        _ => return Ok(term.to_owned()),
    };
    if texts.iter().all(|text| properties::jms_id(text).is_none()) {
        return Ok(term.to_owned());
    }
    let one = |text: &String| {
        let Some((id, kind)) = properties::jms_id(text).map(properties::written_id) else {
            return format!("{name} {} {}", if is_negated { "<>" } else { "=" }, quoted(text));
        };
        let id = quoted(&id);
        match (kind, is_negated) {
            (None, false) => format!("{name} = {id} AND {types} IS NULL"),
            (None, true) => format!("({name} <> {id} OR {types} IS NOT NULL)"),
            (Some(kind), false) => format!("{name} = {id} AND {types} = '{kind}'"),
            (Some(kind), true) => format!(
                "({name} <> {id} OR {types} <> '{kind}' OR {name} IS NOT NULL AND {types} IS NULL)"
            ),
        }
    };
    let all: Vec<String> = texts.iter().map(one).collect();
    Ok(format!("({})", all.join(if is_negated { " AND " } else { " OR " })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(selector: &str) -> Result<Filter, Refusal> {
        filter("c", &Terminus { selector: Some(selector.to_owned()), ..Terminus::default() })
    }

    /// `Some(false)`: the negated selector selects the message. `None`: neither does.
    fn truth(selector: &str, stored: &[(&str, &str)]) -> Option<bool> {
        let [is, is_not] = [selector.to_owned(), format!("NOT ({selector})")].map(|it| {
            evaluate(&parse(&of(&it).unwrap().expression()).unwrap(), stored) == Some(true)
        });
        assert!(!(is && is_not), "{selector}");
        (is || is_not).then_some(is)
    }

    #[test]
    fn selectors_name_what_messages_have() {
        let selector = "JMSType = 'JMSType' AND JMSMessageID='it''s' OR xJMSType > 1";
        let expected = "TAGS = 'JMSType' AND RMQ_SYS_ID='it''s' OR xJMSType > 1";
        assert_eq!(of(selector), Ok(Filter::sql(expected)));
        assert_eq!(of(" "), Ok(Filter::all()));
    }

    #[test]
    fn terms_without_headers_stay_as_they_are() {
        for selector in [
            "a AND ((n + 1) * 2 BETWEEN 1 AND (m - 1) * 3 OR b IN ('(', ' OR ', '''', 'ü', ''))",
            "NOT (a LIKE 'a!_%_' ESCAPE '!' OR \"AND (\" = '010' AND n / 2.0 = -n)",
            "a010 = 010.5 OR n = 1e-010 OR n = 0.010 OR n = 0 OR a = 'ID:AMQP_ULONG:7'",
        ] {
            assert_eq!(of(selector), Ok(Filter::sql(selector)));
        }
    }

    #[test]
    fn integers_with_a_leading_zero_are_octal() {
        assert_eq!(of("size-010 BETWEEN 011L AND 10"), Ok(Filter::sql("size-8 BETWEEN 9 AND 10")));
    }

    #[test]
    fn what_brokers_would_misread_is_refused() {
        let pattern = "JMSMessageID LIKE 'ID:AMQP_UUID:%'";
        for selector in ["n = 08", "n = 0x2", "a = 'open", "ü", "a) OR (b", "AMQSize > 1", pattern]
        {
            assert_eq!(of(selector).unwrap_err().condition, Condition::InvalidField, "{selector}");
        }
    }

    #[test]
    fn typed_ids_match_by_value_and_type() {
        let messages: [&[(&str, &str)]; 4] =
            [&[(ID, "7"), (ID_TYPE, "ulong")], &[(ID, "8"), (ID_TYPE, "ulong")], &[(ID, "7")], &[]];
        for (selector, [a, b, c]) in [
            ("'ID:AMQP_ULONG:7' = JMSMessageID", [true, false, false]),
            ("JMSMessageID = 'ID:AMQP_NO_PREFIX:7'", [false, false, true]),
            ("JMSMessageID IN ('ID:AMQP_ULONG:8', 'ID:AMQP_STRING:7', 'x')", [false, true, true]),
            ("JMSMessageID = 'ID:AMQP_BINARY:0ü0'", [false; 3]),
        ] {
            let found = messages.map(|stored| truth(selector, stored));
            assert_eq!(found, [Some(a), Some(b), Some(c), None], "{selector}");
        }
    }

    #[test]
    fn headers_that_are_not_stored_have_the_values_that_consumers_read() {
        let bare = [("n", "5"), (SUBJECT, "")];
        let full = [("n", "5"), (TAGS, "t"), (PRIORITY, "9"), (EXPIRES, "7"), (DELIVERY_MODE, "N")];
        for selector in [
            "n = 5 AND ((JMSPriority + 1) * 2 BETWEEN 9 AND 11 OR JMSPriority IS NULL)",
            "n > JMSPriority",
            "JMSExpiration = 0",
            "JMSDeliveryMode IN ('PERSISTENT', 'x')",
            "JMSType <> 't' AND JMSType IS NOT NULL",
        ] {
            let found = [truth(selector, &bare), truth(selector, &full)];
            assert_eq!(found, [Some(true), Some(false)], "{selector}");
        }
    }
}
