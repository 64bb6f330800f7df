//! Compares a consumer group with its table.

use std::time::Duration;

use ringmq::{GroupSettings, RetryPauses};
use ringmq_args::{ConsumeSwitch, GroupSettingsArgs, OrderlySwitch};
use ringmq_schema::limits::{
    ATTEMPTS_MAX_DEFAULT, GROUP_INVISIBLE_MS_MIN, INVISIBLE_MS_MAX, RETRY_DELAYS_MAX,
};
use ringmq_service::settings::SettingValue as _;
use ringmq_terminal::failure::CommandError;

use super::file::Table;
use super::plan::{Change, ClusterState, Step, show_limit};
use crate::group::spec_from_args;

/// With this factor the backoff does not grow. Brokers reject a lower one.
const RETRY_FACTOR_PERCENT_MIN: u32 = 100;
/// Brokers store no shorter backoff.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Checks the limits that every broker has, and that the flags' parsers leave to the brokers.
pub(super) fn check_limits(table: &Table<GroupSettingsArgs>) -> Result<(), CommandError> {
    let args = &table.args;
    let [min, max] =
        [GROUP_INVISIBLE_MS_MIN, INVISIBLE_MS_MAX].map(|ms| Duration::from_millis(ms.into()));
    let (key, limit) = if args.shortest_invisible.is_some_and(|time| !(min..=max).contains(&time)) {
        ("shortest_invisible", format!("{} to {} are allowed", min.show(), max.show()))
    } else if args.retry_pauses.len() > RETRY_DELAYS_MAX {
        ("retry_pauses", format!("at most {RETRY_DELAYS_MAX} are allowed"))
    } else if args.retry_factor < RETRY_FACTOR_PERCENT_MIN {
        ("retry_factor", format!("it is in percent, and at least {RETRY_FACTOR_PERCENT_MIN}"))
    } else {
        return Ok(());
    };
    Err(table.location_of(key).error(format!("{key}: {limit}"), ""))
}

pub(super) fn plan(table: &Table<GroupSettingsArgs>, state: &ClusterState) -> Option<Change> {
    // Without `..`, a new flag does not compile until it is compared.
    let GroupSettingsArgs {
        group: name,
        consume,
        max_consume_rate,
        max_attempts,
        orderly,
        shortest_invisible,
        retry_pauses,
        retry_first,
        retry_factor,
        retry_longest,
    } = &table.args;
    let spec = spec_from_args(&table.args);
    let copies = state.copies(|on| on.groups.get(name));
    if copies.is_empty() {
        return Some(Change::create("group", name, &table.location, Step::CreateGroup(spec)));
    }
    let mut change = Change::alter("group", name, &table.location);
    let mut compare = |key, wanted, value_of: fn(&GroupSettings) -> String| {
        change.compare(key, wanted, &copies, value_of);
    };
    let consume = consume.map(|it| on_or_off(it == ConsumeSwitch::On));
    compare("consume", consume, |on| on_or_off(on.consume_enabled));
    let rate = max_consume_rate.map(show_limit);
    compare("max_consume_rate", rate, |on| show_limit(on.max_consume_rate.unwrap_or(0)));
    let attempts = max_attempts.map(show_attempts);
    if *max_attempts == Some(ATTEMPTS_MAX_DEFAULT)
        && !state.brokers.iter().all(|on| on.stores_limits_ordered)
    {
        // These brokers cannot tell this value from an unset one.
        compare("max_attempts", attempts, |on| show_attempts(on.max_attempts));
    } else {
        compare("max_attempts", attempts, |on| show_attempts(on.attempt_limit(true).unwrap_or(0)));
    }
    let orderly = orderly.map(|it| on_or_off(it == OrderlySwitch::On));
    compare("orderly", orderly, |on| on_or_off(on.orderly));
    let invisible = shortest_invisible.map(|time| time.show());
    compare("shortest_invisible", invisible, |on| on.shortest_invisible.show());
    let pauses = (!retry_pauses.is_empty()).then(|| RetryPauses::List(retry_pauses.clone()));
    compare("retry_pauses", pauses.as_ref().map(show_backoff), |on| show_backoff(&on.retry));
    let growing = retry_first.zip(*retry_longest).map(|(first, longest)| {
        show_backoff(&RetryPauses::Growing { first, factor_percent: *retry_factor, longest })
    });
    compare("retry_first", growing, |on| show_backoff(&on.retry));
    // The update also spreads a group that a consumer has created on only some brokers. A creation
    // on the others would bring defaults for the settings that the file does not name.
    change.add_missing_brokers(&state.brokers_without(&copies));
    change.steps.push(Step::UpdateGroup(spec));
    change.if_needed()
}

fn show_attempts(limit: u16) -> String {
    if limit == 0 { "default".to_owned() } else { limit.to_string() }
}

fn on_or_off(is_on: bool) -> String {
    if is_on { "on" } else { "off" }.to_owned()
}

/// A backoff as brokers store it.
fn show_backoff(backoff: &RetryPauses) -> String {
    let show = |pause: &Duration| (*pause).max(PAUSE_MIN).show();
    match backoff {
        RetryPauses::List(pauses) => Vec::from_iter(pauses.iter().map(show)).join(","),
        RetryPauses::Growing { first, factor_percent, longest } => {
            let longest = longest.max(first);
            format!("{}, then {factor_percent} % each, up to {}", show(first), show(longest))
        }
        _ => "default".to_owned(),
    }
}
