//! Filter expressions of RocketMQ's clients.

use crate::base::expressions::{ID, renamed};
use ringmq::Filter;

/// The filter that an expression of this type stands for.
pub(crate) fn filter(kind: Option<&str>, expression: &str) -> Filter {
    match kind {
        Some("SQL92") => {
            Filter::sql(renamed(expression, &[("KEYS", ringmq_filter::KEYS), ("UNIQ_KEY", ID)]))
        }
        _ => Filter::tags(expression),
    }
}
