//! `canary`: creates, starts, stops, lists and removes canary groups.

use std::time::{Duration, Instant};

use ringmq::{Admin, Canary, CanarySelector, CanarySpec, ErrorKind, GroupLag};
use ringmq_args::{CanaryCreateArgs, CanaryVerb, GlobalOptions};
use ringmq_inspect::text::{format_names, shell_quote};
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, count, sanitize_line};
use serde::Serialize;

use super::clients::TEXT_MAX;
use super::connect_admin;
use super::offline::{self, OfflineBrokers};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// `stop` gives up if the backlog does not shrink for this long, although the canary has consumers.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same without consumers, or after an error. It covers the restart of a consumer, and a failover.
const SHORT_PATIENCE: Duration = Duration::from_secs(15);

#[derive(Serialize)]
pub(super) struct CanaryRow {
    group: String,
    canary_group: String,
    state: String,
    topics: Vec<String>,
    condition: Option<String>,
    percent: Option<u8>,
    /// Only after `stop --return`.
    #[serde(skip_serializing_if = "Option::is_none")]
    returned_messages: Option<u64>,
}

impl From<Canary> for CanaryRow {
    fn from(canary: Canary) -> CanaryRow {
        let (condition, percent) = match canary.selector {
            CanarySelector::Percent(percent) => (None, Some(percent)),
            condition => (Some(condition.to_string()), None),
        };
        CanaryRow {
            group: canary.group,
            canary_group: canary.canary_group,
            state: canary.state.to_string(),
            topics: canary.topics,
            condition,
            percent,
            returned_messages: None,
        }
    }
}

const COLUMNS: &[ListColumn<CanaryRow>] = &[
    ListColumn::text("GROUP", |row: &CanaryRow| row.group.clone()),
    ListColumn::text("CANARY", |row: &CanaryRow| row.canary_group.clone()),
    ListColumn::text("STATE", |row: &CanaryRow| row.state.clone()),
    ListColumn::text("TOPICS", |row: &CanaryRow| format_names(&row.topics)),
    ListColumn::text("SELECTS", |row: &CanaryRow| match row.percent {
        Some(percent) => format!("{percent} %"),
        None => sanitize_line(row.condition.as_deref().unwrap_or_default(), TEXT_MAX),
    }),
];

pub(super) async fn run(verb: &CanaryVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    match verb {
        CanaryVerb::Ls => list(&admin, global).await,
        CanaryVerb::Create(args) => {
            admin.create_canary(spec_from_args(args)).await?;
            show(&args.group, None, &admin, global).await
        }
        CanaryVerb::Start { group } => {
            warn_of_overlap(admin.start_canary(group).await?);
            show(group, None, &admin, global).await
        }
        CanaryVerb::Stop { group, returns_backlog } => {
            warn_of_overlap(admin.stop_canary(group).await?);
            let returned = drain(group, *returns_backlog, &admin, global).await?;
            show(group, returns_backlog.then_some(returned), &admin, global).await
        }
        CanaryVerb::Rm { group } => remove(group, &admin, global).await,
    }
}

fn spec_from_args(args: &CanaryCreateArgs) -> CanarySpec {
    let selector = match args.percent {
        Some(percent) => CanarySelector::Percent(percent),
        None => CanarySelector::Condition(args.condition.clone().unwrap_or_default()),
    };
    let spec = CanarySpec::new(&args.group, &args.canary_group, selector);
    args.topics.iter().fold(spec, CanarySpec::topic)
}

async fn list(admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let all =
        offline::query_waiting_out_silent_brokers(admin, global, async || admin.canaries().await);
    let rows = Vec::from_iter(all.await?.into_iter().map(CanaryRow::from));
    let offline = OfflineBrokers::in_cluster(admin).await?;
    offline.warn("canaries cannot be changed until it is back");
    match global.output {
        OutputFormat::Json => output::json_with_offline("canaries", &rows, offline.names(), []),
        form => output::list(form, "canaries", &rows, COLUMNS),
    }
}

async fn find(group: &str, admin: &Admin) -> Result<Canary, CommandError> {
    match admin.describe_group(group).await?.canary {
        Some(canary) if canary.group == group => Ok(canary),
        Some(canary) => Err(CommandError::not_found(
            format!("{group} is the canary of {}", canary.group),
            "name the stable group",
        )),
        None => Err(CommandError::not_found(
            format!("{group} has no canary"),
            "`ringmq canary ls` lists the canaries",
        )),
    }
}

fn warn_of_overlap(overlap: Duration) {
    if !overlap.is_zero() {
        eprintln!(
            "warning: the change was interrupted or slow, or a clock was ahead: both groups may get the selected messages of {}",
            output::age(overlap)
        );
    }
}

async fn show(
    group: &str,
    returned_messages: Option<u64>,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    if let Some(returned) = returned_messages.filter(|_| !global.quiet) {
        eprintln!("returned {} to {group}", count(returned, "message"));
    }
    let row = CanaryRow { returned_messages, ..find(group, admin).await?.into() };
    match global.output {
        OutputFormat::Json => output::json("canary", &row),
        form => output::list(form, "canary", &[row], COLUMNS),
    }
}

/// Waits until a stopped canary has nothing left. Returns how many messages the stable group got back.
async fn drain(
    group: &str,
    returns_backlog: bool,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<u64, CommandError> {
    let canary = find(group, admin).await?.canary_group;
    let mut returned = 0;
    let (mut least, mut progress_at) = (u64::MAX, Instant::now());
    loop {
        let pass = async {
            if returns_backlog {
                returned += admin.return_canary_backlog(group).await?;
            }
            admin.canary_backlog(group).await
        };
        match pass.await {
            Ok(GroupLag { messages: 0, retrying: 0, at_least: false, .. }) => return Ok(returned),
            Ok(GroupLag { messages, retrying, .. }) => {
                let left = format!("{} and {retrying} retrying", count(messages, "message"));
                if least == u64::MAX && !global.quiet {
                    eprintln!(
                        "{group} gets all new messages; waiting for {canary}, which has {left}"
                    );
                }
                if messages + retrying < least {
                    (least, progress_at) = (messages + retrying, Instant::now());
                }
                check_patience(group, &canary, &left, progress_at.elapsed(), admin).await?;
            }
            Err(error) if is_transient(&error) && progress_at.elapsed() < SHORT_PATIENCE => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_transient(error: &ringmq::Error) -> bool {
    error.is_retryable() || matches!(error.kind(), ErrorKind::Busy | ErrorKind::Unknown)
}

async fn check_patience(
    group: &str,
    canary: &str,
    left: &str,
    stalled_for: Duration,
    admin: &Admin,
) -> Result<(), CommandError> {
    if stalled_for < SHORT_PATIENCE {
        return Ok(());
    }
    let has_consumer =
        admin.clients().await?.iter().any(|client| {
            client.subscriptions.iter().any(|it| it.group.as_deref() == Some(canary))
        });
    let (exit, reason) = match has_consumer {
        true if stalled_for < PATIENCE => return Ok(()),
        true => (CommandExit::Unreachable, "they have not become fewer for a minute"),
        false => (CommandExit::Failed, "no consumer"),
    };
    Err(CommandError {
        exit,
        message: format!("{group} gets all new messages, but {canary} has {left}, and {reason}"),
        advice: format!(
            "repeat the command to wait longer, or run `ringmq canary stop {} --return`",
            shell_quote(group)
        ),
    })
}

async fn remove(group: &str, admin: &Admin, global: &GlobalOptions) -> Result<(), CommandError> {
    let canary = find(group, admin).await?;
    let name = canary.canary_group.clone();
    let letters: u64 = match admin.dead_letters(&name).await {
        Err(error) if error.kind() == ErrorKind::NotFound => 0,
        letters => letters?.iter().map(ringmq::DeadLetters::count).sum(),
    };
    let mut effect = format!("removes the canary of {group}, and deletes the group {name}");
    if letters > 0 {
        let letters = count(letters, "unhandled dead letter");
        effect += &format!(", whose {letters} can then only be exported or resent");
    }
    confirm::require_confirmation(&effect, global.yes)?;
    admin.delete_canary(group).await?;
    if global.output == OutputFormat::Json {
        let removed = serde_json::json!({ "group": group, "canary_group": name });
        return output::json("removed", &removed);
    }
    global.print_status(format_args!("removed the canary of {group}, and deleted {name}"));
    Ok(())
}
