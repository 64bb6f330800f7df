//! Requests of RocketMQ's admin tools: `mqadmin`, the dashboard and the exporter.
//!
//! They send most requests to each broker in turn. A change goes to all brokers with the first of
//! them, and the later ones find it done.

mod brokers;
mod connections;
mod groups;
mod name_server;
mod progress;
mod queues;
mod rates;
mod topics;
mod users;

use super::{HandlerResult, RemotingCall, RemotingError};
use crate::codec::codes::{request as code, response};

pub(super) async fn dispatch(call: &RemotingCall) -> HandlerResult {
    match call.header.code {
        code::CREATE_TOPIC => topics::create(call).await,
        code::CREATE_TOPICS => topics::create_all(call).await,
        code::CREATE_STATIC_TOPIC => topics::create_static(call).await,
        code::DELETE_TOPIC_IN_BROKER => topics::delete(call).await,
        code::GET_ALL_TOPIC_LIST => topics::list(call).await,
        code::GET_TOPICS_BY_CLUSTER => topics::list_by_cluster(call).await,
        code::GET_SYSTEM_TOPICS_OF_NAMESRV | code::GET_SYSTEM_TOPICS_OF_BROKER => {
            topics::list_system_topics(call).await
        }
        code::GET_TOPIC_CONFIG => topics::describe(call).await,
        code::GET_ALL_TOPIC_CONFIG => topics::describe_all(call).await,
        code::GET_TOPIC_STATS => queues::topic_stats(call).await,
        code::QUERY_CONSUME_QUEUE => queues::query_consume_queue(call).await,
        code::VIEW_BROKER_STATS => rates::view_broker_stats(call).await,
        code::PUT_GROUP => groups::put(call).await,
        code::PUT_GROUPS => groups::put_all(call).await,
        code::DELETE_GROUP => groups::delete(call).await,
        code::GET_GROUP => groups::describe(call).await,
        code::GET_ALL_GROUPS => groups::describe_all(call).await,
        code::GET_CONSUME_STATS => progress::group_consume_stats(call).await,
        code::GET_BROKER_CONSUME_STATS => progress::broker_consume_stats(call).await,
        code::GET_CONSUME_TIME_SPAN => progress::consume_time_span(call).await,
        code::WHO_CONSUMES_TOPIC => progress::groups_of_topic(call).await,
        code::GET_TOPICS_OF_CONSUMER => progress::topics_of_group(call).await,
        code::RESET_OFFSET => progress::reset_offsets(call).await,
        code::CLONE_GROUP_OFFSET => progress::clone_offsets(call).await,
        code::GET_CONSUMER_CONNECTIONS => connections::consumer_connections(call).await,
        code::GET_PRODUCER_CONNECTIONS => connections::producer_connections(call).await,
        code::GET_ALL_PRODUCERS => connections::all_producers(call).await,
        code::GET_SUBSCRIPTION_OF_CONSUMER => connections::group_subscription(call).await,
        code::GET_CONSUMER_RUNNING_INFO => connections::consumer_running_info(call).await,
        code::CONSUME_MESSAGE_DIRECTLY => connections::consume_directly(call).await,
        code::GET_CONSUMER_STATUS => connections::consumer_status(call).await,
        code::GET_BROKER_RUNTIME_INFO => brokers::runtime_info(call).await,
        code::GET_BROKER_CONFIG => brokers::broker_config(call).await,
        code::GET_BROKER_HA_STATUS => brokers::ha_status(call).await,
        code::WIPE_WRITE_PERM_OF_BROKER => name_server::set_drained(call, true).await,
        code::ADD_WRITE_PERM_OF_BROKER => name_server::set_drained(call, false).await,
        code::GET_NAMESRV_CONFIG => Ok(name_server::name_server_config(call)),
        code::PUT_KV_CONFIG => name_server::put_kv_config(call).await,
        code::GET_KV_CONFIG => name_server::read_kv_config(call).await,
        code::GET_KV_LIST => name_server::list_kv_config(call).await,
        code::DELETE_KV_CONFIG => name_server::delete_kv_config(call).await,
        code::CREATE_USER..=code::LIST_ACLS => users::dispatch(call).await,
        code::GET_UNIT_TOPICS | code::GET_UNIT_SUB_TOPICS | code::GET_UNIT_SUB_UNUNIT_TOPICS => {
            Ok(topics::topic_list_response(&[]))
        }
        // Brokers delete what has expired by themselves, and name servers forget topics with their
        // brokers.
        code::CLEAN_UNUSED_TOPIC
        | code::CLEAN_EXPIRED_CONSUME_QUEUE
        | code::DELETE_EXPIRED_COMMITLOG
        | code::DELETE_TOPIC_IN_NAMESRV => Ok(Default::default()),
        other => Err(unsupported_request(other)),
    }
}

/// The error for an unsupported request, which says what to use instead.
fn unsupported_request(code: i32) -> RemotingError {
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
            return RemotingError::new(response::REQUEST_CODE_NOT_SUPPORTED, text);
        }
    };
    RemotingError::new(response::REQUEST_CODE_NOT_SUPPORTED, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_request_says_what_to_use_instead() {
        for (code, instead) in [
            (code::UPDATE_BROKER_CONFIG, "`ringmq config`"),
            (code::UPDATE_NAMESRV_CONFIG, "ringmq-namesrv --print-config"),
            (2001, "no limit"),
            (99_999, "request type 99999 not supported"),
        ] {
            let RemotingError { code, remark } = unsupported_request(code);
            assert!(remark.contains(instead), "{remark}");
            assert_eq!(code, response::REQUEST_CODE_NOT_SUPPORTED);
        }
    }
}
