//! `config set --cluster`: the retention of all brokers. Each master gets the command, and passes it on
//! to brokers that are offline or new.

use super::{BrokerSettingRow, SET_COLUMNS, confirm_retention_cut, namesrv_admin};
use crate::block_on_command;
use futures_util::future::join_all;
use ringmq::{Admin, BrokerSetting, BrokerStatus};
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output;

/// The source that a broker names for a value of the cluster.
const CLUSTER_SOURCE: &str = "config set, for the cluster";

/// Runs `ringmq config set --cluster`. The first setting stands where the broker's name otherwise does.
pub fn run_set(
    first: &str,
    mut settings: Vec<(String, String)>,
    dry_run: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let Some((key, value)) = first.split_once('=') else {
        let text = format!("--cluster applies to all brokers, and {first} is not KEY=VALUE");
        return Err(CommandError::usage(text, "omit the broker's name, or --cluster"));
    };
    settings.insert(0, (key.to_owned(), value.to_owned()));
    settings.iter_mut().for_each(|(key, _)| key.insert_str(0, "cluster."));
    block_on_command(async {
        change(&namesrv_admin(global).await?, &settings, dry_run, global).await
    })
}

async fn change(
    admin: &Admin,
    settings: &[(String, String)],
    dry_run: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let mut brokers = admin.brokers().await?;
    // Gateways register without shards.
    brokers.retain(|broker| broker.shards > 0);
    let masters = Vec::from_iter(brokers.iter().filter(|broker| broker.broker_id == 0).cloned());
    if masters.is_empty() {
        let advice = "repeat the command when `ringmq cluster status` shows one";
        return Err(CommandError::new("no master is online, so nothing was changed", advice));
    }
    // Slaves are asked too, because one that rejects the setting would ignore it after a failover.
    let advice = "nothing was changed";
    let mut changes = send_to_all(admin, &brokers, settings, true, advice).await?;
    changes.retain(|(broker, _)| broker.broker_id == 0);
    if !dry_run {
        let changed = Vec::from_iter(changes.iter().map(|it| &it.1));
        confirm_retention_cut(admin, None, &changed, global.yes).await?;
        let advice = "repeat the command. A broker that has accepted it passes it on";
        send_to_all(admin, &masters, settings, false, advice).await?;
    }
    let is_removed = |key: &str| {
        settings
            .iter()
            .any(|(name, value)| name.replace('-', "_").ends_with(key) && value == "default")
    };
    for (broker, BrokerSetting { key, value, source, .. }) in &changes {
        if source != CLUSTER_SOURCE && !is_removed(key) {
            eprintln!(
                "warning: {} keeps {key} = {value}, from {source}. `ringmq config set {0} {key}=default` removes an override",
                broker.broker
            );
        }
    }
    let rows =
        Vec::from_iter(changes.into_iter().map(|(broker, it)| BrokerSettingRow::new(broker, it)));
    output::list(global.output, "settings", &rows, SET_COLUMNS)
}

async fn send_to_all<'a>(
    admin: &Admin,
    brokers: &'a [BrokerStatus],
    settings: &[(String, String)],
    dry_run: bool,
    advice: &str,
) -> Result<Vec<(&'a BrokerStatus, BrokerSetting)>, CommandError> {
    let results =
        join_all(brokers.iter().map(|it| admin.change_settings(it, settings, dry_run))).await;
    let mut changes = Vec::new();
    for (broker, result) in brokers.iter().zip(results) {
        let changed =
            result.map_err(|error| CommandError { advice: advice.to_owned(), ..error.into() })?;
        changes.extend(changed.into_iter().map(|setting| (broker, setting)));
    }
    Ok(changes)
}
