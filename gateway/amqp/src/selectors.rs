//! JMS selectors as filters of brokers, which see a message as `messages.rs` stores it.
//!
//! Invariants:
//! - a selector is parsed by itself before conditions are added, so it cannot undo them;
//! - terms are rewritten in the canonical text, where no NOT encloses them. So a replacement only
//!   has to be TRUE for the right messages: FALSE and UNKNOWN have the same effect.

use super::error::{AmqpCondition, AmqpError};
use super::messages::{
    CONTAINER, CORRELATION, CORRELATION_TYPE, DELIVERY_MODE, EXPIRES, ID_TYPE, PRIORITY, SUBJECT,
};
use super::properties;
use super::temporary;
use super::terminus::Terminus;
use ringmq::Filter;
use ringmq_filter::{FilterExpression, TAGS, evaluate};
use ringmq_gateway_base::expressions::{ID_PROPERTY, rename_identifiers};

const MESSAGE_ID: &str = "JMSMessageID";
const TYPE: &str = "JMSType";
const EXPIRATION: &str = "JMSExpiration";

/// Headers that brokers cannot see, and the names that Artemis has for headers.
const UNSUPPORTED_HEADERS: [&str; 13] = [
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
const HEADER_DEFAULTS: [(&str, &str); 3] =
    [(EXPIRATION, "0"), (PRIORITY, "4"), (DELIVERY_MODE, "'PERSISTENT'")];

/// The broker filter for a consumer of `source` on the connection `container`.
pub(super) fn build_filter(container: &str, source: &Terminus) -> Result<Filter, AmqpError> {
    let tag = source.address.as_deref().and_then(temporary::tag_of);
    let mut conditions = Vec::new();
    if let Some(selector) = source.selector.as_deref().filter(|it| !it.trim().is_empty()) {
        // The tag of a temporary destination's message is that destination.
        conditions.push(translate_selector(selector, if tag.is_some() { SUBJECT } else { TAGS })?);
    }
    if source.no_local {
        conditions.push(format!("{CONTAINER} IS NULL OR {CONTAINER} <> {}", quote(container)));
    }
    if conditions.is_empty() {
        return Ok(tag.map_or_else(Filter::all, Filter::tag));
    }
    conditions.extend(tag.map(|tag| format!("{TAGS} = {}", quote(tag))));
    let filter = match &conditions[..] {
        [one] => Filter::sql(one),
        _ => Filter::sql(format!("({})", conditions.join(") AND ("))),
    };
    filter.check()?;
    Ok(filter)
}

fn invalid_selector(text: &str) -> AmqpError {
    AmqpError::new(AmqpCondition::InvalidField, format!("invalid selector: {text}"))
}

fn parse(text: &str) -> Result<FilterExpression, AmqpError> {
    FilterExpression::parse(text)
        .map_err(|error| invalid_selector(&format!("{error}\n{}", error.excerpt_with_caret())))
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

fn unquote(token: &str) -> Option<String> {
    Some(token.strip_prefix('\'')?.strip_suffix('\'')?.replace("''", "'"))
}

/// Translates a selector to an expression for brokers. `jms_type_property`: where `JMSType` is stored.
fn translate_selector(selector: &str, jms_type_property: &str) -> Result<String, AmqpError> {
    let expression =
        parse(&tokens(selector).map(octal_to_decimal).collect::<Result<String, _>>()?)?;
    if let Some(call) = expression.calls().first() {
        return Err(invalid_selector(&format!(
            "JMS selectors have no function calls, such as {}()",
            call.name
        )));
    }
    if let Some(name) = expression.property_names().find(|name| UNSUPPORTED_HEADERS.contains(name))
    {
        return Err(invalid_selector(&format!(
            "{name} is not supported; select by properties, {MESSAGE_ID}, {CORRELATION}, {TYPE}, \
             {PRIORITY}, {DELIVERY_MODE}, JMSTimestamp or {EXPIRATION}"
        )));
    }
    let mut out = String::new();
    let mut part = String::new();
    let mut is_between = false;
    for token in tokens(expression.as_str()) {
        is_between |= token == "BETWEEN";
        if token == "OR" || (token == "AND" && !std::mem::take(&mut is_between)) {
            out += &format!("{} {token} ", rewrite_inside_parentheses(part.trim())?);
            part.clear();
        } else {
            part += token;
        }
    }
    out += &rewrite_inside_parentheses(part.trim())?;
    Ok(rename_identifiers(
        &out,
        &[
            (MESSAGE_ID, ID_PROPERTY),
            (TYPE, jms_type_property),
            (TAGS, jms_type_property),
            (EXPIRATION, EXPIRES),
        ],
    ))
}

/// Splits a text into names, numbers, quoted strings and single characters, and drops nothing.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    let is_part = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '$' | '.');
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let mut before = first;
        let mut is_open = true;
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
fn octal_to_decimal(token: &str) -> Result<String, AmqpError> {
    let digits = token.strip_suffix(['l', 'L']).unwrap_or(token);
    if !digits.starts_with('0') || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(token.to_owned());
    }
    let wrong =
        |_| invalid_selector(&format!("{token:.64} begins with 0, but is not an octal long"));
    i64::from_str_radix(digits, 8).map(|number| number.to_string()).map_err(wrong)
}

/// Rewrites a term, and keeps the unbalanced parentheses around it, which group several terms.
fn rewrite_inside_parentheses(part: &str) -> Result<String, AmqpError> {
    let [open, close] = ["(", ")"].map(|it| tokens(part).filter(|token| *token == it).count());
    let (before, rest) = part.split_at(open.saturating_sub(close));
    let (term, after) = rest.split_at(rest.len() - close.saturating_sub(open));
    Ok(format!("{before}{}{after}", rewrite_jms_header_term(term)?))
}

/// Rewrites a term whose header is not always stored as a consumer reads it.
fn rewrite_jms_header_term(term: &str) -> Result<String, AmqpError> {
    let words: Vec<&str> = tokens(term).filter(|token| *token != " ").collect();
    let holds = |name: &str, value: &str| parse(term).map(|it| evaluate(&it, &[(name, value)]));
    let is_null = words.ends_with(&["IS", "NULL"]);
    if let Some(&(name, literal)) = HEADER_DEFAULTS.iter().find(|(name, _)| words.contains(name)) {
        return Ok(match holds(name, literal.trim_matches('\''))? {
            Some(true) => format!("({term} OR {name} IS NULL)"),
            Some(false) if is_null => "FALSE".to_owned(),
            Some(false) => term.to_owned(),
            // The result depends on other properties, unless the literal makes no sense there.
            None => match parse(&rename_identifiers(term, &[(name, literal)])) {
                Ok(default) => format!("({term} OR {name} IS NULL AND {default})"),
                Err(_) => term.to_owned(),
            },
        });
    }
    Ok(match &words[..] {
        [MESSAGE_ID, test @ ..] => rewrite_typed_id_term(term, MESSAGE_ID, ID_TYPE, test)?,
        [CORRELATION, test @ ..] => {
            rewrite_typed_id_term(term, CORRELATION, CORRELATION_TYPE, test)?
        }
        // An empty subject is a property, because a tag cannot be empty.
        [TYPE, ..] if is_null => format!("({term} AND {SUBJECT} IS NULL)"),
        [TYPE, ..] if holds(TYPE, "")? == Some(true) => format!("({term} OR {SUBJECT} = '')"),
        _ => term.to_owned(),
    })
}

/// Rewrites a term that has IDs such as `ID:AMQP_ULONG:7`. `id_type_property`: the property with the ID's type.
fn rewrite_typed_id_term(
    term: &str,
    name: &str,
    id_type_property: &str,
    test: &[&str],
) -> Result<String, AmqpError> {
    let texts: Vec<String> = test.iter().copied().filter_map(unquote).collect();
    let is_negated = match test {
        ["=" | "IN", ..] => false,
        ["<", ">", ..] | ["NOT", "IN", ..] => true,
        _ if texts.iter().any(|text| text.starts_with("ID:AMQP")) => {
            let text =
                format!("{name} cannot match a pattern that begins with ID:AMQP; use = or IN");
            return Err(invalid_selector(&text));
        }
        _ => return Ok(term.to_owned()),
    };
    if texts.iter().all(|text| properties::parse_jms_id(text).is_none()) {
        return Ok(term.to_owned());
    }
    let one = |text: &String| {
        let Some((id, kind)) = properties::parse_jms_id(text).map(properties::format_id) else {
            return format!("{name} {} {}", if is_negated { "<>" } else { "=" }, quote(text));
        };
        let id = quote(&id);
        match (kind, is_negated) {
            (None, false) => format!("{name} = {id} AND {id_type_property} IS NULL"),
            (None, true) => format!("({name} <> {id} OR {id_type_property} IS NOT NULL)"),
            (Some(kind), false) => format!("{name} = {id} AND {id_type_property} = '{kind}'"),
            (Some(kind), true) => format!(
                "({name} <> {id} OR {id_type_property} <> '{kind}' OR {name} IS NOT NULL AND {id_type_property} IS NULL)"
            ),
        }
    };
    let all: Vec<String> = texts.iter().map(one).collect();
    Ok(format!("({})", all.join(if is_negated { " AND " } else { " OR " })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_for(selector: &str) -> Result<Filter, AmqpError> {
        build_filter("c", &Terminus { selector: Some(selector.to_owned()), ..Terminus::default() })
    }

    /// `Some(false)`: the negated selector selects the message. `None`: neither does.
    fn evaluate_selector(selector: &str, stored: &[(&str, &str)]) -> Option<bool> {
        let [is, is_not] = [selector.to_owned(), format!("NOT ({selector})")].map(|it| {
            evaluate(&parse(&filter_for(&it).unwrap().expression()).unwrap(), stored) == Some(true)
        });
        assert!(!(is && is_not), "{selector}");
        (is || is_not).then_some(is)
    }

    #[test]
    fn jms_headers_are_renamed_to_their_stored_properties() {
        let selector = "JMSType = 'JMSType' AND JMSMessageID='it''s' OR xJMSType > 1";
        let expected = "TAGS = 'JMSType' AND RMQ_SYS_ID='it''s' OR xJMSType > 1";
        assert_eq!(filter_for(selector), Ok(Filter::sql(expected)));
        assert_eq!(filter_for(" "), Ok(Filter::all()));
    }

    #[test]
    fn terms_without_headers_stay_as_they_are() {
        for selector in [
            "a AND ((n + 1) * 2 BETWEEN 1 AND (m - 1) * 3 OR b IN ('(', ' OR ', '''', 'ü', ''))",
            "NOT (a LIKE 'a!_%_' ESCAPE '!' OR \"AND (\" = '010' AND n / 2.0 = -n)",
            "a010 = 010.5 OR n = 1e-010 OR n = 0.010 OR n = 0 OR a = 'ID:AMQP_ULONG:7'",
        ] {
            assert_eq!(filter_for(selector), Ok(Filter::sql(selector)));
        }
    }

    #[test]
    fn integers_with_a_leading_zero_are_octal() {
        assert_eq!(
            filter_for("size-010 BETWEEN 011L AND 10"),
            Ok(Filter::sql("size-8 BETWEEN 9 AND 10"))
        );
    }

    #[test]
    fn selectors_that_brokers_would_misread_are_rejected() {
        let pattern = "JMSMessageID LIKE 'ID:AMQP_UUID:%'";
        for selector in ["n = 08", "n = 0x2", "a = 'open", "ü", "a) OR (b", "AMQSize > 1", pattern]
        {
            assert_eq!(
                filter_for(selector).unwrap_err().condition,
                AmqpCondition::InvalidField,
                "{selector}"
            );
        }
    }

    #[test]
    fn typed_ids_match_by_value_and_type() {
        let messages: [&[(&str, &str)]; 4] = [
            &[(ID_PROPERTY, "7"), (ID_TYPE, "ulong")],
            &[(ID_PROPERTY, "8"), (ID_TYPE, "ulong")],
            &[(ID_PROPERTY, "7")],
            &[],
        ];
        for (selector, [a, b, c]) in [
            ("'ID:AMQP_ULONG:7' = JMSMessageID", [true, false, false]),
            ("JMSMessageID = 'ID:AMQP_NO_PREFIX:7'", [false, false, true]),
            ("JMSMessageID IN ('ID:AMQP_ULONG:8', 'ID:AMQP_STRING:7', 'x')", [false, true, true]),
            ("JMSMessageID = 'ID:AMQP_BINARY:0ü0'", [false; 3]),
        ] {
            let found = messages.map(|stored| evaluate_selector(selector, stored));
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
            let found = [evaluate_selector(selector, &bare), evaluate_selector(selector, &full)];
            assert_eq!(found, [Some(true), Some(false)], "{selector}");
        }
    }
}
