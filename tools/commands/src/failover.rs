//! `cluster failover`: has the controller elect another master, and waits until it serves.
//!
//! Invariants:
//! - it succeeds only when the new master is registered and all its shards accept messages;
//! - the handover, the election and the start of the new master each get `--timeout`, and a timeout says what was
//!   missing.

use std::time::Duration;

use ringmq::{Admin, BrokerSetStatus, ErrorKind, ReplicaStatus, ShardStatus};
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::{CommandError, error_chain};
use ringmq_terminal::output::age;
use tokio::time::{Instant, sleep, timeout_at};

use super::controller::{
    check_quorum, controller_failure, is_unreachable, master_fault_and_advice,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum timeout with `--accept-loss`. The acceptance must have expired before the user is
/// advised to start replicas.
const ACCEPT_LOSS_TIMEOUT_MIN: Duration = Duration::from_secs(5);

const ELECTION_ADVICE: &str =
    "the election continues; `ringmq cluster controller` shows which brokers are online";
const ELECTED_AGAIN_ADVICE: &str =
    "`ringmq cluster controller` shows which replicas are online and in sync";
const START_ADVICE: &str =
    "it may still be replaying its log: see `ringmq cluster status`, and the broker's own log";

pub(super) async fn run(
    admin: &Admin,
    set: &str,
    to: Option<u32>,
    accept_loss: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let status = admin.controller().await.map_err(controller_failure)?;
    check_quorum(&status)?;
    let before = status.sets.iter().find(|known| known.name == set);
    let old_epoch = before.map_or(0, |set| set.epoch);
    let old_master =
        before.filter(|set| set.electing.is_none() && !accept_loss).and_then(|set| set.master);
    admin.fail_over(set, to, accept_loss).await.map_err(controller_failure)?;
    let timeout =
        if accept_loss { global.timeout.max(ACCEPT_LOSS_TIMEOUT_MIN) } else { global.timeout };
    let timeout_message = format!("no broker of {set} was elected within {}", age(timeout));
    let waited = poll_until_ok(timeout, &timeout_message, async || {
        elected_master(admin, set, old_epoch).await
    })
    .await;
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
        return Err(CommandError::new(message, "try again"));
    }
    if to.is_none() && old_master == Some(number) {
        let message = format!("replica {number} is the master of {set} again: no other took over");
        return Err(CommandError::new(message, ELECTED_AGAIN_ADVICE));
    }
    let timeout_message =
        format!("replica {number} of {set} was elected, but did not serve within {}", age(timeout));
    let check = async || {
        let serving = check_new_master_serves(admin, set, &master.address, epoch).await;
        serving.map_err(|reason| CommandError::new(reason, START_ADVICE))
    };
    poll_until_ok(timeout, &timeout_message, check).await?;
    global.print_status(format_args!("replica {number} is the master of {set}"));
    Ok(())
}

/// Repeats a check until it succeeds. After the timeout, fails with `timeout_message` and the last
/// reason.
async fn poll_until_ok<T>(
    timeout: Duration,
    timeout_message: &str,
    check: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let deadline = Instant::now() + timeout;
    // The first check has only the timeouts of its requests, so that there is always a reason.
    let mut last = check().await;
    while last.is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        last = timeout_at(deadline, check()).await.unwrap_or(last);
    }
    last.map_err(|CommandError { message, advice, .. }| {
        CommandError::unreachable(format!("{timeout_message}: {message}"), advice)
    })
}

/// Returns the epoch after `old_epoch` and its master, or why there is none yet.
async fn elected_master(
    admin: &Admin,
    name: &str,
    old_epoch: u32,
) -> Result<(u32, ReplicaStatus), CommandError> {
    let status = admin.controller().await.map_err(controller_failure)?;
    let set = status.sets.iter().find(|known| known.name == name);
    if let Some(set) = set.filter(|set| set.epoch > old_epoch && set.electing.is_none())
        && let Some(master) = set.replicas.iter().find(|it| Some(it.number) == set.master)
    {
        return Ok((set.epoch, master.clone()));
    }
    check_quorum(&status)?;
    let forgotten = || CommandError::new("the controller no longer knows the replica set", "");
    Err(set.map_or_else(forgotten, election_blocker))
}

/// Describes what the election of a replica set is waiting for.
fn election_blocker(set: &BrokerSetStatus) -> CommandError {
    if let Some((fault, advice)) = master_fault_and_advice(set) {
        return CommandError::new(fault, advice);
    }
    let members = set.replicas.iter().filter(|replica| replica.in_sync).map(|replica| {
        format!("{}{}", replica.number, if is_unreachable(replica) { " (offline)" } else { "" })
    });
    let members = members.collect::<Vec<_>>().join(", ");
    CommandError::new(
        format!("the election waits for the in-sync replicas {members}"),
        ELECTION_ADVICE,
    )
}

/// Checks that clients find the master of this epoch at its address, and that it accepts messages
/// once enough slaves are in sync.
async fn check_new_master_serves(
    admin: &Admin,
    set: &str,
    address: &str,
    epoch: u32,
) -> Result<(), String> {
    let brokers = admin.brokers().await.map_err(|error| error_chain(&error))?;
    if !brokers.iter().any(|it| it.broker == set && it.broker_id == 0 && it.address == address) {
        return Err("it has not registered as the master with the name servers".to_owned());
    }
    let shards = match admin.shards(set).await {
        // A failover needs no permission to see shards. A master registers when they are ready.
        Err(error) if error.kind() == ErrorKind::Denied => return Ok(()),
        shards => shards.map_err(|error| error_chain(&error))?,
    };
    let obstacle = |status: &ShardStatus| {
        let shard = status.shard;
        if status.follows || status.epoch < epoch {
            return Some(format!("shard {shard} has not begun epoch {epoch}"));
        }
        // After a forced election, the operator starts the slaves only when this command has ended.
        let refuses = status.refuses.as_ref().filter(|reason| !reason.contains("min_in_sync"));
        let reason = status.failed.as_ref().or(refuses)?;
        Some(format!("shard {shard} rejects messages: {reason}"))
    };
    shards.iter().find_map(obstacle).map_or(Ok(()), Err)
}
