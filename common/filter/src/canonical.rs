//! The canonical text of an expression, which is the same for all of its spellings.
//!
//! Keywords are in capitals, with single blanks between words and without needless parentheses. NOT
//! stands only within a term, properties on the left, and numbers in their shortest form. The
//! strings of an IN are sorted, and one of numbers is written as comparisons. A LIKE is written as `=`,
//! CONTAINS, STARTSWITH or ENDSWITH where that means the same. Terms keep their order.
//!
//! Invariant: the canonical text parses to the same tree.

use crate::token::{Keyword, begins_name, continues_name};
use crate::tree::{Calculation, Node, Part, Test, Value};
use std::fmt;

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Node::Constant(value) => f.write_str(truth(*value)),
            Node::Test(test) => write!(f, "{test}"),
            Node::All(nodes) => {
                for (at, node) in nodes.iter().enumerate() {
                    f.write_str(if at > 0 { " AND " } else { "" })?;
                    match node {
                        Node::Any(_) => write!(f, "({node})")?,
                        _ => write!(f, "{node}")?,
                    }
                }
                Ok(())
            }
            Node::Any(nodes) => {
                for (at, node) in nodes.iter().enumerate() {
                    f.write_str(if at > 0 { " OR " } else { "" })?;
                    write!(f, "{node}")?;
                }
                Ok(())
            }
        }
    }
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not = |negated: &bool| if *negated { "NOT " } else { "" };
        match self {
            Test::Compare { left, by, right } => write!(f, "{left} {} {right}", by.symbol()),
            Test::Between { value, low, high, negated } => {
                write!(f, "{value} {}BETWEEN {low} AND {high}", not(negated))
            }
            Test::In { name, texts, negated } => {
                write!(f, "{} {}IN (", Name(name), not(negated))?;
                for (at, text) in texts.iter().enumerate() {
                    f.write_str(if at > 0 { ", " } else { "" })?;
                    quote(text, '\'', f)?;
                }
                f.write_str(")")
            }
            Test::Part { name, part, text, negated } => {
                let keyword = match part {
                    Part::Any => Keyword::Contains,
                    Part::Start => Keyword::StartsWith,
                    Part::End => Keyword::EndsWith,
                };
                write!(f, "{} {}{} ", Name(name), not(negated), keyword.text())?;
                quote(text, '\'', f)
            }
            Test::Like { name, pattern, negated } => {
                let (text, escape) = pattern.written();
                write!(f, "{} {}LIKE ", Name(name), not(negated))?;
                quote(&text, '\'', f)?;
                match escape {
                    Some(escape) => write!(f, " ESCAPE '{escape}'"),
                    None => Ok(()),
                }
            }
            Test::Call { name, arguments, negated } => {
                let arguments: Vec<String> = arguments.iter().map(Value::to_string).collect();
                write!(f, "{}{name}({})", not(negated), arguments.join(", "))
            }
            Test::IsNull { name, negated } => write!(f, "{} IS {}NULL", Name(name), not(negated)),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Name(name) => write!(f, "{}", Name(name)),
            Value::Number(number) => write!(f, "{number}"),
            Value::Text(text) => quote(text, '\'', f),
            Value::Truth(value) => f.write_str(truth(*value)),
            Value::Calculated(calculation) => match &**calculation {
                Calculation::Signed { is_negative, value } => {
                    f.write_str(if *is_negative { "-" } else { "+" })?;
                    put_operand(value, Binding::Single, f)
                }
                Calculation::Both { left, by, right } => {
                    let (of_left, of_right) = if by.is_product() {
                        (Binding::Product, Binding::Signed)
                    } else {
                        (Binding::Sum, Binding::Product)
                    };
                    put_operand(left, of_left, f)?;
                    write!(f, " {} ", by.symbol())?;
                    put_operand(right, of_right, f)
                }
            },
        }
    }
}

/// How closely the parts of a value belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Binding {
    Sum,
    Product,
    Signed,
    Single,
}

/// Writes a part of a calculation, in parentheses if it binds less closely than `least`.
fn put_operand(value: &Value, least: Binding, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let binding = match value {
        Value::Calculated(calculation) => match &**calculation {
            Calculation::Signed { .. } => Binding::Signed,
            Calculation::Both { by, .. } if by.is_product() => Binding::Product,
            Calculation::Both { .. } => Binding::Sum,
        },
        _ => Binding::Single,
    };
    if binding < least { write!(f, "({value})") } else { write!(f, "{value}") }
}

/// A name, in quotes only if it needs them.
struct Name<'a>(&'a str);

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = self.0.starts_with(begins_name) && self.0.chars().all(continues_name);
        if is_plain && Keyword::find(self.0).is_none() {
            return f.write_str(self.0);
        }
        quote(self.0, '"', f)
    }
}

fn truth(value: bool) -> &'static str {
    if value { Keyword::True.text() } else { Keyword::False.text() }
}

fn quote(text: &str, quote: char, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "{quote}")?;
    for (at, part) in text.split(quote).enumerate() {
        if at > 0 {
            write!(f, "{quote}{quote}")?;
        }
        f.write_str(part)?;
    }
    write!(f, "{quote}")
}
