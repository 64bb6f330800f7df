//! `topic purge`: removes the messages of a topic, and keeps the topic.
//!
//! Invariant: only the messages that were counted in the question are removed, not those that arrive
//! meanwhile.

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::Admin;
use ringmq_args::Global;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Form, count};
use serde::Serialize;

use super::away::Away;
use super::trash::ChosenTrash;

/// Queues that are purged at a time.
const AT_ONCE: usize = 32;

#[derive(Serialize)]
struct Purged<'a> {
    topic: &'a str,
    messages: u64,
}

pub(super) async fn run(topic: &str, admin: &Admin, global: &Global) -> Result<(), Failure> {
    let mut queues = admin.topic_stats(topic).await?;
    let away = Away::with(topic, admin).await?;
    if !away.names().is_empty() {
        let names = away.names().join(", ");
        return Err(Failure {
            exit: Exit::Unreachable,
            message: format!("nothing was purged: {topic} may have messages on offline {names}"),
            advice: "repeat the command when all brokers are back".to_owned(),
        });
    }
    // A broker that would refuse, such as one of 0.2.0, says so before others have purged.
    let asking = queues.iter().map(|queue| admin.purge(&queue.queue, 0));
    stream::iter(asking).buffered(AT_ONCE).try_collect::<Vec<u64>>().await?;
    queues.retain(|queue| queue.max_offset > queue.min_offset);
    let stored: u64 = queues.iter().map(|queue| queue.max_offset - queue.min_offset).sum();
    let effect = format!(
        "permanently removes {} from the topic {topic}, also those that groups have not consumed",
        count(stored, "message")
    );
    let trash = ChosenTrash::of_topic(topic, admin).await?;
    confirm::destructive(&trash.added_to(effect), global.yes)?;
    let purging = queues.iter().map(|queue| admin.purge(&queue.queue, queue.max_offset));
    let results: Vec<_> = stream::iter(purging).buffered(AT_ONCE).collect().await;
    let messages = results.iter().flatten().sum();
    if let Some(error) = results.into_iter().find_map(Result::err) {
        let failure = Failure::from(error);
        let message = format!("{}; {messages} of {stored} messages were purged", failure.message);
        return Err(Failure { message, ..failure });
    }
    trash.empty(admin).await?;
    if global.output == Form::Json {
        return output::json("purged", &Purged { topic, messages });
    }
    if !global.quiet {
        eprintln!("purged {} from {topic}", count(messages, "message"));
    }
    Ok(())
}
