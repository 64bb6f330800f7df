//! `config import`: turns a `broker.conf` of RocketMQ into settings of a RingMQ broker.
//!
//! Invariants:
//! - no line is dropped in silence. What has no equivalent is named, with the reason;
//! - where the result is less safe than our default, or RocketMQ has read the line differently from
//!   how it looks, a note says so.

mod properties;

use std::collections::HashMap;
use std::fmt::Display;
use std::path::Path;

use ringmq_args::Global;
use ringmq_broker::config::{ConfigError, Layers};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Form, count};
use ringmq_text::Text;
use serde::Serialize;

use properties::Property;

/// A line that was turned into one of ours.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Taken {
    key: &'static str,
    value: String,
    from: String,
    line: usize,
}

/// A line without an equivalent.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct LeftOut {
    key: String,
    value: String,
    why: &'static str,
    line: usize,
}

/// What a file becomes.
#[derive(Debug, Default, Serialize)]
struct Import {
    settings: Vec<Taken>,
    left_out: Vec<LeftOut>,
    /// What to check before a broker starts with the result.
    notes: Vec<String>,
}

/// What a key of RocketMQ becomes.
enum Equal {
    /// The same value under this name.
    Same(&'static str),
    /// A whole number, with this unit.
    With(&'static str, &'static str),
    /// `true` or `false`.
    Switch(&'static str),
    /// One of these values, in lower case and without `_FLUSH`.
    Word(&'static str),
    /// Nothing, for this reason.
    Not(&'static str),
}

const OTHER: &str = "there is no equivalent; `ringmq generate config broker` lists all settings";
const AGAIN: &str = "a later line sets it again";
const ASYNC_FLUSH: &str = "flushDiskType=ASYNC_FLUSH: a power loss can lose acknowledged messages. \
                           Remove `flush` to get the default, which acknowledges after the flush";
const ELECTED: &str = "RocketMQ assigned the ID and role of this broker. Give each replica its own \
                       broker_id, one of them role = \"sync_master\", and the others role = \"slave\"";
/// RocketMQ's defaults that are not ours: our setting, and the note for a file without it.
const DEFAULTS: [(&str, &str); 2] = [
    ("flush", "flushDiskType is not set: RocketMQ's default is ASYNC_FLUSH, RingMQ's is \"sync\""),
    (
        "auto_create_topics",
        "autoCreateTopicEnable is not set: RocketMQ then creates a topic at the first send, \
         RingMQ only with auto_create_topics = true",
    ),
];

fn equal(key: &str) -> Equal {
    use Equal::{Not, Same, Switch, With, Word};
    match key {
        "brokerClusterName" => Same("cluster"),
        "brokerName" => Same("broker"),
        "brokerId" => With("broker_id", ""),
        "brokerRole" => Word("role"),
        "flushDiskType" => Word("flush"),
        "listenPort" => With("port", ""),
        "namesrvAddr" => Same("namesrv"),
        "brokerIP1" => Same("advertise"),
        "fileReservedTime" => With("retention", "h"),
        "mapedFileSizeCommitLog" | "mappedFileSizeCommitLog" => With("segment_bytes", ""),
        "autoCreateTopicEnable" => Switch("auto_create_topics"),
        "autoCreateSubscriptionGroup" => Switch("create_groups"),
        "inSyncReplicas" => With("min_in_sync", ""),
        "slaveReadEnable" => Switch("read_from_slaves"),
        "transactionTimeOut" => With("transaction_timeout", "ms"),
        "transactionCheckInterval" => With("transaction_check_interval", "ms"),
        "transactionCheckMax" => With("max_transaction_checks", ""),
        "timerMaxDelaySec" => With("max_delay", "s"),
        "deleteWhen" => Not("expired messages are deleted at any time of the day"),
        "diskMaxUsedSpaceRatio" => Not("messages expire by age and size; see disk_free_percent"),
        "maxMessageSize" => Not("a body has at most 4 MiB"),
        "messageDelayLevel" => Not("a message can have any delay"),
        "haListenPort" | "haMasterAddress" => Not("slaves find their master at the name servers"),
        "waitTimeMillsInSendQueue" => Not("see max_request_wait, which needs a different value"),
        "storePathRootDir" | "storePathCommitLog" => {
            Not("RingMQ has a different storage format: choose an empty directory as data_dir")
        }
        "aclEnable" | "authenticationEnabled" | "authorizationEnabled" | "tlsEnable" => {
            Not("see \"Secure\" in docs/operating/operations.md")
        }
        "enableControllerMode"
        | "controllerAddr"
        | "enableDLegerCommitLog"
        | "dLegerGroup"
        | "dLegerPeers"
        | "dLegerSelfId" => {
            Not("the controller runs in the name servers: see docs/operating/replication.md")
        }
        _ => Not(OTHER),
    }
}

pub(super) fn run(file: &Path, global: &Global) -> Result<(), Failure> {
    let wrong =
        |why: &dyn Display, advice| Failure::new(format!("{}: {why}", file.display()), advice);
    let text = Text::read(file).map_err(|error| wrong(&error, "name a broker.conf of RocketMQ"))?;
    let text = text.unless_it_affects(|text| convert(text).map(|import| import.settings));
    let import = convert(&text.map_err(|error| wrong(&error, ""))?).map_err(|line| {
        let why = format!("line {line}: \\u is not followed by four hexadecimal digits");
        wrong(&why, "in Java properties, write each backslash as \\\\")
    })?;
    let settings = to_toml(&import);
    let mut layers = Layers::default();
    let checked = layers.text(file, &settings).and_then(|()| layers.resolve());
    checked.map_err(|error| refused(file, &import.settings, &error))?;
    if global.output == Form::Json {
        return output::json("import", &import);
    }
    output::print(&settings)?;
    for LeftOut { key, value, why, .. } in &import.left_out {
        eprintln!("skipped: {}={}: {why}", output::line(key, 80), output::line(value, 80));
    }
    for note in &import.notes {
        eprintln!("note: {note}");
    }
    if !global.quiet {
        let (taken, left) = (import.settings.len() as u64, import.left_out.len());
        eprintln!("{}, {left} without an equivalent", count(taken, "setting"));
    }
    Ok(())
}

/// Names the line of the user's file, and not our setting.
fn refused(file: &Path, settings: &[Taken], error: &ConfigError) -> Failure {
    let advice = "correct the value, and try again";
    let (ConfigError::Value { key, reason, .. } | ConfigError::Refused { key, reason }) = error
    else {
        return Failure::new(error.to_string(), advice);
    };
    let Some(Taken { from, line, value, .. }) = settings.iter().find(|taken| taken.key == *key)
    else {
        return Failure::new(error.to_string(), advice);
    };
    let advice = if value.contains('#') {
        "move the comment to a line of its own: in Java properties it is a part of the value"
    } else {
        advice
    };
    Failure::new(format!("{}: line {line}: {from}: {reason}", file.display()), advice)
}

fn to_toml(import: &Import) -> String {
    let mut text = "# From a broker.conf of RocketMQ. The broker listens on loopback until `listen` is set: see\n\
                    # \"Secure\" in docs/operating/operations.md.\n"
        .to_owned();
    for note in &import.notes {
        text.push_str(&format!("# Note: {note}.\n"));
    }
    for Taken { key, value, from, .. } in &import.settings {
        text.push_str(&format!("{key} = {} # {from}\n", toml::Value::from(value.as_str())));
    }
    text
}

/// The error is the line of a malformed escape.
fn convert(text: &str) -> Result<Import, usize> {
    let all = properties::parse(text)?;
    let mut import = Import::default();
    let last_lines: HashMap<&str, usize> = all.iter().map(|one| (&*one.key, one.line)).collect();
    for property in &all {
        import.notes.extend(swallowed(property));
        if last_lines[&*property.key] == property.line {
            import.add(property);
        } else {
            import.leave_out(property, AGAIN);
        }
    }
    let is_elected = |left: &LeftOut| match &*left.key {
        "brokerId" => left.value == "-1",
        "enableControllerMode" | "enableDLegerCommitLog" => left.value.eq_ignore_ascii_case("true"),
        _ => false,
    };
    import.notes.extend(import.left_out.iter().any(is_elected).then(|| ELECTED.to_owned()));
    import.notes.extend(import.left_out.iter().filter_map(lost_restriction));
    let is_unset = |key: &str| import.settings.iter().all(|taken| taken.key != key);
    let defaults = DEFAULTS.iter().filter(|(key, _)| is_unset(key));
    import.notes.extend(defaults.map(|(_, note)| (*note).to_owned()));
    Ok(import)
}

/// Returns a note if a setting that was left out kept clients from doing something.
fn lost_restriction(LeftOut { key, value, line, why }: &LeftOut) -> Option<String> {
    let restricts = match &**key {
        _ if *why == AGAIN => false,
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
fn swallowed(property: &Property) -> Option<String> {
    let Property { line, last_line, key, value } = property;
    (last_line > line && value.contains('=')).then(|| {
        format!(
            "line {line} ends with a backslash, so the value of {} goes on to line {last_line}, as \
             in RocketMQ. If that is another setting, write the backslash as \\\\",
            output::line(key, 80)
        )
    })
}

impl Import {
    fn add(&mut self, property: &Property) {
        let Property { line, key: from, value: raw, .. } = property;
        let value = raw.trim();
        // RocketMQ trims only texts. It ignores a number that it cannot parse, and takes whatever
        // is not `true` for false.
        let (key, ours, is_read_alike) = match equal(from) {
            Equal::Not(why) => return self.leave_out(property, why),
            _ if value.is_empty() => return self.leave_out(property, "it has no value"),
            Equal::With("broker_id", _) if value == "-1" => {
                return self.leave_out(property, "the controller assigns no IDs: set broker_id");
            }
            Equal::Same(key) => (key, value.to_owned(), true),
            Equal::With(key, unit) => match value.parse::<i64>() {
                Ok(number) => (key, format!("{number}{unit}"), raw == value),
                Err(_) if value.parse::<f64>().is_ok() => (key, format!("{value}{unit}"), false),
                Err(_) => (key, value.to_owned(), false),
            },
            Equal::Switch(key) => {
                let is_false = value.eq_ignore_ascii_case("false");
                (key, value.to_ascii_lowercase(), is_false || raw.eq_ignore_ascii_case("true"))
            }
            Equal::Word(key) => (key, value.to_ascii_lowercase().replace("_flush", ""), true),
        };
        let shown = format!("line {line}: {from}={:?}", output::line(raw, 80));
        let note = match (key, ours.as_str()) {
            _ if !is_read_alike => Some(format!(
                "{shown}: RocketMQ does not understand this value, so it ran with another one"
            )),
            ("flush", "async") => Some(ASYNC_FLUSH.to_owned()),
            ("retention", "0h") => Some(format!("{shown}: in RingMQ, 0 keeps messages for ever")),
            _ if ours.contains('#') => Some(format!(
                "{shown}: in Java properties, a comment after a value is a part of the value"
            )),
            _ => None,
        };
        self.notes.extend(note);
        // Two keys of RocketMQ can be one setting.
        if let Some(at) = self.settings.iter().position(|taken| taken.key == key) {
            let Taken { value, from: key, line, .. } = self.settings.remove(at);
            self.left_out.push(LeftOut { key, value, why: AGAIN, line });
        }
        self.settings.push(Taken { key, value: ours, from: from.clone(), line: *line });
    }

    fn leave_out(&mut self, Property { line, key, value, .. }: &Property, why: &'static str) {
        let (key, value) = (key.clone(), value.trim().to_owned());
        self.left_out.push(LeftOut { key, value, why, line: *line });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "# by hand\nbrokerClusterName=DefaultCluster\nbrokerName = broker-a\nbrokerId=0\n\
        deleteWhen=04\nfileReservedTime=48\nbrokerRole=SYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n\
        namesrvAddr=10.0.0.1\\:9876;\\\n10.0.0.2:9876\nlistenPort 10911\nbrokerName: broker-b\nsomethingElse=7\n";

    #[test]
    fn a_configuration_of_rocketmq_becomes_ours_and_the_rest_is_named() {
        let import = convert(CONF).unwrap();
        let mut layers = Layers::default();
        layers.text(Path::new("x"), &to_toml(&import)).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!(
            (config.cluster.as_str(), config.broker.as_str()),
            ("DefaultCluster", "broker-b")
        );
        assert_eq!((config.retention.as_secs(), config.port), (48 * 3600, 10911));
        assert_eq!(config.namesrv, ["10.0.0.1:9876", "10.0.0.2:9876"]);
        assert_eq!(config.role, ringmq_broker::config::Role::SyncMaster);
        assert_eq!(config.flush, ringmq_broker::FlushMode::Async);
        let names: Vec<_> = import.left_out.iter().map(|left| left.key.as_str()).collect();
        assert_eq!(names, ["brokerName", "deleteWhen", "somethingElse"]);
    }

    #[test]
    fn every_equal_is_a_setting() {
        let keys = "brokerClusterName brokerName brokerId brokerRole flushDiskType listenPort namesrvAddr brokerIP1 \
                    fileReservedTime mappedFileSizeCommitLog autoCreateTopicEnable autoCreateSubscriptionGroup \
                    inSyncReplicas slaveReadEnable transactionTimeOut transactionCheckInterval transactionCheckMax \
                    timerMaxDelaySec";
        let known = Layers::default().resolve().unwrap().describe(&Layers::default());
        for key in keys.split_whitespace() {
            let (Equal::Same(ours)
            | Equal::With(ours, _)
            | Equal::Switch(ours)
            | Equal::Word(ours)) = equal(key)
            else {
                panic!("{key} has no equal");
            };
            assert!(known.contains(&format!("\n{ours} = ")), "{ours}");
        }
    }
}
