//! What a single broker is: its version, clock, settings and figures. Changes of its settings.

use super::Admin;
use super::types::BrokerStatus;
use crate::connection::Request;
use crate::error::{Error, Result};
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

/// How often a broker is asked whether a change has reached it.
pub(super) const POLL: Duration = Duration::from_millis(100);
/// A master reads one peer each second, and learns of a new master within five. So it has read all within
/// this time for each broker of the cluster.
pub(super) const EXCHANGE_PER_BROKER: Duration = Duration::from_secs(5);

/// What a broker says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerReport {
    /// Version of the broker.
    pub version: String,
    /// What its executors run on: `io_uring` or `portable`.
    pub runtime: String,
    /// How many milliseconds its clock is ahead of the clock here; negative: behind. The time of
    /// the request makes it inexact.
    pub clock_ahead_ms: i64,
    /// Milliseconds that the request took. `clock_ahead_ms` is wrong by at most half of it.
    pub took_ms: u64,
    /// All settings, without secrets.
    pub settings: Vec<BrokerSetting>,
    /// All metrics, in the Prometheus text format.
    pub metrics: String,
    /// False until [`Admin::finalize_upgrade`] if an earlier release made its data directory. `None`: it
    /// runs a release before 0.4.0.
    pub is_finalized: Option<bool>,
    /// The brokers that it would wait for after a restart.
    pub(super) peers: Vec<String>,
    /// What it can still store. Older brokers do not say.
    pub(super) room_bytes: Option<u64>,
    /// Its name servers, with the features of those that it has reached.
    pub(super) name_servers: Vec<(String, Option<u64>)>,
}

/// A setting of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerSetting {
    /// Its name in a settings file.
    pub key: String,
    /// The value in force, as a settings file has it.
    pub value: String,
    /// Where the value comes from, for people.
    pub source: String,
    /// Whether [`Admin::change_settings`] can change it.
    pub is_changeable: bool,
    /// After a change: the value before.
    pub before: Option<String>,
}

impl Admin {
    /// Asks a broker for its version, clock, settings and metrics. Slaves respond too.
    pub async fn broker_report(&self, broker: &BrokerStatus) -> Result<BrokerReport> {
        let operation = "query broker";
        let request = Request::new(Opcode::QueryBroker, operation);
        let connection = self.connect(broker).await?;
        let begun_ms = now_ms();
        let answer = connection.call(request, self.limit(), |fbb| {
            let args = wire::QueryBrokerArgs { settings: true, metrics: true };
            wire::QueryBroker::create(fbb, &args)
        });
        let answer = answer.await.map_err(|error| error.on(&*broker.broker));
        let ended_ms = now_ms();
        connection.close(Error::closed(operation));
        let answer = answer?;
        let table = answer.read::<wire::QueryBrokerAnswer<'_>>(operation)?;
        let name_servers = table.name_servers().into_iter().flatten();
        Ok(BrokerReport {
            version: table.version().to_owned(),
            runtime: table.runtime().unwrap_or_default().to_owned(),
            clock_ahead_ms: table.server_ms().saturating_sub(begun_ms.midpoint(ended_ms)),
            took_ms: u64::try_from(ended_ms - begun_ms).unwrap_or(0),
            settings: table.settings().into_iter().flatten().map(|s| read(&s)).collect(),
            metrics: table.metrics().unwrap_or_default().to_owned(),
            is_finalized: table.finalized(),
            peers: table.peers().into_iter().flatten().map(str::to_owned).collect(),
            room_bytes: table.room_bytes(),
            name_servers: name_servers.map(|it| (it.name().to_owned(), it.features())).collect(),
        })
    }

    /// Returns whether a broker's report meets a condition before the deadline.
    pub(super) async fn await_report(
        &self,
        broker: &BrokerStatus,
        deadline: Instant,
        is_done: impl Fn(&BrokerReport) -> bool + Send + Sync,
    ) -> Result<bool> {
        while !is_done(&self.broker_report(broker).await?) {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL).await;
        }
        Ok(true)
    }

    /// Changes settings of a running broker: all of them, or none if one is refused. The broker
    /// keeps them over restarts, and the value `default` takes a change back. With `dry_run`, only
    /// says what would change. In a replica set, ask the master: its slaves take the change from it.
    /// Brokers of 0.2.0 each have their own settings.
    pub async fn change_settings(
        &self,
        broker: &BrokerStatus,
        settings: &[(String, String)],
        dry_run: bool,
    ) -> Result<Vec<BrokerSetting>> {
        let operation = "change settings";
        let request = Request::new(Opcode::ChangeConfig, operation);
        let connection = self.connect(broker).await?;
        let answer = connection.call(request, self.limit(), |fbb| {
            let settings = settings.iter().map(|(key, value)| {
                let (key, value) = (Some(fbb.create_string(key)), Some(fbb.create_string(value)));
                wire::Setting::create(fbb, &wire::SettingArgs { key, value, ..Default::default() })
            });
            let settings: Vec<_> = settings.collect();
            let settings = Some(fbb.create_vector(&settings));
            wire::ChangeConfig::create(fbb, &wire::ChangeConfigArgs { settings, dry_run })
        });
        let answer = answer.await.map_err(|error| error.on(&*broker.broker));
        connection.close(Error::closed(operation));
        let answer = answer?;
        let table = answer.read::<wire::ChangeConfigAnswer<'_>>(operation)?;
        Ok(table.settings().into_iter().flatten().map(|s| read(&s)).collect())
    }
}

fn read(setting: &wire::Setting<'_>) -> BrokerSetting {
    BrokerSetting {
        key: setting.key().to_owned(),
        value: setting.value().to_owned(),
        source: setting.source().unwrap_or_default().to_owned(),
        is_changeable: setting.changeable(),
        before: setting.before().map(str::to_owned),
    }
}

fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
