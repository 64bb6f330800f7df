//! `topic grow`: multiplies the queues of a fixed topic.

use ringmq::Admin;
use ringmq_args::GlobalOptions;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat};

pub(super) async fn run(
    topic: &str,
    factor: u32,
    to: Option<u32>,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let route = admin.route(topic).await?;
    let before: u64 = route.layout().into_iter().flatten().map(|(_, n)| u64::from(*n)).sum();
    let queues = to.map_or(before.saturating_mul(factor.into()), u64::from);
    // The client rejects a topic without a layout.
    if before > 0 && queues > before {
        let effect = format!(
            "permanently gives {topic} {queues} queues instead of {before}, and sends message \
             groups to other queues"
        );
        confirm::require_confirmation(&effect, global.yes)?;
    }
    match to {
        Some(queues) => admin.grow_topic_to(topic, queues).await?,
        None => admin.grow_topic(topic, factor).await?,
    }
    if global.output == OutputFormat::Json {
        return output::json("grown", &serde_json::json!({ "topic": topic, "queues": queues }));
    }
    if !global.quiet {
        eprintln!("{topic} has {queues} queues; `ringmq cluster rebalance` spreads them");
        if route.brokers.iter().all(|on| !on.is_writable()) {
            eprintln!("keep it read-only for 30 s more: producers cache its old route");
        }
    }
    Ok(())
}
