//! The command lines of steps. The driver of real processes runs exactly these, and a failure prints
//! them.
//!
//! Paths are relative to the cluster's folder. A word with `$` stands for what an operator looks up
//! first.

use crate::driver::Setup;
use crate::step::{Field, Group, Object, Step, Topic};

impl Step {
    /// The arguments of each run of `ringmq`. Hosts and applications have none.
    pub fn commands(&self, setup: &Setup) -> Vec<String> {
        let flag = |is_set: bool, flag: &'static str| if is_set { flag } else { "" };
        let moves = |wait: bool| format!("{} $FORCE", flag(!wait, " --no-wait"));
        let line = match self {
            Step::Start { .. }
            | Step::Stop { .. }
            | Step::Decommission(_)
            | Step::Restore(_)
            | Step::RestartNameServers
            | Step::Wait { .. }
            | Step::Send(_)
            | Step::Consume { .. } => return Vec::new(),
            // Incremental, also across restores and salvages.
            Step::Backup(broker) if setup.shards.iter().sum::<u16>().is_multiple_of(2) => {
                return vec![
                    format!("log copy {broker} file://./{broker}-store --keep 0s --take-over"),
                    format!("log copy file://./{broker}-store {broker}-backup"),
                ];
            }
            Step::Backup(broker) => format!("log copy {broker} {broker}-backup"),
            Step::MoveShard(broker) => format!("log move {broker} --shard 0 --to $DISK"),
            Step::Salvage { broker, .. } => format!("log salvage {broker} --accept-loss"),
            Step::Create { object, fields } => create(*object) + &flags(fields),
            Step::Alter { object: Object::User, fields, .. } => {
                return fields.iter().map(|(field, value)| alter_user(*field, *value)).collect();
            }
            Step::Alter { object, fields, only_on } => {
                let scope = only_on.map(|it| format!(" --broker {it}")).unwrap_or_default();
                format!("{} alter {object}{}{scope}", noun(*object), flags(fields))
            }
            Step::Delete { object, no_trash } => {
                format!("{} rm {object}{}", noun(*object), flag(*no_trash, " --no-trash"))
            }
            Step::Purge(topic) => format!("topic purge {topic}"),
            Step::Fix(topic) => format!("topic alter {topic} --fixed"),
            Step::Grow(topic) => format!("topic grow {topic}"),
            Step::ChangePassword => format!(
                "user password --user {} --password-file password --new-password-file password",
                Object::User
            ),
            Step::SetMoveRate { broker, bytes } => format!("config set {broker} move_rate={bytes}"),
            Step::Reset { group, topic, to_last } => {
                let to = if *to_last { "last" } else { "first" };
                format!("group reset {group} --topic {topic} --to {to}")
            }
            Step::DeleteOffsets { group, topic } => {
                format!("group offset-delete {group} --topic {topic}")
            }
            Step::Resend(_) => "message resend $IDS".to_owned(),
            Step::Discard(Topic::Transaction) => "tx rollback $IDS".to_owned(),
            Step::Discard(_) => "timer recall $IDS".to_owned(),
            Step::Commit => "tx commit $IDS".to_owned(),
            Step::RetryDeadLetters => format!("dlq retry {} --all", Group::Pop),
            Step::ResendDeadLetters => format!("dlq resend {} --all", Group::Pop),
            Step::DiscardDeadLetters => format!("dlq rm {} --all", Group::Pop),
            Step::Rebalance { topic, wait } => {
                format!("cluster rebalance --topic {topic}{}", moves(*wait))
            }
            Step::Retire { broker, to, wait } => {
                let to = to.map(|it| format!(" --to {it}")).unwrap_or_default();
                format!("cluster retire {broker}{to}{}", moves(*wait))
            }
            Step::CancelMoves => "cluster moves --cancel".to_owned(),
            Step::Drain(broker) => format!("cluster drain {broker}"),
            Step::Undrain(broker) => format!("cluster undrain {broker}"),
            Step::Forget(broker) => format!("cluster forget {broker}"),
            Step::Finalize => "cluster finalize".to_owned(),
            Step::EmptyTrash(topic) => format!("trash rm {topic}"),
            Step::Failover(broker) if setup.controller => format!("cluster failover {broker}"),
            Step::Failover(broker) => {
                return vec![
                    format!("cluster demote {broker}"),
                    format!("cluster promote {broker} --number $SLAVE"),
                ];
            }
            Step::ContinueAlone(broker) => format!("cluster isr {broker} --alone"),
            Step::RepairSlave(_) => "log repair $SLAVE_FROM_MASTER".to_owned(),
        };
        vec![line]
    }
}

fn noun(object: Object) -> &'static str {
    match object {
        Object::Topic(_) => "topic",
        Object::Group(_) => "group",
        Object::User => "user",
        Object::Function => "function",
    }
}

fn create(object: Object) -> String {
    match object {
        Object::Topic(Topic::Compacted) => format!("topic create {object} --latest-per-key"),
        Object::Topic(topic) => format!("topic create {object} --type {topic}"),
        Object::Group(_) => format!("group create {object}"),
        Object::User => format!("user create {object} --new-password-file password"),
        Object::Function => format!("function deploy {object}"),
    }
}

fn alter_user(field: Field, value: u64) -> String {
    let user = Object::User;
    let flags = flags(&[(field, value)]);
    match (field, value) {
        (Field::Acl(number), 0) => format!("acl rm {user} $RULE_{number}"),
        (Field::Acl(_), _) => format!("acl create {user}{flags}"),
        (Field::AccessKey(number), 0) => format!("user key rm {user} access-key-{number}"),
        (Field::AccessKey(_), _) => format!("user key create {user}{flags}"),
        _ => format!("user alter {user}{flags}"),
    }
}

fn flags(fields: &[(Field, u64)]) -> String {
    let flag = |(field, value): &(Field, u64)| match field {
        Field::Queues => format!(" --queues {value}"),
        Field::Retention => format!(" --retention {value}s"),
        Field::RetentionBytes => format!(" --retention-bytes {value}"),
        Field::Flush => format!(" --flush {}", if *value == 1 { "async" } else { "sync" }),
        Field::SendRate => format!(" --max-send-rate {value}"),
        Field::ConsumeRate => format!(" --max-consume-rate {value}"),
        Field::MaxAttempts => format!(" --max-attempts {value}"),
        Field::Orderly => format!(" --orderly {}", if *value == 1 { "on" } else { "off" }),
        Field::MaxConnections => format!(" --max-connections {value}"),
        Field::MaxTopics => format!(" --max-topics {value}"),
        Field::Acl(number) => format!(" --deny publish --topic denied-{number}"),
        Field::AccessKey(number) => format!(" --from-file access-key-{number}"),
        Field::Module => format!(" {value}.wasm"),
    };
    fields.iter().map(flag).collect()
}
