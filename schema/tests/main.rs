//! The generated code and the protocol page agree with the schemas.

mod generated;
mod protocol_page;
