//! `region('eu')` for `goals functions`: a test of a property, with the glue of the Rust template.

#[path = "../../tools/commands/assets/functions/rust/ringmq.rs"]
pub mod ringmq;

fn filter(message: &ringmq::Message) -> Option<bool> {
    Some(message.property("region")? == message.argument(0)?)
}
