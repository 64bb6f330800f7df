//! `topic purge`: removes the messages of a topic, and keeps the topic.
//!
//! Invariant: only the messages that were counted in the confirmation prompt are removed, not those
//! that arrive meanwhile.

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use ringmq::Admin;
use ringmq_args::GlobalOptions;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

use super::offline::OfflineBrokers;
use super::trash::TrashEntriesToFree;

const CONCURRENT_PURGES: usize = 32;

#[derive(Serialize)]
struct PurgeSummary<'a> {
    topic: &'a str,
    messages: u64,
}

pub(super) async fn run(
    topic: &str,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut queues = admin.topic_stats(topic).await?;
    let offline = OfflineBrokers::with_topic(topic, admin).await?;
    if !offline.names().is_empty() {
        let names = offline.names().join(", ");
        return Err(CommandError {
            exit: CommandExit::Unreachable,
            message: format!("nothing was purged: {topic} may have messages on offline {names}"),
            advice: "repeat the command when all brokers are back".to_owned(),
        });
    }
    // An empty purge first: a broker that rejects purges, such as 0.2.0, fails before the others
    // have purged.
    let probes = queues.iter().map(|queue| admin.purge(&queue.queue, 0));
    stream::iter(probes).buffered(CONCURRENT_PURGES).try_collect::<Vec<u64>>().await?;
    queues.retain(|queue| queue.max_offset > queue.min_offset);
    let stored: u64 = queues.iter().map(|queue| queue.max_offset - queue.min_offset).sum();
    let effect = format!(
        "permanently removes {} from the topic {topic}, also those that groups have not consumed",
        count(stored, "message")
    );
    let trash = TrashEntriesToFree::for_topic(topic, admin).await?;
    confirm::require_confirmation(&trash.extend_prompt(effect), global.yes)?;
    let purging = queues.iter().map(|queue| admin.purge(&queue.queue, queue.max_offset));
    let results: Vec<_> = stream::iter(purging).buffered(CONCURRENT_PURGES).collect().await;
    let messages = results.iter().flatten().sum();
    if let Some(error) = results.into_iter().find_map(Result::err) {
        let failure = CommandError::from(error);
        let message = format!("{}; {messages} of {stored} messages were purged", failure.message);
        return Err(CommandError { message, ..failure });
    }
    trash.free(admin).await?;
    if global.output == OutputFormat::Json {
        return output::json("purged", &PurgeSummary { topic, messages });
    }
    if !global.quiet {
        eprintln!("purged {} from {topic}", count(messages, "message"));
    }
    Ok(())
}
