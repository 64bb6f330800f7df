//! Everything that `doctor` looks at, asked of all servers at the same time.

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, BrokerReport, BrokerStatus, Client, ControllerStatus, ErrorKind};
use std::collections::BTreeMap;
use std::time::Duration;

use super::super::fixed::Survey;
use super::super::{Cluster, tls_of};
use super::access::Unready;
use super::slaves::Detached;
use super::{access, checks, slaves};
use crate::args::Global;
use crate::failure::{Failure, chain};
use crate::figures::Figures;
use crate::output::bytes;
use crate::record_format::DEAD_LETTER_PREFIX;
use crate::thresholds::GROUP_LATE_S;

/// Number of topics that are asked about at a time.
const AT_ONCE: usize = 16;
/// Most late groups whose cause is looked for.
const CAUSES_MAX: usize = 10;

/// What was found.
#[derive(Default)]
pub(crate) struct Facts {
    /// Name servers that do not answer, with the reason. Those behind a URL are not asked one by one.
    pub(crate) silent_name_servers: Vec<(String, String)>,
    pub(crate) has_elections: Option<bool>,
    pub(crate) controller: Option<ControllerStatus>,
    pub(crate) brokers: Vec<Known>,
    pub(crate) away: Vec<BrokerStatus>,
    pub(crate) detached: Vec<Detached>,
    pub(crate) letters: Vec<Letters>,
    /// Why groups are late.
    pub(crate) causes: BTreeMap<String, String>,
    pub(crate) unready: Unready,
    pub(crate) ordered: Survey,
}

/// A connected broker.
pub(crate) struct Known {
    pub(crate) status: BrokerStatus,
    /// Its report, or why there is none.
    pub(crate) report: Result<BrokerReport, String>,
    /// There is none because its release does not know the request.
    pub(crate) is_too_old: bool,
    pub(crate) figures: Figures,
}

impl Known {
    pub(crate) fn new(status: BrokerStatus, report: Result<BrokerReport, String>) -> Known {
        let metrics = report.as_ref().map_or("", |report| &report.metrics);
        Known { status, is_too_old: false, figures: Figures::read(metrics), report }
    }

    /// Free bytes on its disk, and how many it wants there at least.
    pub(crate) fn room(&self) -> (u64, u64) {
        let figure = |name| self.figures.sum(name) as u64;
        (figure("ringmq_disk_free_bytes"), figure("ringmq_disk_watermark_bytes"))
    }

    /// Why a slave cannot copy more, if its disk is full: the next file of its log does not fit.
    pub(crate) fn lacks_room(&self) -> Option<String> {
        let (free, _) = self.room();
        let needs = ringmq_units::bytes(self.setting("segment_bytes")).unwrap_or(0);
        let is_full = self.report.is_ok() && free < needs;
        is_full.then(|| {
            let (free, needs) = (bytes(free), bytes(needs));
            format!("its disk is full: {free} are free, and its next log segment needs {needs}")
        })
    }

    /// The value of a setting; empty if the broker did not tell.
    pub(crate) fn setting(&self, key: &str) -> &str {
        let mut settings = self.report.iter().flat_map(|report| &report.settings);
        settings.find(|setting| setting.key == key).map_or("", |setting| &setting.value)
    }
}

/// Dead letters of a group.
pub(crate) struct Letters {
    pub(crate) group: String,
    pub(crate) messages: u64,
    /// Age of the newest one.
    pub(crate) age: Option<Duration>,
}

/// Asks all servers.
pub(crate) async fn gather(
    admin: &Admin,
    servers: &Cluster,
    global: &Global,
) -> Result<Facts, Failure> {
    let reports = reports(admin);
    let (silent, reports, letters, ordered) =
        tokio::join!(silent(servers, global), reports, letters(admin), Survey::of(admin));
    let controller = match admin.controller().await {
        Ok(status) => Some(status),
        Err(error) if error.kind() == ErrorKind::Unsupported => None,
        Err(error) => return Err(error.into()),
    };
    let brokers = reports?;
    let mut facts = Facts {
        silent_name_servers: silent?,
        has_elections: controller.as_ref().map(|status| status.leader.is_some()),
        controller,
        detached: slaves::detached(admin, &brokers).await,
        brokers,
        away: admin.brokers_away().await?,
        letters: letters?,
        causes: BTreeMap::new(),
        unready: access::unready(admin).await,
        ordered,
    };
    facts.causes = causes(admin, &facts).await;
    Ok(facts)
}

/// Why groups are late, as the dashboard says it. A group whose cause cannot be found is reported all
/// the same.
async fn causes(admin: &Admin, facts: &Facts) -> BTreeMap<String, String> {
    let limit = Duration::from_secs(GROUP_LATE_S);
    let late = checks::late(facts).into_keys().take(CAUSES_MAX);
    let explaining = late.map(async |group| {
        let cause = ringmq_inspect::cause::explain(admin, group, limit).await.ok().flatten()?;
        Some((group.to_owned(), cause.to_string()))
    });
    join_all(explaining).await.into_iter().flatten().collect()
}

/// The reports of all connected brokers.
pub(crate) async fn reports(admin: &Admin) -> Result<Vec<Known>, Failure> {
    let brokers = admin.brokers().await?.into_iter();
    let asking = brokers.map(async |status| {
        let report = admin.broker_report(&status).await;
        let is_too_old = report.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported);
        Known { is_too_old, ..Known::new(status, report.map_err(|error| chain(&error))) }
    });
    Ok(join_all(asking).await)
}

async fn silent(servers: &Cluster, global: &Global) -> Result<Vec<(String, String)>, Failure> {
    if ringmq_addresses::is_url(&servers.named) {
        return Ok(Vec::new());
    }
    let tls = tls_of(global)?;
    let asking = ringmq_addresses::split(&servers.named).map(async |address| {
        let builder = Client::builder(address).tls(tls.clone()).connect_timeout(global.timeout);
        Some((address.to_owned(), chain(&builder.connect().await.err()?)))
    });
    Ok(join_all(asking).await.into_iter().flatten().collect())
}

async fn letters(admin: &Admin) -> Result<Vec<Letters>, Failure> {
    // Without a master, topics cannot be listed. That is a finding of its own.
    if !admin.brokers().await?.iter().any(|broker| broker.broker_id == 0) {
        return Ok(Vec::new());
    }
    let topics = admin.topics(DEAD_LETTER_PREFIX).await?.into_iter();
    let asking = topics.map(async |topic| {
        // Brokers that do not answer are reported in any case.
        let queues = admin.topic_stats(&topic).await.unwrap_or_default();
        Letters {
            group: topic.trim_start_matches(DEAD_LETTER_PREFIX).to_owned(),
            messages: queues.iter().map(|queue| queue.max_offset - queue.min_offset).sum(),
            age: queues.iter().filter_map(|queue| queue.last_stored_age).min(),
        }
    });
    Ok(stream::iter(asking).buffered(AT_ONCE).collect().await)
}
