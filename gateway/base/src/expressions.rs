//! SQL expressions of other systems, which have their own names for the parts of a message.

/// The property with the id that a sender chose.
pub const ID_PROPERTY: &str = "RMQ_SYS_ID";

/// Replaces identifiers in an expression, but not inside its quoted strings.
pub fn rename_identifiers(expression: &str, names: &[(&str, &str)]) -> String {
    let mut out = String::with_capacity(expression.len());
    let mut rest = expression;
    let is_part = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '$' | '.');
    while let Some(first) = rest.chars().next() {
        let length = match first {
            // Quotes inside are doubled, which looks like two strings.
            '\'' | '"' => rest[1..].find(first).map_or(rest.len(), |end| end + 2),
            first if is_part(first) => rest.find(|letter| !is_part(letter)).unwrap_or(rest.len()),
            first => first.len_utf8(),
        };
        let (part, left) = rest.split_at(length);
        out += names.iter().find(|(name, _)| *name == part).map_or(part, |(_, own)| own);
        rest = left;
    }
    out
}
