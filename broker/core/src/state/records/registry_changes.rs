//! Payloads of the records that change the registry: topics, groups, users, functions and settings.

use super::VERSION;
use crate::peer::{
    DefinitionOrigin, FunctionModule, GroupSettings, GroupStartTime, RegistryChange, RegistryOp,
    RetryBackoff, TopicSettings,
};
use crate::reader::ByteReader;
use crate::settings::ReplicaSetSettings;
use crate::topic_moves::TopicMoves;
use ringmq_access::User;
use ringmq_schema::entries::FieldEntries;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::limits::INVISIBLE_MS_MIN;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::split::GroupSplit;
use std::sync::Arc;

/// Tag of a [`DefinitionOrigin`] before the change: `u64 life, u64 changed, u8 flags (1 everywhere, 2 own)`.
/// Without it the origin is unknown.
const TAG_ORIGIN: u8 = 6;

/// Tag of entries between the origin and the change: `u32 bytes`, then the entries.
const TAG_ENTRIES: u8 = 30;

/// Tag of a topic.
const TOPIC: u8 = 1;

/// Tag of a topic whose last queues are being closed: as tag 1, with `u32 closes_from` after the
/// id.
const CLOSING_TOPIC: u8 = 9;

/// Tag of a compacted topic: as tag 9. Releases that do not know it reject the log, because they
/// would delete such messages.
const COMPACTED_TOPIC: u8 = 12;

/// Tag of a topic with extended settings: as tag 9, with `u8 count, (u8 key, u32 bytes, value)*`
/// before the name. Releases that do not know the tag, or one of the keys, reject the log.
const TOPIC_WITH_SETTINGS: u8 = 14;
/// Key of compaction; it has no value.
const KEY_LATEST_PER_KEY: u8 = 1;
/// Key of the layout of a fixed topic.
const KEY_LAYOUT: u8 = 2;
/// Key of `u32 send rate, u32 consume rate`. A priority topic has it too, so that older releases
/// reject it.
const KEY_RATES: u8 = 3;
/// Key of a `TopicMoves` table.
const KEY_MOVES: u8 = 4;
/// Key of the growths of a fixed topic. It follows the layout.
const KEY_GROWTHS: u8 = 5;
/// Key of the layout over which message groups are hashed.
const KEY_ORDERING_LAYOUT: u8 = 6;

/// Tag of a group with a note: as tag 5, with `u32 bytes` and the note before the name.
const GROUP_WITH_NOTE: u8 = 11;

/// Tag of a group with a non-default minimum invisible time: as tag 11, with `u32 ms` after the id.
/// Releases that do not know it reject the log.
const GROUP_WITH_INVISIBLE_TIME: u8 = 13;

/// Tag of a group with a rate limit: as tag 13, with `u32 messages a second` after the id.
const GROUP_WITH_RATE: u8 = 23;
/// Tag of an orderly group: as tag 23.
const ORDERLY_GROUP: u8 = 45;
/// Tag of a group with a split: as tag 23, with `u8 orderly, u32 bytes` and the split after the id.
const GROUP_WITH_SPLIT: u8 = 46;

/// Tag of the settings of the replica set: `u32 0`, then what `state/settings.rs` writes.
const SETTINGS: u8 = 20;

/// Tag of a function: `u32 bytes` and the module, `u32 bytes` and the user who deployed it, the name.
const FUNCTION: u8 = 21;
/// Tag of a deleted function: `u32 0`, the name.
const FUNCTION_DELETED: u8 = 22;

/// Tag of a [`GroupStartTime`].
const GROUP_START: u8 = 40;

impl ByteReader<'_> {
    fn trailing_name(&mut self) -> Option<String> {
        let name = String::from_utf8(self.0.to_vec()).ok();
        self.0 = &[];
        name
    }
}

/// Encodes the payload of a `Topic` or `Group` record.
pub(crate) fn write_change(change: &RegistryChange) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&change.version.to_le_bytes());
    if change.origin != DefinitionOrigin::default() {
        let DefinitionOrigin {
            created_stamp: life,
            changed_stamp: changed,
            is_cluster_wide: everywhere,
            has_local_settings: own,
            is_declared,
        } = change.origin;
        out.push(TAG_ORIGIN);
        out.extend_from_slice(&life.to_le_bytes());
        out.extend_from_slice(&changed.to_le_bytes());
        out.push(u8::from(everywhere) | u8::from(own) << 1 | u8::from(is_declared) << 2);
    }
    if !change.entries.is_empty() {
        let entries = change.entries.to_bytes();
        out.push(TAG_ENTRIES);
        out.extend_from_slice(&(entries.len() as u32).to_le_bytes());
        out.extend_from_slice(&entries);
    }
    match &change.change {
        RegistryOp::Topic { id, settings } => {
            let tag = match settings {
                _ if settings.has_flow_control() || settings.moves.is_some() => TOPIC_WITH_SETTINGS,
                TopicSettings { layout: Some(_), .. }
                | TopicSettings { ordering_layout: Some(_), .. } => TOPIC_WITH_SETTINGS,
                TopicSettings { latest_per_key: true, .. } => COMPACTED_TOPIC,
                TopicSettings { first_closing_queue: 0, .. } => TOPIC,
                _ => CLOSING_TOPIC,
            };
            out.push(tag);
            out.extend_from_slice(&id.to_le_bytes());
            if tag != TOPIC {
                out.extend_from_slice(&settings.first_closing_queue.to_le_bytes());
            }
            out.extend_from_slice(&settings.read_queues.to_le_bytes());
            out.extend_from_slice(&settings.write_queues.to_le_bytes());
            out.extend_from_slice(&[settings.permission, settings.message_type, settings.flush]);
            out.extend_from_slice(&settings.retention_ms.to_le_bytes());
            out.extend_from_slice(&settings.retention_bytes.to_le_bytes());
            if tag == TOPIC_WITH_SETTINGS {
                write_extended_settings(settings, &mut out);
            }
            out.extend_from_slice(settings.name.as_bytes());
        }
        RegistryOp::TopicDeleted { id } => {
            out.push(2);
            out.extend_from_slice(&id.to_le_bytes());
        }
        RegistryOp::Group { id, name, settings } => {
            // Use the oldest tag that fits, so that older releases can read the record.
            let has_rate =
                settings.split.is_some() || settings.orderly || settings.consume_rate > 0;
            let has_time = has_rate || settings.shortest_invisible_ms != INVISIBLE_MS_MIN;
            let tag = match settings.note.is_empty() {
                _ if settings.split.is_some() => GROUP_WITH_SPLIT,
                _ if settings.orderly => ORDERLY_GROUP,
                _ if has_rate => GROUP_WITH_RATE,
                _ if has_time => GROUP_WITH_INVISIBLE_TIME,
                true => 5,
                false => GROUP_WITH_NOTE,
            };
            out.push(tag);
            out.extend_from_slice(&id.to_le_bytes());
            if let Some(split) = settings.split.as_ref().map(|split| split.to_bytes()) {
                out.push(settings.orderly.into());
                out.extend_from_slice(&(split.len() as u32).to_le_bytes());
                out.extend_from_slice(&split);
            }
            if has_rate {
                out.extend_from_slice(&settings.consume_rate.to_le_bytes());
            }
            if has_time {
                out.extend_from_slice(&settings.shortest_invisible_ms.to_le_bytes());
            }
            write_group_settings(settings, &mut out);
            if tag != 5 {
                out.extend_from_slice(&(settings.note.len() as u32).to_le_bytes());
                out.extend_from_slice(settings.note.as_bytes());
            }
            out.extend_from_slice(name.as_bytes());
        }
        RegistryOp::GroupDeleted { id } => {
            out.push(4);
            out.extend_from_slice(&id.to_le_bytes());
        }
        RegistryOp::GroupStart(start) => {
            out.push(GROUP_START);
            start.encode(&mut out);
        }
        RegistryOp::BrokerDrained(is_drained) => {
            out.push(8);
            out.extend_from_slice(&u32::from(*is_drained).to_le_bytes());
        }
        RegistryOp::ReplicaSetSettings(settings) => {
            out.extend_from_slice(&[SETTINGS, 0, 0, 0, 0]);
            out.extend_from_slice(&settings.to_bytes());
        }
        RegistryOp::DeletedElsewhere { is_group, name } => {
            out.push(7);
            out.extend_from_slice(&u32::from(*is_group).to_le_bytes());
            out.extend_from_slice(name.as_bytes());
        }
        RegistryOp::Function { name, module: Some(module) } => {
            out.push(FUNCTION);
            for bytes in [&*module.wasm, module.deployed_by.as_bytes()] {
                out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
                out.extend_from_slice(bytes);
            }
            out.extend_from_slice(name.as_bytes());
        }
        RegistryOp::Function { name, module: None } => {
            out.extend_from_slice(&[FUNCTION_DELETED, 0, 0, 0, 0]);
            out.extend_from_slice(name.as_bytes());
        }
        RegistryOp::User { name, user } => {
            out.push(10);
            out.extend_from_slice(&u32::from(user.is_some()).to_le_bytes());
            match user {
                Some(user) => out.extend_from_slice(&user.to_bytes()),
                None => out.extend_from_slice(name.as_bytes()),
            }
        }
    }
    out
}

/// Reads what [`write_change`] wrote.
pub(crate) fn read_change(payload: &[u8]) -> Option<RegistryChange> {
    let mut reader = ByteReader(payload);
    reader.check_version()?;
    let version = reader.u64()?;
    let mut tag = reader.u8()?;
    let mut origin = DefinitionOrigin::default();
    if tag == TAG_ORIGIN {
        let life = reader.u64()?;
        let changed = reader.u64()?;
        let flags = reader.u8()?;
        origin = DefinitionOrigin {
            created_stamp: life,
            changed_stamp: changed,
            is_cluster_wide: flags & 1 != 0,
            has_local_settings: flags & 2 != 0,
            is_declared: flags & 4 != 0,
        };
        tag = reader.u8()?;
    }
    let mut entries = FieldEntries::default();
    if tag == TAG_ENTRIES {
        let bytes = reader.u32()?;
        entries = FieldEntries::from_bytes(reader.take(bytes as usize)?)?;
        tag = reader.u8()?;
    }
    let id = reader.u32()?;
    let change = match tag {
        TOPIC | CLOSING_TOPIC | COMPACTED_TOPIC | TOPIC_WITH_SETTINGS => {
            let closes_from = if tag == TOPIC { 0 } else { reader.u32()? };
            let read_queues = reader.u32()?;
            let write_queues = reader.u32()?;
            let permission = reader.u8()?;
            let message_type = reader.u8()?;
            let flush = reader.u8()?;
            let retention_ms = reader.u64()?;
            let retention_bytes = reader.u64()?;
            let mut settings = TopicSettings {
                name: String::new(),
                read_queues,
                write_queues,
                permission,
                message_type,
                retention_ms,
                retention_bytes,
                flush,
                first_closing_queue: closes_from,
                latest_per_key: tag == COMPACTED_TOPIC,
                layout: None,
                ordering_layout: None,
                moves: None,
                send_rate: 0,
                consume_rate: 0,
            };
            if tag == TOPIC_WITH_SETTINGS {
                read_extended_settings(&mut reader, &mut settings)?;
            }
            settings.name = reader.trailing_name()?;
            RegistryOp::Topic { id, settings }
        }
        2 => RegistryOp::TopicDeleted { id },
        // Older releases wrote groups without settings.
        3 => RegistryOp::Group {
            id,
            name: reader.trailing_name()?,
            settings: GroupSettings::default(),
        },
        4 => RegistryOp::GroupDeleted { id },
        5
        | GROUP_WITH_NOTE
        | GROUP_WITH_INVISIBLE_TIME
        | GROUP_WITH_RATE
        | ORDERLY_GROUP
        | GROUP_WITH_SPLIT => {
            let (mut orderly, mut split) = (tag == ORDERLY_GROUP, None);
            if tag == GROUP_WITH_SPLIT {
                orderly = reader.u8()? != 0;
                let bytes = reader.u32()?;
                split = Some(Arc::new(GroupSplit::from_bytes(reader.take(bytes as usize)?)?));
            }
            let has_rate = matches!(tag, GROUP_WITH_RATE | ORDERLY_GROUP | GROUP_WITH_SPLIT);
            let consume_rate = if has_rate { reader.u32()? } else { 0 };
            let has_time = tag == GROUP_WITH_INVISIBLE_TIME || has_rate;
            let shortest_invisible_ms = if has_time { reader.u32()? } else { INVISIBLE_MS_MIN };
            let mut settings = read_group_settings(&mut reader)?;
            settings.shortest_invisible_ms = shortest_invisible_ms;
            settings.consume_rate = consume_rate;
            (settings.orderly, settings.split) = (orderly, split);
            if tag != 5 {
                let bytes = reader.u32()?;
                settings.note = String::from_utf8(reader.take(bytes as usize)?.to_vec()).ok()?;
            }
            RegistryOp::Group { id, name: reader.trailing_name()?, settings }
        }
        7 => RegistryOp::DeletedElsewhere { is_group: id != 0, name: reader.trailing_name()? },
        8 => RegistryOp::BrokerDrained(id != 0),
        GROUP_START => RegistryOp::GroupStart(Arc::new(GroupStartTime::decode(id, &mut reader)?)),
        SETTINGS => {
            RegistryOp::ReplicaSetSettings(Arc::new(ReplicaSetSettings::from_bytes(reader.0)?))
        }
        FUNCTION => {
            let wasm = reader.take(id as usize)?;
            let bytes = reader.u32()?;
            let user = str::from_utf8(reader.take(bytes as usize)?).ok()?;
            RegistryOp::Function {
                name: reader.trailing_name()?,
                module: Some(FunctionModule::new(wasm, user)),
            }
        }
        FUNCTION_DELETED => RegistryOp::Function { name: reader.trailing_name()?, module: None },
        // The table of a user, or the name of one that was deleted.
        10 if id != 0 => {
            let user = User::from_bytes(reader.0).ok()?;
            RegistryOp::User { name: user.name.clone(), user: Some(Arc::new(user)) }
        }
        10 => RegistryOp::User { name: reader.trailing_name()?, user: None },
        _ => return None,
    };
    Some(RegistryChange { version, origin, change, entries })
}

fn write_extended_settings(settings: &TopicSettings, out: &mut Vec<u8>) {
    let compaction = settings.latest_per_key.then(|| (KEY_LATEST_PER_KEY, Vec::new()));
    let layout = settings.layout.as_ref().map(|layout| (KEY_LAYOUT, layout.to_bytes()));
    let growths =
        settings.layout.as_ref().and_then(|it| Some((KEY_GROWTHS, it.growths_to_bytes()?)));
    let rates = [settings.send_rate, settings.consume_rate].map(u32::to_le_bytes);
    let rates = settings.has_flow_control().then(|| (KEY_RATES, rates.concat()));
    let moves = settings.moves.as_ref().map(|moves| (KEY_MOVES, moves.to_bytes()));
    let ordering = settings.ordering_layout.as_ref().map(|it| (KEY_ORDERING_LAYOUT, it.to_bytes()));
    let all = [compaction, layout, growths, rates, moves, ordering];
    let all = Vec::from_iter(all.into_iter().flatten());
    out.push(all.len() as u8);
    for (key, value) in all {
        out.push(key);
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(&value);
    }
}

fn read_extended_settings(reader: &mut ByteReader<'_>, settings: &mut TopicSettings) -> Option<()> {
    for _ in 0..reader.u8()? {
        let key = reader.u8()?;
        let bytes = reader.u32()?;
        match (key, reader.take(bytes as usize)?) {
            (KEY_LATEST_PER_KEY, []) => settings.latest_per_key = true,
            (KEY_LAYOUT, value) => settings.layout = Some(TopicLayout::from_bytes(value).ok()?),
            (KEY_GROWTHS, value) => {
                settings.layout = Some(settings.layout.take()?.with_growths_from_bytes(value).ok()?)
            }
            (KEY_ORDERING_LAYOUT, value) => {
                settings.ordering_layout = Some(OrderingLayout::from_bytes(value).ok()?)
            }
            (KEY_MOVES, value) => settings.moves = Some(Arc::new(TopicMoves::from_bytes(value)?)),
            (KEY_RATES, value) if value.len() == 8 => {
                let mut value = ByteReader(value);
                (settings.send_rate, settings.consume_rate) = (value.u32()?, value.u32()?);
            }
            _ => return None,
        }
    }
    Some(())
}

/// Writes `u8 consume_enabled, u16 max_attempts`, then the backoff.
fn write_group_settings(settings: &GroupSettings, out: &mut Vec<u8>) {
    out.push(u8::from(settings.consume_enabled));
    out.extend_from_slice(&settings.stored_attempts().to_le_bytes());
    write_backoff(&settings.retry, out);
}

/// Writes a retry backoff: `u8 kind`, then for kind 0 nothing, for kind 1 `u8 count, (u64 ms)*`,
/// for kind 2 `u64 first ms, u32 factor in percent, u64 longest ms`.
pub(crate) fn write_backoff(retry: &RetryBackoff, out: &mut Vec<u8>) {
    match retry {
        RetryBackoff::Default => out.push(0),
        RetryBackoff::List(delays) => {
            assert!(delays.len() <= usize::from(u8::MAX), "bounded when it was asked for");
            out.extend_from_slice(&[1, delays.len() as u8]);
            delays.iter().for_each(|ms| out.extend_from_slice(&ms.to_le_bytes()));
        }
        RetryBackoff::Exponential { first_ms, factor_percent, max_ms: longest_ms } => {
            out.push(2);
            out.extend_from_slice(&first_ms.to_le_bytes());
            out.extend_from_slice(&factor_percent.to_le_bytes());
            out.extend_from_slice(&longest_ms.to_le_bytes());
        }
    }
}

fn read_group_settings(reader: &mut ByteReader<'_>) -> Option<GroupSettings> {
    let consume_enabled = reader.u8()? != 0;
    let max_attempts = u16::from_le_bytes(reader.take(2)?.try_into().ok()?);
    let retry = read_backoff(reader)?;
    let mut settings = GroupSettings { consume_enabled, retry, ..GroupSettings::default() };
    settings.set_stored_attempts(max_attempts);
    Some(settings)
}

pub(crate) fn read_backoff(reader: &mut ByteReader<'_>) -> Option<RetryBackoff> {
    Some(match reader.u8()? {
        0 => RetryBackoff::Default,
        1 => {
            let count = reader.u8()?;
            let delays: Option<Vec<u64>> = (0..count).map(|_| reader.u64()).collect();
            RetryBackoff::List(delays.filter(|delays| !delays.is_empty())?)
        }
        2 => RetryBackoff::Exponential {
            first_ms: reader.u64()?,
            factor_percent: reader.u32()?,
            max_ms: reader.u64()?,
        },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_user() -> User {
        let keys = ringmq_access::scram::ScramKeys::new("secret");
        let quotas = ringmq_access::UserQuotas { connections: 1, bytes_in: 2, bytes_out: 3 };
        let key =
            ringmq_access::AccessKey { name: "AK".to_owned(), encrypted_secret: vec![1, 2, 3] };
        let name = "ann".to_owned();
        let rules = Vec::new();
        let access_keys = vec![key];
        User {
            name,
            keys,
            is_administrator: true,
            rules,
            quotas,
            limits: Default::default(),
            access_keys,
            creation_stamp: 0,
        }
    }

    fn sample_topic() -> TopicSettings {
        TopicSettings {
            name: "orders".to_owned(),
            read_queues: 8,
            write_queues: 4,
            permission: 6,
            message_type: 2,
            retention_ms: 5,
            retention_bytes: 6,
            flush: 1,
            ..TopicSettings::default()
        }
    }

    #[test]
    fn changes_round_trip_and_no_prefix_panics() {
        let settings = sample_topic();
        let with_note = |retry, note: &str| RegistryOp::Group {
            id: 1,
            name: "g".to_owned(),
            settings: GroupSettings {
                consume_enabled: false,
                max_attempts: 3,
                limits_ordered: false,
                retry,
                note: note.to_owned(),
                shortest_invisible_ms: INVISIBLE_MS_MIN / (1 + note.len() as u32 % 2),
                consume_rate: if note == "rate" { 50 } else { 0 },
                orderly: note == "orderly",
                split: None,
            },
        };
        let group = |retry| with_note(retry, "");
        let growing = RetryBackoff::Exponential { first_ms: 10, factor_percent: 150, max_ms: 1000 };
        let layout = Some(TopicLayout::new(vec![("a".into(), 4), ("b".into(), 2)]).unwrap());
        let fixed = TopicSettings { layout, first_closing_queue: 5, ..settings.clone() };
        let changes = [
            RegistryOp::Topic {
                id: 7,
                settings: TopicSettings { latest_per_key: true, ..fixed.clone() },
            },
            RegistryOp::Topic { id: 7, settings: fixed },
            RegistryOp::Topic {
                id: 7,
                settings: TopicSettings { first_closing_queue: 3, ..settings.clone() },
            },
            RegistryOp::Topic {
                id: 7,
                settings: TopicSettings { latest_per_key: true, ..settings.clone() },
            },
            RegistryOp::Topic {
                id: 7,
                settings: TopicSettings { send_rate: 3, consume_rate: 4, ..settings.clone() },
            },
            RegistryOp::Topic {
                id: 7,
                settings: TopicSettings { message_type: 5, ..settings.clone() },
            },
            RegistryOp::Topic { id: 7, settings },
            with_note(RetryBackoff::Default, "rate"),
            RegistryOp::TopicDeleted { id: 7 },
            group(RetryBackoff::Default),
            group(RetryBackoff::List(vec![10, 20])),
            group(growing),
            with_note(RetryBackoff::Default, "orderly"),
            with_note(RetryBackoff::List(vec![10]), "a note"),
            with_note(RetryBackoff::Default, "odd"),
            RegistryOp::GroupDeleted { id: 1 },
            RegistryOp::DeletedElsewhere { is_group: true, name: "g".to_owned() },
            RegistryOp::BrokerDrained(true),
            RegistryOp::ReplicaSetSettings(Arc::new(ReplicaSetSettings {
                cluster: [(
                    "retention".to_owned(),
                    crate::settings::ClusterSetting { stamp: 7, value: Some("1d 2h".to_owned()) },
                )]
                .into(),
                version: 2,
                overrides: [("retention".to_owned(), "30d".to_owned())].into(),
                retention_by_master: [(1, crate::settings::RetentionLimits([3, 4, 5]))].into(),
            })),
            RegistryOp::User { name: "ann".to_owned(), user: None },
            RegistryOp::Function { name: "f".to_owned(), module: None },
            RegistryOp::Function {
                name: "f".to_owned(),
                module: Some(FunctionModule::new(b"wasm", "ann")),
            },
            RegistryOp::User { name: "ann".to_owned(), user: Some(Arc::new(sample_user())) },
        ];
        let known = DefinitionOrigin {
            created_stamp: 7,
            changed_stamp: 9,
            is_cluster_wide: true,
            has_local_settings: true,
            is_declared: true,
        };
        let with_both_origins =
            |change: RegistryOp| [(DefinitionOrigin::default(), change.clone()), (known, change)];
        for (origin, change) in changes.into_iter().flat_map(with_both_origins) {
            let change = RegistryChange::new(3, origin, change);
            let bytes = write_change(&change);
            assert_eq!(read_change(&bytes), Some(change));
            for end in 0..13 {
                assert_eq!(read_change(&bytes[..end]), None);
            }
        }
    }

    #[test]
    fn an_unknown_topic_setting_is_rejected() {
        let mut settings = sample_topic();
        let mut read =
            |key| read_extended_settings(&mut ByteReader(&[1, key, 0, 0, 0, 0]), &mut settings);
        assert_eq!(
            [KEY_LATEST_PER_KEY, KEY_LAYOUT, KEY_RATES, 4].map(&mut read),
            [Some(()), None, None, None]
        );
        assert!(settings.latest_per_key);
    }

    #[test]
    fn a_group_written_without_settings_has_the_defaults() {
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&3u64.to_le_bytes());
        bytes.push(3);
        bytes.extend_from_slice(&1u32.to_le_bytes());
        bytes.extend_from_slice(b"billing");
        let name = "billing".to_owned();
        let settings = GroupSettings::default();
        let change = RegistryOp::Group { id: 1, name, settings };
        let origin = DefinitionOrigin::default();
        assert_eq!(read_change(&bytes), Some(RegistryChange::new(3, origin, change)));
    }
}
