//! `cluster rebalance`, `cluster retire` and `cluster moves`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ringmq::{Admin, MovePlan, MoveStage, PlannedMove, Queue, QueueMove, TruncatedFiles};
use ringmq_args::{GlobalOptions, QueueMoveOptions};
use ringmq_inspect::text::{format_names, shell_quote};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{self, CommandError};
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age, age_or_dash, bytes, count, milliseconds, value_or_dash,
};
use serde::Serialize;

use crate::trash;

/// Interval between queries of the brokers while moves are watched.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct PlannedMoveRow {
    topic: String,
    /// The broker in the queue's name, which a move does not change.
    broker: String,
    queue: u32,
    from: String,
    to: String,
    bytes: u64,
}

#[derive(Serialize)]
struct QueueMoveRow {
    #[serde(flatten)]
    planned: PlannedMoveRow,
    stage: String,
    bytes_left: u64,
    time_left_ms: Option<u64>,
    waits_for: Option<String>,
    failing: bool,
    lost: u64,
}

const PLAN_COLUMNS: &[ListColumn<PlannedMoveRow>] = &[
    ListColumn::text("QUEUE", PlannedMoveRow::queue_name),
    ListColumn::text("FROM", |row: &PlannedMoveRow| row.from.clone()),
    ListColumn::text("TO", |row: &PlannedMoveRow| row.to.clone()),
    ListColumn::number("SIZE", |row: &PlannedMoveRow| bytes(row.bytes)),
];

const MOVE_COLUMNS: &[ListColumn<QueueMoveRow>] = &[
    ListColumn::text("QUEUE", |row: &QueueMoveRow| row.planned.queue_name()),
    ListColumn::text("FROM", |row: &QueueMoveRow| row.planned.from.clone()),
    ListColumn::text("TO", |row: &QueueMoveRow| row.planned.to.clone()),
    ListColumn::text("STAGE", |row: &QueueMoveRow| row.stage.clone()),
    ListColumn::number("SIZE", |row: &QueueMoveRow| bytes(row.planned.bytes)).wide(),
    ListColumn::number("LEFT", |row: &QueueMoveRow| bytes(row.bytes_left)),
    ListColumn::number("TIME LEFT", |row: &QueueMoveRow| {
        age_or_dash(row.time_left_ms.map(Duration::from_millis))
    }),
    ListColumn::text("WAITS FOR", |row: &QueueMoveRow| value_or_dash(row.waits_for.as_ref())),
];

impl PlannedMoveRow {
    fn new(queue: &Queue, from: &str, to: &str, bytes: u64) -> PlannedMoveRow {
        PlannedMoveRow {
            topic: queue.topic.to_string(),
            broker: queue.broker.to_string(),
            queue: queue.id,
            from: from.to_owned(),
            to: to.to_owned(),
            bytes,
        }
    }

    fn queue_name(&self) -> String {
        format!("{}/{}/{}", self.topic, self.broker, self.queue)
    }
}

pub(super) async fn rebalance(
    topics: &[String],
    options: &QueueMoveOptions,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let mut plan = admin.plan_rebalance(&topics).await?;
    show_and_confirm(&mut plan, options, global)?;
    if topics.is_empty() && plan.moves.is_empty() {
        global.print_status("only fixed topics count; name others with --topic");
    }
    if options.dry_run {
        return Ok(());
    }
    let mut sources: BTreeSet<String> =
        admin.moves().await?.into_iter().map(|it| it.from).collect();
    sources.extend(plan.moves.iter().map(|it| it.from.clone()));
    admin.begin_moves(&plan).await?;
    if options.no_wait || sources.is_empty() {
        return Ok(());
    }
    global.print_status(
        "the brokers go on if you interrupt this; `ringmq cluster moves --cancel` stops them",
    );
    wait_for_moves(admin, &sources, global).await?;
    check_not_cancelled(admin, &plan).await?;
    global.print_status("all queues have moved");
    Ok(())
}

pub(super) async fn retire(
    broker: &str,
    to: &[String],
    options: &QueueMoveOptions,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let to = Vec::from_iter(to.iter().map(String::as_str));
    let name = shell_quote(broker);
    let mut plan = admin.plan_retirement(broker, &to).await?;
    show_and_confirm(&mut plan, options, global)?;
    if options.dry_run {
        return Ok(());
    }
    admin.begin_moves(&plan).await?;
    if options.no_wait {
        global.print_status(format!(
            "{broker} is drained; run `ringmq cluster retire {name}` to finish before you stop it"
        ));
        return Ok(());
    }
    global.print_status("the brokers go on if you interrupt this; repeat the command to finish");
    loop {
        wait_for_moves(admin, &BTreeSet::from([broker.to_owned()]), global).await?;
        check_not_cancelled(admin, &plan).await?;
        // Plans again: retry and dead-letter topics move last, and a topic may have received its
        // first message before the drain.
        plan = with_retries(global, async || admin.plan_retirement(broker, &to).await).await?;
        check_obstacles(&mut plan, options)?;
        let shards = with_retries(global, async || admin.shards(broker).await).await?;
        if !shards.iter().all(|it| it.drained) {
            return Err(CommandError::new(format!("{broker} was returned to service"), ""));
        }
        if plan.moves.is_empty() && shards.iter().all(|it| it.behind == 0) {
            break;
        }
        if !plan.fixes.is_empty() {
            print_brokers(&plan, global);
            confirm::require_confirmation(
                &format!("also {}", describe_topics_becoming_fixed(&plan)),
                global.yes,
            )?;
        }
        with_retries(global, async || admin.begin_moves(&plan).await).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The messages have moved, so a third broker that is full or frozen does not fail the command.
    if let Err(error) = admin.finish_retirement(broker).await {
        eprintln!("warning: {error}. Repeat the command, or other brokers may wait for {broker}");
    }
    let text = match plan.trash.is_empty() && plan.truncated.is_empty() {
        true => format!("{broker} holds nothing any more, and can be shut down"),
        false => format!(
            "{broker} has no queues any more, and can be shut down; keep its data directory while \
             you may need its trash or its truncated messages"
        ),
    };
    global.print_status(text);
    Ok(())
}

pub(super) async fn list_or_cancel_moves(
    topic: Option<&str>,
    cancel: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if let Some(topic) = topic {
        admin.route(topic).await?;
    }
    let is_selected = |it: &QueueMove| topic.is_none_or(|name| *name == *it.queue.topic);
    let mut moves = Vec::from_iter(admin.moves().await?.into_iter().filter(is_selected));
    if cancel && !moves.is_empty() {
        confirm_incomplete_restores(&moves, global)?;
        admin.cancel_listed_moves(&moves).await?;
        moves = admin.moves().await?.into_iter().filter(is_selected).collect();
    }
    let offline = admin.brokers_away().await?.into_iter().filter(|it| it.broker_id == 0);
    let offline: Vec<String> = offline.map(|it| it.broker).collect();
    let row = |it: &QueueMove| QueueMoveRow {
        planned: PlannedMoveRow::new(&it.queue, &it.from, &it.to, it.bytes),
        stage: it.stage.to_string(),
        bytes_left: it.bytes_left,
        time_left_ms: it.time_left.map(milliseconds),
        waits_for: it.waits_for.clone(),
        failing: it.has_failed,
        lost: it.lost,
    };
    let rows: Vec<QueueMoveRow> = moves.iter().map(row).collect();
    match global.output {
        OutputFormat::Json => output::json_with_offline("moves", &rows, &offline, None)?,
        _ if rows.is_empty() && cancel => global.print_status("the moves are cancelled"),
        _ if rows.is_empty() => global.print_status("no queue is moving"),
        form => output::list(form, "moves", &rows, MOVE_COLUMNS)?,
    }
    if cancel && !rows.is_empty() {
        global.print_status("these queues have reached their new brokers, so their moves go on");
    }
    if !offline.is_empty() {
        let text = format!(
            "moves away from offline brokers are not {}: {}",
            if cancel { "cancelled" } else { "shown" },
            offline.join(", ")
        );
        failure::print_note(&text);
    }
    Ok(())
}

/// A cancelled move loses nothing, but a cancelled restore leaves its queues without their last messages.
fn confirm_incomplete_restores(
    moves: &[QueueMove],
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let restores = moves.iter().filter(|it| it.stage == MoveStage::Restoring);
    let queues: Vec<String> = restores.map(|it| it.queue.to_string()).collect();
    if queues.is_empty() {
        return Ok(());
    }
    eprintln!("warning: these queues are not restored yet: {}", queues.join(", "));
    let effect = "opens those that are restored from a directory without their missing messages";
    confirm::require_confirmation(effect, global.yes)
}

/// Shows a plan, and fails unless it is feasible and confirmed.
fn show_and_confirm(
    plan: &mut MovePlan,
    options: &QueueMoveOptions,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let row = |it: &PlannedMove| PlannedMoveRow::new(&it.queue, &it.from, &it.to, it.bytes);
    let rows: Vec<PlannedMoveRow> = plan.moves.iter().map(row).collect();
    if global.output == OutputFormat::Json {
        let obstacles: Vec<&str> = plan.obstacles.iter().map(|it| &*it.reason).collect();
        let trash: Vec<_> = plan.trash.iter().cloned().map(trash::entry_row).collect();
        let truncated = plan.truncated.iter();
        let truncated =
            truncated.map(|it| serde_json::json!({ "replica": it.replica, "files": it.files }));
        output::json(
            "plan",
            &serde_json::json!({
                "moves": rows,
                "fixes": plan.fixes,
                "brokers": plan.brokers,
                "obstacles": obstacles,
                "trash": trash,
                "truncated": truncated.collect::<Vec<_>>(),
            }),
        )?;
    } else if !rows.is_empty() {
        output::list(global.output, "moves", &rows, PLAN_COLUMNS)?;
    }
    print_what_stays(plan, global)?;
    check_obstacles(plan, options)?;
    let size = bytes(rows.iter().map(|it| it.bytes).sum());
    let mut effect = format!("moves {} with {size}", count(rows.len() as u64, "queue"));
    if !plan.fixes.is_empty() {
        effect += &format!(", and {}", describe_topics_becoming_fixed(plan));
        print_brokers(plan, global);
    }
    if !rows.is_empty() {
        global.print_status("one-way sends can be lost while a queue switches to its new broker");
    }
    match options.dry_run {
        _ if rows.is_empty() => global.print_status("no more queues have to move"),
        true => global.print_status(format!("the plan {effect}; nothing was changed")),
        false => confirm::require_confirmation(&effect, global.yes)?,
    }
    Ok(())
}

/// Shows what no move takes along, and where a source would not keep its copy.
fn print_what_stays(plan: &MovePlan, global: &GlobalOptions) -> Result<(), CommandError> {
    if !plan.trash.is_empty() && global.output != OutputFormat::Json {
        failure::print_note("this trash does not move, and stays in the broker's data directory:");
        let rows: Vec<_> = plan.trash.iter().cloned().map(trash::entry_row).collect();
        output::list(global.output, "trash", &rows, trash::COLUMNS)?;
    }
    for TruncatedFiles { replica, files, .. } in &plan.truncated {
        let found = files.map_or_else(
            || "does not respond, and may have files".to_owned(),
            |files| format!("has {}", count(files, "file")),
        );
        failure::print_note(&format!(
            "the replica at {replica} {found} of truncated messages, which do not move: \
             `ringmq log truncated` lists them"
        ));
    }
    Ok(())
}

fn print_brokers(plan: &MovePlan, global: &GlobalOptions) {
    let brokers = plan.brokers.join(", ");
    let advice = "if one is missing, start it first, or topics become fixed without its queues";
    global.print_status(format!("the cluster has the brokers {brokers}; {advice}"));
}

fn describe_topics_becoming_fixed(plan: &MovePlan) -> String {
    format!(
        "fixes the number of queues of {}, which only `topic grow` raises",
        format_names(&plan.fixes)
    )
}

fn check_obstacles(plan: &mut MovePlan, options: &QueueMoveOptions) -> Result<(), CommandError> {
    plan.accepts_loss = options.accept_loss;
    plan.obstacles.retain(|it| !(options.force && it.can_be_forced));
    plan.obstacles.retain(|it| !(options.accept_loss && it.is_loss));
    if plan.obstacles.is_empty() {
        return Ok(());
    }
    let reasons: Vec<&str> = plan.obstacles.iter().map(|it| &*it.reason).collect();
    let advice = match &plan.obstacles {
        all if all.iter().all(|it| it.can_be_forced) => "--force accepts this",
        all if all.iter().all(|it| it.is_loss) => "--accept-loss accepts this",
        all if all.iter().all(|it| it.can_be_forced || it.is_loss) => {
            "--force with --accept-loss accepts this"
        }
        _ => "",
    };
    Err(CommandError::new(format!("the plan is refused: {}", reasons.join("; ")), advice))
}

/// Retries a request while a broker restarts or fails over.
async fn with_retries<T>(
    global: &GlobalOptions,
    request: impl AsyncFn() -> ringmq::Result<T>,
) -> ringmq::Result<T> {
    loop {
        match request().await {
            Err(error) if error.is_retryable() => global.print_status(format!("waiting: {error}")),
            result => return result,
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

/// Returns when these brokers are online and have no moves left. Fails if a move meets corruption.
async fn wait_for_moves(
    admin: &Admin,
    sources: &BTreeSet<String>,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut shown = String::new();
    let mut shown_at = Instant::now();
    let mut losses = BTreeMap::new();
    loop {
        let mut moves = Vec::new();
        let mut unknown = None;
        for source in sources {
            match admin.moves_of(source).await {
                Err(error) if error.is_retryable() => {
                    unknown = Some(format!("waiting for {source}, which does not respond"))
                }
                listed => moves.extend(listed?),
            }
        }
        if let Some(corrupt) = moves.iter().find(|it| it.is_corrupt()) {
            let advice = "the other moves go on; repeat the command with --accept-loss to leave \
                          corrupt messages behind";
            return Err(CommandError::new(corrupt.waits_for.clone().unwrap_or_default(), advice));
        }
        losses.extend(moves.iter().filter(|it| it.lost > 0).map(|it| (it.queue.clone(), it.lost)));
        if moves.is_empty() && unknown.is_none() {
            for (queue, lost) in losses {
                failure::print_note(&format!(
                    "{queue} has lost {}",
                    count(lost, "corrupt message")
                ));
            }
            return Ok(());
        }
        let line = unknown.unwrap_or_else(|| progress_line(&moves));
        if line != shown && shown_at.elapsed() >= PROGRESS_INTERVAL {
            global.print_status(&line);
            (shown, shown_at) = (line, Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress_line(moves: &[QueueMove]) -> String {
    let left = bytes(moves.iter().map(|it| it.bytes_left).sum());
    let mut line = format!("{} moving, {left} left", count(moves.len() as u64, "queue"));
    if let Some(time) =
        moves.iter().filter_map(|it| it.time_left).max().filter(|it| it.as_secs() > 0)
    {
        line += &format!(", about {}", age(time));
    }
    let waiting =
        moves.iter().filter_map(|it| Some((it.has_failed, &it.queue, it.waits_for.as_ref()?)));
    if let Some((_, queue, reason)) = waiting.max() {
        line += &format!("; {queue} waits for {reason}");
    }
    line
}

/// Fails if a move has ended because it was cancelled.
async fn check_not_cancelled(admin: &Admin, plan: &MovePlan) -> Result<(), CommandError> {
    for moves in plan.moves.chunk_by(|a, b| a.queue.topic == b.queue.topic) {
        let route = admin.route(&moves[0].queue.topic).await.ok().filter(|it| it.has_moves());
        for queue in route.iter().flat_map(|it| it.queues()) {
            if moves.iter().any(|it| it.queue == queue && *it.from == **queue.host()) {
                let advice =
                    "a broker that was being retired stays drained until `ringmq cluster undrain`";
                return Err(CommandError::new(
                    format!("the move of {queue} was cancelled"),
                    advice,
                ));
            }
        }
    }
    Ok(())
}
