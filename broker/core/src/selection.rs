//! Which messages a consumer's filter selects, in a form that shards can compare and exchange.

use ringmq_schema::placement::{fnv1a, mix_bits};
use std::sync::Arc;

/// The messages that a filter selects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterSelection {
    /// Every message.
    All,
    /// Those with one of these tag hashes, which are sorted and distinct.
    Tags(Arc<[u32]>),
    /// Those that match this canonical expression.
    Sql(Arc<str>),
}

impl FilterSelection {
    pub(crate) fn of_tag_hashes(hashes: impl IntoIterator<Item = u32>) -> FilterSelection {
        let mut hashes = Vec::from_iter(hashes);
        hashes.sort_unstable();
        hashes.dedup();
        FilterSelection::Tags(hashes.into())
    }

    /// Identifies the selection in the log. The functions of an expression may have other versions.
    pub(crate) fn hash(&self) -> u64 {
        match self {
            FilterSelection::All => 0,
            FilterSelection::Sql(text) => fnv1a(text.as_bytes()),
            FilterSelection::Tags(tags) => {
                tags.iter().fold(1, |hash, tag| hash.wrapping_add(mix_bits(u64::from(*tag))))
            }
        }
    }

    /// Whether it certainly selects every message that the other does.
    pub(crate) fn covers(&self, other: &FilterSelection) -> bool {
        use FilterSelection::{All, Sql, Tags};
        match (self, other) {
            (All, _) => true,
            (Tags(wide), Tags(narrow)) => narrow.iter().all(|it| wide.binary_search(it).is_ok()),
            (Sql(wide), Sql(narrow)) => wide == narrow || ringmq_filter::covers(wide, narrow),
            _ => false,
        }
    }

    /// Whether it may select a message with this tag.
    pub(crate) fn may_select(&self, tag_hash: u32) -> bool {
        match self {
            FilterSelection::Tags(tags) => tags.binary_search(&tag_hash).is_ok(),
            FilterSelection::All | FilterSelection::Sql(_) => true,
        }
    }
}
