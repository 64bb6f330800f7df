//! Groups and their settings.

use super::super::{Answered, Call, Refusal};
use super::topics::data_version;
use crate::codec::codes::answer;
use crate::codec::configs::GroupConfig;
use ringmq::{ErrorKind, GroupSettings, GroupSpec, RetryPauses};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::time::Duration;

async fn put_one(call: &Call, wanted: &GroupConfig) -> Result<(), Refusal> {
    wanted.check().map_err(Refusal::invalid)?;
    let (admin, name) = (&call.agent().admin, &*wanted.group_name);
    match settings_of(call, name).await? {
        None => admin.create_group(wanted.spec()).await?,
        // The tool asks each broker in turn, and its user may only be allowed to create.
        Some(present) if wanted.settings(present.clone()) == present => {}
        Some(_) => admin.update_group(wanted.spec()).await?,
    }
    Ok(())
}

async fn settings_of(call: &Call, group: &str) -> Result<Option<GroupSettings>, Refusal> {
    match call.agent().admin.describe_group(group).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        described => Ok(Some(described?.settings)),
    }
}

pub(super) async fn put(call: &Call) -> Answered {
    put_one(call, &call.json()?).await?;
    Ok(Default::default())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WantedGroups {
    group_config_list: Vec<GroupConfig>,
}

pub(super) async fn put_all(call: &Call) -> Answered {
    for group in call.json::<WantedGroups>()?.group_config_list {
        put_one(call, &group).await?;
    }
    Ok(Default::default())
}

pub(super) async fn delete(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let group = fields.text("groupName")?;
    let admin = &call.agent().admin;
    // The second name is that of 4.9. Older tools send neither, and could otherwise delete no group.
    let keeps_offsets = ["cleanOffset", "removeOffset"]
        .into_iter()
        .any(|name| fields.get(name).is_some() && !fields.is(name));
    let deleting = async {
        if !keeps_offsets || !admin.positions(group, None).await?.iter().any(|it| it.has_consumed) {
            return admin.delete_group(group).await;
        }
        // Offsets exist only with their group, so it stays as RocketMQ would create it again.
        let GroupSettings { consume_enabled, max_attempts, retry, orderly, .. } =
            GroupSettings::default();
        let spec = GroupSpec::new(group).consume_enabled(consume_enabled).orderly(orderly);
        admin.update_group(spec.max_attempts(max_attempts).retry(retry)).await
    };
    match deleting.await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        deleted => deleted?,
    }
    Ok(Default::default())
}

fn written(name: &str, settings: &GroupSettings) -> Value {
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

pub(super) async fn describe(call: &Call) -> Answered {
    let group = call.header.fields.text("group")?;
    match settings_of(call, group).await? {
        Some(settings) => Ok(written(group, &settings).into()),
        None => {
            let text = format!("there is no group {group}");
            Err(Refusal::new(answer::GROUP_NOT_EXIST, text))
        }
    }
}

pub(super) async fn describe_all(call: &Call) -> Answered {
    let groups = call.agent().admin.group_settings("").await?;
    let table: Map<String, Value> =
        groups.iter().map(|(name, settings)| (name.clone(), written(name, settings))).collect();
    let version = data_version(groups.len() as u64);
    Ok(json!({ "dataVersion": version, "forbiddenTable": {}, "subscriptionGroupTable": table })
        .into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // A failure here is the test's.

    use super::*;

    fn read(rest: &str) -> GroupConfig {
        serde_json::from_str(&format!(r#"{{"groupName":"g"{rest}}}"#)).unwrap()
    }

    #[test]
    fn settings_of_groups_are_read_as_they_are_written() {
        let second = Duration::from_secs(1);
        let pauses = [
            RetryPauses::Default,
            RetryPauses::List(vec![second, second * 5]),
            RetryPauses::Growing { first: second, factor_percent: 200, longest: second * 60 },
        ];
        for retry in pauses {
            let mut settings = GroupSettings::default();
            (settings.consume_enabled, settings.max_attempts, settings.retry) = (false, 5, retry);
            settings.orderly = true;
            let wanted: GroupConfig = serde_json::from_value(written("g", &settings)).unwrap();
            assert_eq!(wanted.settings(GroupSettings::default()), settings);
        }
    }

    #[test]
    fn what_a_tool_does_not_name_stays() {
        let mut present = GroupSettings::default();
        present.retry = RetryPauses::List(vec![Duration::from_secs(7)]);
        let same = read("").settings(present.clone());
        assert_eq!(same, present);
        let changed = read(r#","retryMaxTimes":3,"groupRetryPolicy":{"type":"CUSTOMIZED"}"#);
        let changed = changed.settings(present.clone());
        assert_eq!((changed.max_attempts, &changed.retry), (4, &present.retry));
        let endless = read(r#","retryMaxTimes":-1"#).settings(present);
        assert_eq!(endless.max_attempts, u16::MAX);
    }
}
