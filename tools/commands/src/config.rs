//! `config`: the settings of running brokers.

pub(crate) mod cluster;

use futures_util::future::join_all;
use ringmq::{Admin, BrokerSetting, BrokerStatus};
use ringmq_args::GlobalOptions;
use ringmq_inspect::risks::{DEFAULT_RETENTION, held_messages_warning};
use ringmq_service::settings::BROKER_SYNONYMS;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, error_chain};
use ringmq_terminal::output::{self, ListColumn};
use serde::Serialize;
use std::time::Duration;

use super::cluster::BROKERS_ADVICE;
use super::{block_on_command, connect_name_servers, resolve_name_servers};

#[derive(Serialize)]
struct BrokerSettingRow {
    broker: String,
    /// The replica number within the replica set, if the broker is a slave.
    number: Option<u32>,
    key: String,
    value: String,
    source: String,
    changeable: bool,
    before: Option<String>,
}

impl BrokerSettingRow {
    fn new(broker: &BrokerStatus, setting: BrokerSetting) -> BrokerSettingRow {
        BrokerSettingRow {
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
    fn broker_label(&self) -> String {
        match self.number {
            Some(number) => format!("{} (slave {number})", self.broker),
            None => self.broker.clone(),
        }
    }
}

const SHOW_COLUMNS: &[ListColumn<BrokerSettingRow>] = &[
    ListColumn::text("SETTING", |row: &BrokerSettingRow| row.key.clone()),
    ListColumn::text("VALUE", |row: &BrokerSettingRow| row.value.clone()),
    ListColumn::text("FROM", |row: &BrokerSettingRow| row.source.clone()),
    ListColumn::text("CHANGES", |row: &BrokerSettingRow| {
        if row.changeable { "immediately" } else { "at the next start" }.to_owned()
    })
    .wide(),
];

const SET_COLUMNS: &[ListColumn<BrokerSettingRow>] = &[
    ListColumn::text("BROKER", BrokerSettingRow::broker_label),
    ListColumn::text("SETTING", |row: &BrokerSettingRow| row.key.clone()),
    ListColumn::text("BEFORE", |row: &BrokerSettingRow| row.before.clone().unwrap_or_default()),
    ListColumn::text("VALUE", |row: &BrokerSettingRow| row.value.clone()),
    ListColumn::text("FROM", |row: &BrokerSettingRow| row.source.clone()).wide(),
];

/// Runs `ringmq config show`.
pub fn run_show(
    broker: &str,
    keys: &[String],
    only_set: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    block_on_command(async {
        show(&namesrv_admin(global).await?, broker, keys, only_set, global).await
    })
}

/// Runs `ringmq config set`.
pub fn run_set(
    broker: &str,
    settings: &[(String, String)],
    dry_run: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    block_on_command(async {
        change_settings(&namesrv_admin(global).await?, broker, settings, dry_run, global).await
    })
}

async fn namesrv_admin(global: &GlobalOptions) -> Result<Admin, CommandError> {
    Ok(connect_name_servers(&resolve_name_servers(global)?, global, false).await?.admin())
}

/// The brokers with this name, the master first.
async fn replicas_named(admin: &Admin, name: &str) -> Result<Vec<BrokerStatus>, CommandError> {
    let mut found = admin.brokers().await?;
    found.retain(|broker| broker.broker == name);
    found.sort_by_key(|broker| broker.broker_id);
    match found.is_empty() {
        true => {
            Err(CommandError::not_found(format!("no broker {name} is connected"), BROKERS_ADVICE))
        }
        false => Ok(found),
    }
}

/// The name under which brokers report a setting.
fn setting_name(given: &str) -> String {
    let name = given.replace('-', "_");
    let synonym = BROKER_SYNONYMS.iter().find(|(synonym, _)| *synonym == name);
    synonym.map_or(name, |(_, key)| (*key).to_owned())
}

async fn show(
    admin: &Admin,
    name: &str,
    keys: &[String],
    only_set: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let broker = &replicas_named(admin, name).await?[0];
    let settings = admin.broker_report(broker).await?.settings;
    let keys: Vec<String> = keys.iter().map(|key| setting_name(key)).collect();
    if let Some(key) = keys.iter().find(|key| !settings.iter().any(|known| known.key == **key)) {
        let advice = format!("`ringmq config show {name}` lists all settings");
        return Err(CommandError::not_found(format!("there is no setting {key}"), advice));
    }
    let is_selected = |setting: &BrokerSetting| {
        (keys.is_empty() || keys.contains(&setting.key))
            && !(only_set && setting.source == "default")
    };
    let selected = settings.into_iter().filter(is_selected);
    let rows: Vec<BrokerSettingRow> =
        selected.map(|setting| BrokerSettingRow::new(broker, setting)).collect();
    output::list(global.output, "settings", &rows, SHOW_COLUMNS)
}

/// Whether a setting's new value lets the broker delete something sooner.
fn is_retention_cut(key: &str, before: &str, after: &str) -> bool {
    let ms = |text| ringmq_units::parse_duration(text).ok().map(|time| time.as_millis());
    let zero_is_unlimited = |limit| if limit == 0 { u128::MAX } else { limit };
    let [before, after] = match key {
        "retention" => [before, after].map(|text| ms(text).map(zero_is_unlimited)),
        "retention_bytes" => [before, after].map(|text| {
            ringmq_units::parse_bytes(text).ok().map(|it| zero_is_unlimited(it.into()))
        }),
        "keep_deleted_keys" | "deletion_grace" => [before, after].map(ms),
        _ => return false,
    };
    before.zip(after).is_some_and(|(before, after)| after < before)
}

/// The retention time that a change sets in place of the default, unless it is unlimited.
fn replacement_of_default_retention(change: &BrokerSetting) -> Option<Duration> {
    let before = ringmq_units::parse_duration(change.before.as_deref()?).ok()?;
    let after = ringmq_units::parse_duration(&change.value).ok()?;
    let is_set = change.key == "retention" && change.source != "default";
    (is_set && before == DEFAULT_RETENTION && !after.is_zero()).then_some(after)
}

/// Asks once for confirmation if these changes cut the retention of a broker; `None`: of all.
async fn confirm_retention_cut(
    admin: &Admin,
    broker: Option<&str>,
    changes: &[&BrokerSetting],
    yes: bool,
) -> Result<(), CommandError> {
    let name = broker.unwrap_or("the cluster");
    for BrokerSetting { key, value, before, .. } in changes {
        if let Some(before) = before.as_ref().filter(|it| is_retention_cut(key, it, value)) {
            let effect =
                format!("may delete messages of {name}: {key} changes from {before} to {value}");
            return confirm::require_confirmation(&effect, yes);
        }
    }
    let limit = changes.iter().copied().find_map(replacement_of_default_retention);
    if let Some(limit) = limit.filter(|_| !yes)
        && let Some(effect) = held_messages_warning(admin, broker, None, limit).await
    {
        return confirm::require_confirmation(&effect, yes);
    }
    Ok(())
}

async fn change_settings(
    admin: &Admin,
    name: &str,
    settings: &[(String, String)],
    dry_run: bool,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let brokers = replicas_named(admin, name).await?;
    if brokers[0].broker_id != 0 {
        let text = format!("{name} has no master that is online, so nothing was changed");
        return Err(CommandError::new(
            text,
            "repeat the command when `ringmq cluster status` shows one",
        ));
    }
    let rejected = |error: ringmq::Error| {
        // The error itself says what is allowed.
        let advice = format!("`ringmq config show {name} -o wide` lists the settings");
        CommandError { advice, ..CommandError::from(error) }
    };
    // All replicas change or none: this dry run finds any broker that would reject the change.
    let dry_run_result =
        join_all(brokers.iter().map(|b| admin.change_settings(b, settings, true))).await;
    let mut planned = Vec::new();
    for (broker, dry_run_result) in brokers.iter().zip(dry_run_result) {
        match dry_run_result {
            Ok(changed) => planned.push((broker, changed)),
            Err(error) if broker.broker_id != 0 && error.is_retryable() => {
                warn_slave_missed_change(broker, &error);
            }
            Err(error) => return Err(rejected(error)),
        }
    }
    if !dry_run {
        let changes: Vec<_> = planned.iter().flat_map(|(_, changed)| changed).collect();
        confirm_retention_cut(admin, Some(name), &changes, global.yes).await?;
    }
    let mut rows = Vec::new();
    for (broker, mut changed) in planned {
        if !dry_run {
            match admin.change_settings(broker, settings, false).await {
                // A slave may have replicated the master's change before this request.
                Ok(_) if broker.broker_id != 0 => {}
                Ok(done) => changed = done,
                Err(error) if broker.broker_id != 0 => {
                    warn_slave_missed_change(broker, &error);
                    continue;
                }
                Err(error) => return Err(rejected(error)),
            }
        }
        rows.extend(changed.into_iter().map(|setting| BrokerSettingRow::new(broker, setting)));
    }
    output::list(global.output, "settings", &rows, SET_COLUMNS)?;
    Ok(())
}

fn warn_slave_missed_change(slave: &BrokerStatus, error: &ringmq::Error) {
    eprintln!(
        "warning: slave {} gets the change when it replicates from its master again: {}",
        slave.broker_id - 1,
        error_chain(error)
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lower_limit_is_a_cut_and_a_retention_of_zero_is_unlimited() {
        for (key, longer, shorter) in [
            ("retention", "0s", "72h"),
            ("retention", "72h", "71h"),
            ("retention_bytes", "0 B", "1 TiB"),
            ("retention_bytes", "2 GiB", "1 GiB"),
            ("keep_deleted_keys", "1d", "1h"),
            ("deletion_grace", "1d", "0s"),
        ] {
            assert!(is_retention_cut(key, longer, shorter), "{key}");
            assert!(!is_retention_cut(key, shorter, longer), "{key}");
            assert!(!is_retention_cut(key, shorter, shorter), "{key}");
        }
        assert!(!is_retention_cut("idle_timeout", "2m", "1m"));
    }
}
