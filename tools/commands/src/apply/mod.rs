//! `apply`: makes a cluster match a file of topics, groups and users.
//!
//! Invariants:
//! - nothing changes until the whole file is checked, against its grammar and against every master;
//! - only what the file names changes, and no topic, group or user is deleted;
//! - success means that every master was read again, and matches the file. A caller who has just
//!   given up being an administrator cannot read the users, so that run ends with its last change.

mod file;
mod flags;
mod groups;
mod plan;
mod topics;
mod users;

use std::time::Duration;

use ringmq::Admin;
use ringmq_args::{ApplyArgs, GlobalOptions};
use ringmq_terminal::confirm::require_confirmation;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, OutputFormat, count};
use tokio::time::Instant;

use crate::connect_admin;
pub use file::ClusterFile;
use plan::{Change, ClusterState};

/// How long brokers may take to learn from each other what only some of them had.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(args: &ApplyArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let file = ClusterFile::read(&args.file)?;
    let admin = connect_admin(global).await?;
    let mut changes = plan_changes(&file, &admin).await?;
    let is_json = global.output == OutputFormat::Json;
    if !is_json {
        let text: String = changes.iter().map(Change::to_string).collect();
        ignore_closed_output(output::print(&text))?;
    }
    let result = if args.check && !changes.is_empty() {
        let message = format!(
            "the cluster differs from {}: {}",
            args.file.display(),
            count(changes.len() as u64, "change")
        );
        Err(CommandError::new(message, "without --check, the command makes the changes"))
    } else {
        make_changes(&file, &mut changes, &admin, global).await
    };
    let printed = if is_json { output::json("changes", &changes) } else { Ok(()) };
    result.and(ignore_closed_output(printed))
}

/// Applies a file for `ringmq dev`, and prints nothing to stdout.
pub async fn apply_file(
    file: &ClusterFile,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    make_changes(file, &mut plan_changes(file, admin).await?, admin, global).await
}

/// A closed pipe ends other commands with 0, which here would say that the cluster matches.
fn ignore_closed_output(printed: Result<(), CommandError>) -> Result<(), CommandError> {
    match printed {
        Err(failure) if failure.exit == CommandExit::OutputClosed => Ok(()),
        other => other,
    }
}

/// The changes that the cluster needs, in the order in which they are made.
async fn plan_changes(file: &ClusterFile, admin: &Admin) -> Result<Vec<Change>, CommandError> {
    let state = ClusterState::read(admin, !file.users.is_empty()).await?;
    let mut changes = Vec::new();
    for topic in &file.topics {
        changes.extend(topics::plan(topic, &state, admin).await?);
    }
    changes.extend(file.groups.iter().filter_map(|group| groups::plan(group, &state)));
    changes.extend(users::plan_all(&file.users, &state, admin).await?);
    Ok(changes)
}

async fn make_changes(
    file: &ClusterFile,
    changes: &mut [Change],
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let risks: Vec<&str> = changes.iter().flat_map(|it| &it.risks).map(String::as_str).collect();
    if !risks.is_empty() {
        require_confirmation(&risks.join("; it "), global.yes)?;
    }
    for index in 0..changes.len() {
        if let Err(failure) = changes[index].make(admin).await {
            return Err(partial_failure(failure, changes, index, global));
        }
        global.print_status(changes[index].summary());
    }
    if !changes.is_empty() && !changes.iter().any(|change| change.demotes_caller) {
        wait_until_cluster_matches(file, admin).await.map_err(|failure| CommandError {
            message: format!("all changes were made, but: {}", failure.message),
            ..failure
        })?;
    }
    global.print_status(format_args!(
        "the cluster matches {}: {}, {}, {}",
        file.path.display(),
        count(file.topics.len() as u64, "topic"),
        count(file.groups.len() as u64, "group"),
        count(file.users.len() as u64, "user")
    ));
    Ok(())
}

/// The failure of the change at `index`, with what was applied before it.
fn partial_failure(
    failure: CommandError,
    changes: &[Change],
    index: usize,
    global: &GlobalOptions,
) -> CommandError {
    if global.quiet {
        changes[..index].iter().for_each(|change| eprintln!("{}", change.summary()));
    }
    let message = format!(
        "{}: {}. Applied: {index} of {}. This one may be applied in part; the command can be \
         repeated",
        changes[index].location,
        failure.message,
        count(changes.len() as u64, "change"),
    );
    CommandError { message, ..failure }
}

async fn wait_until_cluster_matches(file: &ClusterFile, admin: &Admin) -> Result<(), CommandError> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        let changes = plan_changes(file, admin).await?;
        let Some(change) = changes.first() else { return Ok(()) };
        if Instant::now() >= deadline {
            let message = format!(
                "{}: the cluster still differs after {}:\n{}",
                change.location,
                output::age(CONVERGENCE_TIMEOUT),
                change.to_string().trim_end()
            );
            let advice = "check whether somebody else changes it, or a broker is drained";
            return Err(CommandError::new(message, advice));
        }
        tokio::time::sleep(CONVERGENCE_POLL_INTERVAL).await;
    }
}
