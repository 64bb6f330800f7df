//! What RocketMQ's tools ask: `mqadmin`, the dashboard and the exporter.
//!
//! They send most requests to each broker in turn. A change goes to all brokers with the first of
//! them, and the later ones find it done.

mod brokers;
mod connections;
mod groups;
mod names;
mod progress;
mod queues;
mod rates;
mod topics;
mod users;

use super::{Answered, Call, Refusal};
use crate::codec::codes::{answer, request as code};

pub(super) async fn answer(call: &Call) -> Answered {
    match call.header.code {
        code::CREATE_TOPIC => topics::create(call).await,
        code::CREATE_TOPICS => topics::create_all(call).await,
        code::DELETE_TOPIC_IN_BROKER => topics::delete(call).await,
        code::GET_ALL_TOPIC_LIST => topics::list(call).await,
        code::GET_TOPICS_BY_CLUSTER => topics::of_cluster(call).await,
        code::GET_SYSTEM_TOPICS_OF_NAMESRV | code::GET_SYSTEM_TOPICS_OF_BROKER => {
            topics::of_system(call).await
        }
        code::GET_TOPIC_CONFIG => topics::describe(call).await,
        code::GET_ALL_TOPIC_CONFIG => topics::describe_all(call).await,
        code::GET_TOPIC_STATS => queues::stats(call).await,
        code::QUERY_CONSUME_QUEUE => queues::entries(call).await,
        code::VIEW_BROKER_STATS => rates::numbers(call).await,
        code::PUT_GROUP => groups::put(call).await,
        code::PUT_GROUPS => groups::put_all(call).await,
        code::DELETE_GROUP => groups::delete(call).await,
        code::GET_GROUP => groups::describe(call).await,
        code::GET_ALL_GROUPS => groups::describe_all(call).await,
        code::GET_CONSUME_STATS => progress::of_group(call).await,
        code::GET_BROKER_CONSUME_STATS => progress::of_broker(call).await,
        code::GET_CONSUME_TIME_SPAN => progress::time_span(call).await,
        code::WHO_CONSUMES_TOPIC => progress::groups_of_topic(call).await,
        code::GET_TOPICS_OF_CONSUMER => progress::topics_of_group(call).await,
        code::RESET_OFFSET => progress::reset(call).await,
        code::CLONE_GROUP_OFFSET => progress::copy(call).await,
        code::GET_CONSUMER_CONNECTIONS => connections::consumers(call).await,
        code::GET_PRODUCER_CONNECTIONS => connections::producers(call).await,
        code::GET_ALL_PRODUCERS => connections::all_producers(call).await,
        code::GET_SUBSCRIPTION_OF_CONSUMER => connections::subscription(call).await,
        code::GET_CONSUMER_RUNNING_INFO => connections::running(call).await,
        code::CONSUME_MESSAGE_DIRECTLY => connections::consume(call).await,
        code::GET_CONSUMER_STATUS => connections::offsets(call).await,
        code::GET_BROKER_RUNTIME_INFO => brokers::figures(call).await,
        code::GET_BROKER_CONFIG => brokers::settings(call).await,
        code::GET_BROKER_HA_STATUS => brokers::slaves(call).await,
        code::WIPE_WRITE_PERM_OF_BROKER => names::drain(call, true).await,
        code::ADD_WRITE_PERM_OF_BROKER => names::drain(call, false).await,
        code::GET_NAMESRV_CONFIG => Ok(names::settings(call)),
        code::PUT_KV_CONFIG => names::put_pair(call).await,
        code::GET_KV_CONFIG => names::pair(call).await,
        code::GET_KV_LIST => names::pairs(call).await,
        code::DELETE_KV_CONFIG => names::delete_pair(call).await,
        code::CREATE_USER..=code::LIST_ACLS => users::answer(call).await,
        code::GET_UNIT_TOPICS | code::GET_UNIT_SUB_TOPICS | code::GET_UNIT_SUB_UNUNIT_TOPICS => {
            Ok(topics::named(&[]))
        }
        // Brokers delete what has expired by themselves, and name servers forget topics with their
        // brokers.
        code::CLEAN_UNUSED_TOPIC
        | code::CLEAN_EXPIRED_CONSUME_QUEUE
        | code::DELETE_EXPIRED_COMMITLOG
        | code::DELETE_TOPIC_IN_NAMESRV => Ok(Default::default()),
        other => Err(refusal(other)),
    }
}

/// Refuses a request, and says what to use instead.
fn refusal(code: i32) -> Refusal {
    let is_within = |[first, last]: [i32; 2]| (first..=last).contains(&code);
    let text = match code {
        code::UPDATE_BROKER_CONFIG => {
            "settings of brokers have other names than in RocketMQ: `ringmq config` shows and changes \
             them"
        }
        code::UPDATE_NAMESRV_CONFIG => {
            "settings of name servers are flags, variables or lines of a file: \
             `ringmq-namesrv --print-config` lists them"
        }
        _ if is_within(code::COLD_DATA) => "there is no limit for reads of old messages",
        _ => {
            let text = format!(" request type {code} not supported");
            return Refusal::new(answer::REQUEST_CODE_NOT_SUPPORTED, text);
        }
    };
    Refusal::new(answer::REQUEST_CODE_NOT_SUPPORTED, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_what_to_use_instead() {
        for (code, instead) in [
            (code::UPDATE_BROKER_CONFIG, "`ringmq config`"),
            (code::UPDATE_NAMESRV_CONFIG, "ringmq-namesrv --print-config"),
            (2001, "no limit"),
            (99_999, "request type 99999 not supported"),
        ] {
            let Refusal { code, remark } = refusal(code);
            assert!(remark.contains(instead), "{remark}");
            assert_eq!(code, answer::REQUEST_CODE_NOT_SUPPORTED);
        }
    }
}
