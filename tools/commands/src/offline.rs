//! Brokers that are offline, and what a command cannot show because of that.
//!
//! Invariant: while an offline broker may have more data, a command warns that its output is
//! incomplete.

use std::time::Duration;

use ringmq::{Admin, ErrorKind};
use ringmq_args::GlobalOptions;
use ringmq_inspect::risks;
use ringmq_terminal::failure::{CommandError, CommandExit};
use ringmq_terminal::output::{self, ListColumn, OutputFormat, age};
use serde::Serialize;
use tokio::time::Instant;

use super::with_wait_notice;

/// Brokers send a heartbeat every second. One that sent none for this long is silent.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(2);
/// Longest wait until the name servers drop a silent broker, which they do after 10 s by default.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(20);
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time, a command reports what it waits for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Names of masters that are not connected to the name servers. Query them after reading the data,
/// so that a broker that went offline before the read is included.
#[derive(Debug)]
pub(super) struct OfflineBrokers(Vec<String>);

impl OfflineBrokers {
    /// All brokers of the cluster that are offline.
    pub(super) async fn in_cluster(admin: &Admin) -> Result<OfflineBrokers, CommandError> {
        let offline = admin.brokers_away().await?.into_iter();
        Ok(OfflineBrokers(
            offline.filter(|broker| broker.broker_id == 0).map(|broker| broker.broker).collect(),
        ))
    }

    /// Replica sets that have had no master since the name servers started, so their topics are
    /// not known.
    pub(super) async fn never_registered(admin: &Admin) -> Result<OfflineBrokers, CommandError> {
        Ok(OfflineBrokers(risks::never_registered_brokers(admin).await?))
    }

    /// Brokers that are offline and have the topic, or may have it.
    pub(super) async fn with_topic(
        topic: &str,
        admin: &Admin,
    ) -> Result<OfflineBrokers, CommandError> {
        Ok(OfflineBrokers(risks::offline_brokers_with_topic(admin, topic).await?))
    }

    /// Brokers with this topic that are offline, or connected but send no heartbeats.
    pub(super) async fn offline_or_silent_with_topic(
        topic: &str,
        admin: &Admin,
    ) -> Result<OfflineBrokers, CommandError> {
        let mut offline = OfflineBrokers::with_topic(topic, admin).await?;
        let route = admin.route(topic).await?;
        let has_topic = |name: &String| route.brokers.iter().any(|b| *b.broker == **name);
        offline.0.extend(silent_masters(admin).await.into_iter().filter(has_topic));
        Ok(offline)
    }

    async fn has_any_returned(&self, admin: &Admin) -> Result<bool, CommandError> {
        if self.0.is_empty() {
            return Ok(false);
        }
        let still_offline = OfflineBrokers::in_cluster(admin).await?;
        Ok(self.0.iter().any(|name| !still_offline.0.contains(name)))
    }

    /// Keeps only this broker.
    pub(super) fn retain_only(&mut self, broker: &str) {
        self.0.retain(|name| name == broker);
    }

    /// The names, for JSON.
    pub(super) fn names(&self) -> &[String] {
        &self.0
    }

    /// Prints a listing, as [`output::list`] does. JSON also names these brokers.
    pub(super) fn list<T: Serialize>(
        &self,
        format: OutputFormat,
        key: &'static str,
        rows: &[T],
        columns: &[ListColumn<T>],
    ) -> Result<(), CommandError> {
        match format {
            OutputFormat::Json => output::json_with_offline(key, &rows, &self.0, None),
            _ => output::list(format, key, rows, columns),
        }
    }

    /// Warns on stderr of what the output is missing, as in "messages there are not shown".
    pub(super) fn warn(&self, missing: &str) {
        if !self.0.is_empty() {
            eprintln!("{}: {missing}", self.describe());
        }
    }

    /// Turns "not found" into "unreachable" while an offline broker may have the object.
    pub(super) fn not_found_to_unreachable(&self, failure: CommandError) -> CommandError {
        if self.0.is_empty() || failure.exit != CommandExit::NotFound {
            return failure;
        }
        CommandError::unreachable(
            format!("{}; but {}, and may have it", failure.message, self.describe()),
            "repeat the command when all brokers are back; `ringmq cluster status` shows them",
        )
    }

    fn describe(&self) -> String {
        format!("{} {} offline", self.0.join(", "), if self.0.len() == 1 { "is" } else { "are" })
    }
}

/// Runs a request that queries every connected broker. A silent broker would fail the whole
/// request, so this waits until it responds or the name servers drop it, and then retries. It also
/// retries if a broker has returned meanwhile, which would be neither in the result nor offline.
pub(super) async fn query_waiting_out_silent_brokers<T>(
    admin: &Admin,
    global: &GlobalOptions,
    request: impl AsyncFn() -> ringmq::Result<T>,
) -> Result<T, CommandError> {
    let deadline = Instant::now() + global.timeout + EXPIRY_WAIT_MAX;
    let mut has_warned = global.quiet;
    let mut may_be_dropped = true;
    let waited_for =
        || format!("responses from the brokers, each at most {} (--timeout)", age(global.timeout));
    loop {
        let offline = OfflineBrokers::in_cluster(admin).await?;
        let error = match with_wait_notice(global, WAIT_NOTICE_DELAY, waited_for, request()).await {
            Err(error) if is_no_response(error.kind()) => error,
            _ if Instant::now() < deadline && offline.has_any_returned(admin).await? => continue,
            result => return Ok(result?),
        };
        let mut silent = silent_masters(admin).await;
        if silent.is_empty() && std::mem::take(&mut may_be_dropped) {
            // The name servers may have dropped the silent broker during the request.
            if !OfflineBrokers::in_cluster(admin).await?.0.is_empty() {
                continue;
            }
        }
        if silent.is_empty() || Instant::now() >= deadline {
            return Err(error.into());
        }
        if !std::mem::replace(&mut has_warned, true) {
            let names = silent.join(", ");
            eprintln!("no response from {names}: waiting until the name servers drop it");
        }
        while !silent.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
            silent = self::silent_masters(admin).await;
        }
    }
}

fn is_no_response(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}

/// Masters that are connected and send no heartbeat.
async fn silent_masters(admin: &Admin) -> Vec<String> {
    let brokers = admin.brokers().await.unwrap_or_default().into_iter();
    let silent = brokers.filter(|broker| broker.broker_id == 0 && broker.idle >= SILENCE_THRESHOLD);
    silent.map(|broker| broker.broker).collect()
}
