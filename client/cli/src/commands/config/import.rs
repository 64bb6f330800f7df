//! `config import`: turns a `broker.conf` of RocketMQ into settings of a RingMQ broker.
//!
//! Invariant: no line is dropped in silence. What has no equal is named, with the reason.

use std::path::Path;

use ringmq_broker::config::Layers;
use serde::Serialize;

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{self, Form, count};

/// A line that was turned into one of ours.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Taken {
    key: &'static str,
    value: String,
    from: String,
}

/// A line without an equal.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct LeftOut {
    key: String,
    value: String,
    why: &'static str,
}

/// What a key of RocketMQ becomes.
enum Equal {
    /// The same value under this name.
    Same(&'static str),
    /// A number with this unit.
    With(&'static str, &'static str),
    /// One of these values, in lower case and without `_FLUSH`.
    Word(&'static str),
    /// Nothing, for this reason.
    Not(&'static str),
}

const OTHER: &str = "there is no equivalent; `ringmq generate config broker` lists all settings";

fn equal(key: &str) -> Equal {
    use Equal::{Not, Same, With, Word};
    match key {
        "brokerClusterName" => Same("cluster"),
        "brokerName" => Same("broker"),
        "brokerId" => Same("broker_id"),
        "brokerRole" => Word("role"),
        "flushDiskType" => Word("flush"),
        "listenPort" => Same("port"),
        "namesrvAddr" => Same("namesrv"),
        "brokerIP1" => Same("advertise"),
        "fileReservedTime" => With("retention", "h"),
        "mapedFileSizeCommitLog" | "mappedFileSizeCommitLog" => Same("segment_bytes"),
        "autoCreateTopicEnable" => Same("auto_create_topics"),
        "autoCreateSubscriptionGroup" => Same("create_groups"),
        "inSyncReplicas" => Same("min_in_sync"),
        "slaveReadEnable" => Same("read_from_slaves"),
        "transactionTimeOut" => With("transaction_timeout", "ms"),
        "transactionCheckInterval" => With("transaction_check_interval", "ms"),
        "transactionCheckMax" => Same("max_transaction_checks"),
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
        _ => Not(OTHER),
    }
}

pub(super) fn run(file: &Path, global: &Global) -> Result<(), Failure> {
    let text = std::fs::read_to_string(file).map_err(|error| {
        let advice = "name a broker.conf of RocketMQ";
        Failure::new(format!("{}: {error}", file.display()), advice)
    })?;
    let (taken, left_out) = convert(&text);
    let settings = to_toml(&taken);
    let mut layers = Layers::default();
    let checked = layers.text(file, &settings).and_then(|()| layers.resolve());
    checked.map_err(|error| Failure::new(error.to_string(), "correct the value, and try again"))?;
    if global.output == Form::Json {
        let document = serde_json::json!({ "settings": taken, "left_out": left_out });
        return output::json("import", &document);
    }
    output::print(&settings)?;
    for LeftOut { key, value, why } in &left_out {
        eprintln!("skipped: {key}={}: {why}", output::line(value, 80));
    }
    if !global.quiet {
        let (taken, left) = (taken.len() as u64, left_out.len());
        eprintln!("{}, {left} without an equivalent", count(taken, "setting"));
    }
    Ok(())
}

fn to_toml(taken: &[Taken]) -> String {
    let mut text = "# From a broker.conf of RocketMQ. The broker listens on loopback until `listen` is set: see\n\
                    # \"Secure\" in docs/operating/operations.md.\n"
        .to_owned();
    for Taken { key, value, from } in taken {
        text.push_str(&format!("{key} = {value:?} # {from}\n"));
    }
    text
}

fn convert(text: &str) -> (Vec<Taken>, Vec<LeftOut>) {
    let (mut all, mut left_out) = (Vec::<Taken>::new(), Vec::new());
    for (from, value) in properties(text) {
        let (key, value) = match equal(&from) {
            Equal::Same(key) => (key, value),
            Equal::With(key, unit) => (key, format!("{value}{unit}")),
            Equal::Word(key) => (key, value.to_ascii_lowercase().replace("_flush", "")),
            Equal::Not(why) => {
                left_out.push(LeftOut { key: from, value, why });
                continue;
            }
        };
        // As in RocketMQ, the last line counts.
        all.retain(|taken| taken.key != key);
        all.push(Taken { key, value, from });
    }
    (all, left_out)
}

/// Reads the properties format of Java, without escapes for characters that nobody has in settings.
fn properties(text: &str) -> Vec<(String, String)> {
    let joined = text.replace("\r\n", "\n").replace("\\\n", "");
    let lines = joined.lines().map(str::trim).filter(|line| !line.is_empty());
    let pair = |line: &str| {
        let at = line.find(['=', ':', ' ', '\t']).unwrap_or(line.len());
        let (key, value) = line.split_at(at);
        let value = value.trim_start().trim_start_matches(['=', ':']).trim();
        (key.to_owned(), value.replace("\\:", ":").replace("\\=", "=").replace("\\\\", "\\"))
    };
    lines.filter(|line| !line.starts_with(['#', '!'])).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONF: &str = "# by hand\nbrokerClusterName=DefaultCluster\nbrokerName = broker-a\nbrokerId=0\n\
        deleteWhen=04\nfileReservedTime=48\nbrokerRole=SYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n\
        namesrvAddr=10.0.0.1\\:9876;\\\n10.0.0.2:9876\nlistenPort 10911\nbrokerName: broker-b\nsomethingElse=7\n";

    #[test]
    fn a_configuration_of_rocketmq_becomes_ours_and_the_rest_is_named() {
        let (taken, left_out) = convert(CONF);
        let mut layers = Layers::default();
        layers.text(Path::new("x"), &to_toml(&taken)).unwrap();
        let config = layers.resolve().unwrap();
        assert_eq!(
            (config.cluster.as_str(), config.broker.as_str()),
            ("DefaultCluster", "broker-b")
        );
        assert_eq!((config.retention.as_secs(), config.port), (48 * 3600, 10911));
        assert_eq!(config.namesrv, ["10.0.0.1:9876", "10.0.0.2:9876"]);
        assert_eq!(config.role, ringmq_broker::config::Role::SyncMaster);
        assert_eq!(config.flush, ringmq_broker::FlushMode::Async);
        let names: Vec<_> = left_out.iter().map(|left| left.key.as_str()).collect();
        assert_eq!(names, ["deleteWhen", "somethingElse"]);
    }

    #[test]
    fn every_equal_is_a_setting() {
        let keys = "brokerClusterName brokerName brokerId brokerRole flushDiskType listenPort namesrvAddr brokerIP1 \
                    fileReservedTime mappedFileSizeCommitLog autoCreateTopicEnable autoCreateSubscriptionGroup \
                    inSyncReplicas slaveReadEnable transactionTimeOut transactionCheckInterval transactionCheckMax \
                    timerMaxDelaySec";
        let known = Layers::default().resolve().unwrap().describe(&Layers::default());
        for key in keys.split_whitespace() {
            let (Equal::Same(ours) | Equal::With(ours, _) | Equal::Word(ours)) = equal(key) else {
                panic!("{key} has no equal");
            };
            assert!(known.contains(&format!("\n{ours} = ")), "{ours}");
        }
    }
}
