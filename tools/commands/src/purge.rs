//! `topic purge`: removes the messages of a topic, and keeps the topic.
//!
//! Invariant: only the messages that were counted in the confirmation prompt are removed, not those
//! that arrive meanwhile.

use ringmq::Admin;
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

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
    let queues = admin.preview_purge(topic).await?;
    let stored: u64 = queues.iter().map(|queue| queue.messages()).sum();
    let effect = format!(
        "permanently removes {} from the topic {topic}, also those that groups have not consumed",
        count(stored, "message")
    );
    let trash = super::trash::confirm_with_trash(topic, effect, admin, global).await?;
    let messages = admin.purge_queues(&queues).await?;
    trash.free(admin).await?;
    if global.output == OutputFormat::Json {
        return output::json("purged", &PurgeSummary { topic, messages });
    }
    global.print_status(format_args!("purged {} from {topic}", count(messages, "message")));
    Ok(())
}
