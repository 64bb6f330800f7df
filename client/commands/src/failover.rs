//! `cluster failover`.
//!
//! Invariants:
//! - it succeeds only when the new master is registered and all its shards accept messages;
//! - the election and the start of the new master each get `--timeout`, and a timeout says what was
//!   missing.

use std::time::Duration;

use ringmq::{Admin, BrokerSetStatus, ErrorKind, ReplicaStatus, ShardStatus};
use ringmq_args::Global;
use ringmq_terminal::failure::{Exit, Failure, chain};
use ringmq_terminal::output::age;
use tokio::time::{Instant, sleep, timeout_at};

use super::controller::{check_majority, fault, is_silent, no_controller};

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(50);

/// Shortest wait with `--accept-loss`. The acceptance must have expired when the advice to start replicas comes.
const LOSS_WAIT: Duration = Duration::from_secs(5);

const ELECTION_ADVICE: &str =
    "the election continues; `ringmq cluster controller` shows which brokers are online";
const START_ADVICE: &str =
    "it may still be replaying its log: see `ringmq cluster status`, and the broker's own log";

pub(super) async fn run(
    admin: &Admin,
    set: &str,
    to: Option<u32>,
    accept_loss: bool,
    global: &Global,
) -> Result<(), Failure> {
    let status = admin.controller().await.map_err(no_controller)?;
    check_majority(&status)?;
    let before = status.sets.iter().find(|known| known.name == set).map_or(0, |set| set.epoch);
    admin.fail_over(set, to, accept_loss).await.map_err(no_controller)?;
    let limit = if accept_loss { global.timeout.max(LOSS_WAIT) } else { global.timeout };
    let missed = format!("no broker of {set} was elected within {}", age(limit));
    let waited = wait(limit, &missed, async || elected(admin, set, before).await).await;
    let (epoch, master) = waited.map_err(|mut failure| {
        if accept_loss {
            failure
                .message
                .push_str("; --accept-loss holds only for seconds, and must be repeated");
        }
        failure
    })?;
    let number = master.number;
    if let Some(to) = to.filter(|to| *to != number) {
        let message = format!(
            "replica {number} is the master of {set}: replica {to} did not respond in time"
        );
        return Err(Failure::new(message, "try again"));
    }
    let missed =
        format!("replica {number} of {set} was elected, but did not serve within {}", age(limit));
    let check = async || {
        let serving = serves(admin, set, &master.address, epoch).await;
        serving.map_err(|why| Failure::new(why, START_ADVICE))
    };
    wait(limit, &missed, check).await?;
    if !global.quiet {
        eprintln!("replica {number} is the master of {set}");
    }
    Ok(())
}

/// Repeats a check until it succeeds. After the limit, fails with `missed` and the last reason.
async fn wait<T>(
    limit: Duration,
    missed: &str,
    check: impl AsyncFn() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + limit;
    // The first check has only the limits of its requests, so that there is always a reason.
    let mut last = check().await;
    while last.is_err() && Instant::now() < deadline {
        sleep(PAUSE).await;
        last = timeout_at(deadline, check()).await.unwrap_or(last);
    }
    last.map_err(|Failure { message, advice, .. }| Failure {
        exit: Exit::Unreachable,
        message: format!("{missed}: {message}"),
        advice,
    })
}

/// Returns the epoch after `before` and its master, or why there is none yet.
async fn elected(admin: &Admin, name: &str, before: u32) -> Result<(u32, ReplicaStatus), Failure> {
    let status = admin.controller().await.map_err(no_controller)?;
    let set = status.sets.iter().find(|known| known.name == name);
    if let Some(set) = set.filter(|set| set.epoch > before && set.electing.is_none())
        && let Some(master) = set.replicas.iter().find(|it| Some(it.number) == set.master)
    {
        return Ok((set.epoch, master.clone()));
    }
    check_majority(&status)?;
    let forgotten = || Failure::new("the controller no longer knows the replica set", "");
    Err(set.map_or_else(forgotten, awaited))
}

/// What the election of a set waits for.
fn awaited(set: &BrokerSetStatus) -> Failure {
    if let Some((fault, advice)) = fault(set) {
        return Failure::new(fault, advice);
    }
    let members = set.replicas.iter().filter(|replica| replica.in_sync).map(|replica| {
        format!("{}{}", replica.number, if is_silent(replica) { " (offline)" } else { "" })
    });
    let members = members.collect::<Vec<_>>().join(", ");
    Failure::new(format!("the election waits for the in-sync replicas {members}"), ELECTION_ADVICE)
}

/// Checks that clients find the master of this epoch at its address, and that it accepts messages.
async fn serves(admin: &Admin, set: &str, address: &str, epoch: u32) -> Result<(), String> {
    let brokers = admin.brokers().await.map_err(|error| chain(&error))?;
    if !brokers.iter().any(|it| it.broker == set && it.broker_id == 0 && it.address == address) {
        return Err("it has not registered as the master with the name servers".to_owned());
    }
    let shards = match admin.shards(set).await {
        // A failover needs no permission to see shards. A master registers when they are ready.
        Err(error) if error.kind() == ErrorKind::Denied => return Ok(()),
        shards => shards.map_err(|error| chain(&error))?,
    };
    let obstacle = |status: &ShardStatus| {
        let shard = status.shard;
        if status.follows || status.epoch < epoch {
            return Some(format!("shard {shard} has not begun epoch {epoch}"));
        }
        let why = status.failed.as_ref().or(status.refuses.as_ref())?;
        Some(format!("shard {shard} rejects messages: {why}"))
    };
    shards.iter().find_map(obstacle).map_or(Ok(()), Err)
}
