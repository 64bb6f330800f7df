//! Queries a single broker's version, clock, settings and metrics, and changes its settings.

use super::Admin;
use super::upgrade::is_before_newest_format;
use crate::connection::RequestHeader;
use crate::error::{Error, Result};
use crate::types::BrokerStatus;
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use ringmq_units::wall_ms;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a broker is polled to see whether a change has reached it.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed per broker for a master to sync all its peers' definitions: it reads one peer each
/// second, and learns of a new master within five.
pub(super) const SYNC_TIME_PER_BROKER: Duration = Duration::from_secs(5);
/// The data format that a broker of this release writes at least. One of 0.5.0 may write an older one.
const OLDEST_FORMAT: u32 = 10;

/// A broker's own report of its version, clock, settings and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerReport {
    /// Version of the broker.
    pub version: String,
    /// The broker's I/O runtime: `io_uring` or `portable`.
    pub runtime: String,
    /// How many milliseconds the broker's clock is ahead of the client's; negative: behind. The
    /// request's latency makes it inexact.
    pub clock_ahead_ms: i64,
    /// Milliseconds that the request took. `clock_ahead_ms` is wrong by at most half of it.
    pub took_ms: u64,
    /// All settings, without secrets.
    pub settings: Vec<BrokerSetting>,
    /// All metrics, in the Prometheus text format.
    pub metrics: String,
    /// False until [`Admin::finalize_upgrade`] if an earlier release created the broker's data
    /// directory. `None`: the broker still runs an earlier release.
    pub is_finalized: Option<bool>,
    /// The data format that the broker writes.
    format: u32,
    /// The peers that the broker would wait for after a restart.
    pub(super) peers: Vec<String>,
    /// Usable free space.
    pub(super) free_bytes: Option<u64>,
}

impl BrokerReport {
    /// Why the broker can neither move queues nor grow topics safely, if it cannot. It would keep no
    /// trash, no starts of groups, or no order of a replay.
    pub(super) fn format_obstacle(&self, broker: &str) -> Option<String> {
        (self.format < OLDEST_FORMAT).then(|| {
            format!(
                "broker {broker} runs {}, and writes the data format of an earlier release: upgrade \
                 it first",
                self.version
            )
        })
    }
}

/// A setting of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerSetting {
    /// The setting's name in a settings file.
    pub key: String,
    /// The effective value, in the syntax of a settings file.
    pub value: String,
    /// Where the value comes from, for display.
    pub source: String,
    /// Whether [`Admin::change_settings`] can change it.
    pub is_changeable: bool,
    /// After a change: the previous value.
    pub before: Option<String>,
}

impl Admin {
    /// Asks a broker for its version, clock, settings and metrics. Slaves respond too.
    pub async fn broker_report(&self, broker: &BrokerStatus) -> Result<BrokerReport> {
        let operation = "query broker";
        let request = RequestHeader::new(Opcode::QueryBroker, operation);
        let connection = self.connect_to_replica(broker).await?;
        let started_ms = wall_ms();
        let response = connection.call(request, self.request_timeout(), |fbb| {
            let args = wire::QueryBrokerArgs { settings: true, metrics: true };
            wire::QueryBroker::create(fbb, &args)
        });
        let response = response.await.map_err(|error| error.on(&*broker.broker));
        let ended_ms = wall_ms();
        connection.close(Error::closed(operation));
        let response = response?;
        let table = response.read::<wire::QueryBrokerAnswer<'_>>(operation)?;
        Ok(BrokerReport {
            version: table.version().to_owned(),
            runtime: table.runtime().unwrap_or_default().to_owned(),
            clock_ahead_ms: table.server_ms().saturating_sub(started_ms.midpoint(ended_ms)),
            took_ms: u64::try_from(ended_ms - started_ms).unwrap_or(0),
            settings: table.settings().into_iter().flatten().map(|s| read_setting(&s)).collect(),
            metrics: table.metrics().unwrap_or_default().to_owned(),
            is_finalized: table.finalized().filter(|_| !is_before_newest_format(table.version())),
            format: table.format_max(),
            peers: table.peers().into_iter().flatten().map(str::to_owned).collect(),
            free_bytes: table.room_bytes(),
        })
    }

    /// Returns whether a broker's report meets a condition before the deadline.
    pub(super) async fn poll_report_until(
        &self,
        broker: &BrokerStatus,
        deadline: Instant,
        is_done: impl Fn(&BrokerReport) -> bool + Send + Sync,
    ) -> Result<bool> {
        while !is_done(&self.broker_report(broker).await?) {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Changes settings of a running broker: all of them, or none if one is rejected. The broker
    /// keeps them over restarts, and the value `default` reverts a change. With `dry_run`, only
    /// reports what would change. In a replica set, send it to the master: its slaves replicate the
    /// change.
    ///
    /// The keys `cluster.retention`, `cluster.retention_bytes` and `cluster.keep_deleted_keys` set the
    /// value for all brokers without an override. A master passes them on to the others.
    pub async fn change_settings(
        &self,
        broker: &BrokerStatus,
        settings: &[(String, String)],
        dry_run: bool,
    ) -> Result<Vec<BrokerSetting>> {
        let operation = "change settings";
        let request = RequestHeader::new(Opcode::ChangeConfig, operation);
        let connection = self.connect_to_replica(broker).await?;
        let response = connection.call(request, self.request_timeout(), |fbb| {
            let settings = settings.iter().map(|(key, value)| {
                let key = Some(fbb.create_string(key));
                let value = Some(fbb.create_string(value));
                wire::Setting::create(fbb, &wire::SettingArgs { key, value, ..Default::default() })
            });
            let settings: Vec<_> = settings.collect();
            let settings = Some(fbb.create_vector(&settings));
            wire::ChangeConfig::create(fbb, &wire::ChangeConfigArgs { settings, dry_run })
        });
        let response = response.await.map_err(|error| error.on(&*broker.broker));
        connection.close(Error::closed(operation));
        let response = response?;
        let table = response.read::<wire::ChangeConfigAnswer<'_>>(operation)?;
        Ok(table.settings().into_iter().flatten().map(|s| read_setting(&s)).collect())
    }
}

fn read_setting(setting: &wire::Setting<'_>) -> BrokerSetting {
    BrokerSetting {
        key: setting.key().to_owned(),
        value: setting.value().to_owned(),
        source: setting.source().unwrap_or_default().to_owned(),
        is_changeable: setting.changeable(),
        before: setting.before().map(str::to_owned),
    }
}
