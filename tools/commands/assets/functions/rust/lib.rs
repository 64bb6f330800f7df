//! `FUNCTION_NAME(100)` matches messages whose JSON body has an `amount` of at least 100.

pub mod json;
pub mod ringmq;

use ringmq::Message;

/// Remove this if the function does not read bodies: brokers then neither decompress nor copy them.
#[unsafe(no_mangle)]
pub extern "C" fn ringmq_reads_body() {}

/// `None` is SQL's unknown, which does not match. After a panic, the message is delivered.
fn filter(message: &Message) -> Option<bool> {
    let least = message.argument(0).and_then(json::number).expect("a number as the argument");
    let body = message.body().expect("a body within function_body_bytes");
    let amount = json::number(json::field(body, "amount")?)?;
    Some(amount >= least)
}
