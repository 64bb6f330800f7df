//! Sending: messages, topics, idempotence, delays, transactions and requests.

mod blocking;
mod compacted_topics;
mod idempotence;
mod messages;
mod names;
mod producing;
mod requests;
mod timers;
mod topics;
mod traces;
mod transactions;
