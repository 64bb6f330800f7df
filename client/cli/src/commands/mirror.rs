//! `mirror`: copies topics of a RocketMQ cluster into this one.

use std::cell::RefCell;
use std::time::Duration;

use ringmq_gateway::mirror::{Mirror, Progress};
use serde::Serialize;
use tokio::time::Instant;

use super::connect;
use super::interrupt::Interrupt;
use crate::args::{self, Global};
use crate::failure::Failure;
use crate::output::{self, Column};

/// While topics are being copied, a command says this often how far it is.
const REPORTS: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Row {
    topic: String,
    copied: u64,
    behind: u64,
    missed: u64,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("TOPIC", |row: &Row| row.topic.clone()),
    Column::number("COPIED", |row: &Row| row.copied.to_string()),
    Column::number("STILL TO COPY", |row: &Row| row.behind.to_string()),
    Column::number("NOT COPIED", |row: &Row| row.missed.to_string()),
];

pub(super) async fn run(args: &args::Mirror, global: &Global) -> Result<(), Failure> {
    let mut interrupt = Interrupt::listen()?;
    let client = connect(global).await?;
    let args::Mirror { from, topics, until_end, skip_invalid } = args;
    let mirror = Mirror {
        from: from.clone(),
        topics: topics.clone(),
        until_end: *until_end,
        skip_invalid: *skip_invalid,
    };
    let last = RefCell::new((Vec::new(), Instant::now(), false));
    let report = |now: &[Progress]| {
        let (before, said, has_said) = &mut *last.borrow_mut();
        let is_new = now != &before[..];
        *before = now.to_vec();
        if !global.quiet && (!*has_said || is_new && said.elapsed() >= REPORTS) {
            (*said, *has_said) = (Instant::now(), true);
            for Progress { topic, copied, behind, .. } in now {
                eprintln!("{topic}: {copied} copied, {behind} still to copy");
            }
        }
    };
    let ended = tokio::select! {
        ended = mirror.run(&client, report) => ended,
        () = interrupt.wait() => Ok(()),
    };
    ended.map_err(|error| {
        Failure::new(
            format!("{error:#}"),
            "check the address and the topic, and start it again: copying continues where it was",
        )
    })?;
    let rows = last.into_inner().0.into_iter().map(|progress: Progress| {
        let Progress { topic, copied, behind, missed, .. } = progress;
        Row { topic, copied, behind, missed }
    });
    output::list(global.output, "topics", &rows.collect::<Vec<_>>(), COLUMNS)
}
