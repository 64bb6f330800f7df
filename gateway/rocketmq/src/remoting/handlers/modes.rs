//! How groups get the messages of a topic, for clients that leave the choice to the server
//! (`clientRebalance=false`): POP, which shares single messages, or PULL, which shares queues.
//! `mqadmin setConsumeMode` sets it. Otherwise it is POP.

use super::{HandlerResult, RemotingCall, RemotingError};
use ringmq_schema::names::RETRY_PREFIX;
use ringmq_schema::placement::allocate_averagely;
use serde::{Deserialize, Serialize};

/// The KV config namespace of the modes.
const NAMESPACE: &str = "MESSAGE_REQUEST_MODE";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum PullOrPop {
    Pull,
    #[default]
    Pop,
}

/// Whether a group pulls or pops a topic, and how its members share the queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MessageRequestMode {
    mode: PullOrPop,
    /// With POP: a client also pops from the queues of this many others. 0: all queues.
    #[serde(default)]
    pop_share_queue_num: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SetModeRequest {
    topic: String,
    consumer_group: String,
    #[serde(flatten)]
    mode: MessageRequestMode,
}

/// The KV config key of a mode. No topic or group has `@` in its name.
fn key(topic: &str, group: &str) -> String {
    format!("{topic}@{group}")
}

pub(super) async fn set(call: &RemotingCall) -> HandlerResult {
    let SetModeRequest { topic, consumer_group, mode } = call.json_body()?;
    call.authorize_consume(&consumer_group)?;
    if topic.starts_with(RETRY_PREFIX) {
        return Err(RemotingError::invalid("retry topics have no mode of their own"));
    }
    let value = serde_json::to_string(&mode).expect("it has a word and a number");
    let entry = [NAMESPACE, &key(&topic, &consumer_group), &value];
    call.rocketmq.kv_config.put(&call.rocketmq.admin, &call.user_client().admin, entry).await?;
    Ok(Default::default())
}

impl MessageRequestMode {
    /// The mode of a group in a topic.
    pub(super) fn for_group(call: &RemotingCall, topic: &str, group: &str) -> MessageRequestMode {
        let known = call.rocketmq.kv_config.get(NAMESPACE, &key(topic, group));
        known.and_then(|value| serde_json::from_str(&value).ok()).unwrap_or_default()
    }

    /// Whether members share queues, and not messages.
    pub(super) fn is_pull(self) -> bool {
        self.mode == PullOrPop::Pull
    }

    /// RocketMQ's name of the mode.
    pub(super) fn name(self) -> &'static str {
        if self.is_pull() { "PULL" } else { "POP" }
    }

    /// Which of `queues` are for the member with index `member` out of `members`. `None`: messages
    /// of any queue.
    pub(super) fn assign_queues<Q: Clone>(
        self,
        queues: &[Q],
        member: usize,
        members: usize,
    ) -> Option<Vec<Q>> {
        let others = usize::try_from(self.pop_share_queue_num).unwrap_or(0);
        if self.is_pull() {
            return Some(even_share(queues, member, members).to_vec());
        }
        if others == 0 || others + 1 >= members {
            return None;
        }
        if members > queues.len() {
            // Each member has one queue, which it shares with others.
            return Some(queues.get(member % queues.len().max(1)).cloned().into_iter().collect());
        }
        let assigned =
            (member..=member + others).map(|at| even_share(queues, at % members, members));
        Some(assigned.collect::<Vec<_>>().concat())
    }
}

fn even_share<Q>(queues: &[Q], member: usize, members: usize) -> &[Q] {
    &queues[allocate_averagely(queues.len(), members, member)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_share_queues_as_clients_of_rocketmq_do() {
        let mode = |text: &str| serde_json::from_str::<MessageRequestMode>(text).unwrap();
        let queues = [0, 1, 2, 3, 4];
        let all = |mode: MessageRequestMode, members| {
            (0..members)
                .map(|member| mode.assign_queues(&queues, member, members))
                .collect::<Vec<_>>()
        };
        let pull = mode(r#"{"mode":"PULL","popShareQueueNum":0}"#);
        assert_eq!(all(pull, 2), [Some(vec![0, 1, 2]), Some(vec![3, 4])]);
        assert_eq!(all(pull, 6)[4..], [Some(vec![4]), Some(vec![])]);
        assert_eq!(pull.assign_queues::<u8>(&[], 0, 1), Some(vec![]));
        let pop = mode(r#"{"mode":"POP","popShareQueueNum":1}"#);
        assert_eq!(all(pop, 2), [None, None], "the two share everything");
        let shared = [vec![0, 1, 2, 3], vec![2, 3, 4], vec![4, 0, 1]];
        assert_eq!(all(pop, 3), shared.map(Some));
        assert_eq!(all(pop, 6)[5], Some(vec![0]));
        assert_eq!(all(MessageRequestMode::default(), 3), [None, None, None]);
        assert_eq!(all(mode(r#"{"mode":"POP","popShareQueueNum":-1}"#), 1), [None]);
    }
}
