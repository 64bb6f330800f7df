//! The protocol page agrees with the schemas, and entries merge.

mod entries;
mod protocol_page;
