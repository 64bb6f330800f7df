//! The generated code and the protocol page agree with the schemas, and entries merge.

mod entries;
mod generated;
mod protocol_page;
