//! `config import`: turns a `broker.conf` of RocketMQ into settings of a RingMQ broker.
//!
//! Invariants:
//! - no line is dropped silently. A property without an equivalent is reported, with the reason;
//! - where the result is less safe than our default, or RocketMQ has read the line differently from
//!   how it looks, a note says so.

mod properties;

use std::collections::HashMap;
use std::fmt::Display;
use std::path::Path;

use ringmq_args::GlobalOptions;
use ringmq_broker::config::{ConfigError, Layers};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

use properties::JavaProperty;

/// A RocketMQ property that was converted to a RingMQ setting.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ImportedSetting {
    key: &'static str,
    value: String,
    from: String,
    line: usize,
}

/// A RocketMQ property that was not converted, with the reason.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct SkippedProperty {
    key: String,
    value: String,
    why: &'static str,
    line: usize,
}

/// The result of converting a `broker.conf`.
#[derive(Debug, Default, Serialize)]
struct ImportedConfig {
    settings: Vec<ImportedSetting>,
    left_out: Vec<SkippedProperty>,
    /// What to check before a broker starts with the result.
    notes: Vec<String>,
}

/// How a RocketMQ key maps to a RingMQ setting.
enum KeyMapping {
    /// The same value under this name.
    Verbatim(&'static str),
    /// An integer: the setting's name, and the unit to append.
    Integer(&'static str, &'static str),
    /// `true` or `false`.
    Boolean(&'static str),
    /// An enum value, converted to lower case and without `_FLUSH`.
    Keyword(&'static str),
    /// No equivalent, for this reason.
    Unsupported(&'static str),
}

const REASON_NO_EQUIVALENT: &str =
    "there is no equivalent; `ringmq generate config broker` lists all settings";
const REASON_OVERRIDDEN: &str = "a later line sets it again";
const ASYNC_FLUSH_NOTE: &str = "flushDiskType=ASYNC_FLUSH: a power loss can lose acknowledged messages. \
                           Remove `flush` to get the default, which acknowledges after the flush";
const ELECTED_ROLE_NOTE: &str = "RocketMQ assigned the ID and role of this broker. Give each replica its own \
                       broker_id, beginning with 0, and leave `role` out";
const ASYNC_MASTER_NOTE: &str = "brokerRole=ASYNC_MASTER: with slaves, a failover can lose acknowledged \
                            messages. Remove `role` to get the default, which waits for them";
/// Settings whose default differs from RocketMQ's, each with the note for a file that omits it.
const DIFFERING_DEFAULTS: [(&str, &str); 2] = [
    ("flush", "flushDiskType is not set: RocketMQ's default is ASYNC_FLUSH, RingMQ's is \"sync\""),
    (
        "auto_create_topics",
        "autoCreateTopicEnable is not set: RocketMQ then creates a topic at the first send, \
         RingMQ only with auto_create_topics = true",
    ),
];

fn map_key(key: &str) -> KeyMapping {
    use KeyMapping::{Boolean, Integer, Keyword, Unsupported, Verbatim};
    match key {
        "brokerClusterName" => Verbatim("cluster"),
        "brokerName" => Verbatim("broker"),
        "brokerId" => Integer("broker_id", ""),
        "brokerRole" => Keyword("role"),
        "flushDiskType" => Keyword("flush"),
        "listenPort" => Integer("port", ""),
        "namesrvAddr" => Verbatim("namesrv"),
        "brokerIP1" => Verbatim("advertise"),
        "fileReservedTime" => Integer("retention", "h"),
        "mapedFileSizeCommitLog" | "mappedFileSizeCommitLog" => Integer("segment_bytes", ""),
        "autoCreateTopicEnable" => Boolean("auto_create_topics"),
        "autoCreateSubscriptionGroup" => Boolean("create_groups"),
        "inSyncReplicas" => Integer("min_in_sync", ""),
        "slaveReadEnable" => Boolean("read_from_slaves"),
        "transactionTimeOut" => Integer("transaction_timeout", "ms"),
        "transactionCheckInterval" => Integer("transaction_check_interval", "ms"),
        "transactionCheckMax" => Integer("max_transaction_checks", ""),
        "timerMaxDelaySec" => Integer("max_delay", "s"),
        "deleteWhen" => Unsupported("expired messages are deleted at any time of the day"),
        "diskMaxUsedSpaceRatio" => {
            Unsupported("messages expire by age and size; see disk_free_percent")
        }
        "maxMessageSize" => Unsupported("a body has at most 4 MiB"),
        "messageDelayLevel" => Unsupported("a message can have any delay"),
        "haListenPort" | "haMasterAddress" => {
            Unsupported("slaves find their master at the name servers")
        }
        "waitTimeMillsInSendQueue" => {
            Unsupported("see max_request_wait, which needs a different value")
        }
        "storePathRootDir" | "storePathCommitLog" => Unsupported(
            "RingMQ has a different storage format: choose an empty directory as data_dir",
        ),
        "aclEnable" | "authenticationEnabled" | "authorizationEnabled" | "tlsEnable" => {
            Unsupported("see docs/operating/security.md")
        }
        "enableControllerMode"
        | "controllerAddr"
        | "enableDLegerCommitLog"
        | "dLegerGroup"
        | "dLegerPeers"
        | "dLegerSelfId" => Unsupported(
            "the controller runs in the name servers: see docs/operating/replication.md",
        ),
        _ => Unsupported(REASON_NO_EQUIVALENT),
    }
}

pub(super) fn run(file: &Path, global: &GlobalOptions) -> Result<(), CommandError> {
    let file_error = |reason: &dyn Display, advice| {
        CommandError::new(format!("{}: {reason}", file.display()), advice)
    };
    let text = ringmq_text::read(file)
        .map_err(|error| file_error(&error, "name a broker.conf of RocketMQ"))?;
    let import = convert(&text).map_err(|line| {
        let reason = format!("line {line}: \\u is not followed by four hexadecimal digits");
        file_error(&reason, "in Java properties, write each backslash as \\\\")
    })?;
    let settings = to_toml(&import);
    let mut layers = Layers::default();
    let checked = layers.load_toml(file, &settings).and_then(|()| layers.resolve());
    checked.map_err(|error| invalid_value_error(file, &import.settings, &error))?;
    if global.output == OutputFormat::Json {
        return output::json("import", &import);
    }
    output::print(&settings)?;
    for SkippedProperty { key, value, why: reason, .. } in &import.left_out {
        eprintln!(
            "skipped: {}={}: {reason}",
            output::sanitize_line(key, 80),
            output::sanitize_line(value, 80)
        );
    }
    for note in &import.notes {
        eprintln!("note: {note}");
    }
    let imported = import.settings.len() as u64;
    let skipped = import.left_out.len();
    global.print_status(format_args!(
        "{}, {skipped} without an equivalent",
        count(imported, "setting")
    ));
    Ok(())
}

/// Converts a validation error so that it names the line of `broker.conf` instead of the RingMQ
/// setting.
fn invalid_value_error(
    file: &Path,
    settings: &[ImportedSetting],
    error: &ConfigError,
) -> CommandError {
    let advice = "correct the value, and try again";
    let (ConfigError::Value { key, reason, .. } | ConfigError::Rejected { key, reason }) = error
    else {
        return CommandError::new(error.to_string(), advice);
    };
    let Some(ImportedSetting { from, line, value, .. }) =
        settings.iter().find(|setting| setting.key == *key)
    else {
        return CommandError::new(error.to_string(), advice);
    };
    let advice = if value.contains('#') {
        "move the comment to a line of its own: in Java properties it is a part of the value"
    } else {
        advice
    };
    CommandError::new(format!("{}: line {line}: {from}: {reason}", file.display()), advice)
}

fn to_toml(import: &ImportedConfig) -> String {
    let mut text = "# From a broker.conf of RocketMQ. The broker listens on loopback until `listen` is set: see\n\
                    # docs/operating/security.md.\n"
        .to_owned();
    for note in &import.notes {
        text.push_str(&format!("# Note: {note}.\n"));
    }
    for ImportedSetting { key, value, from, .. } in &import.settings {
        text.push_str(&format!("{key} = {} # {from}\n", toml::Value::from(value.as_str())));
    }
    text
}

/// Converts the text of a `broker.conf`. The error is the line number of a malformed escape.
fn convert(text: &str) -> Result<ImportedConfig, usize> {
    let parsed = properties::parse(text)?;
    let mut import = ImportedConfig::default();
    let last_lines: HashMap<&str, usize> = parsed.iter().map(|one| (&*one.key, one.line)).collect();
    for property in &parsed {
        import.notes.extend(line_continuation_note(property));
        if last_lines[&*property.key] == property.line {
            import.convert_property(property);
        } else {
            import.skip_property(property, REASON_OVERRIDDEN);
        }
    }
    let is_elected = |skipped: &SkippedProperty| match &*skipped.key {
        "brokerId" => skipped.value == "-1",
        "enableControllerMode" | "enableDLegerCommitLog" => {
            skipped.value.eq_ignore_ascii_case("true")
        }
        _ => false,
    };
    import
        .notes
        .extend(import.left_out.iter().any(is_elected).then(|| ELECTED_ROLE_NOTE.to_owned()));
    import.notes.extend(import.left_out.iter().filter_map(dropped_access_restriction_note));
    let is_unset = |key: &str| import.settings.iter().all(|setting| setting.key != key);
    let defaults = DIFFERING_DEFAULTS.iter().filter(|(key, _)| is_unset(key));
    import.notes.extend(defaults.map(|(_, note)| (*note).to_owned()));
    Ok(import)
}

/// Returns a note if a skipped property restricted what clients may do.
fn dropped_access_restriction_note(
    SkippedProperty { key, value, line, why: reason }: &SkippedProperty,
) -> Option<String> {
    let restricts = match &**key {
        _ if *reason == REASON_OVERRIDDEN => false,
        "aclEnable" | "authenticationEnabled" | "authorizationEnabled" | "tlsEnable" => {
            value.eq_ignore_ascii_case("true")
        }
        // 4 is the bit for reading, 2 that for writing.
        "brokerPermission" => value.parse::<u8>().is_ok_and(|bits| bits & 6 != 6),
        _ => false,
    };
    restricts.then(|| format!("line {line}: {key} restricted clients, and these settings do not"))
}

/// Returns a note if a backslash at the end of a line has made a setting a part of a value.
fn line_continuation_note(property: &JavaProperty) -> Option<String> {
    let JavaProperty { line, last_line, key, value } = property;
    (last_line > line && value.contains('=')).then(|| {
        format!(
            "line {line} ends with a backslash, so the value of {} goes on to line {last_line}, as \
             in RocketMQ. If that is another setting, write the backslash as \\\\",
            output::sanitize_line(key, 80)
        )
    })
}

impl ImportedConfig {
    fn convert_property(&mut self, property: &JavaProperty) {
        let JavaProperty { line, key: from, value: raw, .. } = property;
        let value = raw.trim();
        // RocketMQ trims only strings. It ignores a number that it cannot parse, and treats
        // anything but `true` as false.
        let (key, converted, is_parsed_alike) = match map_key(from) {
            KeyMapping::Unsupported(reason) => return self.skip_property(property, reason),
            _ if value.is_empty() => return self.skip_property(property, "it has no value"),
            KeyMapping::Integer("broker_id", _) if value == "-1" => {
                return self
                    .skip_property(property, "the controller assigns no IDs: set broker_id");
            }
            KeyMapping::Verbatim(key) => (key, value.to_owned(), true),
            KeyMapping::Integer(key, unit) => match value.parse::<i64>() {
                Ok(number) => (key, format!("{number}{unit}"), raw == value),
                Err(_) if value.parse::<f64>().is_ok() => (key, format!("{value}{unit}"), false),
                Err(_) => (key, value.to_owned(), false),
            },
            KeyMapping::Boolean(key) => {
                let is_false = value.eq_ignore_ascii_case("false");
                (key, value.to_ascii_lowercase(), is_false || raw.eq_ignore_ascii_case("true"))
            }
            KeyMapping::Keyword(key) => {
                (key, value.to_ascii_lowercase().replace("_flush", ""), true)
            }
        };
        let shown = format!("line {line}: {from}={:?}", output::sanitize_line(raw, 80));
        let note = match (key, converted.as_str()) {
            _ if !is_parsed_alike => Some(format!(
                "{shown}: RocketMQ does not understand this value, so it ran with another one"
            )),
            ("flush", "async") => Some(ASYNC_FLUSH_NOTE.to_owned()),
            ("role", "async_master") => Some(ASYNC_MASTER_NOTE.to_owned()),
            ("retention", "0h") => Some(format!("{shown}: in RingMQ, 0 keeps messages for ever")),
            _ if converted.contains('#') => Some(format!(
                "{shown}: in Java properties, a comment after a value is a part of the value"
            )),
            _ => None,
        };
        self.notes.extend(note);
        // Two RocketMQ keys can map to the same setting.
        if let Some(at) = self.settings.iter().position(|setting| setting.key == key) {
            let ImportedSetting { value, from: key, line, .. } = self.settings.remove(at);
            self.left_out.push(SkippedProperty { key, value, why: REASON_OVERRIDDEN, line });
        }
        self.settings.push(ImportedSetting {
            key,
            value: converted,
            from: from.clone(),
            line: *line,
        });
    }

    fn skip_property(
        &mut self,
        JavaProperty { line, key, value, .. }: &JavaProperty,
        reason: &'static str,
    ) {
        let key = key.clone();
        let value = value.trim().to_owned();
        self.left_out.push(SkippedProperty { key, value, why: reason, line: *line });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "# by hand\nbrokerClusterName=DefaultCluster\nbrokerName = broker-a\nbrokerId=0\n\
        deleteWhen=04\nfileReservedTime=48\nbrokerRole=SYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n\
        namesrvAddr=10.0.0.1\\:9876;\\\n10.0.0.2:9876\nlistenPort 10911\nbrokerName: broker-b\nsomethingElse=7\n";

    #[test]
    fn a_broker_conf_is_converted_and_skipped_keys_are_reported() {
        let import = convert(CONF).unwrap();
        let mut layers = Layers::default();
        layers.load_toml(Path::new("x"), &to_toml(&import)).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!(
            (config.cluster.as_str(), config.broker.as_str()),
            ("DefaultCluster", "broker-b")
        );
        assert_eq!((config.retention.as_secs(), config.port), (48 * 3600, 10911));
        assert_eq!(config.namesrv, ["10.0.0.1:9876", "10.0.0.2:9876"]);
        assert_eq!(config.role, ringmq_broker::config::BrokerRole::SyncMaster);
        assert_eq!(config.flush, ringmq_broker::FlushMode::Async);
        let names: Vec<_> = import.left_out.iter().map(|left| left.key.as_str()).collect();
        assert_eq!(names, ["brokerName", "deleteWhen", "somethingElse"]);
    }

    #[test]
    fn every_mapped_key_names_an_existing_setting() {
        let keys = "brokerClusterName brokerName brokerId brokerRole flushDiskType listenPort namesrvAddr brokerIP1 \
                    fileReservedTime mappedFileSizeCommitLog autoCreateTopicEnable autoCreateSubscriptionGroup \
                    inSyncReplicas slaveReadEnable transactionTimeOut transactionCheckInterval transactionCheckMax \
                    timerMaxDelaySec";
        let known = Layers::default().resolve().unwrap().describe(&Layers::default());
        for key in keys.split_whitespace() {
            let (KeyMapping::Verbatim(ours)
            | KeyMapping::Integer(ours, _)
            | KeyMapping::Boolean(ours)
            | KeyMapping::Keyword(ours)) = map_key(key)
            else {
                panic!("{key} has no equal");
            };
            assert!(known.replace("\n#", "\n").contains(&format!("\n{ours} = ")), "{ours}");
        }
    }
}
