//! `cluster rebalance`, `cluster retire` and `cluster moves`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ringmq::{Admin, MovePlan, PlannedMove, Queue, QueueMove};
use ringmq_args::{Global, MoveOptions};
use ringmq_inspect::text::quoted;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{self, Failure};
use ringmq_terminal::output::{self, Column, Form, age, age_or_dash, bytes, count, milliseconds};
use serde::Serialize;

use crate::fixed;

/// How often the brokers are asked while moves are watched.
const POLL: Duration = Duration::from_millis(250);
/// Shortest time between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct PlanRow {
    topic: String,
    /// With `queue`, the queue's name.
    broker: String,
    queue: u32,
    from: String,
    to: String,
    bytes: u64,
}

#[derive(Serialize)]
struct MoveRow {
    #[serde(flatten)]
    planned: PlanRow,
    stage: String,
    bytes_left: u64,
    time_left_ms: Option<u64>,
    waits_for: Option<String>,
    failing: bool,
    lost: u64,
}

const PLAN_COLUMNS: &[Column<PlanRow>] = &[
    Column::text("QUEUE", PlanRow::name),
    Column::text("FROM", |row: &PlanRow| row.from.clone()),
    Column::text("TO", |row: &PlanRow| row.to.clone()),
    Column::number("SIZE", |row: &PlanRow| bytes(row.bytes)),
];

const MOVE_COLUMNS: &[Column<MoveRow>] = &[
    Column::text("QUEUE", |row: &MoveRow| row.planned.name()),
    Column::text("FROM", |row: &MoveRow| row.planned.from.clone()),
    Column::text("TO", |row: &MoveRow| row.planned.to.clone()),
    Column::text("STAGE", |row: &MoveRow| row.stage.clone()),
    Column::number("SIZE", |row: &MoveRow| bytes(row.planned.bytes)).wide(),
    Column::number("LEFT", |row: &MoveRow| bytes(row.bytes_left)),
    Column::number("TIME LEFT", |row: &MoveRow| {
        age_or_dash(row.time_left_ms.map(Duration::from_millis))
    }),
    Column::text("WAITS FOR", |row: &MoveRow| {
        row.waits_for.clone().unwrap_or_else(|| "-".to_owned())
    }),
];

impl PlanRow {
    fn new(queue: &Queue, from: &str, to: &str, bytes: u64) -> PlanRow {
        let (topic, broker) = (queue.topic.to_string(), queue.broker.to_string());
        PlanRow { topic, broker, queue: queue.id, from: from.to_owned(), to: to.to_owned(), bytes }
    }

    fn name(&self) -> String {
        format!("{}/{}/{}", self.topic, self.broker, self.queue)
    }
}

pub(super) async fn rebalance(
    topics: &[String],
    options: &MoveOptions,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let mut plan = admin.plan_rebalance(&topics).await?;
    present(&mut plan, options, global)?;
    if topics.is_empty() && plan.moves.is_empty() {
        say(global, "only fixed topics count; name others with --topic");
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
    say(
        global,
        "the brokers go on if you interrupt this; `ringmq cluster moves --cancel` stops them",
    );
    watch(admin, &sources, global).await?;
    check_arrived(admin, &plan).await?;
    say(global, "all queues have moved");
    Ok(())
}

pub(super) async fn retire(
    broker: &str,
    to: &[String],
    options: &MoveOptions,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    let (to, name) = (Vec::from_iter(to.iter().map(String::as_str)), quoted(broker));
    let mut plan = admin.plan_retirement(broker, &to).await?;
    present(&mut plan, options, global)?;
    if options.dry_run {
        return Ok(());
    }
    admin.begin_moves(&plan).await?;
    if options.no_wait {
        say(
            global,
            &format!(
                "{broker} is drained; run `ringmq cluster retire {name}` to finish before you stop it"
            ),
        );
        return Ok(());
    }
    say(global, "the brokers go on if you interrupt this; repeat the command to finish");
    loop {
        watch(admin, &BTreeSet::from([broker.to_owned()]), global).await?;
        check_arrived(admin, &plan).await?;
        // Retries and dead letters go last, and a topic can have got its first message before the drain.
        plan = patiently(global, async || admin.plan_retirement(broker, &to).await).await?;
        check_obstacles(&mut plan, options)?;
        let shards = patiently(global, async || admin.shards(broker).await).await?;
        if !shards.iter().all(|it| it.drained) {
            return Err(Failure::new(format!("{broker} was returned to service"), ""));
        }
        if plan.moves.is_empty() && shards.iter().all(|it| it.behind == 0) {
            break;
        }
        if !plan.fixes.is_empty() {
            confirm::destructive(&format!("also {}", fixing(&plan)), global.yes)?;
        }
        patiently(global, async || admin.begin_moves(&plan).await).await?;
        tokio::time::sleep(POLL).await;
    }
    // The messages have moved, so a third broker that is full or frozen does not fail the command.
    if let Err(error) = admin.finish_retirement(broker).await {
        eprintln!("warning: {error}. Repeat the command, or other brokers may wait for {broker}");
    }
    say(global, &format!("{broker} holds nothing any more, and can be shut down"));
    Ok(())
}

pub(super) async fn list(
    topic: Option<&str>,
    cancel: bool,
    admin: &Admin,
    global: &Global,
) -> Result<(), Failure> {
    if let Some(topic) = topic {
        admin.route(topic).await?;
    }
    let mut moves = if cancel { admin.cancel_moves(topic).await? } else { admin.moves().await? };
    moves.retain(|it| topic.is_none_or(|name| *name == *it.queue.topic));
    let away = admin.brokers_away().await?.into_iter().filter(|it| it.broker_id == 0);
    let away: Vec<String> = away.map(|it| it.broker).collect();
    let row = |it: &QueueMove| MoveRow {
        planned: PlanRow::new(&it.queue, &it.from, &it.to, it.bytes),
        stage: it.stage.to_string(),
        bytes_left: it.bytes_left,
        time_left_ms: it.time_left.map(milliseconds),
        waits_for: it.waits_for.clone(),
        failing: it.has_failed,
        lost: it.lost,
    };
    let rows: Vec<MoveRow> = moves.iter().map(row).collect();
    match global.output {
        Form::Json => output::json_beside("moves", &rows, &away, None)?,
        _ if rows.is_empty() && cancel => say(global, "the moves are cancelled"),
        _ if rows.is_empty() => say(global, "no queue is moving"),
        form => output::list(form, "moves", &rows, MOVE_COLUMNS)?,
    }
    if cancel && !rows.is_empty() {
        say(global, "these queues have reached their new brokers, so their moves go on");
    }
    if !away.is_empty() {
        let text = format!(
            "moves away from offline brokers are not {}: {}",
            if cancel { "cancelled" } else { "shown" },
            away.join(", ")
        );
        failure::note(&text);
    }
    Ok(())
}

fn say(global: &Global, text: &str) {
    if !global.quiet {
        eprintln!("{text}");
    }
}

/// Shows a plan, and fails unless it can be carried out and is wanted.
fn present(plan: &mut MovePlan, options: &MoveOptions, global: &Global) -> Result<(), Failure> {
    let row = |it: &PlannedMove| PlanRow::new(&it.queue, &it.from, &it.to, it.bytes);
    let rows: Vec<PlanRow> = plan.moves.iter().map(row).collect();
    if global.output == Form::Json {
        let obstacles: Vec<&str> = plan.obstacles.iter().map(|it| &*it.reason).collect();
        output::json(
            "plan",
            &serde_json::json!({ "moves": rows, "fixes": plan.fixes, "obstacles": obstacles }),
        )?;
    } else if !rows.is_empty() {
        output::list(global.output, "moves", &rows, PLAN_COLUMNS)?;
    }
    check_obstacles(plan, options)?;
    let size = bytes(rows.iter().map(|it| it.bytes).sum());
    let mut effect = format!("moves {} with {size}", count(rows.len() as u64, "queue"));
    if !plan.fixes.is_empty() {
        effect += &format!(", and {}", fixing(plan));
        let advice = "if one is missing, start it first, or topics become fixed without its queues";
        say(global, &format!("the cluster has the brokers {}; {advice}", plan.brokers.join(", ")));
    }
    match options.dry_run {
        _ if rows.is_empty() => say(global, "no more queues have to move"),
        true => say(global, &format!("the plan {effect}; nothing was changed")),
        false if plan.fixes.is_empty() => confirm::at_terminal(&effect, global.yes)?,
        false => confirm::destructive(&effect, global.yes)?,
    }
    Ok(())
}

fn fixing(plan: &MovePlan) -> String {
    format!(
        "fixes the number of queues of {}, which only `topic grow` raises",
        fixed::named(&plan.fixes)
    )
}

fn check_obstacles(plan: &mut MovePlan, options: &MoveOptions) -> Result<(), Failure> {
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
    Err(Failure::new(format!("the plan is refused: {}", reasons.join("; ")), advice))
}

/// Repeats a request while a broker restarts or fails over.
async fn patiently<T>(
    global: &Global,
    ask: impl AsyncFn() -> ringmq::Result<T>,
) -> ringmq::Result<T> {
    loop {
        match ask().await {
            Err(error) if error.is_retryable() => say(global, &format!("waiting: {error}")),
            result => return result,
        }
        tokio::time::sleep(PROGRESS).await;
    }
}

/// Returns when these brokers are online and have no moves left. Fails if a move meets corruption.
async fn watch(admin: &Admin, sources: &BTreeSet<String>, global: &Global) -> Result<(), Failure> {
    let (mut shown, mut shown_at) = (String::new(), Instant::now());
    let mut losses = BTreeMap::new();
    loop {
        let (mut moves, mut unknown) = (Vec::new(), None);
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
            return Err(Failure::new(corrupt.waits_for.clone().unwrap_or_default(), advice));
        }
        losses.extend(moves.iter().filter(|it| it.lost > 0).map(|it| (it.queue.clone(), it.lost)));
        if moves.is_empty() && unknown.is_none() {
            for (queue, lost) in losses {
                failure::note(&format!("{queue} has lost {}", count(lost, "corrupt message")));
            }
            return Ok(());
        }
        let line = unknown.unwrap_or_else(|| progress(&moves));
        if line != shown && shown_at.elapsed() >= PROGRESS {
            say(global, &line);
            (shown, shown_at) = (line, Instant::now());
        }
        tokio::time::sleep(POLL).await;
    }
}

fn progress(moves: &[QueueMove]) -> String {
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
async fn check_arrived(admin: &Admin, plan: &MovePlan) -> Result<(), Failure> {
    for moves in plan.moves.chunk_by(|a, b| a.queue.topic == b.queue.topic) {
        let route = admin.route(&moves[0].queue.topic).await.ok().filter(|it| it.has_moves());
        for queue in route.iter().flat_map(|it| it.queues()) {
            if moves.iter().any(|it| it.queue == queue && *it.from == **queue.host()) {
                let advice =
                    "a broker that was being retired stays drained until `ringmq cluster undrain`";
                return Err(Failure::new(format!("the move of {queue} was cancelled"), advice));
            }
        }
    }
    Ok(())
}
