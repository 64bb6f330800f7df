//! Brokers that are offline, and what a command cannot show because of that.
//!
//! Invariant: while a broker is offline that may have more, a command says that its output is
//! incomplete.

use std::time::Duration;

use ringmq::{Admin, ErrorKind};
use ringmq_args::Global;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::age;
use tokio::time::Instant;

use super::patiently;

/// Brokers send a heartbeat every second. One that sent none for this long is silent.
const SILENT: Duration = Duration::from_secs(2);
/// Longest wait until the name servers drop a silent broker, which they do after 10 s by default.
const NOTICE_LIMIT: Duration = Duration::from_secs(20);
const NOTICE_PAUSE: Duration = Duration::from_millis(200);
/// After this time, a command says what it waits for.
const PATIENCE: Duration = Duration::from_secs(3);

/// Names of masters that are not connected to the name servers. Look for them after reading the
/// data, so that a broker that left before is named.
#[derive(Debug)]
pub(super) struct Away(Vec<String>);

impl Away {
    /// All brokers of the cluster that are offline.
    pub(super) async fn anywhere(admin: &Admin) -> Result<Away, Failure> {
        let away = admin.brokers_away().await?.into_iter();
        Ok(Away(away.filter(|broker| broker.broker_id == 0).map(|broker| broker.broker).collect()))
    }

    /// Replica sets that have had no master since the name servers started, so their topics are
    /// not known.
    pub(super) async fn unheard(admin: &Admin) -> Result<Away, Failure> {
        let away = admin.brokers_away().await?.into_iter();
        Ok(Away(away.filter(|broker| broker.shards == 0).map(|broker| broker.broker).collect()))
    }

    /// Brokers that are offline and have the topic, or may have it.
    pub(super) async fn with(topic: &str, admin: &Admin) -> Result<Away, Failure> {
        let route = admin.route(topic).await?;
        let masters = route.away.iter().filter(|broker| broker.broker_id == 0);
        let mut names: Vec<String> = masters.map(|broker| broker.broker.to_string()).collect();
        names.extend(super::fixed::missing_brokers(&route));
        // The layout of a fixed topic names all its brokers.
        if route.layout().is_none() {
            names.extend(Away::unheard(admin).await?.0);
        }
        Ok(Away(names))
    }

    /// Those that have a topic, and those among them that are connected and silent.
    pub(super) async fn or_silent_with(topic: &str, admin: &Admin) -> Result<Away, Failure> {
        let (mut away, route) = (Away::with(topic, admin).await?, admin.route(topic).await?);
        let has_topic = |name: &String| route.brokers.iter().any(|b| *b.broker == **name);
        away.0.extend(silent(admin).await.into_iter().filter(has_topic));
        Ok(away)
    }

    /// Keeps only this broker.
    pub(super) fn only(&mut self, broker: &str) {
        self.0.retain(|name| name == broker);
    }

    /// The names, for JSON.
    pub(super) fn names(&self) -> &[String] {
        &self.0
    }

    /// Says on stderr what is missing, as in "messages there are not shown".
    pub(super) fn warn(&self, missing: &str) {
        if !self.0.is_empty() {
            eprintln!("{}: {missing}", self.text());
        }
    }

    /// Turns "not found" into "unreachable" while a broker is offline that may have it.
    pub(super) fn doubt(&self, found: Failure) -> Failure {
        if self.0.is_empty() || found.exit != Exit::NotFound {
            return found;
        }
        Failure {
            exit: Exit::Unreachable,
            message: format!("{}; but {}, and may have it", found.message, self.text()),
            advice:
                "repeat the command when all brokers are back; `ringmq cluster status` shows them"
                    .to_owned(),
        }
    }

    fn text(&self) -> String {
        format!("{} {} offline", self.0.join(", "), if self.0.len() == 1 { "is" } else { "are" })
    }
}

/// Asks every connected broker. A silent one would make the whole request fail, so this waits until
/// it answers or the name servers drop it, and then asks the others.
pub(super) async fn ask<T>(
    admin: &Admin,
    global: &Global,
    asking: impl AsyncFn() -> ringmq::Result<T>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + global.timeout + NOTICE_LIMIT;
    let mut has_said = global.quiet;
    let mut may_be_dropped = true;
    let waited_for =
        || format!("responses from the brokers, each at most {} (--timeout)", age(global.timeout));
    loop {
        let error = match patiently(global, PATIENCE, waited_for, asking()).await {
            Err(error) if is_silence(error.kind()) => error,
            answered => return Ok(answered?),
        };
        let mut silent = silent(admin).await;
        if silent.is_empty() && std::mem::take(&mut may_be_dropped) {
            // The name servers may have dropped the silent broker while it was asked.
            if !Away::anywhere(admin).await?.0.is_empty() {
                continue;
            }
        }
        if silent.is_empty() || Instant::now() >= deadline {
            return Err(error.into());
        }
        if !std::mem::replace(&mut has_said, true) {
            let names = silent.join(", ");
            eprintln!("no response from {names}: waiting until the name servers drop it");
        }
        while !silent.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(NOTICE_PAUSE).await;
            silent = self::silent(admin).await;
        }
    }
}

fn is_silence(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unreachable | ErrorKind::Timeout | ErrorKind::Unknown)
}

/// Masters that are connected and send no heartbeat.
async fn silent(admin: &Admin) -> Vec<String> {
    let brokers = admin.brokers().await.unwrap_or_default().into_iter();
    let silent = brokers.filter(|broker| broker.broker_id == 0 && broker.idle >= SILENT);
    silent.map(|broker| broker.broker).collect()
}
