//! Queues that are moving between brokers.

use super::delayed::table_page;
use super::groups::Pager;
use super::{PageContext, PageResponse, Result};
use crate::table::{HtmlCell, HtmlTable};
use crate::text;

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut moves = context.admin()?.moves().await?;
    let left = text::bytes(moves.iter().map(|it| it.bytes_left).sum());
    let mut summary = match moves.len() {
        0 => String::new(),
        count => {
            format!("{} moving, {left} left to copy. ", text::pluralize(count as u64, "queue"))
        }
    };
    for offline in context.admin()?.brokers_away().await?.iter().filter(|it| it.broker_id == 0) {
        summary += &format!("{} is offline, so its moves are not shown. ", offline.broker);
    }
    let pager = Pager::paginate(context, &mut moves);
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
    let mut table = HtmlTable::new("moves", &heads);
    for queue_move in &moves {
        let queue = &queue_move.queue;
        let cells = vec![
            HtmlCell::link(&*queue.topic, context.link("topics", &queue.topic)),
            HtmlCell::muted(format!("{}/{}", queue.broker, queue.id)),
            HtmlCell::from(&*queue_move.from),
            HtmlCell::from(&*queue_move.to),
            HtmlCell::from(queue_move.stage.to_string()).tone(if queue_move.has_failed {
                "warn"
            } else {
                ""
            }),
            text::bytes(queue_move.bytes_left).into(),
            queue_move.time_left.map_or_else(|| "–".to_owned(), text::age).into(),
            HtmlCell::muted(queue_move.waits_for.as_deref().unwrap_or("–")),
        ];
        table.push(format!("{queue}/{}", queue_move.from), cells);
    }
    table.empty = "No queue is moving.".to_owned();
    table_page(context.layout("Moves", "cluster moves"), summary, table, pager, None)
}
