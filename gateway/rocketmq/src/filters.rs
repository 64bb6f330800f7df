//! Filter expressions of RocketMQ's clients.

use ringmq::Filter;
use ringmq_gateway_base::expressions::{ID, renamed};

/// The filter that an expression of this type stands for.
pub(crate) fn filter(kind: Option<&str>, expression: &str) -> Filter {
    match kind {
        Some("SQL92") => {
            Filter::sql(renamed(expression, &[("KEYS", ringmq_filter::KEYS), ("UNIQ_KEY", ID)]))
        }
        _ => Filter::tags(expression),
    }
}
