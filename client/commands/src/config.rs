//! `config`: the settings of running brokers.

use futures_util::future::join_all;
use ringmq::{Admin, BrokerSetting, BrokerStatus};
use ringmq_args::Global;
use ringmq_inspect::cluster::release_of;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Failure, chain};
use ringmq_terminal::output::{self, Column};
use serde::Serialize;

use super::cluster::BROKERS_ADVICE;
use super::{reach, servers_of, with_client};

#[derive(Serialize)]
struct Row {
    broker: String,
    /// Number of the broker in its set, if it is a slave.
    number: Option<u32>,
    key: String,
    value: String,
    source: String,
    changeable: bool,
    before: Option<String>,
}

impl Row {
    fn new(broker: &BrokerStatus, setting: BrokerSetting) -> Row {
        Row {
            broker: broker.broker.clone(),
            number: broker.broker_id.checked_sub(1),
            key: setting.key,
            value: setting.value,
            source: setting.source,
            changeable: setting.is_changeable,
            before: setting.before,
        }
    }

    /// The broker, with its number if it is a slave.
    fn place(&self) -> String {
        match self.number {
            Some(number) => format!("{} (slave {number})", self.broker),
            None => self.broker.clone(),
        }
    }
}

const SHOW: &[Column<Row>] = &[
    Column::text("SETTING", |row: &Row| row.key.clone()),
    Column::text("VALUE", |row: &Row| row.value.clone()),
    Column::text("FROM", |row: &Row| row.source.clone()),
    Column::text("CHANGES", |row: &Row| {
        if row.changeable { "immediately" } else { "at the next start" }.to_owned()
    })
    .wide(),
];

const SET: &[Column<Row>] = &[
    Column::text("BROKER", Row::place),
    Column::text("SETTING", |row: &Row| row.key.clone()),
    Column::text("BEFORE", |row: &Row| row.before.clone().unwrap_or_default()),
    Column::text("VALUE", |row: &Row| row.value.clone()),
    Column::text("FROM", |row: &Row| row.source.clone()).wide(),
];

/// Runs `ringmq config show`.
pub fn run_show(
    broker: &str,
    keys: &[String],
    only_set: bool,
    global: &Global,
) -> Result<(), Failure> {
    with_client(async { show(&admin(global).await?, broker, keys, only_set, global).await })
}

/// Runs `ringmq config set`.
pub fn run_set(
    broker: &str,
    settings: &[(String, String)],
    dry_run: bool,
    global: &Global,
) -> Result<(), Failure> {
    with_client(async { change(&admin(global).await?, broker, settings, dry_run, global).await })
}

async fn admin(global: &Global) -> Result<Admin, Failure> {
    Ok(reach(&servers_of(global)?, global, false).await?.admin())
}

/// The brokers with this name, the master first.
async fn named(admin: &Admin, name: &str) -> Result<Vec<BrokerStatus>, Failure> {
    let mut found = admin.brokers().await?;
    found.retain(|broker| broker.broker == name);
    found.sort_by_key(|broker| broker.broker_id);
    match found.is_empty() {
        true => Err(Failure::not_found(format!("no broker {name} is connected"), BROKERS_ADVICE)),
        false => Ok(found),
    }
}

async fn show(
    admin: &Admin,
    name: &str,
    keys: &[String],
    only_set: bool,
    global: &Global,
) -> Result<(), Failure> {
    let broker = &named(admin, name).await?[0];
    let settings = admin.broker_report(broker).await?.settings;
    let keys: Vec<String> = keys.iter().map(|key| key.replace('-', "_")).collect();
    if let Some(key) = keys.iter().find(|key| !settings.iter().any(|known| known.key == **key)) {
        let advice = format!("`ringmq config show {name}` lists all settings");
        return Err(Failure::not_found(format!("there is no setting {key}"), advice));
    }
    let is_wanted = |setting: &BrokerSetting| {
        (keys.is_empty() || keys.contains(&setting.key))
            && !(only_set && setting.source == "default")
    };
    let wanted = settings.into_iter().filter(is_wanted);
    let rows: Vec<Row> = wanted.map(|setting| Row::new(broker, setting)).collect();
    output::list(global.output, "settings", &rows, SHOW)
}

/// Whether most messages go that the broker keeps so far. Such a value may be a mistake.
fn keeps_much_less(setting: &BrokerSetting) -> bool {
    let read = |text: &str| match &*setting.key {
        "retention" => ringmq_units::duration(text).ok().map(|time| time.as_millis()),
        // 0: there is no limit.
        "retention_bytes" => ringmq_units::bytes(text).ok().map(u128::from).filter(|n| *n > 0),
        _ => None,
    };
    let before = setting.before.as_deref().and_then(read);
    before
        .zip(read(&setting.value))
        .is_some_and(|(before, value)| value < before / u128::from(confirm::MUCH_LESS))
}

async fn change(
    admin: &Admin,
    name: &str,
    settings: &[(String, String)],
    dry_run: bool,
    global: &Global,
) -> Result<(), Failure> {
    let brokers = named(admin, name).await?;
    if brokers[0].broker_id != 0 {
        let text = format!("{name} has no master that is online, so nothing was changed");
        return Err(Failure::new(
            text,
            "repeat the command when `ringmq cluster status` shows one",
        ));
    }
    let refused = |error: ringmq::Error| {
        // The error itself says what is allowed.
        let advice = format!("`ringmq config show {name} -o wide` lists the settings");
        Failure { advice, ..Failure::from(error) }
    };
    let has_slaves =
        brokers.len() > 1 || admin.brokers_away().await?.iter().any(|away| away.broker == name);
    let is_replicated =
        has_slaves && release_of(&admin.broker_report(&brokers[0]).await?) != WITHOUT_REPLICATION;
    // All of a set, or none: a broker that refuses does so here.
    let asked = join_all(brokers.iter().map(|b| admin.change_settings(b, settings, true))).await;
    let mut planned = Vec::new();
    for (broker, asked) in brokers.iter().zip(asked) {
        match asked {
            Ok(changed) => planned.push((broker, changed)),
            Err(error) if is_replicated && broker.broker_id != 0 && error.is_retryable() => {
                say_unconfirmed(broker, &error);
            }
            Err(error) => return Err(refused(error)),
        }
    }
    let mut all = planned.iter().flat_map(|(_, changed)| changed);
    if !dry_run && let Some(much) = all.find(|setting| keeps_much_less(setting)) {
        let before = much.before.as_deref().unwrap_or_default();
        let effect = format!(
            "deletes messages of {name}: {} falls from {before} to {}",
            much.key, much.value
        );
        confirm::destructive(&effect, global.yes)?;
    }
    let mut rows = Vec::new();
    for (broker, mut changed) in planned {
        if !dry_run {
            match admin.change_settings(broker, settings, false).await {
                // A slave may have had the master's change before it was asked.
                Ok(_) if is_replicated && broker.broker_id != 0 => {}
                Ok(done) => changed = done,
                Err(error) if is_replicated && broker.broker_id != 0 => {
                    say_unconfirmed(broker, &error);
                    continue;
                }
                Err(error) => return Err(refused(error)),
            }
        }
        rows.extend(changed.into_iter().map(|setting| Row::new(broker, setting)));
    }
    output::list(global.output, "settings", &rows, SET)?;
    if !dry_run && has_slaves && !is_replicated {
        eprintln!(
            "warning: the master of {name} runs {WITHOUT_REPLICATION}, so only the brokers that are \
             listed have the change. Repeat the command for a replica that is offline or gets a new \
             disk, or after the upgrade"
        );
    }
    Ok(())
}

/// The release whose replicas each have their own settings.
const WITHOUT_REPLICATION: &str = "0.2.0";

fn say_unconfirmed(slave: &BrokerStatus, error: &ringmq::Error) {
    eprintln!(
        "warning: slave {} gets the change when it replicates from its master again: {}",
        slave.broker_id - 1,
        chain(error)
    );
}
