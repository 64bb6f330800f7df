//! Sending: messages, topics, idempotence, delays, transactions and requests.

mod blocking;
mod compacted_topics;
mod idempotence;
mod messages;
mod names;
mod producing;
mod requests;
mod shutdown;
mod slow_link;
mod timers;
mod topics;
mod traces;
mod transactions;
