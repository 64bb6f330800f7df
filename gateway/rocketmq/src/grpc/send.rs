//! Requests of producers: send, commit or roll back a transaction, and recall a delayed message.

use super::error::{GrpcError, combined_status, ok};
use super::message::{self, ProducedMessage, resource_name};
use super::service::GrpcCall;
use super::wire::{
    Code, Encoding, EndTransactionRequest, EndTransactionResponse, Message, MessageType,
    RecallMessageRequest, RecallMessageResponse, SendMessageRequest, SendMessageResponse,
    SendResultEntry, TransactionResolution,
};
use crate::clients::ClientIdentity;
use crate::recall;
use ringmq::{MessageId, SendReceipt, StoredMessageId};
use ringmq_access::Action;
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use std::pin::pin;

pub(super) async fn handle_send(
    call: &GrpcCall,
    request: SendMessageRequest,
) -> Result<SendMessageResponse, GrpcError> {
    let is_compressed = |one: &Message| {
        one.system_properties
            .as_ref()
            .is_some_and(|system| system.body_encoding() == Encoding::Gzip)
    };
    let bytes: usize = request.messages.iter().map(|one| one.body.len()).sum();
    let is_large = bytes > OFFLOAD_THRESHOLD_BYTES || request.messages.iter().any(is_compressed);
    let topic = request.messages.first().and_then(|first| first.topic.as_ref());
    let topic = topic.filter(|_| call.rocketmq.config.access);
    let topic =
        topic.and_then(|topic| message::resource_name(Some(topic), Code::IllegalTopic).ok());
    let storing = pin!(store_messages(call, request));
    let stored = call.rocketmq.metrics.stalls.offload_if(is_large, storing).await;
    if let (Err(_), Some(topic)) = (&stored, &topic) {
        let denial = call.user_client().denial_if_hidden(&call.rocketmq, Action::Publish, topic);
        if let Some(text) = denial.await {
            return Err(GrpcError::new(Code::Forbidden, text));
        }
    }
    stored
}

async fn store_messages(
    call: &GrpcCall,
    request: SendMessageRequest,
) -> Result<SendMessageResponse, GrpcError> {
    let read = request.messages.into_iter().map(|one| message::from_proto(one, call.peer));
    let mut sent: Vec<ProducedMessage> = read.collect::<Result<_, _>>()?;
    let entries = match (sent.pop(), sent.is_empty()) {
        (None, _) => {
            return Err(GrpcError::new(Code::MessageCorrupted, "the request has no message"));
        }
        (Some(one), true) if one.kind == MessageType::Transaction => {
            vec![begin_transaction(call, one).await?]
        }
        (Some(ProducedMessage { message, id, .. }), true) => {
            vec![result_entry(&call.user_client().producer.send(message).await?, id)]
        }
        (Some(last), false) => {
            sent.push(last);
            if sent.iter().any(|one| !matches!(one.kind, MessageType::Normal | MessageType::Fifo)) {
                let text = "only normal messages, or FIFO messages of one message group, can be sent together";
                return Err(GrpcError::new(Code::MessagePropertyConflictWithType, text));
            }
            let (ids, messages): (Vec<_>, Vec<_>) =
                sent.into_iter().map(|one| (one.id, one.message)).unzip();
            let receipts = call.user_client().producer.send_batch(messages).await?;
            receipts.iter().zip(ids).map(|(receipt, id)| result_entry(receipt, id)).collect()
        }
    };
    let status = combined_status(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(SendMessageResponse { status: Some(status), entries })
}

fn result_entry(receipt: &SendReceipt, id: String) -> SendResultEntry {
    let handle = receipt.recall_handle();
    SendResultEntry {
        status: Some(receipt.status.into()),
        recall_handle: handle.map(|handle| recall::encode_handle(&handle, &id)).unwrap_or_default(),
        message_id: id,
        transaction_id: String::new(),
        // A delayed message has no offset yet.
        offset: receipt.offset().unwrap_or(0) as i64,
    }
}

/// Stores a half message. The transaction id says where it is, so that any gateway can commit or
/// roll it back.
async fn begin_transaction(
    call: &GrpcCall,
    sent: ProducedMessage,
) -> Result<SendResultEntry, GrpcError> {
    let rocketmq = &call.rocketmq;
    let group = sent.message.topic().to_owned();
    rocketmq
        .clients
        .add_producer_group(ClientIdentity { id: call.client_id()?, sender: &call.sender }, &group);
    let producer =
        rocketmq.transactions.producer(rocketmq, &call.sender.user_client, &group, false).await?;
    let begun = producer.begin(sent.message).await?;
    Ok(SendResultEntry {
        status: Some(ok()),
        message_id: sent.id,
        transaction_id: begun.id().to_string(),
        ..SendResultEntry::default()
    })
}

pub(super) async fn end_transaction(
    call: &GrpcCall,
    request: EndTransactionRequest,
) -> Result<EndTransactionResponse, GrpcError> {
    let id: Result<StoredMessageId, _> = request.transaction_id.parse();
    let id = id.map_err(|error| GrpcError::new(Code::InvalidTransactionId, error.to_string()))?;
    let message_id = (!request.message_id.is_empty()).then(|| MessageId::of(&request.message_id));
    // Without a resolution, the broker checks back again.
    if request.resolution() != TransactionResolution::Unspecified {
        let commits = request.resolution() == TransactionResolution::Commit;
        ringmq::gateway::end_transaction(&call.user_client().admin, &id, message_id, commits)
            .await?;
    }
    Ok(EndTransactionResponse { status: Some(ok()) })
}

pub(super) async fn handle_recall(
    call: &GrpcCall,
    request: RecallMessageRequest,
) -> Result<RecallMessageResponse, GrpcError> {
    resource_name(request.topic.as_ref(), Code::IllegalTopic)?;
    let message_id = recall::recall_message(call.user_client(), &request.recall_handle).await?;
    Ok(RecallMessageResponse { status: Some(ok()), message_id })
}
