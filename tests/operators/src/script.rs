//! The command lines of steps. The driver of real processes runs exactly these, and a failure prints
//! them.
//!
//! Paths are relative to the cluster's directory. A word with `$` stands for what an operator looks
//! up first.

use crate::driver::ClusterSetup;
use crate::step::{
    HistoryGroup, HistoryStep, HistoryTopic, MasterEvent, MetadataObject, ObjectField,
    TRAFFIC_TOPIC,
};

impl HistoryStep {
    /// The arguments of each run of `ringmq`. Steps of hosts and applications have none.
    pub fn commands(&self, setup: &ClusterSetup) -> Vec<String> {
        let flag = |is_set: bool, flag: &'static str| if is_set { flag } else { "" };
        let moves = |wait: bool| format!("{} $FORCE", flag(!wait, " --no-wait"));
        let line = match self {
            HistoryStep::Start { .. }
            | HistoryStep::Stop { .. }
            | HistoryStep::Decommission(_)
            | HistoryStep::Restore(_)
            | HistoryStep::RunOnEmptyDirectory { .. }
            | HistoryStep::RestartNameServers
            | HistoryStep::Wait { .. }
            | HistoryStep::Send(_)
            | HistoryStep::Consume { .. } => return Vec::new(),
            // Both are incremental, also across restores and salvages.
            HistoryStep::Backup(broker) if setup.backup_fault_seed.is_some() => {
                return vec![
                    format!("log copy {broker} s3://b/{broker} --keep 0s --take-over"),
                    format!("log copy s3://b/{broker} {broker}-backup"),
                ];
            }
            HistoryStep::Backup(broker) if setup.shards.iter().sum::<u16>().is_multiple_of(2) => {
                return vec![
                    format!("log copy {broker} file://./{broker}-store --keep 0s --take-over"),
                    format!("log copy file://./{broker}-store {broker}-backup"),
                ];
            }
            HistoryStep::Backup(broker) => format!("log copy {broker} {broker}-backup"),
            HistoryStep::MoveShard(broker) => format!("log move {broker} --shard 0 --to $DISK"),
            HistoryStep::Salvage { broker, .. } => format!("log salvage {broker} --accept-loss"),
            HistoryStep::Create { object, fields } => {
                create_command(*object) + &field_flags(fields)
            }
            HistoryStep::Alter { object: MetadataObject::User, fields, .. } => {
                return fields
                    .iter()
                    .map(|(field, value)| alter_user_command(*field, *value))
                    .collect();
            }
            HistoryStep::Alter { object, fields, only_on } => {
                let scope = only_on.map(|it| format!(" --broker {it}")).unwrap_or_default();
                format!("{} alter {object}{}{scope}", command_noun(*object), field_flags(fields))
            }
            HistoryStep::Delete { object, no_trash } => {
                format!("{} rm {object}{}", command_noun(*object), flag(*no_trash, " --no-trash"))
            }
            HistoryStep::RestoreTopic { topic, from } => {
                let sources = from.iter().map(|broker| format!(" --from {broker}-backup"));
                format!("topic restore {topic}{}", sources.collect::<String>())
            }
            HistoryStep::Purge(topic) => format!("topic purge {topic}"),
            HistoryStep::Fix(topic) => format!("topic alter {topic} --fixed"),
            HistoryStep::Grow(topic) => format!("topic grow {topic}"),
            HistoryStep::GrowInOrder => {
                return vec![
                    format!("topic alter {TRAFFIC_TOPIC} --permission read"),
                    format!("topic grow {TRAFFIC_TOPIC}"),
                    format!("topic alter {TRAFFIC_TOPIC} --permission read-write"),
                ];
            }
            HistoryStep::LengthenRetention(Some(broker)) => {
                format!("config set {broker} retention=30d")
            }
            HistoryStep::LengthenRetention(None) => "config set --cluster retention=30d".to_owned(),
            HistoryStep::ChangePassword => format!(
                "user password --user {} --password-file password --new-password-file password",
                MetadataObject::User
            ),
            HistoryStep::SetMoveRate { broker, bytes } => {
                format!("config set {broker} move_rate={bytes}")
            }
            HistoryStep::Reset { group, topic, to_last } => {
                let to = if *to_last { "last" } else { "first" };
                format!("group reset {group} --topic {topic} --to {to}")
            }
            HistoryStep::DeleteOffsets { group, topic } => {
                format!("group offset-delete {group} --topic {topic}")
            }
            HistoryStep::Resend(_) => "message resend $IDS".to_owned(),
            HistoryStep::Discard(HistoryTopic::Transaction) => "tx rollback $IDS".to_owned(),
            HistoryStep::Discard(_) => "timer recall $IDS".to_owned(),
            HistoryStep::Commit => "tx commit $IDS".to_owned(),
            HistoryStep::RetryDeadLetters => format!("dlq retry {} --all", HistoryGroup::Pop),
            HistoryStep::ResendDeadLetters => format!("dlq resend {} --all", HistoryGroup::Pop),
            HistoryStep::DiscardDeadLetters => format!("dlq rm {} --all", HistoryGroup::Pop),
            HistoryStep::Rebalance { topic, wait } => {
                format!("cluster rebalance --topic {topic}{}", moves(*wait))
            }
            HistoryStep::Retire { broker, to, wait } => {
                let to = to.map(|it| format!(" --to {it}")).unwrap_or_default();
                format!("cluster retire {broker}{to}{}", moves(*wait))
            }
            HistoryStep::CancelMoves => "cluster moves --cancel".to_owned(),
            HistoryStep::Drain(broker) => format!("cluster drain {broker}"),
            HistoryStep::Undrain(broker) => format!("cluster undrain {broker}"),
            HistoryStep::Forget(broker) => format!("cluster forget {broker}"),
            HistoryStep::Finalize => "cluster finalize".to_owned(),
            HistoryStep::EmptyTrash(topic) => format!("trash rm {topic}"),
            HistoryStep::Failover(broker) if setup.controller => {
                format!("cluster failover {broker}")
            }
            HistoryStep::Failover(broker) => {
                return vec![
                    format!("cluster demote {broker}"),
                    format!("cluster promote {broker} --number $SLAVE"),
                ];
            }
            HistoryStep::DisturbMaster { broker, event: MasterEvent::Failover, .. } => {
                return HistoryStep::Failover(*broker).commands(setup);
            }
            HistoryStep::DisturbMaster { .. } => return Vec::new(),
            HistoryStep::ContinueAlone(broker) => format!("cluster isr {broker} --alone"),
            HistoryStep::RepairSlave(_) => "log repair $SLAVE_FROM_MASTER".to_owned(),
            HistoryStep::LoseFirstSite { .. } => "log promote $LEARNER --accept-loss".to_owned(),
        };
        vec![line]
    }
}

fn command_noun(object: MetadataObject) -> &'static str {
    match object {
        MetadataObject::Topic(_) => "topic",
        MetadataObject::Group(_) => "group",
        MetadataObject::User => "user",
        MetadataObject::Function => "function",
    }
}

fn create_command(object: MetadataObject) -> String {
    match object {
        MetadataObject::Topic(HistoryTopic::Compacted) => {
            format!("topic create {object} --latest-per-key")
        }
        MetadataObject::Topic(topic) => format!("topic create {object} --type {topic}"),
        MetadataObject::Group(_) => format!("group create {object}"),
        MetadataObject::User => format!("user create {object} --new-password-file password"),
        MetadataObject::Function => format!("function deploy {object}"),
    }
}

fn alter_user_command(field: ObjectField, value: u64) -> String {
    let user = MetadataObject::User;
    let flags = field_flags(&[(field, value)]);
    match (field, value) {
        (ObjectField::Acl(number), 0) => format!("acl rm {user} $RULE_{number}"),
        (ObjectField::Acl(_), _) => format!("acl create {user}{flags}"),
        (ObjectField::AccessKey(number), 0) => format!("user key rm {user} access-key-{number}"),
        (ObjectField::AccessKey(_), _) => format!("user key create {user}{flags}"),
        _ => format!("user alter {user}{flags}"),
    }
}

fn field_flags(fields: &[(ObjectField, u64)]) -> String {
    let flag = |(field, value): &(ObjectField, u64)| match field {
        ObjectField::Queues => format!(" --queues {value}"),
        ObjectField::Retention => format!(" --retention {value}s"),
        ObjectField::RetentionBytes => format!(" --retention-bytes {value}"),
        ObjectField::Flush => format!(" --flush {}", if *value == 1 { "async" } else { "sync" }),
        ObjectField::SendRate => format!(" --max-send-rate {value}"),
        ObjectField::ConsumeRate => format!(" --max-consume-rate {value}"),
        ObjectField::MaxAttempts => format!(" --max-attempts {value}"),
        ObjectField::Orderly => format!(" --orderly {}", if *value == 1 { "on" } else { "off" }),
        ObjectField::MaxConnections => format!(" --max-connections {value}"),
        ObjectField::MaxTopics => format!(" --max-topics {value}"),
        ObjectField::Acl(number) => format!(" --deny publish --topic denied-{number}"),
        ObjectField::AccessKey(number) => format!(" --from-file access-key-{number}"),
        ObjectField::Module => format!(" {value}.wasm"),
    };
    fields.iter().map(flag).collect()
}
