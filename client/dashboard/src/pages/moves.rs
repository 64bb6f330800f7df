//! Queues that are moving between brokers.

use super::delayed::page;
use super::groups::Pager;
use super::{Context, Result, Shown};
use crate::table::{Cell, Table};
use crate::text;

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let mut moves = context.admin()?.moves().await?;
    let left = text::bytes(moves.iter().map(|it| it.bytes_left).sum());
    let mut summary = match moves.len() {
        0 => String::new(),
        count => format!("{} moving, {left} left to copy. ", text::counted(count as u64, "queue")),
    };
    for away in context.admin()?.brokers_away().await?.iter().filter(|it| it.broker_id == 0) {
        summary += &format!("{} is offline, so its moves are not shown. ", away.broker);
    }
    let pager = Pager::cut(context, &mut moves);
    let heads = [
        ("Topic", ""),
        ("Queue", ""),
        ("From", "opt"),
        ("To", ""),
        ("Stage", ""),
        ("Left", "n"),
        ("Time left", "n"),
        ("Waits for", "opt"),
    ];
    let mut table = Table::new("moves", &heads);
    for one in &moves {
        let queue = &one.queue;
        let cells = vec![
            Cell::link(&*queue.topic, context.link("topics", &queue.topic)),
            Cell::quiet(format!("{}/{}", queue.broker, queue.id)),
            Cell::from(&*one.from),
            Cell::from(&*one.to),
            Cell::from(one.stage.to_string()).tone(if one.has_failed { "warn" } else { "" }),
            text::bytes(one.bytes_left).into(),
            one.time_left.map_or_else(|| "–".to_owned(), text::age).into(),
            Cell::quiet(one.waits_for.as_deref().unwrap_or("–")),
        ];
        table.push(format!("{queue}/{}", one.from), cells);
    }
    table.empty = "No queue is moving.".to_owned();
    page(context.frame("Moves", "cluster moves"), summary, table, pager, None)
}
