//! Admin requests for consumer groups and their settings.

use super::super::{HandlerResult, RemotingCall, RemotingError};
use super::topics::data_version;
use crate::codec::codes::response;
use crate::codec::configs::SubscriptionGroupConfig;
use ringmq::{ErrorKind, GroupSettings, GroupSpec, RetryPauses};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::time::Duration;

async fn create_or_update(
    call: &RemotingCall,
    config: &SubscriptionGroupConfig,
) -> Result<(), RemotingError> {
    config.check().map_err(RemotingError::invalid)?;
    let admin = &call.user_client().admin;
    let name = &*config.group_name;
    match settings_of(call, name).await? {
        None => admin.create_group(config.spec()).await?,
        // The tool asks each broker in turn, and its user may only be allowed to create.
        Some(current) if config.apply_to(current.clone()) == current => {}
        Some(_) => admin.update_group(config.spec()).await?,
    }
    Ok(())
}

async fn settings_of(
    call: &RemotingCall,
    group: &str,
) -> Result<Option<GroupSettings>, RemotingError> {
    match call.user_client().admin.describe_group(group).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        described => Ok(Some(described?.settings)),
    }
}

pub(super) async fn put(call: &RemotingCall) -> HandlerResult {
    create_or_update(call, &call.json_body()?).await?;
    Ok(Default::default())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupConfigList {
    group_config_list: Vec<SubscriptionGroupConfig>,
}

pub(super) async fn put_all(call: &RemotingCall) -> HandlerResult {
    for group in call.json_body::<GroupConfigList>()?.group_config_list {
        create_or_update(call, &group).await?;
    }
    Ok(Default::default())
}

pub(super) async fn delete(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("groupName")?;
    let admin = &call.user_client().admin;
    // The second name is that of 4.9. Older tools send neither, and could otherwise delete no group.
    let keeps_offsets = ["cleanOffset", "removeOffset"]
        .into_iter()
        .any(|name| fields.get(name).is_some() && !fields.is_true(name));
    let deleting = async {
        if !keeps_offsets || !admin.positions(group, None).await?.iter().any(|it| it.has_consumed) {
            return admin.delete_group(group).await;
        }
        // Offsets exist only with their group, so it stays as RocketMQ would create it again.
        let GroupSettings { consume_enabled, retry, orderly, .. } = GroupSettings::default();
        let spec = GroupSpec::new(group).consume_enabled(consume_enabled).orderly(orderly);
        admin.update_group(spec.default_max_attempts().retry(retry)).await
    };
    match deleting.await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        deleted => deleted?,
    }
    Ok(Default::default())
}

fn group_config_json(name: &str, settings: &GroupSettings) -> Value {
    let ms = |pause: &Duration| pause.as_millis() as u64;
    let policy = match &settings.retry {
        RetryPauses::List(pauses) => {
            let next: Vec<u64> = pauses.iter().map(ms).collect();
            json!({ "customizedRetryPolicy": { "next": next }, "type": "CUSTOMIZED" })
        }
        RetryPauses::Growing { first, factor_percent, longest } => {
            let multiplier = factor_percent.div_ceil(100);
            let policy =
                json!({ "initial": ms(first), "max": ms(longest), "multiplier": multiplier });
            json!({ "exponentialRetryPolicy": policy, "type": "EXPONENTIAL" })
        }
        _ => json!({ "type": "CUSTOMIZED" }),
    };
    json!({
        "attributes": {},
        "brokerId": 0,
        "consumeBroadcastEnable": true,
        "consumeEnable": settings.consume_enabled,
        "consumeFromMinEnable": true,
        "consumeMessageOrderly": settings.orderly,
        "groupName": name,
        "groupRetryPolicy": policy,
        "groupSysFlag": 0,
        "notifyConsumerIdsChangedEnable": true,
        "retryMaxTimes": settings.max_attempts.saturating_sub(1),
        "retryQueueNums": 1,
        "whichBrokerWhenConsumeSlowly": 0,
    })
}

pub(super) async fn describe(call: &RemotingCall) -> HandlerResult {
    let group = call.header.fields.required("group")?;
    match settings_of(call, group).await? {
        Some(settings) => Ok(group_config_json(group, &settings).into()),
        None => {
            let text = format!("there is no group {group}");
            Err(RemotingError::new(response::GROUP_NOT_EXIST, text))
        }
    }
}

pub(super) async fn describe_all(call: &RemotingCall) -> HandlerResult {
    let groups = call.user_client().admin.group_settings("").await?;
    let table: Map<String, Value> = groups
        .iter()
        .map(|(name, settings)| (name.clone(), group_config_json(name, settings)))
        .collect();
    let version = data_version(groups.len() as u64);
    Ok(json!({ "dataVersion": version, "forbiddenTable": {}, "subscriptionGroupTable": table })
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rest: &str) -> SubscriptionGroupConfig {
        serde_json::from_str(&format!(r#"{{"groupName":"g"{rest}}}"#)).unwrap()
    }

    #[test]
    fn settings_of_groups_are_read_as_they_are_written() {
        let second = Duration::from_secs(1);
        let backoffs = [
            RetryPauses::Default,
            RetryPauses::List(vec![second, second * 5]),
            RetryPauses::Growing { first: second, factor_percent: 200, longest: second * 60 },
        ];
        for retry in backoffs {
            let mut settings = GroupSettings::default();
            (settings.consume_enabled, settings.max_attempts, settings.retry) = (false, 5, retry);
            settings.orderly = true;
            let config: SubscriptionGroupConfig =
                serde_json::from_value(group_config_json("g", &settings)).unwrap();
            assert_eq!(config.apply_to(GroupSettings::default()), settings);
        }
    }

    #[test]
    fn omitted_settings_keep_their_values() {
        let mut current = GroupSettings::default();
        current.retry = RetryPauses::List(vec![Duration::from_secs(7)]);
        let same = read("").apply_to(current.clone());
        assert_eq!(same, current);
        let changed = read(r#","retryMaxTimes":3,"groupRetryPolicy":{"type":"CUSTOMIZED"}"#);
        let changed = changed.apply_to(current.clone());
        assert_eq!((changed.max_attempts, &changed.retry), (4, &current.retry));
        let endless = read(r#","retryMaxTimes":-1"#).apply_to(current);
        assert_eq!(endless.max_attempts, u16::MAX);
    }
}
