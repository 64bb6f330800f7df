//! `topic grow`: multiplies the queues of a fixed topic.
//!
//! Invariant: the confirmation prompt names both numbers of queues, because each run multiplies
//! them again.

use ringmq::Admin;
use ringmq_args::GlobalOptions;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat};

pub(super) async fn run(
    topic: &str,
    factor: u32,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let route = admin.route(topic).await?;
    let before: u64 = route.layout().into_iter().flatten().map(|(_, n)| u64::from(*n)).sum();
    let queues = before.saturating_mul(factor.into());
    // The client rejects a topic without a layout.
    if before > 0 {
        let effect = format!(
            "permanently gives {topic} {queues} queues instead of {before}, and sends message \
             groups to other queues"
        );
        confirm::require_confirmation(&effect, global.yes)?;
    }
    if let Some(warning) = ringmq::gateway::grow_topic(admin, topic, factor).await? {
        eprintln!("warning: {warning}");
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
